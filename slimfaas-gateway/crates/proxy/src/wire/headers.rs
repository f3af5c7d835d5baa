//! Rewrites headers: removes those of a single connection, adds those of a forwarding proxy. Pure.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::{Authority, PathAndQuery, Uri};

/// Header with the id of a queued request, for callers and functions.
pub const ELEMENT_ID: HeaderName = HeaderName::from_static("slimfaas-element-id");

/// Header of a kept response with the path that was called. The visibility of that path decides who
/// may read the response.
pub const CALL_PATH: &str = "slimfaas-call-path";

/// Header with the number of the current attempt, starting at 1.
pub const TRY_NUMBER: HeaderName = HeaderName::from_static("slimfaas-try-number");
/// The sequence number of an attempt, which a failure report repeats. It is never reused for a call.
pub const ATTEMPT: HeaderName = HeaderName::from_static("slimfaas-attempt");

/// Header with the time at which the gateway received a queued request or an event.
const RECEIVED_AT: HeaderName = HeaderName::from_static("slimfaas-received-at");

/// Header of the response to a publisher: whether the event was stored for all subscribers.
pub(crate) const DURABLE: HeaderName = HeaderName::from_static("slimfaas-durable");

/// Header of a result callback. A gateway that receives it treats the request as external.
pub(crate) const CALLBACK: HeaderName = HeaderName::from_static("slimfaas-callback");

/// The entry among a stored request's headers that records its sender. It is not a valid header name,
/// so no client can send it.
pub const PROVENANCE: &str = "@provenance";

/// Header of a response that repeats the one to an earlier request with the same idempotency key.
pub const IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

/// Header of a response that the gateway gives in place of a function that is not awake.
pub(crate) const STATE: HeaderName = HeaderName::from_static("slimfaas-state");

/// Headers of a single connection (RFC 9110 §7.6.1), besides those that `Connection` lists. The
/// name is in lower case.
pub(crate) fn is_hop_by_hop(name: &[u8]) -> bool {
    matches!(
        name,
        b"connection"
            | b"keep-alive"
            | b"proxy-connection"
            | b"transfer-encoding"
            | b"upgrade"
            | b"te"
            | b"proxy-authorization"
            | b"http2-settings"
    )
}

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Number of `X-Forwarded-*` headers that the gateway adds: the three above, and `-Prefix`.
const FORWARDED_HEADERS_MAX: usize = 4;

/// Sets `SlimFaas-Received-At`, in the format of RFC 3339.
pub fn set_received_at(headers: &mut HeaderMap, unix_millis: u64) {
    let time = DateTime::UNIX_EPOCH + Duration::from_millis(unix_millis);
    let text = time.to_rfc3339_opts(SecondsFormat::Millis, true);
    let value = HeaderValue::try_from(text).expect("a time is ASCII");
    headers.insert(RECEIVED_AT, value);
}

/// Returns the first value of a header, if it is ASCII.
pub(crate) fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the items of a header whose values are comma-separated lists.
pub(crate) fn list(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    headers.get_all(name).into_iter().flat_map(items)
}

/// Returns the items of a comma-separated list. One that is not ASCII has none.
pub(crate) fn items(list: &HeaderValue) -> impl Iterator<Item = &str> {
    let items = list.to_str().into_iter().flat_map(|text| text.split(','));
    items.map(str::trim)
}

/// Returns whether a request has a header that proxies add. `X-Forwarded-Proto` does not count,
/// since the sidecars of a service mesh add it to every request.
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    let mut names = headers.keys().map(HeaderName::as_str);
    names.any(|name| {
        matches!(
            name,
            "forwarded" | "via" | "x-forwarded-for" | "x-forwarded-host" | "x-real-ip"
        )
    })
}

/// Returns whether a body has a transfer coding besides `chunked`. hyper accepts but does not decode
/// it, so the body would be forwarded without the header that names its coding.
pub(crate) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => false,
        (Some(coding), None) => !coding.as_bytes().eq_ignore_ascii_case(b"chunked"),
        (Some(_), Some(_)) => true,
    }
}

/// The kinds of headers that need rewriting. One pass finds all of them, so that most messages need
/// no lookup.
#[derive(Clone, Copy, Default)]
pub(crate) struct HeaderScan {
    pub(crate) has_hop_by_hop: bool,
    has_reserved: bool,
    has_expect: bool,
    /// A form such as `5, 5` is removed, and the length of the body is sent instead.
    has_ambiguous_length: bool,
}

