//! Creates the client of the API server, and limits the time of its requests.

use std::time::Duration;

use kube::Client;
use kube::core::Status;

/// Timeout of a request to the API server. All callers retry.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const BAD_REQUEST: u16 = 400;
pub(crate) const FORBIDDEN: u16 = 403;
pub(crate) const NOT_FOUND: u16 = 404;
pub(crate) const CONFLICT: u16 = 409;
pub(crate) const UNPROCESSABLE: u16 = 422;

/// The Kubernetes client could not be configured.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot configure the Kubernetes client (in a pod, check its service account; elsewhere, check \
     KUBECONFIG; without a cluster, use `slimfaas local up`): {0}"
)]
pub struct ConnectError(#[source] Box<dyn std::error::Error + Send + Sync>);

/// Finds the API server by the pod's service account or a kubeconfig; sends no request yet.
pub(crate) async fn connect() -> Result<Client, ConnectError> {
    Client::try_default()
        .await
        .map_err(|error| ConnectError(error.into()))
}

/// A failed request to the API server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("no response in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Failed(kube::Error),
}

impl RequestError {
    /// Returns the API server's response, if there was one.
    pub(crate) fn status(&self) -> Option<&Status> {
        match self {
            Self::Failed(kube::Error::Api(status)) => Some(status),
            Self::Failed(_) | Self::Timeout => None,
        }
    }

    /// Returns the HTTP status of the response.
    pub(crate) fn code(&self) -> Option<u16> {
        self.status().map(|status| status.code)
    }

    /// Returns the API server's own message, or else describes the error.
    pub(crate) fn message(&self) -> String {
        match self.status() {
            Some(status) => status.message.clone(),
            None => self.to_string(),
        }
    }
}

/// Awaits a request for at most [`RESPONSE_TIMEOUT`].
pub(crate) fn with_timeout<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> impl Future<Output = Result<T, RequestError>> {
    // The futures of kube are large, and would be part of those of all callers.
    let request = Box::pin(request);
    async move {
        match tokio::time::timeout(RESPONSE_TIMEOUT, request).await {
            Ok(response) => response.map_err(RequestError::Failed),
            Err(_elapsed) => Err(RequestError::Timeout),
        }
    }
}
