//! Routes of the example function.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use serde_json::json;
use slimfaas_model::net::address::Address;
use slimfaas_model::net::percent;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::net::{self, client};
use tokio::time::{sleep, timeout};

pub(super) type ExampleResponse = Response<UnsyncBoxBody<Bytes, hyper::Error>>;

const INPUT_BYTES_MAX: usize = 64 * 1024;
const EVENT_BYTES_MAX: usize = 1024 * 1024;
/// Largest input whose Fibonacci number fits into 64 bits.
const FIBONACCI_MAX: u64 = 93;
const CHUNKS_MAX: u64 = 1_000_000;
const DELAY_MAX: Duration = Duration::from_secs(3600);
/// Maximum CPU time of a request, which blocks other requests meanwhile.
const CPU_TIME_MAX: Duration = Duration::from_millis(100);
/// Timeout of the outgoing request of `/call`.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_BYTES_MAX: usize = 1024 * 1024;

const USAGE: &str = "\
GET  /hello/{name}                   a greeting
POST /fibonacci                      {\"input\": 10} gives {\"result\": 55}
GET  /stream?chunks=10&delay_ms=100  a chunk at a time
GET  /slow?ms=1000&cpu_ms=0          uses cpu_ms of CPU time, then waits for ms
GET  /load?value=10                  sets the gauge example_load in /metrics, for scaling triggers
POST /echo                           the body, streamed back
POST /upload                         the number of bytes in the body
GET  /download?bytes=1000000         that many zero bytes
GET  /headers                        the request's headers
GET  /status/{code}                  that status
GET  /call?url=http://host:port/path the response of another URL (&method=POST sets the method)
POST /                               receives an event and returns its type
GET  /openapi.json                   an OpenAPI document for some of these routes
GET  /redirect                       a redirect to this list
GET  /crash                          exits the process
GET  /health                         200; gRPC health checks are supported too
";

pub(super) struct ExampleFunction {
    name: String,
    started: Instant,
    /// Time after the start during which most routes answer with 500.
    loading: Duration,
}

impl ExampleFunction {
    pub(super) fn new(name: &str, loading: Duration) -> Self {
        Self {
            name: name.to_owned(),
            started: clock::now(),
            loading,
        }
    }

    pub(super) async fn serve(&self, request: Request<Incoming>) -> ExampleResponse {
        // The first condition spares benchmarks a clock read for each request.
        let is_loading = !self.loading.is_zero() && self.started.elapsed() < self.loading;
        if is_loading && !matches!(request.uri().path(), "/health" | "/redirect") {
            let message = format!("{} is loading\n", self.name);
            return text(StatusCode::INTERNAL_SERVER_ERROR, message);
        }

        route(request, &self.name).await
    }
}

/// Answers one of the routes that [`USAGE`] lists.
async fn route(request: Request<Incoming>, function_name: &str) -> ExampleResponse {
    let path = request.uri().path();
    if let Some(guest) = path.strip_prefix("/hello/") {
        let guest = percent_encoding::percent_decode_str(guest).decode_utf8_lossy();
        return text(
            StatusCode::OK,
            format!("Hello {guest} from {function_name}\n"),
        );
    }
    if let Some(code) = path.strip_prefix("/status/") {
        return status(code);
    }

    match (request.method(), path) {
        (&Method::GET, "/health") => text(StatusCode::OK, "OK\n"),
        (&Method::POST, "/grpc.health.v1.Health/Check") => grpc_health(),
        (&Method::GET, "/") => text(StatusCode::OK, USAGE),
        (&Method::POST, "/") => event(request).await,
        (&Method::POST, "/fibonacci") => fibonacci(request.into_body()).await,
        (&Method::GET, "/stream") => stream(&request),
        (&Method::GET, "/slow") => slow(&request).await,
        (&Method::GET, "/load") => load(&request),
        (&Method::GET, "/metrics") => metrics(),
        (&Method::POST | &Method::PUT, "/echo") => echo(request),
        (&Method::POST | &Method::PUT, "/upload") => upload(request.into_body()).await,
        (&Method::GET, "/download") => download(&request),
        (&Method::GET, "/headers") => headers(&request),
        (&Method::GET | &Method::POST, "/call") => call(&request).await,
        (&Method::GET, "/openapi.json") => {
            with_type("application/json", include_str!("openapi.json"))
        }
        (&Method::GET, "/redirect") => redirect(),
        // Simulates a crash: no response, exit code 1.
        (&Method::GET, "/crash") => std::process::exit(1),
        _ => text(
            StatusCode::NOT_FOUND,
            "unknown path; GET / lists the routes\n",
        ),
    }
}

fn with_header(
    mut response: ExampleResponse,
    name: HeaderName,
    value: HeaderValue,
) -> ExampleResponse {
    response.headers_mut().insert(name, value);
    response
}

fn with_type(content_type: &'static str, content: impl Into<Bytes>) -> ExampleResponse {
    let body = Full::<Bytes>::new(content.into()).map_err(|never| never);
    let response: ExampleResponse = Response::new(body.boxed_unsync());
    let content_type = HeaderValue::from_static(content_type);
    with_header(response, header::CONTENT_TYPE, content_type)
}

fn text(status: StatusCode, content: impl Into<Bytes>) -> ExampleResponse {
    let mut response = with_type("text/plain; charset=utf-8", content);
    *response.status_mut() = status;
    response
}

fn json(content: &serde_json::Value) -> ExampleResponse {
    with_type("application/json", content.to_string())
}

fn status(code: &str) -> ExampleResponse {
    match code.parse().map(StatusCode::from_u16) {
        Ok(Ok(status)) if !status.is_informational() => {
            text(status, format!("{}\n", status.as_u16()))
        }
        _ => bad_request("the status must be a number from 200 to 999"),
    }
}

fn redirect() -> ExampleResponse {
    let response = text(StatusCode::FOUND, "");
    with_header(response, header::LOCATION, HeaderValue::from_static("./"))
}

fn bad_request(message: &str) -> ExampleResponse {
    text(StatusCode::BAD_REQUEST, format!("{message}\n"))
}

/// Returns a percent-decoded query parameter.
fn parameter(request: &Request<Incoming>, name: &str) -> Option<String> {
    percent::parameter(request.uri().query(), name).map(String::from)
}

fn number(request: &Request<Incoming>, name: &str, default: u64) -> u64 {
    parameter(request, name)
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

async fn fibonacci(input: Incoming) -> ExampleResponse {
    let Ok(input) = Limited::new(input, INPUT_BYTES_MAX).collect().await else {
        return bad_request("the body is too long or ended early");
    };

    let input: Option<serde_json::Value> = serde_json::from_slice(&input.to_bytes()).ok();
    match input.and_then(|input| input.get("input")?.as_u64()) {
        Some(n @ 0..=FIBONACCI_MAX) => json(&json!({ "result": fibonacci_of(n) })),
        _ => bad_request("the body must be {\"input\": n} with a whole number from 0 to 93"),
    }
}

fn fibonacci_of(n: u64) -> u64 {
    let mut current = 0_u64;
    let mut next = 1_u64;
    for _ in 0..n {
        let sum = current.wrapping_add(next);
        current = next;
        next = sum;
    }
    current
}

fn stream(request: &Request<Incoming>) -> ExampleResponse {
    let delay = Duration::from_millis(number(request, "delay_ms", 100)).min(DELAY_MAX);
    let end = number(request, "chunks", 10).min(CHUNKS_MAX);

    let lines = stream::unfold(0, move |next| async move {
        if next >= end {
            return None;
        }
        if next > 0 {
            sleep(delay).await;
        }
        let frame = Frame::data(Bytes::from(format!("chunk {next}\n")));
        Some((Ok(frame), next + 1))
    });
    streamed("text/plain; charset=utf-8", lines)
}

fn streamed(
    content_type: &'static str,
    frames: impl Stream<Item = Result<Frame<Bytes>, hyper::Error>> + Send + 'static,
) -> ExampleResponse {
    let response = Response::new(StreamBody::new(frames).boxed_unsync());
    let content_type = HeaderValue::from_static(content_type);
    with_header(response, header::CONTENT_TYPE, content_type)
}

/// Answers the gRPC probes of Kubernetes with `SERVING`.
fn grpc_health() -> ExampleResponse {
    /// An uncompressed gRPC message of two bytes, whose field 1 is 1.
    const SERVING: &[u8] = &[0, 0, 0, 0, 2, 0x08, 1];
    let succeeded = (
        HeaderName::from_static("grpc-status"),
        HeaderValue::from_static("0"),
    );
    let frames = [
        Frame::data(Bytes::from_static(SERVING)),
        Frame::trailers([succeeded].into_iter().collect()),
    ];
    streamed("application/grpc", stream::iter(frames.map(Ok)))
}

/// Load reported by `/metrics`.
static LOAD: AtomicU64 = AtomicU64::new(0);

fn load(request: &Request<Incoming>) -> ExampleResponse {
    LOAD.store(number(request, "value", 10), Ordering::Relaxed);
    metrics()
}

fn metrics() -> ExampleResponse {
    text(
        StatusCode::OK,
        format!(
            "# TYPE example_load gauge\nexample_load {}\n",
            LOAD.load(Ordering::Relaxed)
        ),
    )
}

async fn slow(request: &Request<Incoming>) -> ExampleResponse {
    let wait = Duration::from_millis(number(request, "ms", 1000)).min(DELAY_MAX);
    compute(Duration::from_millis(number(request, "cpu_ms", 0)).min(CPU_TIME_MAX));
    sleep(wait).await;
    text(StatusCode::OK, format!("waited {} ms\n", wait.as_millis()))
}

/// Consumes `time` of CPU time.
fn compute(time: Duration) {
    let end = clock::thread_cpu_time() + time;
    while clock::thread_cpu_time() < end {}
}

fn echo(request: Request<Incoming>) -> ExampleResponse {
    let content_type = request.headers().get(header::CONTENT_TYPE).cloned();
    let mut response = Response::new(request.into_body().boxed_unsync());
    if let Some(content_type) = content_type {
        response = with_header(response, header::CONTENT_TYPE, content_type);
    }
    response
}

async fn upload(mut input: Incoming) -> ExampleResponse {
    let mut bytes = 0_u64;
    while let Some(frame) = input.frame().await {
        match frame {
            Ok(frame) => bytes += frame.data_ref().map_or(0, |data| data.len() as u64),
            Err(_cut) => return bad_request("the body ended early"),
        }
    }
    json(&json!({ "bytes": bytes }))
}

/// Receives an event: a CloudEvent in either mode, or a plain request.
async fn event(request: Request<Incoming>) -> ExampleResponse {
    let type_header = request
        .headers()
        .get("ce-type")
        .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());

    let Ok(content) = Limited::new(request.into_body(), EVENT_BYTES_MAX)
        .collect()
        .await
    else {
        return bad_request("the event is too long or ended early");
    };

    let content: serde_json::Value =
        serde_json::from_slice(&content.to_bytes()).unwrap_or_default();
    let event_type = type_header
        .as_deref()
        .or(content["type"].as_str())
        .unwrap_or("an event without a type");
    text(StatusCode::OK, format!("{event_type}\n"))
}

fn download(request: &Request<Incoming>) -> ExampleResponse {
    static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];
    let bytes = number(request, "bytes", 1_000_000);

    let zeros = stream::unfold(bytes, |left| async move {
        if left == 0 {
            return None;
        }
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(ZEROS.len());
        let frame = Frame::data(Bytes::from_static(&ZEROS[..length]));
        Some((Ok(frame), left - length as u64))
    });

    let response = streamed("application/octet-stream", zeros);
    with_header(response, header::CONTENT_LENGTH, HeaderValue::from(bytes))
}

