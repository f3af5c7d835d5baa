//! Creates the clients of the API server, and limits the time of their requests.
//!
//! A request waits in `admission` for a permit, and then `transport` sends it.

mod admission;
mod transport;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::Request;
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use kube::config::InferConfigError;
use kube::core::Status;
use kube::{Client, Config};
use tower::{BoxError, ServiceBuilder, ServiceExt};

use self::admission::{ApiAdmission, ApiPriority};
use self::transport::ApiTransport;
use crate::collection::bounded;

/// Timeout of a request that is better repeated than sent late, including its wait for a permit.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after its admission in which any request must get a response. kube-apiserver has the same
/// timeout.
const ADMITTED_TIMEOUT: Duration = Duration::from_secs(60);

/// The status for a request that the API server cannot parse or serve.
pub const BAD_REQUEST: u16 = 400;
/// The status for a request that RBAC, a quota or an admission controller denies.
pub const FORBIDDEN: u16 = 403;
/// The status for an object or a resource that does not exist.
pub const NOT_FOUND: u16 = 404;
/// The status for an outdated write, or for creating an object that exists.
pub const CONFLICT: u16 = 409;
/// The status for an invalid object, or a patch that does not apply.
pub const UNPROCESSABLE: u16 = 422;

/// The Kubernetes client could not be configured.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot configure the Kubernetes client (in a pod, check its service account; elsewhere, check \
     KUBECONFIG; without a cluster, use `slimfaas local up`): {0}"
)]
pub struct ConnectError(#[source] Box<dyn std::error::Error + Send + Sync>);

/// The clients of one process, by priority. They share their connections, and one limit on the
/// requests in flight.
pub struct ApiClients {
    /// For the gateways' own coordination, which has the highest priority.
    pub coordination: Client,
    /// For the requests that start replicas, on which callers may be waiting.
    pub scale_up: Client,
    /// For all other requests.
    pub background: Client,
    /// The shared limit.
    pub admission: Arc<ApiAdmission>,
    /// The shared connections; `None` after [`Self::of_client`].
    pub transport: Option<Arc<ApiTransport>>,
}

impl ApiClients {
    /// Finds the API server by the pod's service account or a kubeconfig; sends no request yet.
    ///
    /// # Errors
    /// Fails if neither provides a valid configuration.
    pub async fn connect() -> Result<Self, ConnectError> {
        let config = infer_config()
            .await
            .map_err(|error| ConnectError(error.into()))?;
        Self::new(&config).map_err(ConnectError)
    }

    /// Sends all requests through one existing client, such as that of a simulation.
    pub fn of_client(client: &Client) -> Self {
        Self {
            coordination: client.clone(),
            scale_up: client.clone(),
            background: client.clone(),
            admission: Arc::default(),
            transport: None,
        }
    }

    fn new(config: &Config) -> Result<Self, BoxError> {
        if config.proxy_url.is_some() {
            return Err("a proxy is not supported; unset HTTPS_PROXY, or remove proxy-url".into());
        }

        let transport = Arc::new(ApiTransport::new(config)?);
        let admission = Arc::default();
        Ok(Self {
            coordination: new_client(config, &transport, &admission, ApiPriority::Coordination)?,
            scale_up: new_client(config, &transport, &admission, ApiPriority::ScaleUp)?,
            background: new_client(config, &transport, &admission, ApiPriority::Background)?,
            admission,
            transport: Some(transport),
        })
    }
}

/// The future is boxed, so that other crates do not compile it.
fn infer_config() -> BoxFuture<'static, Result<Config, InferConfigError>> {
    Box::pin(Config::infer())
}

fn new_client(
    config: &Config,
    transport: &Arc<ApiTransport>,
    admission: &Arc<ApiAdmission>,
    priority: ApiPriority,
) -> kube::Result<Client> {
    let transport = Arc::clone(transport);
    let sender = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .retry(RetryPolicy::server_retry())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .service_fn(move |request| Arc::clone(&transport).send(request));

    // A request keeps its permit during retries, so that a 429 slows all others down too.
    let admission = Arc::clone(admission);
    let service = tower::service_fn(move |request: Request<Body>| {
        let admission = Arc::clone(&admission);
        let sender = sender.clone();
        async move {
            let target = request.uri().clone();
            let _permit = admission.admit(priority, target.path()).await;
            tokio::time::timeout(ADMITTED_TIMEOUT, sender.oneshot(request)).await?
        }
    });
    Ok(bounded(Client::new(service, &config.default_namespace)))
}

/// Connects like [`ApiClients::connect`], for a process whose requests all have one priority.
///
/// # Errors
/// Fails without a valid client configuration.
pub async fn connect() -> Result<Client, ConnectError> {
    Ok(ApiClients::connect().await?.background)
}

/// A failed request to the API server.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// No response arrived within [`RESPONSE_TIMEOUT`].
    #[error("no response in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    /// The request could not be sent, or was rejected.
    #[error(transparent)]
    Failed(#[from] kube::Error),
    /// The client has checked a precondition of a write, and found that the object has changed.
    #[error("the decision is based on outdated state")]
    Outdated,
    /// The object cannot hold the change, for example because it is full or immutable.
    #[error("{0}")]
    Unstorable(String),
}

impl RequestError {
    /// Returns the API server's response, if there was one.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Failed(kube::Error::Api(status)) => Some(status),
            Self::Failed(_) | Self::Timeout | Self::Outdated | Self::Unstorable(_) => None,
        }
    }

    /// Returns the HTTP status of the response.
    pub fn code(&self) -> Option<u16> {
        self.status().map(|status| status.code)
    }

    /// Returns whether a write has failed because its object has changed or is gone.
    pub fn is_superseded(&self) -> bool {
        matches!(self, Self::Outdated) || matches!(self.code(), Some(CONFLICT | NOT_FOUND))
    }

    /// Returns whether a retry is futile until an operator changes something.
    pub fn is_denied(&self) -> bool {
        // Admission control chooses its own status code; a policy's default is `UNPROCESSABLE`.
        match self.status() {
            Some(status) => status.code == FORBIDDEN || status.message.contains(" denied "),
            None => matches!(self, Self::Unstorable(_)),
        }
    }

    /// Returns the API server's own message, or else describes the error.
    pub fn message(&self) -> String {
        match self.status() {
            Some(status) => status.message.clone(),
            None => self.to_string(),
        }
    }
}

/// Awaits a request for at most [`RESPONSE_TIMEOUT`], so that no outdated decision is sent.
///
/// # Errors
/// Fails if the request fails or times out.
pub fn with_timeout<T, E: Into<RequestError>>(
    request: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, RequestError>> {
    // The futures of kube are large, and would be part of those of all callers.
    let request = Box::pin(request);
    async move {
        match tokio::time::timeout(RESPONSE_TIMEOUT, request).await {
            Ok(response) => response.map_err(Into::into),
            Err(_elapsed) => Err(RequestError::Timeout),
        }
    }
}