impl HeaderScan {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let mut scan = Self::default();
        let mut has_length = false;
        for (name, value) in headers {
            match name.as_str().as_bytes() {
                b"content-length" if !has_length && parse_length(value.as_bytes()).is_some() => {
                    has_length = true
                }
                b"content-length" => scan.has_ambiguous_length = true,
                b"expect" => scan.has_expect = true,
                name if is_hop_by_hop(name) => scan.has_hop_by_hop = true,
                name if is_reserved(name) => scan.has_reserved = true,
                _ => {}
            }
        }
        scan
    }
}

/// Removes the headers of a single connection, and those that `Connection` lists.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // With a transfer encoding, the length has no meaning (RFC 9112 §6.3).
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }

    // gRPC needs `TE: trailers`, which is safe to forward.
    let accepts_trailers = headers
        .get(header::TE)
        .is_some_and(|te| te.as_bytes().eq_ignore_ascii_case(b"trailers"));

    let options: Vec<HeaderValue> = headers
        .get_all(header::CONNECTION)
        .iter()
        .cloned()
        .collect();
    headers.remove(header::CONNECTION);
    for listed in options.iter().flat_map(items) {
        headers.remove(listed);
    }
    remove_all(headers, |name| is_hop_by_hop(name.as_str().as_bytes()));
    if accepts_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}

/// Headers that clients cannot send to functions: functions trust them to come from this gateway or
/// from SlimFaas (.NET), or they are addressed to the gateway.
const RESERVED: [&str; 14] = [
    "slimfaas-callback",
    "slimfaas-call-path",
    "slimfaas-call-state",
    "slimfaas-scheduled-at",
    "slimfaas-received-at",
    "slimfaas-element-id",
    "slimfaas-attempt",
    "slimfaas-try-number",
    "slimfaas-last-try",
    "slimfaas-stream-name",
    "slimfaas-stream-message-id",
    "slimfaas-dashboard",
    "x-slimfaas-job",
    "x-slimfaas-job-signature",
];

/// Returns whether a lower-case name is in [`RESERVED`]. Any punctuation counts as a hyphen, since
/// CGI, WSGI and PHP servers do not distinguish them.
pub(crate) fn is_reserved(name: &[u8]) -> bool {
    // The cheap test excludes nearly all headers.
    if !matches!(name, [b's', b'l', ..] | [b'x', _, b's', b'l', ..]) {
        return false;
    }

    let hyphenated = name.iter().map(|byte| {
        if byte.is_ascii_alphanumeric() {
            *byte
        } else {
            b'-'
        }
    });
    RESERVED
        .iter()
        .any(|reserved| reserved.bytes().eq(hyphenated.clone()))
}

fn remove_all(headers: &mut HeaderMap, is_forbidden: impl Fn(&HeaderName) -> bool) {
    let forbidden: Vec<HeaderName> = headers
        .keys()
        .filter(|name| is_forbidden(name))
        .cloned()
        .collect();
    for name in &forbidden {
        headers.remove(name);
    }
}

/// Removes trailers that are forbidden as request headers, since many servers merge trailers into
/// the headers.
pub(crate) fn clean_trailers(trailers: &mut HeaderMap) {
    prepare_response(trailers);
    remove_all(trailers, |name| {
        is_reserved(name.as_str().as_bytes())
            || name.as_str().starts_with("x-forwarded-")
            || matches!(
                *name,
                header::FORWARDED
                    | header::HOST
                    | header::CONTENT_LENGTH
                    | header::EXPECT
                    | header::TE
            )
    });
}

/// Joins cookies that HTTP/2 has split into several fields (RFC 9113 §8.2.3).
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        let cookies = joined(headers.get_all(header::COOKIE).iter(), b"; ");
        headers.insert(header::COOKIE, cookies);
    }
}

/// Parses a `Content-Length` of digits only. Servers disagree on other forms, such as `+5`.
pub(crate) fn parse_length(digits: &[u8]) -> Option<u64> {
    if !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn joined<'a>(values: impl Iterator<Item = &'a HeaderValue>, separator: &[u8]) -> HeaderValue {
    let values: Vec<&[u8]> = values.map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&values.join(separator))
        .expect("values joined by a separator are a value")
}