/// Returns the request headers as JSON, with repeated headers as lists.
fn headers(request: &Request<Incoming>) -> ExampleResponse {
    let mut all = serde_json::Map::new();
    for name in request.headers().keys() {
        let values = request.headers().get_all(name).iter();
        let values: Vec<String> = values
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .collect();
        let value = if let [only] = &values[..] {
            json!(only)
        } else {
            json!(values)
        };
        all.insert(name.to_string(), value);
    }
    json(&serde_json::Value::Object(all))
}

/// Calls another URL and returns its status and body, to show what this function may call.
async fn call(request: &Request<Incoming>) -> ExampleResponse {
    let Some(url) = parameter(request, "url") else {
        return bad_request("a URL is required: /call?url=http://host:port/path");
    };
    let Some((address, uri)) = target(&url) else {
        return bad_request("only absolute http URLs can be called");
    };
    let method = parameter(request, "method").unwrap_or_else(|| "GET".to_owned());
    let Ok(method) = method.parse::<Method>() else {
        return bad_request("the method is invalid");
    };

    match timeout(CALL_TIMEOUT, call_upstream(method, &address, &uri)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => text(StatusCode::BAD_GATEWAY, format!("{url}: {error}\n")),
        Err(_elapsed) => text(
            StatusCode::GATEWAY_TIMEOUT,
            format!("{url}: no response in time\n"),
        ),
    }
}

