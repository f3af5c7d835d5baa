//! The connections of `opentelemetry-otlp`, with the gateway's TLS settings: hyper for
//! `http/protobuf`, tonic for `grpc`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{ExporterBuildError, RetryPolicy};
use slimfaas_config::otlp::OtlpTarget;
use slimfaas_platform::net::https::{self, Connector, TrustRoots, TrustRootsError};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::{Export, RUNTIME};

/// Largest response that is read.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The exporter's deadline for all attempts of an export. The timeout of each attempt is that of
/// the connection.
pub(super) const NO_DEADLINE: Duration = Duration::from_secs(u32::MAX as u64);

/// The reason why an exporter cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The CA certificates cannot be loaded.
    #[error("cannot load the CA certificates for {0}: {1}; check OTEL_EXPORTER_OTLP_CERTIFICATE")]
    Certificates(http::Uri, #[source] TrustRootsError),
    /// The exporter rejects its options.
    #[error("cannot set up the OTLP exporter: {0}")]
    Exporter(#[from] ExporterBuildError),
}

/// Builds an exporter of `opentelemetry_otlp`. The builders of its three signals have no common
/// trait.
macro_rules! exporter {
    ($exporter:ident, $target:expr, $export:expr) => {{
        use opentelemetry_otlp::{
            Protocol, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _,
        };
        use $crate::otlp::transport::{HyperClient, NO_DEADLINE, channel, retry_policy};
        let builder = opentelemetry_otlp::$exporter::builder();
        if $target.protocol == slimfaas_config::otlp::OtlpProtocol::Grpc {
            let builder = builder
                .with_tonic()
                .with_channel(channel($target, $export)?)
                .with_protocol(Protocol::Grpc);
            builder
                .with_retry_policy(retry_policy())
                .with_timeout(NO_DEADLINE)
                .build()
        } else {
            let builder = builder
                .with_http()
                .with_http_client(HyperClient::new($target, $export)?);
            let builder = builder
                .with_endpoint($target.url.to_string())
                .with_protocol(Protocol::HttpBinary);
            builder
                .with_retry_policy(retry_policy())
                .with_timeout(NO_DEADLINE)
                .build()
        }
    }};
}
pub(super) use exporter;

pub(super) fn retry_policy() -> RetryPolicy {
    let policy = RetryPolicy::default().with_max_retries(usize::MAX);
    policy
        .with_initial_delay(Duration::from_millis(250))
        .with_max_delay(Duration::from_secs(30))
}

pub(super) fn channel(target: &OtlpTarget, export: &Arc<Export>) -> Result<Channel, TargetError> {
    let export = Arc::clone(export);
    let connector = connector(target, true)?.map_err(move |error| note_failure(&export, error));
    let _runtime = RUNTIME.enter();
    let endpoint = Endpoint::from(target.url.clone())
        .connect_timeout(target.timeout)
        .timeout(target.timeout);
    Ok(endpoint.connect_with_connector_lazy(connector))
}

#[derive(Debug)]
pub(super) struct HyperClient {
    client: Client<Connector, Full<Bytes>>,
    timeout: Duration,
    export: Arc<Export>,
}

impl HyperClient {
    pub(super) fn new(target: &OtlpTarget, export: &Arc<Export>) -> Result<Self, TargetError> {
        let client = Client::builder(TokioExecutor::new()).build(connector(target, false)?);
        Ok(Self {
            client,
            timeout: target.timeout,
            export: Arc::clone(export),
        })
    }
}

#[async_trait::async_trait]
impl HttpClient for HyperClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let exchange = async {
            let (head, body) = self
                .client
                .request(request.map(Full::new))
                .await?
                .into_parts();
            *self.export.failure.lock() = Some(head.status.to_string());
            Ok(Response::from_parts(
                head,
                Limited::new(body, RESPONSE_BYTES_MAX)
                    .collect()
                    .await?
                    .to_bytes(),
            ))
        };
        let response = tokio::time::timeout(self.timeout, exchange)
            .await
            .unwrap_or_else(|late| Err(late.into()));
        response.map_err(|error| note_failure(&self.export, error))
    }
}

/// Keeps an error for the log, with its sources: those of hyper's client are uninformative alone.
fn note_failure(export: &Export, error: HttpError) -> HttpError {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    *export.failure.lock() =
        Some(causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")));
    error
}

fn connector(target: &OtlpTarget, is_grpc: bool) -> Result<Connector, TargetError> {
    let authorities = match &target.certificate {
        Some(file) => TrustRoots::File(file),
        None if target.url.scheme_str() == Some("https") => TrustRoots::System,
        None => TrustRoots::None,
    };
    https::connector(authorities, is_grpc)
        .map_err(|error| TargetError::Certificates(target.url.clone(), error))
}
