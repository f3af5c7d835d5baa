//! Sends messages to the collector, as `http/protobuf` or `grpc`.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, RETRY_AFTER, TE, USER_AGENT};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message as _;
use slimfaas_config::otlp::{OtlpProtocol, OtlpTarget};
use slimfaas_runtime::net::https::{self, HttpsClient, TrustRoots, TrustRootsError};

use crate::export_stats::Signal;

const GRPC_STATUS: &str = "grpc-status";
const GRPC_MESSAGE: &str = "grpc-message";

/// Size of the prefix of a gRPC message: the compression flag and the length.
const GRPC_PREFIX_BYTES: usize = 5;

/// Largest response that is read.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Longest wait that a collector can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// The target of one signal, with its connection.
pub(super) struct Collector {
    client: HttpsClient<Full<Bytes>>,
    url: Uri,
    headers: HeaderMap,
    protocol: OtlpProtocol,
    timeout: Duration,
}

/// The reason why a message was not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SendFailure {
    /// Another attempt may succeed, after this time if the collector names one.
    Retry {
        reason: String,
        after: Option<Duration>,
    },
    Rejected(String),
}

/// A target that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The configured CA certificate file is unreadable or invalid.
    #[error("cannot read certificates from {file}: {reason}")]
    Certificate {
        /// Path of the file.
        file: String,
        /// Description of the failure.
        reason: String,
    },
    /// The system has no CA certificates.
    #[error("found no CA certificates for {url}: {source} (set OTEL_EXPORTER_OTLP_CERTIFICATE)")]
    NoAuthorities {
        /// URL of the collector.
        url: Uri,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl Collector {
    pub(super) fn new(signal: Signal, target: &OtlpTarget) -> Result<Self, TargetError> {
        let is_grpc = target.protocol == OtlpProtocol::Grpc;
        let mut headers = HeaderMap::new();
        let given = target.headers.iter().filter_map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)));
        headers.extend(given.collect::<Vec<(HeaderName, HeaderValue)>>());
        let content_type = if is_grpc { "application/grpc" } else { "application/x-protobuf" };
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert(USER_AGENT, HeaderValue::from_static(concat!("slimfaas/", env!("CARGO_PKG_VERSION"))));
        let mut url = target.url.clone().into_parts();
        if is_grpc {
            headers.insert(TE, HeaderValue::from_static("trailers"));
            url.path_and_query = Some(PathAndQuery::from_static(service(signal)));
        }
        Ok(Self {
            client: client(target, is_grpc)?,
            url: Uri::from_parts(url).expect("a URL with another path is valid"),
            headers,
            protocol: target.protocol,
            timeout: target.timeout,
        })
    }

    pub(super) fn url(&self) -> &Uri {
        &self.url
    }

    /// Sends a message; returns the number of items that the collector rejected.
    pub(super) async fn send(&self, message: &Bytes) -> Result<u64, SendFailure> {
        let retry = |reason: String| SendFailure::Retry { reason, after: None };
        let exchange = async {
            let response = self.client.request(self.request(message)).await.map_err(|error| retry(causes(&error)))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|error| retry(format!("the response is incomplete: {error}")))?;
            let trailers = body.trailers().cloned();
            Ok(Response::from_parts(head, (body.to_bytes(), trailers)))
        };
        let elapsed = |_elapsed| retry(format!("no response within {:?}", self.timeout));
        let response = tokio::time::timeout(self.timeout, exchange).await.map_err(elapsed)??;
        match self.protocol {
            OtlpProtocol::HttpProtobuf => http_result(&response),
            OtlpProtocol::Grpc => grpc_result(&response),
        }
    }

    fn request(&self, message: &Bytes) -> Request<Full<Bytes>> {
        let body = match self.protocol {
            OtlpProtocol::HttpProtobuf => message.clone(),
            OtlpProtocol::Grpc => {
                let mut framed = BytesMut::with_capacity(GRPC_PREFIX_BYTES + message.len());
                framed.put_u8(0);
                framed.put_u32(u32::try_from(message.len()).expect("messages are far below 4 GiB"));
                framed.put_slice(message);
                framed.freeze()
            }
        };
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.url.clone();
        request.headers_mut().clone_from(&self.headers);
        request
    }
}

/// The body, and the trailers.
type BodyAndTrailers = (Bytes, Option<HeaderMap>);