/// Rewrites a request's headers for the function, except for `Host`, which depends on the endpoint.
/// `authority` is that of the request's target and takes precedence over `Host`.
pub(crate) fn prepare_request(
    headers: &mut HeaderMap,
    scan: HeaderScan,
    authority: Option<&Authority>,
    peer: &HeaderValue,
) {
    remove_scanned(headers, scan);
    if scan.has_reserved {
        remove_all(headers, |name| is_reserved(name.as_str().as_bytes()));
    }
    if scan.has_expect {
        // The gateway itself answers `Expect: 100-continue`.
        headers.remove(header::EXPECT);
    }

    add_forwarded(headers, authority, peer);
}

/// Adds `X-Forwarded-Host`, `-For` and `-Proto`, and keeps what an outer proxy has set.
fn add_forwarded(headers: &mut HeaderMap, authority: Option<&Authority>, peer: &HeaderValue) {
    // Grows the map once for all `X-Forwarded-*` headers.
    headers.reserve(FORWARDED_HEADERS_MAX);

    // The authority of the request's target takes precedence over `Host` (RFC 9112 §3.2.2).
    let host = match authority {
        Some(authority) => HeaderValue::from_str(authority.as_str()).ok(),
        None => headers.get(header::HOST).cloned(),
    };
    if let Some(host) = host {
        headers.entry(X_FORWARDED_HOST).or_insert(host);
    }

    match headers.entry(X_FORWARDED_FOR) {
        header::Entry::Vacant(entry) => {
            entry.insert(peer.clone());
        }
        header::Entry::Occupied(mut entry) => {
            let chain = joined(entry.iter().chain([peer]), b", ");
            entry.insert(chain);
        }
    }

    let scheme = headers
        .entry(X_FORWARDED_PROTO)
        .or_insert(HeaderValue::from_static("http"));
    // Traefik names these schemes for a WebSocket handshake. Servers that compare them with
    // `Origin` would reject it.
    match scheme.as_bytes() {
        b"ws" => *scheme = HeaderValue::from_static("http"),
        b"wss" => *scheme = HeaderValue::from_static("https"),
        _ => {}
    }
}

/// Rewrites a response's headers or trailers for the client.
pub fn prepare_response(headers: &mut HeaderMap) {
    let scan = HeaderScan::of(headers);
    remove_scanned(headers, scan);
}

fn remove_scanned(headers: &mut HeaderMap, scan: HeaderScan) {
    if scan.has_hop_by_hop {
        remove_hop_by_hop(headers);
    }
    if scan.has_ambiguous_length {
        headers.remove(header::CONTENT_LENGTH);
    }
}

/// The function's part of the target: everything from `offset` on, unchanged.
pub(crate) fn inner_target(target: &PathAndQuery, offset: usize) -> Uri {
    let rest = &target.as_str()[offset..];
    let inner = match rest.as_bytes().first() {
        Some(b'/') => PathAndQuery::try_from(rest),
        // `/function/name` or `/function/name?query`
        _ => PathAndQuery::try_from(format!("/{rest}")),
    };
    Uri::from(inner.expect("a suffix of a valid target that starts with a slash is one"))
}

