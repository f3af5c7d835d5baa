//! Sends records to the gateway, with retries until it accepts them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use slimfaas_model::delivery::{self, RETRY_AFTER_IN_MEMORY_MAX};
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use crate::metrics::{self, ConnectorMetrics};
use crate::options::{Binding, KafkaOptions};
use crate::request::RecordRequest;
use crate::verdict::{DeliveryVerdict, RETRY_SECONDS, RouteKind, backoff, classify, problem};

/// Timeout for a function's response, or for all deliveries of an event. The gateway's own timeouts
/// are shorter.
const CALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// TCP keepalive interval; detects a dead gateway within a minute.
const KEEPALIVE: Duration = Duration::from_secs(15);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Retention of a record's idempotency key. Uncommitted records are sent again after a restart,
/// which the kubelet may delay by five minutes, and only when the backlogs of other partitions
/// leave them a turn.
const KEY_RETENTION_SECS: u32 = 600;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Bytes of a response body that are kept, to recognize a rejection by the gateway.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The HTTP client that delivers the records of one binding to the gateway.
pub(crate) struct GatewayClient {
    pub(crate) binding: Arc<Binding>,
    pub(crate) metrics: Arc<ConnectorMetrics>,
    client: Client<HttpConnector, Full<Bytes>>,
    /// Scheme and authority of the gateway's URL.
    base: String,
    route: String,
    queue_route: Option<String>,
    wake_route: String,
    http_timeout: Duration,
    /// Permits of the binding's concurrency limit.
    permits: Semaphore,
    /// Lock that lets only one record retry while the gateway accepts none.
    retry_lock: tokio::sync::Mutex<()>,
    warned: Mutex<Option<Instant>>,
}

/// A request body that hyper drops once it is written, or its connection has closed.
struct TrackedBody {
    bytes: Bytes,
    _in_use: oneshot::Sender<()>,
}

impl AsRef<[u8]> for TrackedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The result of one delivery attempt.
struct GatewayResult {
    verdict: DeliveryVerdict,
    /// The HTTP status, or `none` if there was no complete response.
    cause: String,
    detail: String,
    /// Minimum delay before the next attempt.
    retry_after: Duration,
}

impl GatewayResult {
    /// Reads a response to its end, since closing the connection would cancel the function's
    /// handler.
    async fn read(kind: RouteKind, response: Response<Incoming>) -> Self {
        let (head, mut body) = response.into_parts();
        let mut start = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = match frame {
                Ok(frame) => frame.into_data().unwrap_or_default(),
                Err(error) if kind == RouteKind::Sync => {
                    return Self::incomplete(DeliveryVerdict::Failed, error.into());
                }
                Err(error) => return Self::incomplete(DeliveryVerdict::Wait, error.into()),
            };
            start.extend_from_slice(&data[..data.len().min(RESPONSE_BYTES_MAX - start.len())]);
        }
        let retry_after = match kind {
            RouteKind::Sync => delivery::retry_after(&head.headers, clock::utc().into())
                .min(RETRY_AFTER_IN_MEMORY_MAX),
            // The gateway's own value is a constant, during which a short queue would run empty.
            RouteKind::Async => Duration::ZERO,
        };
        let status = head.status.as_u16();
        let detail = head
            .headers
            .get(header::LOCATION)
            .map_or(start.as_slice(), |location| location.as_bytes());
        let detail = String::from_utf8_lossy(&detail[..detail.len().min(200)]).into_owned();
        let verdict = classify(kind, status, problem(&start).as_deref());
        Self {
            verdict,
            cause: status.to_string(),
            detail,
            retry_after,
        }
    }

    fn incomplete(verdict: DeliveryVerdict, error: anyhow::Error) -> Self {
        Self {
            verdict,
            cause: "none".to_owned(),
            detail: format!("{error:#}"),
            retry_after: Duration::ZERO,
        }
    }
}

