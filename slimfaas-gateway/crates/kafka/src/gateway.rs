//! Sends single requests to the gateway.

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
use slimfaas_kafka_record::{Mapping, Record};
use slimfaas_model::queue::delivery::{self, RETRY_AFTER_IN_MEMORY_MAX};
use slimfaas_platform::clock;
use slimfaas_telemetry::propagation;
use slimfaas_telemetry::tracer::{AttemptResult, DeliveryTrace, Message, Tracer};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::metrics::ConnectorMetrics;
use crate::options::{Binding, KafkaOptions};
use crate::record;
use crate::verdict::{DeliveryVerdict, EventReport, Failure, RouteKind, classify, problem};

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

/// Bytes of a response body that are kept, to recognize a rejection by the gateway.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The same for the report of an event, which has an entry for each replica.
const REPORT_BYTES_MAX: usize = 4 << 20;
/// Bytes of a response that a log line shows.
const DETAIL_BYTES_MAX: usize = 200;

/// The HTTP client that sends the records of one binding to the gateway.
pub(crate) struct GatewayClient {
    pub(crate) binding: Arc<Binding>,
    pub(crate) metrics: Arc<ConnectorMetrics>,
    tracer: Option<Arc<Tracer>>,
    client: Client<HttpConnector, Full<Bytes>>,
    /// Scheme and authority of the gateway's URL.
    base: String,
    wake_route: String,
    http_timeout: Duration,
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
pub(crate) struct GatewayResult {
    pub(crate) verdict: DeliveryVerdict,
    /// `None` if there was no complete response.
    pub(crate) status: Option<StatusCode>,
    /// The redirect target, the start of the body, or the error.
    pub(crate) detail: String,
    /// Minimum delay before the next attempt.
    pub(crate) retry_after: Duration,
    /// Whether the request lacked the record's key or one of its headers.
    pub(crate) is_truncated: bool,
    /// Whether the size of the head, or the CloudEvent, was rejected.
    is_head_rejected: bool,
}

impl GatewayResult {
    async fn read(kind: RouteKind, response: Response<Incoming>) -> Self {
        let bytes_max = match kind {
            RouteKind::Event => REPORT_BYTES_MAX,
            RouteKind::Queue | RouteKind::Sync => RESPONSE_BYTES_MAX,
        };

        let (head, body) = response.into_parts();
        let body_start = match drain_body(body, bytes_max).await {
            Ok(body_start) => body_start,
            Err(error) if kind == RouteKind::Sync => {
                return Self::incomplete(DeliveryVerdict::Failed(Failure::Error), error.into());
            }
            Err(error) => return Self::incomplete(DeliveryVerdict::Wait, error.into()),
        };

        let status = head.status.as_u16();
        let problem = problem(&head.headers, &body_start);
        let report = match kind {
            RouteKind::Event => EventReport::parse(&body_start),
            RouteKind::Queue | RouteKind::Sync => None,
        };
        let is_head_rejected = match (kind, &report) {
            (_, Some(report)) => report.has_status(431),
            // Other rejections of a synchronous call may be the function's, and about the value.
            (RouteKind::Sync, None) => status == 431,
            (_, None) => matches!(status, 400 | 413 | 415 | 431),
        };

        Self {
            verdict: classify(kind, status, problem.as_deref(), &body_start),
            status: Some(head.status),
            detail: response_detail(&head.headers, &body_start),
            retry_after: retry_after(kind, &head.headers),
            is_truncated: false,
            is_head_rejected,
        }
    }

    fn incomplete(verdict: DeliveryVerdict, error: anyhow::Error) -> Self {
        Self {
            verdict,
            status: None,
            detail: format!("{error:#}"),
            retry_after: Duration::ZERO,
            is_truncated: false,
            is_head_rejected: false,
        }
    }

    /// Returns the status for logs and metrics.
    pub(crate) fn status_label(&self) -> &str {
        self.status.as_ref().map_or("none", StatusCode::as_str)
    }

    fn span_result(&self) -> AttemptResult {
        match self.status {
            None => AttemptResult::Failed("no-response"),
            // The gateway reports the failed deliveries of an event with 200.
            Some(status) if status.is_success() && self.verdict != DeliveryVerdict::Delivered => {
                AttemptResult::Failed("not-delivered")
            }
            Some(status) => AttemptResult::Status(status.as_u16()),
        }
    }

