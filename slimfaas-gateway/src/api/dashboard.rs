//! Access control for the dashboard's port.
//!
//! On the gateway's port, pages of functions have the gateway's origin, so their scripts could read a token that
//! another page keeps there. This port serves no page but the dashboard. Everything else needs a header that no link,
//! form or page of another origin can send.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use http::{Method, request};
use slimfaas_config::DashboardAccess;
use slimfaas_model::caller::Access;
use slimfaas_proxy::pages::{Pages, Untrusted};
use slimfaas_proxy::port_guard::PortGuard;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::Route;

use super::assets::DashboardFile;
use super::router::ApiRoute;
use super::token::RoleTokens;

/// Header that the dashboard sends with each request.
const FROM_DASHBOARD: HeaderName = HeaderName::from_static("slimfaas-dashboard");

/// Header whose value a called function receives as `Authorization`.
const FUNCTION_AUTHORIZATION: HeaderName = HeaderName::from_static("slimfaas-authorization");

/// Security headers for every response on this port.
const PROTECTION: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
];

/// The guard of the dashboard's port.
pub(crate) struct Dashboard {
    pub(crate) access: DashboardAccess,
    pub(crate) tokens: RoleTokens,
}

impl PortGuard for Dashboard {
    fn authorize<'r>(
        &self,
        pages: &Pages,
        head: &mut request::Parts,
        route: Result<Route<'r>, Rejection>,
    ) -> Result<Route<'r>, Rejection> {
        // The dashboard's files need no token.
        if let Some(file) = DashboardFile::find(&head.method, head.uri.path()) {
            head.extensions.insert(file);
            return Ok(Route::Own);
        }
        let access = self.authenticate(pages, head)?;
        let route = route?;
        let target = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        if access < Access::Administrator && needs_administrator(&route, &head.method, &target)? {
            return Err(Rejection::AdministratorRequired);
        }
        hide_credentials(&mut head.headers);
        head.extensions.insert(access);
        Ok(route)
    }

    /// Protects the dashboard's origin from a response, which may be a function's.
    fn protect(&self, headers: &mut HeaderMap) {
        headers.remove(header::SET_COOKIE);
        for (name, value) in PROTECTION {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
}

impl Dashboard {
    fn authenticate(&self, pages: &Pages, head: &request::Parts) -> Result<Access, Rejection> {
        let mut access = self.tokens.access_by_token(&head.headers);
        if access == Access::None {
            match self.access {
                DashboardAccess::Token => {
                    let exists = self.tokens.iter().any(|token| token.current().is_some());
                    return Err(Rejection::TokenRequired { exists });
                }
                DashboardAccess::Everyone => {
                    // Otherwise a page could use DNS rebinding to act for its visitor.
                    pages.check_host(head)?;
                    access = Access::Administrator;
                }
            }
        }
        if head.headers.contains_key(&FROM_DASHBOARD) { Ok(access) } else { Err(Untrusted::NotDashboard.into()) }
    }
}

/// Returns whether the route is closed to viewers. Fails if there is no such route.
fn needs_administrator(route: &Route<'_>, method: &Method, target: &PathAndQuery) -> Result<bool, Rejection> {
    match route {
        Route::Function(_) | Route::Async(_) | Route::Callback(_) | Route::Event(_) => Ok(true),
        Route::Own => ApiRoute::parse(method, target).map(ApiRoute::needs_administrator),
    }
}

/// Removes the dashboard's token and the cookies of an authenticating proxy, which functions must not receive.
fn hide_credentials(headers: &mut HeaderMap) {
    headers.remove(header::COOKIE);
    headers.remove(header::AUTHORIZATION);
    if let Some(own) = headers.remove(&FUNCTION_AUTHORIZATION) {
        headers.insert(header::AUTHORIZATION, own);
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_proxy::router;

    use super::*;

    #[test]
    fn viewers_change_nothing_and_read_neither_logs_nor_requests() {
        for (method, target, for_administrators) in [
            ("GET", "/status-functions", false),
            ("GET", "/status-function/f", false),
            ("GET", "/metrics", false),
            ("GET", "/openapi.json", false),
            ("GET", "/status-functions-stream?changes=true", false),
            ("GET", "/status-function/f/history", false),
            ("GET", "/async-functions/f/queue", false),
            ("GET", "/async-functions/f/elements/1", false),
            ("GET", "/async-functions/f/dead-letters", false),
            ("GET", "/jobs/status", false),
            ("GET", "/job/report", false),
            ("GET", "/async-functions/-/elements/1", false),
            ("POST", "/debug/promql/eval", false),
            ("GET", "/data/dead-letters/f/messages", true),
            ("POST", "/data/dead-letters/f/messages/1/requeue", true),
            ("GET", "/function/f/x", true),
            ("GET", "/status-function/f/logs", true),
            ("POST", "/async-function/f/x", true),
            ("POST", "/async-function-callback/f/1/success", true),
            ("POST", "/publish-event/paid", true),
            ("POST", "/events", true),
            ("POST", "/wake-function/f", true),
            ("GET", "/wake-functions", true),
            ("GET", "/async-functions/f/dead-letters/1", true),
            ("POST", "/async-functions/f/dead-letters/1/replay", true),
            ("POST", "/async-functions/f/dead-letters/replay", true),
            ("DELETE", "/async-functions/f/dead-letters", true),
            ("DELETE", "/async-functions/f/dead-letters/1", true),
            ("POST", "/async-functions/f/pause", true),
            ("POST", "/async-functions/f/resume", true),
            ("POST", "/job/report", true),
            ("DELETE", "/job/report/1", true),
            ("GET", "/job/report/1/logs", true),
            ("GET", "/job-schedules/report", true),
            ("POST", "/job-schedules/report", true),
            ("DELETE", "/job-schedules/report/1", true),
        ] {
            let path = PathAndQuery::from_static(target);
            let method = Method::from_bytes(method.as_bytes()).expect("a method");
            let route = router::route(&method, &path).expect("a route");
            assert_eq!(needs_administrator(&route, &method, &path), Ok(for_administrators), "{method} {target}");
        }
    }

    #[test]
    fn functions_get_their_own_credentials_only() {
        let sent =
            [("authorization", "Bearer ours"), ("cookie", "proxy=session"), ("slimfaas-authorization", "Basic x")];
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.insert(name, HeaderValue::from_static(value));
        }
        hide_credentials(&mut headers);
        let left: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        assert_eq!(left, [("authorization", &b"Basic x"[..])]);
    }
}
