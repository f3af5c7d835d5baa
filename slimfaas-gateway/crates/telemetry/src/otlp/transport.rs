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
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::net::https::{self, ClientIdentity, Connector, TrustRoots, TrustRootsError};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::export::{Export, RUNTIME};

/// Largest response that is read.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The exporter's deadline for all attempts of an export. The timeout of each attempt is that of
/// the connection.
pub(super) const NO_DEADLINE: Duration = Duration::from_secs(u32::MAX as u64);

/// The reason why an exporter cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The system's CA store cannot be loaded.
    #[error("cannot load the CA certificates for {0}: {1}; set OTEL_EXPORTER_OTLP_CERTIFICATE")]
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
            builder
                .with_tonic()
                .with_channel(channel($target, $export)?)
                .with_protocol(Protocol::Grpc)
                .with_retry_policy(retry_policy())
                .with_timeout(NO_DEADLINE)
                .build()
        } else {
            builder
                .with_http()
                .with_http_client(HyperClient::new($target, $export)?)
                .with_endpoint($target.url.to_string())
                .with_protocol(Protocol::HttpBinary)
                .with_retry_policy(retry_policy())
                .with_timeout(NO_DEADLINE)
                .build()
        }
    }};
}
pub(super) use exporter;

pub(super) fn retry_policy() -> RetryPolicy {
    RetryPolicy::default()
        .with_max_retries(usize::MAX)
        .with_initial_delay(Duration::from_millis(250))
        .with_max_delay(Duration::from_secs(30))
}

pub(super) fn channel(target: &OtlpTarget, export: &Arc<Export>) -> Result<Channel, TargetError> {
    let export = Arc::clone(export);
    let connector = connector(target, UpstreamProtocol::H2c)?
        .map_err(move |error| note_failure(&export, error));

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
        let connector = connector(target, UpstreamProtocol::Http1)?;
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Ok(Self {
            client,
            timeout: target.timeout,
            export: Arc::clone(export),
        })
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.client.request(request.map(Full::new)).await?;
        let (head, body) = response.into_parts();
        // The status is only logged if the exporter keeps retrying.
        self.export.set_failure(head.status.to_string());

        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?;
        let body = body.to_bytes();
        if head.status.is_success() {
            self.export.set_response(&body);
        }
        Ok(Response::from_parts(head, body))
    }
}

#[async_trait::async_trait]
impl HttpClient for HyperClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        tokio::time::timeout(self.timeout, self.exchange(request))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| note_failure(&self.export, error))
    }
}

/// Keeps an error for the log, with its sources: those of hyper's client are uninformative alone.
fn note_failure(export: &Export, error: HttpError) -> HttpError {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    let reason = causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
    export.set_failure(reason);
    error
}

/// Builds the connector of a target. An unusable file is a warning, and the default applies.
fn connector(target: &OtlpTarget, protocol: UpstreamProtocol) -> Result<Connector, TargetError> {
    let identity = client_identity(target);
    if let Some(file) = &target.certificate {
        match https::connector(TrustRoots::File(file), protocol, identity.clone()) {
            Ok(connector) => return Ok(connector),
            Err(error) => tracing::warn!(
                %error,
                "failed to load OTEL_EXPORTER_OTLP_CERTIFICATE; using the system's CA store"
            ),
        }
    }

    let roots = if target.url.scheme_str() == Some("https") {
        TrustRoots::System
    } else {
        TrustRoots::None
    };
    https::connector(roots, protocol, identity)
        .map_err(|error| TargetError::Certificates(target.url.clone(), error))
}

fn client_identity(target: &OtlpTarget) -> Option<ClientIdentity> {
    // One file may hold both the certificate and the key.
    let certificate = target
        .client_certificate
        .as_ref()
        .or(target.client_key.as_ref())?;
    let key = target.client_key.as_ref().unwrap_or(certificate);

    match ClientIdentity::read(certificate, key) {
        Ok(identity) => Some(identity),
        Err(error) => {
            tracing::warn!(
                %error,
                "failed to load OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and its key; exporting \
                 without a client certificate"
            );
            None
        }
    }
}