    /// Returns whether the idempotency key belongs to another request.
    fn is_key_taken(&self) -> bool {
        self.status == Some(StatusCode::UNPROCESSABLE_ENTITY)
    }
}

/// Begins a consumer span in the producer's context in `headers`, and makes it their parent.
fn begin_span(
    tracer: &Tracer,
    record: &Record,
    attempt: u32,
    headers: &mut HeaderMap,
) -> Box<DeliveryTrace> {
    let message = Message {
        destination: record.topic.as_str().into(),
        id: Some(record.id()),
        attempt,
        function: None,
    };

    let mut trace = tracer.begin_delivery(tracer.sender(headers), message);
    trace.read_from_kafka(record.partition, record.offset);
    for (name, value) in tracer.delivery_headers(&trace) {
        propagation::set_header(headers, name, value);
    }
    trace
}

/// Reads a body to its end, since closing the connection would cancel the function's handler.
/// Returns the first `bytes_max` bytes.
async fn drain_body(mut body: Incoming, bytes_max: usize) -> hyper::Result<Vec<u8>> {
    let mut start = Vec::new();
    while let Some(frame) = body.frame().await {
        let mut data = frame?.into_data().unwrap_or_default();
        data.truncate(bytes_max - start.len());
        start.extend_from_slice(&data);
    }
    Ok(start)
}

/// Adds the options of a record that the gateway may store.
fn with_key(headers: &HeaderMap, key: &str) -> HeaderMap {
    let key = HeaderValue::from_str(key).expect("a key has only letters, digits and hyphens");

    let mut headers = headers.clone();
    headers.insert("idempotency-key", key);
    headers.insert("slimfaas-idempotency-ttl", KEY_RETENTION_SECS.into());
    // The connector reads no result, and unread ones would fill its share and stop its calls.
    headers.insert("slimfaas-discard-result", HeaderValue::from_static("true"));
    headers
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
        RouteKind::Queue | RouteKind::Event => Duration::ZERO,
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
        binding: &Binding,
        metrics: &Arc<ConnectorMetrics>,
        tracer: Option<Arc<Tracer>>,
    ) -> Self {
        Self {
            binding: Arc::new(binding.clone()),
            metrics: Arc::clone(metrics),
            tracer,
            client: http_client(options.http_timeout),
            base: options.gateway.to_string().trim_end_matches('/').to_owned(),
            wake_route: options.wake_path.replace("{functionName}", &binding.target),
            http_timeout: options.http_timeout,
        }
    }

    /// Makes one attempt to deliver a record. `attempt` counts them from 1.
    pub(crate) async fn send(
        &self,
        kind: RouteKind,
        record: &Record,
        attempt: u32,
    ) -> GatewayResult {
        let result = self.send_as(Mapping::Full, kind, record, attempt).await;
        if result.is_head_rejected {
            return self.send_as(Mapping::Minimal, kind, record, attempt).await;
        }
        result
    }

    async fn send_as(
        &self,
        mapping: Mapping,
        kind: RouteKind,
        record: &Record,
        attempt: u32,
    ) -> GatewayResult {
        let mut mapped = slimfaas_kafka_record::map(record, &self.binding.defaults, mapping);
        if kind == RouteKind::Event {
            let with_report = HeaderValue::from_static("return=representation");
            mapped.headers.insert("prefer", with_report);
        }

        let tracer = self.tracer.as_deref();
        let span = tracer.map(|tracer| begin_span(tracer, record, attempt, &mut mapped.headers));
        let result = self.send_with_key(kind, mapped.headers, record).await;
        if let Some((tracer, span)) = tracer.zip(span) {
            tracer.end_delivery(&span, result.span_result());
        }

        GatewayResult {
            is_truncated: mapped.is_truncated,
            ..result
        }
    }

    /// Sends a record, with its idempotency key if the gateway may store it.
    async fn send_with_key(
        &self,
        kind: RouteKind,
        headers: HeaderMap,
        record: &Record,
    ) -> GatewayResult {
        let body = record.value.clone().unwrap_or_default();

        if kind == RouteKind::Sync {
            return self.send_once(kind, headers, &body).await;
        }

        let key = record::idempotency_key(record, &self.binding.group);
        let mut result = self.send_once(kind, with_key(&headers, &key), &body).await;

        // A possible duplicate is better than a record that is stuck because of its key. Without
        // any key, the gateway would take one from the function's `IdempotencyKeyHeader`.
        if result.is_key_taken() {
            let unique = format!("{key}-{}", clock::utc().timestamp_micros());
            result = self
                .send_once(kind, with_key(&headers, &unique), &body)
                .await;
        }
        result
    }

    async fn send_once(&self, kind: RouteKind, headers: HeaderMap, body: &Bytes) -> GatewayResult {
        let limit = match kind {
            RouteKind::Queue => self.http_timeout,
            RouteKind::Sync | RouteKind::Event => CALL_TIMEOUT,
        };

        let error = match timeout(limit, self.exchange(kind, headers, body)).await {
            Ok(Ok(result)) => return result,
            Ok(Err(error)) => error,
            Err(_elapsed) => anyhow::anyhow!("no response within {limit:?}"),
        };
        GatewayResult::incomplete(DeliveryVerdict::Wait, error)
    }

    async fn exchange(
        &self,
        kind: RouteKind,
        headers: HeaderMap,
        body: &Bytes,
    ) -> anyhow::Result<GatewayResult> {
        let (in_use, released) = oneshot::channel();
        let tracked = Bytes::from_owner(TrackedBody {
            bytes: body.clone(),
            _in_use: in_use,
        });

        let response = self
            .post(&self.binding.route(kind), headers, tracked)
            .await?;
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