fn target(url: &str) -> Option<(Address, http::Uri)> {
    let uri: http::Uri = url.parse().ok()?;
    if uri.scheme_str() != Some("http") {
        return None;
    }

    let host = uri.host()?.trim_start_matches('[').trim_end_matches(']');
    Some((
        Address::Host(host.into(), uri.port_u16().unwrap_or(80)),
        uri,
    ))
}

/// Sends a request without a body to `uri`, and relays the status, content type and body of its
/// response.
async fn call_upstream(
    method: Method,
    address: &Address,
    uri: &http::Uri,
) -> Result<ExampleResponse, Box<dyn std::error::Error + Send + Sync>> {
    let stream = net::connect(address, CALL_TIMEOUT).await?;

    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    // `target` accepts only URIs with a host, so the authority is never missing.
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, host)
        .body(Full::default())?;

    let mut upstream = client::open(
        stream,
        UpstreamProtocol::Http1,
        client::BUFFER_BYTES,
        request,
    )
    .await?;

    let status = upstream.status;
    let body = upstream.bytes(CALL_BYTES_MAX).await?;
    let mut response = text(status, body);
    if let Some(content_type) = upstream.headers.remove(header::CONTENT_TYPE) {
        response = with_header(response, header::CONTENT_TYPE, content_type);
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_fibonacci_numbers() {
        let check = |n, expected| assert_eq!(fibonacci_of(n), expected);
        check(0, 0);
        check(1, 1);
        check(10, 55);
        check(FIBONACCI_MAX, 12_200_160_415_121_876_738);
    }
}