/// Prepends an endpoint's base path, which starts with a slash and does not end with one. `None`:
/// the result is too long.
pub(crate) fn below(base: &str, inner: &Uri) -> Option<Uri> {
    let inner = inner.path_and_query().map_or("/", PathAndQuery::as_str);
    PathAndQuery::try_from(format!("{base}{inner}"))
        .ok()
        .map(Uri::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    #[track_caller]
    fn check(given: &[(&'static str, &'static str)], forwarded: &[(&'static str, &'static str)]) {
        let mut headers = map(given);

        let scan = HeaderScan::of(&headers);
        prepare_request(
            &mut headers,
            scan,
            None,
            &HeaderValue::from_static("1.2.3.4"),
        );
        assert_eq!(headers, map(forwarded));
    }

    #[test]
    fn adds_forwarded_headers() {
        check(
            &[("host", "api.example.com"), ("accept", "*/*")],
            &[
                ("host", "api.example.com"),
                ("accept", "*/*"),
                ("x-forwarded-for", "1.2.3.4"),
                ("x-forwarded-host", "api.example.com"),
                ("x-forwarded-proto", "http"),
            ],
        );
    }

    #[test]
    fn keeps_and_extends_forwarded_headers_of_an_ingress() {
        check(
            &[
                ("host", "slimfaas"),
                ("x-forwarded-for", "9.9.9.9"),
                ("x-forwarded-for", "8.8.8.8"),
                ("x-forwarded-host", "api.example.com"),
                ("x-forwarded-proto", "https"),
            ],
            &[
                ("host", "slimfaas"),
                ("x-forwarded-for", "9.9.9.9, 8.8.8.8, 1.2.3.4"),
                ("x-forwarded-host", "api.example.com"),
                ("x-forwarded-proto", "https"),
            ],
        );
    }

    #[test]
    fn forwards_websocket_schemes_as_those_of_http() {
        for (given, forwarded) in [("ws", "http"), ("wss", "https")] {
            check(
                &[("x-forwarded-proto", given)],
                &[
                    ("x-forwarded-for", "1.2.3.4"),
                    ("x-forwarded-proto", forwarded),
                ],
            );
        }
    }

    #[test]
    fn removes_hop_by_hop_and_reserved_headers() {
        check(
            &[
                ("host", "h"),
                ("connection", "close, X-Private"),
                ("x-private", "1"),
                ("keep-alive", "timeout=5"),
                ("transfer-encoding", "chunked"),
                ("te", "trailers"),
                ("expect", "100-continue"),
                ("x-slimfaas-job", "j"),
                ("x-slimfaas-job-signature", "s"),
            ],
            &[
                ("host", "h"),
                ("te", "trailers"),
                ("x-forwarded-for", "1.2.3.4"),
                ("x-forwarded-host", "h"),
                ("x-forwarded-proto", "http"),
            ],
        );
    }

    #[test]
    fn prepends_the_base_path() {
        let inner: Uri = "/a/?b=c".parse().expect("a valid target");
        assert_eq!(
            below("/api/v1", &inner).expect("short").to_string(),
            "/api/v1/a/?b=c"
        );

        let long: Uri = format!("/{}", "a".repeat(65_500))
            .parse()
            .expect("a valid target");
        assert_eq!(
            below("/a-base-path-of-more-than-34-characters", &long),
            None
        );
    }

    #[test]
    fn names_of_the_gateway_are_reserved() {
        for (name, expected) in [
            ("slimfaas-element-id", true),
            ("slimfaas_last_try", true),
            ("x-slimfaas-job", true),
            ("x_slimfaas.job", true),
            ("x-slimfaas-benchmark-run-id", false),
            ("slimfaas-tenant", false),
            ("slimfaas", false),
            ("x-slimfaast", false),
            ("my-slimfaas-id", false),
        ] {
            assert_eq!(is_reserved(name.as_bytes()), expected, "{name}");
        }
    }

    #[test]
    fn removes_forbidden_trailers() {
        let mut trailers = map(&[
            ("x-sum", "1"),
            ("x-slimfaas-job", "j"),
            ("x-forwarded-for", "1.2.3.4"),
            ("connection", "x-hop"),
            ("x-hop", "1"),
            ("te", "trailers"),
            ("content-length", "5"),
        ]);

        clean_trailers(&mut trailers);
        assert_eq!(trailers, map(&[("x-sum", "1")]));
    }

    #[test]
    fn joins_split_cookies() {
        let mut headers = HeaderMap::new();
        for cookie in ["a=b", "c=d", "e=f"] {
            headers.append(header::COOKIE, HeaderValue::from_static(cookie));
        }
        join_cookies(&mut headers);
        assert_eq!(headers, map(&[("cookie", "a=b; c=d; e=f")]));
    }

    #[test]
    fn keeps_only_plain_lengths() {
        for (lengths, kept) in [
            (&["5"][..], true),
            (&["5, 5"], false),
            (&["5", "5"], false),
            (&["+5"], false),
            (&[""], false),
        ] {
            let mut headers = HeaderMap::new();
            for length in lengths {
                headers.append(header::CONTENT_LENGTH, HeaderValue::from_static(length));
            }
            prepare_response(&mut headers);
            assert_eq!(
                headers.contains_key(header::CONTENT_LENGTH),
                kept,
                "{lengths:?}"
            );
        }
    }

    #[test]
    fn the_target_is_cut_byte_for_byte() {
        for (target, offset, expected) in [
            ("/function/f", 11, "/"),
            ("/function/f/", 11, "/"),
            ("/function/f?a=b", 11, "/?a=b"),
            (
                "/function/f/a%2Fb//c/?x=/function/g",
                11,
                "/a%2Fb//c/?x=/function/g",
            ),
        ] {
            let target: PathAndQuery = target.parse().expect("a valid target");
            assert_eq!(inner_target(&target, offset).to_string(), expected);
        }
    }
}
