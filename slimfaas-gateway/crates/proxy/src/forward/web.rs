//! Stages of a synchronous call that unmodified web applications need;
//! `docs/guides/web-applications.md` describes them.
//!
//! - [`mount`]: where the function appears to its clients, and the headers that say so in both
//!   directions;
//! - `affinity`: sessions that stay with one replica;
//! - `no_wake`: requests of monitors, which let the function sleep;
//! - `waiting_page`: the page that a browser gets during a start;
//! - `wake_button`: the button on that page during an `OnClick` period.

pub(crate) mod affinity;
pub(crate) mod mount;
pub(crate) mod no_wake;
pub(crate) mod waiting_page;
pub(crate) mod wake_button;

use http::{Method, Version, header, request};

/// Headers in which proxies tell a login service which page a visitor has asked for.
const ORIGINAL_URL_HEADERS: [&str; 4] = [
    "x-original-uri",          // the documentation of nginx's `auth_request`
    "x-original-url",          // ingress-nginx
    "x-forwarded-uri",         // Traefik and Caddy
    "x-auth-request-redirect", // the documentation of oauth2-proxy
];

/// Returns whether a browser loads a page with this request. Without TLS, browsers send no fetch
/// metadata, but they send `Upgrade-Insecure-Requests` only with navigations.
pub(crate) fn is_navigation(head: &request::Parts) -> bool {
    let headers = &head.headers;
    if head.method != Method::GET {
        return false;
    }
    let Some(accept) = headers.get(header::ACCEPT) else {
        return false;
    };

    let navigates = match headers.get("sec-fetch-mode") {
        Some(mode) => mode == "navigate",
        None => headers.contains_key(header::UPGRADE_INSECURE_REQUESTS),
    };
    navigates && accepts_html(accept.as_bytes())
}

/// Returns whether a proxy may ask with this request whether its visitor is signed in.
///
/// Such a subrequest has the browser's headers, but the browser never sees its response: nginx turns
/// the waiting page into an error 500. No browser speaks HTTP/1.0, which is nginx's default.
pub(crate) fn may_be_login_check(head: &request::Parts) -> bool {
    let mut names = ORIGINAL_URL_HEADERS.into_iter();
    head.version == Version::HTTP_10 || names.any(|name| head.headers.contains_key(name))
}

/// Returns whether a value of `Accept` names HTML. The wildcards of API clients do not count.
pub(crate) fn accepts_html(accept: &[u8]) -> bool {
    let accept = std::str::from_utf8(accept).unwrap_or_default();
    accept.split(',').any(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default();
        media_type.eq_ignore_ascii_case("text/html") && !parts.any(is_zero_weight)
    })
}

/// Returns whether a parameter marks its media range as not acceptable (RFC 9110 §12.4.2).
fn is_zero_weight(parameter: &str) -> bool {
    parameter
        .strip_prefix("q=")
        .is_some_and(|weight| weight.parse() == Ok(0.0))
}
