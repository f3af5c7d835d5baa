//! Access control for the dashboard's port.
//!
//! On the gateway's port, pages of functions have the gateway's origin, so their scripts could read
//! a token that another page keeps there. This port serves no page but the dashboard. Everything
//! else needs a header that no link, form or page of another origin can send.
//!
//! Functions are called through this port too. Their headers travel under a prefix in both
//! directions, so that they neither receive the credentials of a sign-on proxy nor instruct that
//! proxy or the browser.

use std::net::{Ipv4Addr, SocketAddr};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use http::{Method, request};
use slimfaas_config::DashboardAccess;
use slimfaas_model::access::caller::Access;
use slimfaas_proxy::rejection::{Rejection, Untrusted};
use slimfaas_proxy::router::Route;
use slimfaas_proxy::{OriginPolicy, PortGuard};

use super::assets::DashboardFile;
use super::router::ApiRoute;
use super::token::{RoleToken, RoleTokens};

/// Header that the dashboard sends with each request. The value `function={name}` confines it to
/// that function.
const FROM_DASHBOARD: HeaderName = HeaderName::from_static("slimfaas-dashboard");

/// Prefix of the headers that are meant for a function, or come from one.
const WRAPPED: &str = "slimfaas-header-";

/// Headers that belong to the connection. A wrapped header never becomes one of them.
const TRANSPORT: [&str; 7] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Other headers that pass between a client and a function without the prefix.
const HARMLESS: [&str; 6] = [
    "accept",
    "content-encoding",
    "content-type",
    "origin",
    "retry-after",
    "user-agent",
];

const DASHBOARD_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; frame-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Policy of Swagger UI's frame: an opaque origin without network access. The hash is that of its
/// inline script.
const VIEWER_POLICY: &str = "sandbox allow-scripts allow-forms allow-downloads; \
    default-src 'none'; script-src 'sha256-kFgVEeuinwyFzvzFHnwmSccLdbdLAEhUMRzzQ5ejcv0=' blob:; \
    style-src 'unsafe-inline'; img-src data: blob:; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'self'";

/// Policy of a function's response, which must never run as a page of this origin.
const FUNCTION_POLICY: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// Security headers for every response on this port.
const PROTECTION: [(HeaderName, &str); 3] = [
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        "same-origin",
    ),
];

/// The guard of the dashboard's port.
pub struct Dashboard {
    /// The rule for who may use the dashboard.
    pub access: DashboardAccess,
    /// The tokens that grant a role.
    pub tokens: RoleTokens,
}

