//! The dashboard's port: who may use it, and what for.
//!
//! On the gateway's port, pages of functions have the gateway's origin, so their scripts could read a token that another
//! page keeps there. This port serves no page but the dashboard. Everything else needs a header that no link, form or
//! page of another origin can send.

mod files;

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request;
use slimfaas_config::DashboardAccess;
use slimfaas_model::caller::Access;

pub use self::files::DashboardFile;
use crate::Gateway;
use crate::pages::Untrusted;
use crate::rejection::Rejection;
use crate::router::{JobAction, OperatorRoute, OwnRoute, QueueAction, Route};
use crate::token::RoleToken;

/// The dashboard sends it with each request.
const FROM_DASHBOARD: HeaderName = HeaderName::from_static("slimfaas-dashboard");

/// What a called function gets as `Authorization`.
const FUNCTION_AUTHORIZATION: HeaderName = HeaderName::from_static("slimfaas-authorization");

/// For each response of this port.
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

pub struct Dashboard {
    /// `None`: this gateway has no dashboard.
    pub port: Option<u16>,
    pub access: DashboardAccess,
    /// `None`: there are no viewers.
    pub viewer: Option<Arc<RoleToken>>,
}

impl Gateway {
    /// What a request may see and change besides calling functions.
    pub(crate) fn access(&self, head: &request::Parts) -> Access {
        // The dashboard's port has removed the token.
        head.extensions.get().copied().unwrap_or_else(|| self.access_by_token(&head.headers))
    }

    fn access_by_token(&self, headers: &HeaderMap) -> Access {
        let has = |token: &Option<Arc<RoleToken>>| token.as_ref().is_some_and(|token| token.authorizes(headers));
        if has(&self.admin) {
            Access::Administrator
        } else if has(&self.dashboard.viewer) {
            Access::Viewer
        } else {
            Access::None
        }
    }

    /// Whether the request may use every queue and job. On the dashboard's port, viewers only get here to read.
    pub(crate) fn is_authorized(&self, head: &request::Parts) -> bool {
        is_from_dashboard(head) || self.access_by_token(&head.headers) == Access::Administrator
    }
}

/// Whether the dashboard's port has authorized the request.
pub(crate) fn is_from_dashboard(head: &request::Parts) -> bool {
    head.extensions.get::<Access>().is_some()
}

/// Authorizes a request on the dashboard's port. Files of the dashboard are for everybody.
pub(crate) fn authorize<'r>(
    gateway: &Gateway,
    head: &mut request::Parts,
    route: Result<Route<'r>, Rejection>,
) -> Result<Route<'r>, Rejection> {
    if let Some(file) = DashboardFile::find(&head.method, head.uri.path()) {
        return Ok(Route::File(file));
    }
    let access = admit(gateway, head)?;
    let route = route?;
    if access < Access::Administrator && needs_administrator(&route) {
        return Err(Rejection::AdministratorRequired);
    }
    hide_credentials(&mut head.headers);
    head.extensions.insert(access);
    Ok(route)
}

fn admit(gateway: &Gateway, head: &request::Parts) -> Result<Access, Rejection> {
    let mut access = gateway.access_by_token(&head.headers);
    if access == Access::None {
        match gateway.dashboard.access {
            DashboardAccess::Token => {
                let mut tokens = [&gateway.admin, &gateway.dashboard.viewer].into_iter().flatten();
                return Err(Rejection::TokenRequired { exists: tokens.any(|token| token.current().is_some()) });
            }
            DashboardAccess::Everyone => {
                // Otherwise a page whose domain was made to resolve to this port could act for its visitor.
                gateway.pages.check_host(head)?;
                access = Access::Administrator;
            }
        }
    }
    if head.headers.contains_key(&FROM_DASHBOARD) { Ok(access) } else { Err(Untrusted::NotDashboard.into()) }
}

/// Whether the route changes something, calls a function, or shows logs or the content of queued requests.
fn needs_administrator(route: &Route<'_>) -> bool {
    match route {
        Route::Function(_) | Route::Async(_) | Route::Callback(_) | Route::Event(_) => true,
        Route::Queue(route) => match route.action {
            QueueAction::Depths | QueueAction::QueuedRequest(_) | QueueAction::DeadLetters | QueueAction::History => {
                false
            }
            QueueAction::Purge
            | QueueAction::DeadLetter(_)
            | QueueAction::Replay(_)
            | QueueAction::ReplayAll
            | QueueAction::Delete(_)
            | QueueAction::DeleteAll
            | QueueAction::Pause
            | QueueAction::Resume => true,
        },
        Route::Job(route) => match route.action {
            JobAction::StatusAll | JobAction::List => false,
            // Schedules have the arguments and variables of their runs.
            JobAction::Schedules
            | JobAction::Run
            | JobAction::Delete(_)
            | JobAction::Logs { .. }
            | JobAction::Schedule
            | JobAction::Unschedule(_) => true,
        },
        Route::Own(route) => match route {
            OwnRoute::StatusAll | OwnRoute::Status { .. } | OwnRoute::Health | OwnRoute::Ready | OwnRoute::Metrics => {
                false
            }
            // The dashboard's own page is in its place.
            OwnRoute::Page { .. } => true,
            OwnRoute::WakeAll | OwnRoute::Wake { .. } => true,
        },
        Route::Operator(OperatorRoute::Logs { .. }) => true,
        Route::Operator(OperatorRoute::QueuedRequest(_))
        | Route::Stream { .. }
        | Route::Document(_)
        | Route::File(_) => false,
    }
}

/// A called function must not get the dashboard's token, nor the cookies of a proxy in front of it.
fn hide_credentials(headers: &mut HeaderMap) {
    headers.remove(header::COOKIE);
    headers.remove(header::AUTHORIZATION);
    if let Some(own) = headers.remove(&FUNCTION_AUTHORIZATION) {
        headers.insert(header::AUTHORIZATION, own);
    }
}

/// Adds what protects the dashboard's origin to a response, which may be a function's.
pub(crate) fn protect(headers: &mut HeaderMap) {
    headers.remove(header::SET_COOKIE);
    for (name, value) in PROTECTION {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use http::uri::PathAndQuery;

    use super::*;
    use crate::router;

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
            assert_eq!(needs_administrator(&route), for_administrators, "{method} {target}");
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
