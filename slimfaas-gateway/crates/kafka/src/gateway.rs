//! Sends records to the gateway, with retries until it accepts them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use slimfaas_model::delivery::{self, RETRY_AFTER_IN_MEMORY_MAX};
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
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
const KEEPALIVE_PROBES: u32 = 3;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Retention of a record's idempotency key. Uncommitted records are sent again after a restart,
/// which the kubelet may delay by five minutes, and only when the backlogs of other partitions
/// leave them a turn.
const KEY_RETENTION_SECS: u32 = 600;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Bytes of a response body that are kept, to recognize a rejection by the gateway.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Bytes of a response that a log line shows.
const DETAIL_BYTES_MAX: usize = 200;

/// The HTTP client that delivers the records of one binding to the gateway.
pub(crate) struct GatewayClient {
    pub(crate) binding: Arc<Binding>,
    pub(crate) metrics: Arc<ConnectorMetrics>,
    client: Client<HttpConnector, Full<Bytes>>,
    /// Scheme and authority of the gateway's URL.
    base: String,
    route: String,
    /// The route that queues a record whose synchronous delivery failed.
    queue_route: Option<String>,
    wake_route: String,
    http_timeout: Duration,
    /// Permits of the binding's concurrency limit.
    permits: Semaphore,
    /// Lock that lets only one record retry while the gateway accepts none.
    retry_lock: tokio::sync::Mutex<()>,
    last_warning: Mutex<Option<Instant>>,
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

/// The fate of a record, as a metric label.
#[derive(Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum RecordOutcome {
    Delivered,
    /// The function failed, and the record was moved to its queue.
    #[strum(serialize = "set_aside")]
    MovedToQueue,
    /// The gateway rejected the record permanently.
    Skipped,
}

/// The synchronous delivery of a record, across its attempts.
struct RecordCall<'a> {
    record: &'a RecordRequest,
    queue_route: &'a str,
    function_failures: usize,
    gateway_refusals: u32,
}

/// The state of a synchronous delivery after an attempt that the gateway did not refuse.
enum CallProgress {
    Done(RecordOutcome),
    /// The function failed, and has retries left.
    RetryAfter(Duration),
}

/// The result of one delivery attempt.
struct GatewayResult {
    verdict: DeliveryVerdict,
    /// `None` if there was no complete response.
    status: Option<StatusCode>,
    /// The redirect target, the start of the body, or the error.
    detail: String,
    /// Minimum delay before the next attempt.
    retry_after: Duration,
}

impl GatewayResult {
    async fn read(kind: RouteKind, response: Response<Incoming>) -> Self {
        let (head, body) = response.into_parts();
        let body_start = match (drain_body(body).await, kind) {
            (Ok(body_start), _) => body_start,
            (Err(error), RouteKind::Sync) => {
                return Self::incomplete(DeliveryVerdict::Failed, error.into());
            }
            (Err(error), RouteKind::Async) => {
                return Self::incomplete(DeliveryVerdict::Wait, error.into());
            }
        };

        Self {
            verdict: classify(kind, head.status.as_u16(), problem(&body_start).as_deref()),
            status: Some(head.status),
            detail: response_detail(&head.headers, &body_start),
            retry_after: retry_after(kind, &head.headers),
        }
    }

    fn incomplete(verdict: DeliveryVerdict, error: anyhow::Error) -> Self {
        Self {
            verdict,
            status: None,
            detail: format!("{error:#}"),
            retry_after: Duration::ZERO,
        }
    }

    /// Returns the status for logs and metrics.
    fn status_label(&self) -> &str {
        self.status.as_ref().map_or("none", StatusCode::as_str)
    }

    /// Returns whether the idempotency key belongs to another request, or the gateway has no room
    /// for keys.
    fn is_key_rejected(&self) -> bool {
        self.status == Some(StatusCode::UNPROCESSABLE_ENTITY)
            || self.detail.contains("function_retained_bytes")
    }
}

/// Reads a body to its end, since closing the connection would cancel the function's handler.
/// Returns the first [`RESPONSE_BYTES_MAX`] bytes.
async fn drain_body(mut body: Incoming) -> hyper::Result<Vec<u8>> {
    let mut start = Vec::new();
    while let Some(frame) = body.frame().await {
        let mut data = frame?.into_data().unwrap_or_default();
        data.truncate(RESPONSE_BYTES_MAX - start.len());
        start.extend_from_slice(&data);
    }
    Ok(start)
}

fn response_detail(headers: &HeaderMap, body: &[u8]) -> String {
    let detail = headers
        .get(header::LOCATION)
        .map_or(body, HeaderValue::as_bytes);
    let len = detail.len().min(DETAIL_BYTES_MAX);
    String::from_utf8_lossy(&detail[..len]).into_owned()
}

fn retry_after(kind: RouteKind, headers: &HeaderMap) -> Duration {
    match kind {
        RouteKind::Sync => {
            delivery::retry_after(headers, clock::utc().into()).min(RETRY_AFTER_IN_MEMORY_MAX)
        }
        // The gateway's own value is a constant, during which a short queue would run empty.
        RouteKind::Async => Duration::ZERO,
    }
}

