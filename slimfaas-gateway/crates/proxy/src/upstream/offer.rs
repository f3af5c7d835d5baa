//! Requests that can be offered to one endpoint after the other, and their failures.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use slimfaas_model::access::path::RequestPath;
use slimfaas_registry::view::Endpoint;

use super::pool::Pool;
use crate::budget::Exhausted;
use crate::budget::body::BufferRefusal;
use crate::client::request_body::{BodyFailure, BodyFault};
use crate::rejection::Rejection;

/// A request that can be offered to one endpoint after the other.
pub(crate) trait Offer: Sized {
    type Response;

    fn set_header(&mut self, name: HeaderName, value: HeaderValue);

    /// Returns the path that the function receives, or `None` for a tunnel, which hides its paths.
    fn path(&self) -> Option<RequestPath<'_>> {
        None
    }

    /// Returns whether the function's `HttpTimeout` does not apply.
    fn is_untimed(&self) -> bool {
        false
    }

    /// Copies a request that has a safe method (RFC 9110 §9.2.1), no body and no upgrade.
    fn copy_if_safe(&self) -> Option<Self> {
        None
    }

    /// Sends the request and waits for the head of the response.
    async fn send(
        self,
        pool: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<Self::Response, ForwardFailure<Self>>;

    fn status(response: &Self::Response) -> StatusCode;
}

/// Sends the request and waits up to `timeout` for the head of the response. The caller holds a
/// slot of the endpoint.
pub(crate) async fn send<R: Offer>(
    pool: &Rc<Pool>,
    endpoint: &Arc<Endpoint>,
    request: R,
    timeout: Duration,
) -> Result<R::Response, ForwardFailure<R>> {
    let sent = tokio::time::timeout(timeout, request.send(pool, endpoint)).await;
    sent.unwrap_or_else(|_elapsed| {
        pool.stop_sharing(endpoint.id);
        Err(ForwardFailure::Final(Rejection::ResponseTimeout {
            after: timeout,
        }))
    })
}

/// The reason why a request got no response.
pub(crate) enum ForwardFailure<R = ()> {
    /// Nothing of the request was sent: it may be offered to another endpoint.
    Unsent(R),
    /// The request must not be offered again: the function may have received it, or a limit was
    /// reached.
    Final(Rejection),
    /// The client closed the connection.
    ClientGone,
}

impl ForwardFailure {
    /// Hands `request` back to the caller if it is unsent.
    pub(super) fn returning<R>(self, request: R) -> ForwardFailure<R> {
        match self {
            Self::Unsent(()) => ForwardFailure::Unsent(request),
            Self::Final(rejection) => ForwardFailure::Final(rejection),
            Self::ClientGone => ForwardFailure::ClientGone,
        }
    }
}

impl<R> From<BodyFault> for ForwardFailure<R> {
    fn from(fault: BodyFault) -> Self {
        fault.failure().into()
    }
}

impl<R> From<BodyFailure> for ForwardFailure<R> {
    fn from(failure: BodyFailure) -> Self {
        match failure {
            BodyFailure::Rejected(rejection) => Self::Final(rejection),
            BodyFailure::ClientGone => Self::ClientGone,
        }
    }
}

impl<R> From<Rejection> for ForwardFailure<R> {
    fn from(rejection: Rejection) -> Self {
        Self::Final(rejection)
    }
}

impl<R> From<Exhausted> for ForwardFailure<R> {
    fn from(error: Exhausted) -> Self {
        Self::Final(error.into())
    }
}

impl<R> From<BufferRefusal> for ForwardFailure<R> {
    fn from(error: BufferRefusal) -> Self {
        Self::Final(error.into())
    }
}