impl PortGuard for Dashboard {
    /// Checks that the request's role permits its route, and replaces its token by an `Access`
    /// extension, which the handlers trust.
    fn authorize<'r>(
        &self,
        origin_policy: &OriginPolicy,
        head: &mut request::Parts,
        route: Result<Route<'r>, Rejection>,
    ) -> Result<Route<'r>, Rejection> {
        // The dashboard's files need no token.
        if let Some(file) = DashboardFile::find(&head.method, head.uri.path()) {
            head.extensions.insert(file);
            return Ok(Route::GatewayApi);
        }

        // Authentication comes first, so that only operators learn which routes exist.
        let access = self.authenticate(origin_policy, head)?;
        let route = route?;
        // A request that the dashboard has confined to one function may only call that function.
        if !is_in_scope(&head.headers, &route) {
            return Err(Rejection::NotFound);
        }

        let root = PathAndQuery::from_static("/");
        let target = head.uri.path_and_query().unwrap_or(&root);
        if access < Access::Administrator && needs_administrator(&route, &head.method, target)? {
            return Err(Rejection::AdministratorRequired);
        }

        // The token must not reach a function. Removing it also closes the store's routes on this
        // port, since they check the token instead of the `Access` extension.
        head.headers.remove(header::AUTHORIZATION);
        if route != Route::GatewayApi {
            // The dashboard sends the headers that are meant for a function under a prefix.
            head.headers = unwrap_headers(&head.headers);
        }
        head.extensions.insert(access);
        Ok(route)
    }

    /// Protects the dashboard's origin from a response, which may be a function's.
    fn protect(&self, path: &str, headers: &mut HeaderMap) {
        let policy = match path {
            "/viewer.html" => VIEWER_POLICY,
            _ if path.starts_with("/function/") => {
                *headers = wrap_headers(headers);
                headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
                FUNCTION_POLICY
            }
            _ => DASHBOARD_POLICY,
        };

        headers.insert(
            header::CONTENT_SECURITY_POLICY,
            HeaderValue::from_static(policy),
        );
        for (name, value) in PROTECTION {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
}

impl Dashboard {
    fn authenticate(
        &self,
        origin_policy: &OriginPolicy,
        head: &request::Parts,
    ) -> Result<Access, Rejection> {
        let mut access = self.tokens.access_by_token(&head.headers);
        if access == Access::None {
            match self.access {
                DashboardAccess::Token => return Err(self.tokens.required()),
                DashboardAccess::Everyone => {
                    // Otherwise a page could use DNS rebinding to act for its visitor.
                    origin_policy.check_host(head)?;
                    access = Access::Administrator;
                }
            }
        }

        if head.headers.contains_key(&FROM_DASHBOARD) {
            Ok(access)
        } else {
            Err(Untrusted::NotDashboard.into())
        }
    }
}

/// Returns whether the route is closed to viewers. Fails if there is no such route.
fn needs_administrator(
    route: &Route<'_>,
    method: &Method,
    target: &PathAndQuery,
) -> Result<bool, Rejection> {
    match route {
        Route::Function(_) | Route::Async(_) | Route::Completion(_) | Route::Event(_) => Ok(true),
        Route::GatewayApi => ApiRoute::parse(method, target).map(ApiRoute::needs_administrator),
    }
}

/// Returns false if the request is confined to a function, and is not a call of it.
fn is_in_scope(headers: &HeaderMap, route: &Route<'_>) -> bool {
    let called_function = match route {
        Route::Function(call) => Some(call.name.as_bytes()),
        _ => None,
    };

    headers
        .get_all(FROM_DASHBOARD)
        .iter()
        .filter_map(|scope| scope.as_bytes().strip_prefix(b"function="))
        .all(|name| called_function == Some(name))
}

/// Returns the headers that need no prefix. This is an allowlist, since every proxy has headers of
/// its own.
fn plain_headers(headers: &HeaderMap) -> HeaderMap {
    let mut plain = HeaderMap::new();
    for (name, value) in headers {
        if TRANSPORT.contains(&name.as_str()) || HARMLESS.contains(&name.as_str()) {
            plain.append(name, value.clone());
        }
    }
    plain
}

/// Returns the request headers that a function receives.
fn unwrap_headers(headers: &HeaderMap) -> HeaderMap {
    let mut unwrapped = plain_headers(headers);
    for (wrapped_name, value) in headers {
        if let Some(name) = wrapped_name.as_str().strip_prefix(WRAPPED)
            && !TRANSPORT.contains(&name)
            && let Ok(name) = HeaderName::try_from(name)
        {
            unwrapped.insert(name, value.clone());
        }
    }
    unwrapped
}

/// Returns a function's response headers in a form that cannot redirect, set cookies or configure
/// the origin.
fn wrap_headers(headers: &HeaderMap) -> HeaderMap {
    let mut wrapped = plain_headers(headers);
    for (name, value) in headers {
        if let Ok(name) = HeaderName::try_from(format!("{WRAPPED}{name}")) {
            wrapped.append(name, value.clone());
        }
    }
    wrapped
}

/// A link that opens the dashboard on this machine. It has the bound address instead of `localhost`,
/// or another user could get the token by listening on the same port of `::1`.
pub fn dashboard_link(mut address: SocketAddr, admin: Option<&RoleToken>) -> String {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }

    let token = admin
        .and_then(RoleToken::current)
        .map(|token| format!("#token={token}"))
        .unwrap_or_default();
    format!("http://{address}/{token}")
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
            ("GET", "/status-group/g", false),
            ("GET", "/status-report", false),
            ("POST", "/wake-group/g", true),
            ("POST", "/sleep-group/g", true),
            ("POST", "/sleep-function/f", true),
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
            let route = router::route(&method, None, &path).expect("a route");

            assert_eq!(
                needs_administrator(&route, &method, &path),
                Ok(for_administrators),
                "{method} {target}"
            );
        }
    }

    #[test]
    fn functions_get_their_own_credentials_only() {
        let sent = [
            ("authorization", "Bearer ours"),
            ("cookie", "proxy=session"),
            ("x-forwarded-access-token", "of the proxy"),
            ("slimfaas-header-authorization", "Basic x"),
            ("slimfaas-header-content-length", "7"),
        ];
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.insert(name, HeaderValue::from_static(value));
        }

        let headers = unwrap_headers(&headers);

        let left: Vec<_> = headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_bytes()))
            .collect();
        assert_eq!(left, [("authorization", &b"Basic x"[..])]);
    }

    #[test]
    fn the_link_has_the_token() {
        let dir = tempfile::tempdir().expect("it can be created");
        let file = dir.path().join("token");
        crate::api::token::create_token_file(&file).expect("it can be written");
        let token = RoleToken::in_file("administrator", file);
        let secret = token.current().expect("it is valid");
        let link =
            |address: &str, token| dashboard_link(address.parse().expect("an address"), token);
        assert_eq!(
            link("127.0.0.1:30019", Some(&token)),
            format!("http://127.0.0.1:30019/#token={secret}")
        );
        assert_eq!(link("[::]:5001", None), "http://127.0.0.1:5001/");
        assert_eq!(link("[::1]:5001", None), "http://[::1]:5001/");
        assert_eq!(link("192.0.2.7:5001", None), "http://192.0.2.7:5001/");
    }
}