fn http_client(connect_timeout: Duration) -> Client<HttpConnector, Full<Bytes>> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    connector.set_keepalive(Some(KEEPALIVE));
    connector.set_keepalive_interval(Some(KEEPALIVE));
    connector.set_keepalive_retries(Some(KEEPALIVE_PROBES));

    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .build(connector)
}

impl GatewayClient {
    pub(crate) fn new(
        options: &KafkaOptions,
        binding: &Arc<Binding>,
        metrics: &Arc<ConnectorMetrics>,
    ) -> Self {
        Self {
            binding: Arc::clone(binding),
            metrics: Arc::clone(metrics),
            client: http_client(options.http_timeout),
            base: options.gateway.to_string().trim_end_matches('/').to_owned(),
            route: binding.route(),
            queue_route: binding.queue_route(),
            wake_route: options.wake_path.replace("{functionName}", &binding.target),
            http_timeout: options.http_timeout,
            permits: Semaphore::new(binding.concurrency),
            retry_lock: tokio::sync::Mutex::default(),
            last_warning: Mutex::default(),
        }
    }

    /// Delivers a record; returns once the gateway has accepted it or rejected it permanently.
    pub(crate) async fn deliver(&self, record: &RecordRequest) {
        let outcome = match &self.queue_route {
            Some(queue_route) => self.call_function(record, queue_route).await,
            None => self.enqueue_or_publish(record).await,
        };
        metrics::count(&self.metrics.records, &self.binding, outcome.into());
    }

    /// Delivers a record as an asynchronous call or an event, and retries for as long as the
    /// gateway accepts no records.
    async fn enqueue_or_publish(&self, record: &RecordRequest) -> RecordOutcome {
        // The permit is held across retries. Otherwise the holder of `retry_lock` could wait for a
        // permit, while all permits belong to records that wait for the lock.
        let _permit = self.acquire_permit().await;
        let mut retry_guard = None;
        let mut backoff_count = 0;

        loop {
            let result = self.send(&self.route, RouteKind::Async, record).await;
            match result.verdict {
                DeliveryVerdict::Delivered => return RecordOutcome::Delivered,
                DeliveryVerdict::Rejected | DeliveryVerdict::Failed => {
                    return self.skip(record, &result);
                }
                DeliveryVerdict::Wait => {
                    self.warn_unavailable(record, &result);
                    self.count_retry(&result);
                }
            }

            // A queue that refuses this record refuses all others too, so only the holder of the
            // lock retries. Events take no lock, since subscribers may respond differently to each.
            let needs_retry_lock = is_queue_route(&self.route) && retry_guard.is_none();
            if needs_retry_lock {
                // No backoff here: the previous holder of the lock may have succeeded.
                retry_guard = Some(self.retry_lock.lock().await);
            } else {
                sleep(backoff(backoff_count)).await;
                backoff_count += 1;
            }
        }
    }

    /// Delivers a record as a synchronous call, with a retry after each of [`RETRY_SECONDS`] if the
    /// function fails. A record that it rejects or keeps failing on is moved to its queue.
    async fn call_function(&self, record: &RecordRequest, queue_route: &str) -> RecordOutcome {
        let mut call = RecordCall {
            record,
            queue_route,
            function_failures: 0,
            gateway_refusals: 0,
        };

        loop {
            match self.call_when_available(&mut call).await {
                CallProgress::Done(outcome) => return outcome,
                // No permit is held here: the failure may be specific to this record, so other
                // records proceed meanwhile.
                CallProgress::RetryAfter(delay) => sleep(delay).await,
            }
        }
    }

    /// Attempts a call, with backoff for as long as the gateway accepts no records.
    async fn call_when_available(&self, call: &mut RecordCall<'_>) -> CallProgress {
        // Kept during backoff, since the gateway would refuse other records too.
        let _permit = self.acquire_permit().await;

        loop {
            let refusal = match self.try_call(call).await {
                Ok(progress) => return progress,
                Err(refusal) => refusal,
            };

            self.warn_unavailable(call.record, &refusal);
            self.count_retry(&refusal);
            sleep(backoff(call.gateway_refusals).max(refusal.retry_after)).await;
            call.gateway_refusals += 1;
        }
    }

    /// Calls the function once. Fails with the gateway's response while it accepts no records.
    async fn try_call(&self, call: &mut RecordCall<'_>) -> Result<CallProgress, GatewayResult> {
        let result = self.send(&self.route, RouteKind::Sync, call.record).await;

        match result.verdict {
            DeliveryVerdict::Delivered => Ok(CallProgress::Done(RecordOutcome::Delivered)),
            DeliveryVerdict::Wait => Err(result),
            DeliveryVerdict::Failed if call.function_failures < RETRY_SECONDS.len() => {
                let delay = Duration::from_secs(RETRY_SECONDS[call.function_failures]);
                call.function_failures += 1;
                self.count_retry(&result);
                Ok(CallProgress::RetryAfter(delay.max(result.retry_after)))
            }
            DeliveryVerdict::Failed | DeliveryVerdict::Rejected => self
                .move_to_queue(call.record, call.queue_route, &result)
                .await
                .map(CallProgress::Done),
        }
    }

