//! The hook for a listening port that has its own access control.

use http::{HeaderMap, request};

use super::origin_policy::OriginPolicy;
use crate::rejection::Rejection;
use crate::route::router::Route;

/// Access control for a whole port, function calls included. Such a port has no CORS.
pub trait PortGuard: Send + Sync + 'static {
    /// Authorizes a request, given the result of routing, and returns the route to serve. If it
    /// adds an [`Access`](slimfaas_model::access::caller::Access) to the extensions of `head`, the caller
    /// is `Caller::Operator`.
    ///
    /// # Errors
    ///
    /// Returns the rejection for the client.
    fn authorize<'r>(
        &self,
        origin_policy: &OriginPolicy,
        head: &mut request::Parts,
        route: Result<Route<'r>, Rejection>,
    ) -> Result<Route<'r>, Rejection>;

    /// Rewrites the headers of the response to a request for `path`.
    fn protect(&self, path: &str, headers: &mut HeaderMap);
}