impl GatewayClient {
    pub(crate) fn new(
        options: &KafkaOptions,
        binding: &Arc<Binding>,
        metrics: &Arc<ConnectorMetrics>,
    ) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(options.http_timeout));
        connector.set_keepalive(Some(KEEPALIVE));
        connector.set_keepalive_interval(Some(KEEPALIVE));
        connector.set_keepalive_retries(Some(3));
        let mut client = Client::builder(TokioExecutor::new());
        client
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT);
        Self {
            binding: Arc::clone(binding),
            metrics: Arc::clone(metrics),
            client: client.build(connector),
            base: options.gateway.to_string().trim_end_matches('/').to_owned(),
            route: binding.route(),
            queue_route: binding.queue_route(),
            wake_route: options.wake_path.replace("{functionName}", &binding.target),
            http_timeout: options.http_timeout,
            permits: Semaphore::new(binding.concurrency),
            retry_lock: tokio::sync::Mutex::default(),
            warned: Mutex::default(),
        }
    }

    /// Delivers a record; returns once the gateway has accepted it or rejected it permanently.
    pub(crate) async fn deliver(&self, partition: i32, offset: i64, record: &RecordRequest) {
        let outcome = self.outcome(partition, offset, record).await;
        metrics::count(&self.metrics.records, &self.binding, outcome);
    }

    async fn outcome(&self, partition: i32, offset: i64, record: &RecordRequest) -> &'static str {
        let topic = &*self.binding.topic;
        let (mut waits, mut failures) = (0, 0);
        let (mut permit, mut retry_lock) = (None, None);
        loop {
            // Kept during backoff: the holder of `retry_lock` must not wait for a blocked record's
            // permit.
            if permit.is_none() {
                permit = Some(self.permits.acquire().await.expect("it is never closed"));
            }
            let kind = if self.queue_route.is_some() {
                RouteKind::Sync
            } else {
                RouteKind::Async
            };
            let mut result = self.send(&self.route, kind, record).await;
            if result.verdict == DeliveryVerdict::Failed && failures < RETRY_SECONDS.len() {
                (permit, retry_lock) = (None, None);
                metrics::count(&self.metrics.waits, &self.binding, &result.cause);
                sleep(Duration::from_secs(RETRY_SECONDS[failures]).max(result.retry_after)).await;
                failures += 1;
                continue;
            }
            let is_over = matches!(
                result.verdict,
                DeliveryVerdict::Failed | DeliveryVerdict::Rejected
            );
            if let Some(queue) = self.queue_route.as_ref().filter(|_| is_over) {
                // The queue retries the record, and finally keeps it as a dead letter.
                let (status, detail) = (result.cause, result.detail);
                result = self.send(queue, RouteKind::Async, record).await;
                if result.verdict == DeliveryVerdict::Delivered {
                    tracing::warn!(
                        topic,
                        partition,
                        offset,
                        status,
                        detail,
                        "the function failed; queued the record"
                    );
                    return "set_aside";
                }
            }
            match result.verdict {
                DeliveryVerdict::Delivered => return "delivered",
                DeliveryVerdict::Rejected | DeliveryVerdict::Failed => {
                    let (status, detail) = (result.cause, result.detail);
                    tracing::error!(
                        topic,
                        partition,
                        offset,
                        status,
                        detail,
                        "skipped a record that the gateway rejects"
                    );
                    return "skipped";
                }
                DeliveryVerdict::Wait => {
                    if self.may_warn() {
                        let (status, detail) = (&result.cause, result.detail);
                        tracing::warn!(
                            topic,
                            partition,
                            offset,
                            status,
                            detail,
                            "the gateway is not accepting records; will retry"
                        );
                    }
                    metrics::count(&self.metrics.waits, &self.binding, &result.cause);
                    // The queue would reject all other records too, so only one retries. Functions
                    // and subscribers may respond differently to each record.
                    if is_queued(&self.route) && retry_lock.is_none() {
                        // No backoff here: the previous holder of the lock may have succeeded.
                        retry_lock = Some(self.retry_lock.lock().await);
                    } else {
                        sleep(backoff(waits).max(result.retry_after)).await;
                        waits += 1;
                    }
                }
            }
        }
    }

    /// Limits warnings to one per minute, since many records wait for the same reason.
    fn may_warn(&self) -> bool {
        let mut warned = self.warned.lock();
        let now = clock::now();
        let may = warned.is_none_or(|last| now.duration_since(last) >= WARNING_INTERVAL);
        if may {
            *warned = Some(now);
        }
        may
    }

    async fn send(&self, route: &str, kind: RouteKind, record: &RecordRequest) -> GatewayResult {
        let result = self.send_once(route, kind, record, is_queued(route)).await;
        // The key belongs to another request, or the gateway has no room for keys. The record must
        // not suffer for it.
        let is_key_rejected =
            result.cause == "422" || result.detail.contains("function_retained_bytes");
        if is_queued(route) && is_key_rejected {
            self.send_once(route, kind, record, false).await
        } else {
            result
        }
    }

    async fn send_once(
        &self,
        route: &str,
        kind: RouteKind,
        record: &RecordRequest,
        is_keyed: bool,
    ) -> GatewayResult {
        let limit = if is_queued(route) {
            self.http_timeout
        } else {
            CALL_TIMEOUT
        };
        let sent = timeout(limit, async {
            let (in_use, released) = oneshot::channel();
            let body = Bytes::from_owner(TrackedBody {
                bytes: record.body.clone(),
                _in_use: in_use,
            });
            let mut headers = record.headers.clone();
            if is_keyed {
                headers.insert("idempotency-key", record.key.clone());
                headers.insert(
                    "slimfaas-idempotency-ttl",
                    HeaderValue::from(KEY_RETENTION_SECS),
                );
            }
            let response = self.post(route, headers, body).await?;
            let result = GatewayResult::read(kind, response).await;
            if result.verdict == DeliveryVerdict::Delivered {
                // A function may respond before it reads the record, whose offset must not be
                // committed yet.
                let _closed = released.await;
            }
            anyhow::Ok(result)
        });
        let result = sent
            .await
            .unwrap_or_else(|_elapsed| Err(anyhow::anyhow!("no response within {limit:?}")));
        result.unwrap_or_else(|error| GatewayResult::incomplete(DeliveryVerdict::Wait, error))
    }

    async fn post(
        &self,
        route: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() =
            Uri::try_from(format!("{}{route}", self.base)).context("invalid address")?;
        *request.headers_mut() = headers;
        Ok(self.client.request(request).await?)
    }

    /// Wakes the binding's function.
    pub(crate) async fn wake(&self) -> anyhow::Result<()> {
        let request = self.post(&self.wake_route, HeaderMap::new(), Bytes::new());
        let status = timeout(self.http_timeout, request)
            .await
            .context("no response")??
            .status()
            .as_u16();
        anyhow::ensure!(
            (200..300).contains(&status),
            "the gateway responded with {status}"
        );
        Ok(())
    }
}

/// Returns whether the gateway responds on this route as soon as it has queued the request.
fn is_queued(route: &str) -> bool {
    route.starts_with("/async-function/")
}