fn http_result(response: &Response<BodyAndTrailers>) -> Result<u64, SendFailure> {
    let (status, (body, _)) = (response.status(), response.body());
    match status {
        status if status.is_success() => Ok(rejected(body)),
        StatusCode::TOO_MANY_REQUESTS
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT => {
            let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            let after = seconds.map(|seconds| Duration::from_secs(seconds).min(RETRY_AFTER_MAX));
            Err(SendFailure::Retry { reason: status.to_string(), after })
        }
        status => Err(SendFailure::Rejected(status.to_string())),
    }
}

/// The status is in the trailers, or in the headers if there is no message.
fn grpc_result(response: &Response<BodyAndTrailers>) -> Result<u64, SendFailure> {
    let (body, trailers) = response.body();
    let find = |name| trailers.as_ref().and_then(|trailers| trailers.get(name)).or(response.headers().get(name));
    let code = find(GRPC_STATUS).and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    let reason = || {
        let message = find(GRPC_MESSAGE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let code = code.map_or_else(|| format!("{} without a gRPC status", response.status()), |code| code.to_string());
        format!("gRPC status {code} {message}").trim_end().to_owned()
    };
    match code {
        Some(0) => Ok(rejected(body.get(GRPC_PREFIX_BYTES..).unwrap_or_default())),
        // Cancelled, deadline exceeded, resource exhausted, aborted, out of range, unavailable, data loss.
        Some(1 | 4 | 8 | 10 | 11 | 14 | 15) => Err(SendFailure::Retry { reason: reason(), after: None }),
        None if response.status().is_server_error() => Err(SendFailure::Retry { reason: reason(), after: None }),
        _ => Err(SendFailure::Rejected(reason())),
    }
}

/// Reads the number of rejected items, which is the same protobuf field for all signals.
fn rejected(body: &[u8]) -> u64 {
    let partial = ExportTraceServiceResponse::decode(body).ok().and_then(|response| response.partial_success);
    partial.map_or(0, |partial| u64::try_from(partial.rejected_spans).unwrap_or(0))
}

fn service(signal: Signal) -> &'static str {
    match signal {
        Signal::Traces => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
        Signal::Metrics => "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        Signal::Logs => "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
    }
}

fn client(target: &OtlpTarget, is_grpc: bool) -> Result<HttpsClient<Full<Bytes>>, TargetError> {
    let authorities = match &target.certificate {
        Some(file) => TrustRoots::File(file),
        None if target.url.scheme_str() == Some("https") => TrustRoots::System,
        None => TrustRoots::None,
    };
    https::client(authorities, is_grpc).map_err(|error| match (error, &target.certificate) {
        (TrustRootsError::System(source), _) => TargetError::NoAuthorities { url: target.url.clone(), source },
        (TrustRootsError::File(reason), file) => {
            TargetError::Certificate { file: file.clone().unwrap_or_default().display().to_string(), reason }
        }
    })
}

/// Formats an error with its sources, since those of hyper's client are uninformative alone.
fn causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(
        status: u16,
        headers: &[(&'static str, &'static str)],
        trailers: Option<&str>,
    ) -> Response<BodyAndTrailers> {
        let trailers = trailers
            .map(|code| HeaderMap::from_iter([(HeaderName::from_static(GRPC_STATUS), code.parse().expect("a value"))]));
        let mut response = Response::new((Bytes::new(), trailers));
        *response.status_mut() = StatusCode::from_u16(status).expect("a status");
        for (name, value) in headers {
            response.headers_mut().insert(*name, HeaderValue::from_static(value));
        }
        response
    }

    #[test]
    fn classifies_retryable_responses() {
        let after = |result| match result {
            Err(SendFailure::Retry { after, .. }) => Some(after.map_or(0, |after: Duration| after.as_secs())),
            Ok(_) | Err(SendFailure::Rejected(_)) => None,
        };
        for (status, headers, expected) in [
            (200, &[][..], None),
            (400, &[], None),
            (429, &[("retry-after", "7")], Some(7)),
            (503, &[("retry-after", "99999999")], Some(300)),
            (503, &[("retry-after", "Wed, 21 Oct 2015 07:28:00 GMT")], Some(0)),
            (500, &[], None),
        ] {
            assert_eq!(after(http_result(&response(status, headers, None))), expected, "{status}");
        }
        for (status, headers, code, expected) in [
            (200, &[][..], Some("14"), Some(0)),
            (200, &[("grpc-status", "8")], None, Some(0)),
            (200, &[("grpc-status", "12")], None, None),
            (502, &[], None, Some(0)),
            (404, &[], None, None),
        ] {
            assert_eq!(after(grpc_result(&response(status, headers, code))), expected, "{status} {code:?}");
        }
        assert_eq!(grpc_result(&response(200, &[], Some("0"))), Ok(0));
    }
}