    /// Moves a record to the function's queue, which retries it and finally keeps it as a dead
    /// letter. Fails with the queue's response while the queue accepts no records.
    async fn move_to_queue(
        &self,
        record: &RecordRequest,
        queue_route: &str,
        failure: &GatewayResult,
    ) -> Result<RecordOutcome, GatewayResult> {
        let result = self.send(queue_route, RouteKind::Async, record).await;

        match result.verdict {
            DeliveryVerdict::Delivered => {
                tracing::warn!(
                    topic = self.binding.topic,
                    partition = record.partition,
                    offset = record.offset,
                    status = failure.status_label(),
                    detail = failure.detail,
                    "the function failed; queued the record"
                );
                Ok(RecordOutcome::MovedToQueue)
            }
            DeliveryVerdict::Rejected | DeliveryVerdict::Failed => Ok(self.skip(record, &result)),
            DeliveryVerdict::Wait => Err(result),
        }
    }

    async fn acquire_permit(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("it is never closed")
    }

    fn skip(&self, record: &RecordRequest, rejection: &GatewayResult) -> RecordOutcome {
        tracing::error!(
            topic = self.binding.topic,
            partition = record.partition,
            offset = record.offset,
            status = rejection.status_label(),
            detail = rejection.detail,
            "skipped a record that the gateway rejects"
        );
        RecordOutcome::Skipped
    }

    fn warn_unavailable(&self, record: &RecordRequest, result: &GatewayResult) {
        if self.may_warn() {
            tracing::warn!(
                topic = self.binding.topic,
                partition = record.partition,
                offset = record.offset,
                status = result.status_label(),
                detail = result.detail,
                "the gateway is not accepting records; will retry"
            );
        }
    }

    fn count_retry(&self, result: &GatewayResult) {
        metrics::count(&self.metrics.waits, &self.binding, result.status_label());
    }

    /// Limits warnings to one per minute, since many records wait for the same reason.
    fn may_warn(&self) -> bool {
        let mut last_warning = self.last_warning.lock();
        let now = clock::now();
        if last_warning.is_some_and(|last| now.duration_since(last) < WARNING_INTERVAL) {
            return false;
        }

        *last_warning = Some(now);
        true
    }

    /// Sends a record, with its idempotency key if the route leads to the queue.
    async fn send(&self, route: &str, kind: RouteKind, record: &RecordRequest) -> GatewayResult {
        if is_queue_route(route) {
            let mut headers = record.headers.clone();
            headers.insert("idempotency-key", record.key.clone());
            headers.insert("slimfaas-idempotency-ttl", KEY_RETENTION_SECS.into());

            let result = self.send_once(route, kind, headers, &record.body).await;
            // A possible duplicate is better than a record that is skipped because of its key.
            if !result.is_key_rejected() {
                return result;
            }
        }

        let headers = record.headers.clone();
        self.send_once(route, kind, headers, &record.body).await
    }

    async fn send_once(
        &self,
        route: &str,
        kind: RouteKind,
        headers: HeaderMap,
        body: &Bytes,
    ) -> GatewayResult {
        let limit = if is_queue_route(route) {
            self.http_timeout
        } else {
            CALL_TIMEOUT
        };

        let error = match timeout(limit, self.exchange(route, kind, headers, body)).await {
            Ok(Ok(result)) => return result,
            Ok(Err(error)) => error,
            Err(_elapsed) => anyhow::anyhow!("no response within {limit:?}"),
        };
        GatewayResult::incomplete(DeliveryVerdict::Wait, error)
    }

    async fn exchange(
        &self,
        route: &str,
        kind: RouteKind,
        headers: HeaderMap,
        body: &Bytes,
    ) -> anyhow::Result<GatewayResult> {
        let (in_use, released) = oneshot::channel();
        let tracked = Bytes::from_owner(TrackedBody {
            bytes: body.clone(),
            _in_use: in_use,
        });

        let response = self.post(route, headers, tracked).await?;
        let result = GatewayResult::read(kind, response).await;

        if result.verdict == DeliveryVerdict::Delivered {
            // A function may respond before it reads the record, whose offset must not be
            // committed yet.
            let _ = released.await;
        }
        Ok(result)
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
        let response = timeout(self.http_timeout, request)
            .await
            .context("no response")??;

        let status = response.status();
        anyhow::ensure!(
            status.is_success(),
            "the gateway responded with {}",
            status.as_u16()
        );
        Ok(())
    }
}

/// Returns whether the gateway responds on this route as soon as it has queued the request.
fn is_queue_route(route: &str) -> bool {
    route.starts_with("/async-function/")
}
