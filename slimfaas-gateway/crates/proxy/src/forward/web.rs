//! Stages of a synchronous call that unmodified web applications need; `docs/web-applications.md`
//! describes them.
//!
//! - [`mount`]: where the function appears to its clients, and the headers that say so in both
//!   directions;
//! - `affinity`: sessions that stay with one replica;
//! - `no_wake`: requests of monitors, which let the function sleep;
//! - `waiting_page`: the page that a browser gets during a start.

pub(crate) mod affinity;
pub(crate) mod mount;
pub(crate) mod no_wake;
pub(crate) mod waiting_page;

use http::{Method, header, request};

/// Returns whether a browser loads a page with this request. Without TLS, browsers send no fetch
/// metadata.
pub(crate) fn is_navigation(head: &request::Parts) -> bool {
    let value = |name: &str| head.headers.get(name).map(|value| value.as_bytes());
    head.method == Method::GET
        && value(header::ACCEPT.as_str()).is_some_and(accepts_html)
        && value("sec-fetch-mode").is_none_or(|mode| mode == b"navigate")
        // `HttpURLConnection` accepts HTML by default.
        && !value(header::USER_AGENT.as_str()).is_some_and(|agent| agent.starts_with(b"Java/"))
}

/// Returns whether a value of `Accept` names HTML. The wildcards of API clients do not count.
pub(crate) fn accepts_html(accept: &[u8]) -> bool {
    let is_refusal = |parameter: &str| {
        parameter
            .strip_prefix("q=")
            .is_some_and(|weight| weight.parse() == Ok(0.0))
    };
    std::str::from_utf8(accept)
        .unwrap_or_default()
        .split(',')
        .any(|range| {
            let mut parts = range.split(';').map(str::trim);
            parts
                .next()
                .is_some_and(|kind| kind.eq_ignore_ascii_case("text/html"))
                && !parts.any(is_refusal)
        })
}
