//! Parses and rewrites the request and response heads of the fast path. Pure.
//!
//! hyper serves whatever this parser declines, so it may decline anything. An accepted request must
//! mean the same to hyper and to the functions: `tests/fuzz` compares them.

use std::borrow::Cow;
use std::mem::MaybeUninit;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use httparse::{Header, ParserConfig, Status};
use slimfaas_model::access::path::{self, RequestPath};
use slimfaas_model::net::host::{Host, HostRules};

use crate::queued::applied::AppliedOptions;
use crate::route::router::{self, ASYNC_PREFIX, FUNCTION_PREFIX, FunctionCall};
use crate::upstream::message::{
    self, BodyFraming, Malformed, ResponseHead, header_map, parse_length, write_header,
};
use crate::wire::headers::{is_hop_by_hop, is_reserved, prepare_response};

pub(super) const HEADERS_MAX: usize = 64;
/// Maximum length of a request target. With a base path prepended, longer ones may exceed the
/// limits of servers.
const TARGET_BYTES_MAX: usize = 8 * 1024;
/// Typical size in bytes of the headers that the gateway adds to a request.
const ADDED_HEADER_BYTES: usize = 256;
/// HTTP/1.1 as httparse reports it.
const HTTP_11_MINOR_VERSION: u8 = 1;

/// The parsed head of a function call.
#[derive(Clone)]
pub struct FastPathRequest {
    /// The request method.
    pub method: Method,
    /// True for an asynchronous call, which is queued.
    pub is_async: bool,
    /// The request is for a function's host.
    pub is_by_host: bool,
    /// The function receives the client's `Host`.
    pub preserves_host: bool,
    /// The target as the client sent it, the function's headers, and the client's `Host`.
    bytes: Bytes,
    /// Position of the function's name or host name.
    name: Range<usize>,
    /// Ends of the prefix, of the path, of the target, and of the headers.
    prefix_end: usize,
    path_end: usize,
    target_end: usize,
    headers_end: usize,
    /// The result of [`path::is_plain`].
    has_plain_path: bool,
    /// The value of `traceparent`, which is not among the headers.
    pub traceparent: Option<HeaderValue>,
    /// The page that sent the request.
    pub origin: Option<HeaderValue>,
    /// The client closes the connection after the response.
    pub closes: bool,
    /// The result of [`is_forwarded`](crate::headers::is_forwarded) for the client's headers.
    pub is_forwarded: bool,
    /// The request has a header that not every route applies.
    has_options: bool,
    /// Length of the body in bytes, from `Content-Length`.
    pub length: u64,
}

impl FastPathRequest {
    /// Parses the head at the start of `input`, and returns it with its length in bytes, or `None`
    /// if it does not qualify for the fast path. `peer` is the client's address, and `output` is a
    /// reused buffer. `is_api_token` recognizes the values of `Authorization` that must not be
    /// forwarded.
    pub fn read(
        input: &[u8],
        peer: &HeaderValue,
        head_bytes_max: usize,
        hosts: &HostRules,
        is_api_token: impl Fn(&[u8]) -> bool,
        output: &mut BytesMut,
    ) -> Option<(Self, usize)> {
        let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
        let mut parsed = httparse::Request::new(&mut []);
        let parser = ParserConfig::default();
        let status = parser.parse_request_with_uninit_headers(&mut parsed, input, &mut headers);
        let Ok(Status::Complete(head_length)) = status else {
            return None;
        };
        let method = Method::from_bytes(parsed.method?.as_bytes()).ok()?;
        let target = parsed.path?;
        let is_http11 = parsed.version == Some(HTTP_11_MINOR_VERSION);
        if !is_http11 || head_length > head_bytes_max || !is_common_target(target) {
            return None;
        }

        // One buffer holds the target, the rewritten headers and the host, in this order.
        output.clear();
        output.reserve(head_length + ADDED_HEADER_BYTES);
        output.extend_from_slice(target.as_bytes());
        let (scan, host) = rewrite_request_headers(parsed.headers, peer, is_api_token, output)?;
        if scan.origin.is_some() && method == Method::OPTIONS {
            // This may be a CORS preflight request.
            return None;
        }
        let headers_end = output.len();
        output.extend_from_slice(host);

        let path = without_query(target);
        let route = FastRoute::find(&method, path, host, headers_end, hosts)?;
        let request = Self {
            method,
            length: scan.length.unwrap_or(0),
            traceparent: scan.traceparent,
            origin: scan.origin,
            closes: scan.closes,
            is_forwarded: scan.is_forwarded,
            has_options: scan.has_options,

            // The route. A function with its own host name always receives the client's `Host`.
            is_async: route.is_async,
            is_by_host: route.is_by_host,
            preserves_host: route.is_by_host,
            has_plain_path: route.has_plain_path,

            // The buffer, and offsets into it.
            bytes: output.split().freeze(),
            name: route.name,
            prefix_end: route.prefix_end,
            path_end: path.len(),
            target_end: target.len(),
            headers_end,
        };
        Some((request, head_length))
    }

    /// Returns the request path, without the query.
    pub fn path(&self) -> &str {
        self.text(0..self.path_end)
    }

    /// Returns [`FunctionCall::name`].
    pub(crate) fn name(&self) -> &str {
        self.text(self.name.clone())
    }

    /// Returns the path in front of the function's own path; it is empty with host routing.
    pub(crate) fn prefix(&self) -> &str {
        self.text(0..self.prefix_end)
    }

    /// Returns whether the path ends with the function's name.
    pub(crate) fn lacks_slash(&self) -> bool {
        self.prefix_end == self.path_end
    }

    /// Returns the client's `Host`.
    pub(crate) fn host(&self) -> &[u8] {
        &self.bytes[self.headers_end..]
    }

    fn text(&self, range: Range<usize>) -> &str {
        std::str::from_utf8(&self.bytes[range]).expect("targets and hosts are ASCII")
    }

    /// Returns the function and path that are called, as the router would.
    pub fn call(&self) -> FunctionCall<'_> {
        let inner = if self.lacks_slash() {
            "/"
        } else {
            self.text(self.prefix_end..self.path_end)
        };
        let path = if self.has_plain_path {
            RequestPath::plain(inner)
        } else {
            RequestPath::new(inner)
        };

        FunctionCall {
            name: self.name(),
            is_by_host: self.is_by_host,
            path,
            path_offset: self.prefix_end,
        }
    }

    /// Returns the target and the headers of an asynchronous call, as they are stored.
    pub fn target_and_headers(&self) -> (Cow<'_, str>, Vec<(&str, &[u8])>) {
        let inner = self.text(self.prefix_end..self.target_end);
        // `/async-function/name` or `/async-function/name?query`
        let target = if inner.starts_with('/') {
            Cow::from(inner)
        } else {
            format!("/{inner}").into()
        };

        let traceparent = self
            .traceparent
            .iter()
            .map(|value| ("traceparent", value.as_bytes()));
        (target, traceparent.chain(self.headers()).collect())
    }

    /// `X-Forwarded-For` as the client sent it.
    pub(crate) fn forwarded_for(&self) -> Option<&str> {
        let chain = std::str::from_utf8(self.header("x-forwarded-for")?).ok()?;
        let (from_client, _peer) = chain.rsplit_once(", ")?;
        Some(from_client)
    }

    /// Returns the first value of the function's header with this lower-case name.
    pub(crate) fn header(&self, header_name: &str) -> Option<&[u8]> {
        self.headers()
            .find(|(name, _)| *name == header_name)
            .map(|(_, value)| value)
    }

    /// Returns whether the request has no option beyond those that are `applied`.
    pub(crate) fn asks_only_for(&self, applied: AppliedOptions) -> bool {
        !self.has_options
            || !self
                .headers()
                .any(|(name, _)| applied.ignores(name.as_bytes()))
    }

    /// Replaces a header for the function, and removes the `superseded` ones. This copies the head,
    /// except for `traceparent`.
    pub(crate) fn set_header(
        &mut self,
        name: &HeaderName,
        value: HeaderValue,
        superseded: &[&str],
    ) {
        if name == "traceparent" {
            self.traceparent = Some(value);
            return;
        }

        let mut bytes = BytesMut::with_capacity(self.bytes.len() + ADDED_HEADER_BYTES);
        bytes.extend_from_slice(&self.bytes[..self.target_end]);
        for (other, value) in self.headers() {
            if other != name.as_str() && !superseded.contains(&other) {
                write_header(&mut bytes, other, value);
            }
        }
        write_header(&mut bytes, name.as_str(), value.as_bytes());
        let headers_end = bytes.len();
        bytes.extend_from_slice(self.host());

        // A host name follows the headers, and so it has moved.
        if self.is_by_host {
            self.name = headers_end..headers_end + self.name.len();
        }
        self.headers_end = headers_end;
        self.bytes = bytes.freeze();
    }

    /// Returns the headers for the function, except `Host` and `traceparent`.
    fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.bytes[self.target_end..self.headers_end]
            .split(|byte| *byte == b'\n')
            .filter_map(|line| {
                let colon = line.iter().position(|byte| *byte == b':')?;
                let name = std::str::from_utf8(&line[..colon]).expect("names of headers are ASCII");
                let value = line[colon..].strip_prefix(b": ")?.strip_suffix(b"\r")?;
                Some((name, value))
            })
    }

    /// Writes the request head for an endpoint. Its `base_path` replaces the `/function/name`
    /// prefix.
    pub fn write_head(&self, endpoint_host: &HeaderValue, base_path: &str, output: &mut BytesMut) {
        self.write_request_line(base_path, output);

        let client_host = self.host();
        let host = if self.preserves_host && !client_host.is_empty() {
            client_host
        } else {
            endpoint_host.as_bytes()
        };
        write_header(output, "host", host);
        if let Some(traceparent) = &self.traceparent {
            write_header(output, "traceparent", traceparent.as_bytes());
        }

        output.extend_from_slice(&self.bytes[self.target_end..self.headers_end]);
        if !self.is_by_host && !self.is_async {
            write_header(output, "x-forwarded-prefix", &self.bytes[..self.prefix_end]);
        }
        output.extend_from_slice(b"\r\n");
    }

    #[inline]
    fn write_request_line(&self, base_path: &str, output: &mut BytesMut) {
        output.extend_from_slice(self.method.as_str().as_bytes());
        output.extend_from_slice(b" ");
        output.extend_from_slice(base_path.as_bytes());

        let target = &self.bytes[self.prefix_end..self.target_end];
        // No slash follows the prefix in `/function/name` and `/function/name?query`.
        if !target.starts_with(b"/") {
            output.extend_from_slice(b"/");
        }
        output.extend_from_slice(target);
        output.extend_from_slice(b" HTTP/1.1\r\n");
    }
}

/// The route of a call, as the fields of [`FastPathRequest`] with the same names.
struct FastRoute {
    name: Range<usize>,
    prefix_end: usize,
    is_async: bool,
    is_by_host: bool,
    has_plain_path: bool,
}

impl FastRoute {
    /// Routes like [`router::route`]. `host` starts at `host_start` in the request's bytes.
    /// Returns `None` if the request needs hyper, as all but valid function calls do.
    #[inline]
    fn find(
        method: &Method,
        path: &str,
        host: &[u8],
        host_start: usize,
        hosts: &HostRules,
    ) -> Option<Self> {
        let host_text = std::str::from_utf8(host).ok()?;
        let host = Host::parse(host_text)?;
        // A name that had to be normalized is not among the request's bytes.
        let Cow::Borrowed(host_name) = host.name else {
            return None;
        };
        let is_by_host = hosts.function_labels(host_name).is_some();
        let has_plain_path = path::is_plain(path);
        if !has_plain_path && router::leaves_function(path, is_by_host) {
            return None;
        }

        if is_by_host {
            router::check_host_call(method, path).ok()?;
            return Some(Self {
                name: host_start..host_start + host_name.len(),
                // The whole path belongs to the function.
                prefix_end: 0,
                is_async: false,
                is_by_host,
                has_plain_path,
            });
        }

        let (after_prefix, is_async) = if let Some(rest) = path.strip_prefix(FUNCTION_PREFIX) {
            (rest, false)
        } else {
            let rest = path.strip_prefix(ASYNC_PREFIX)?;
            (rest, true)
        };
        let name = router::called_name(method, after_prefix).ok()?;
        let name_start = path.len() - after_prefix.len();
        let name_end = name_start + name.len();
        Some(Self {
            name: name_start..name_end,
            prefix_end: name_end,
            is_async,
            is_by_host,
            has_plain_path,
        })
    }
}

#[inline]
fn without_query(target: &str) -> &str {
    let query = target.bytes().position(|byte| byte == b'?');
    &target[..query.unwrap_or(target.len())]
}

#[inline]
fn is_common_target(target: &str) -> bool {
    target.len() <= TARGET_BYTES_MAX && target.bytes().all(is_common)
}

/// Characters that no parser of targets treats in a special way.
fn is_common(byte: u8) -> bool {
    matches!(byte, b'!' | b'$'..=b';' | b'=' | b'?'..=b'Z' | b'_' | b'a'..=b'z' | b'~')
}

/// The facts collected from the request headers that were scanned so far.
#[derive(Default)]
struct RequestScan<'b> {
    host: Option<&'b [u8]>,
    length: Option<u64>,
    traceparent: Option<HeaderValue>,
    origin: Option<HeaderValue>,
    closes: bool,
    is_forwarded: bool,
    has_options: bool,
    has_forwarded_for: bool,
    has_forwarded_host: bool,
    has_forwarded_proto: bool,
}

/// The way in which a header is passed on to the function.
enum HeaderAction {
    Keep,
    Remove,
    /// The value is replaced with this number.
    Normalize(u64),
    AppendPeer,
}

impl<'b> RequestScan<'b> {
    /// Records a header with a lower-case name. Returns `None` if the request needs hyper.
    #[inline]
    fn record(
        &mut self,
        name: &[u8],
        value: &'b [u8],
        is_api_token: impl Fn(&[u8]) -> bool,
    ) -> Option<HeaderAction> {
        let action = match name {
            // `Host` and `traceparent` are removed here, and written when the request is sent.
            b"host" if self.host.is_none() => {
                self.host = Some(value);
                HeaderAction::Remove
            }
            b"connection" if value.eq_ignore_ascii_case(b"keep-alive") => HeaderAction::Remove,
            b"connection" if value.eq_ignore_ascii_case(b"close") => {
                self.closes = true;
                HeaderAction::Remove
            }
            b"content-length" if self.length.is_none() => {
                let length = parse_length(value)?;
                self.length = Some(length);
                HeaderAction::Normalize(length)
            }
            b"traceparent" if self.traceparent.is_none() => {
                self.traceparent = Some(HeaderValue::from_bytes(value).ok()?);
                HeaderAction::Remove
            }
            b"origin" if self.origin.is_none() => {
                self.origin = Some(HeaderValue::from_bytes(value).ok()?);
                HeaderAction::Keep
            }

            b"x-forwarded-for" if !self.has_forwarded_for => {
                self.has_forwarded_for = true;
                self.is_forwarded = true;
                HeaderAction::AppendPeer
            }
            b"x-forwarded-host" => {
                self.has_forwarded_host = true;
                self.is_forwarded = true;
                HeaderAction::Keep
            }
            b"x-real-ip" | b"forwarded" | b"via" => {
                self.is_forwarded = true;
                HeaderAction::Keep
            }
            // As in `headers::is_forwarded`, the scheme alone does not mark a request as forwarded.
            b"x-forwarded-proto" => {
                self.has_forwarded_proto = true;
                HeaderAction::Keep
            }

            // Repeated headers, and those that change how the request is served.
            b"host" | b"content-length" | b"traceparent" | b"origin" | b"x-forwarded-for" => {
                return None;
            }
            b"expect" | b"x-forwarded-prefix" => return None,
            b"authorization" if is_api_token(value) => return None,
            name if is_hop_by_hop(name) || is_reserved(name) => return None,
            name => {
                self.has_options |= AppliedOptions::default().ignores(name);
                HeaderAction::Keep
            }
        };
        Some(action)
    }
}

/// Writes the headers for the function, and returns `Host` separately. Returns `None` if the
/// request needs hyper.
fn rewrite_request_headers<'b>(
    headers: &[Header<'b>],
    peer: &HeaderValue,
    is_api_token: impl Fn(&[u8]) -> bool,
    output: &mut BytesMut,
) -> Option<(RequestScan<'b>, &'b [u8])> {
    let mut scan = RequestScan::default();
    for Header { name, value } in headers {
        // The name is lowercased in place to avoid a copy, and truncated if the header is removed.
        let start = output.len();
        output.extend_from_slice(name.as_bytes());
        output[start..].make_ascii_lowercase();
        match scan.record(&output[start..], value, &is_api_token)? {
            HeaderAction::Keep => write_value(output, &[value]),
            HeaderAction::Remove => output.truncate(start),
            HeaderAction::Normalize(number) => {
                write_value(output, &[itoa::Buffer::new().format(number).as_bytes()]);
            }
            HeaderAction::AppendPeer => write_value(output, &[value, b", ", peer.as_bytes()]),
        }
    }

    // HTTP/1.1 requires `Host`, so a request without it is left to the hyper path.
    let host = scan.host?;
    if !scan.has_forwarded_host {
        write_header(output, "x-forwarded-host", host);
    }
    if !scan.has_forwarded_for {
        write_header(output, "x-forwarded-for", peer.as_bytes());
    }
    if !scan.has_forwarded_proto {
        write_header(output, "x-forwarded-proto", b"http");
    }
    Some((scan, host))
}

/// Headers that the gateway adds if the function has not sent them.
#[derive(Clone, Copy, Default)]
pub struct FoundHeaders {
    /// The function sent `Date`.
    pub has_date: bool,
    /// The function sent `Access-Control-Allow-Origin`.
    pub allows_origin: bool,
}

/// Writes the head of the client's response, without the final empty line. A body of unknown length
/// is chunked. `relocate` rewrites the headers of a response that names a URL.
///
/// # Errors
///
/// Fails if a header name or value is invalid.
pub fn write_response(
    head: &ResponseHead<'_, '_>,
    method: &Method,
    relocate: impl FnOnce(&mut HeaderMap),
    output: &mut BytesMut,
) -> Result<FoundHeaders, Malformed> {
    write_status(output, head.status, head.reason);

    let start = output.len();
    let found = match write_headers(head, output) {
        Some(found) => found,
        None => {
            output.truncate(start);
            write_rewritten_headers(head, relocate, output)?
        }
    };

    write_framing(head, method, output);
    Ok(found)
}

/// Writes the headers by way of a map, with the same steps as for responses that hyper sends.
fn write_rewritten_headers(
    head: &ResponseHead<'_, '_>,
    relocate: impl FnOnce(&mut HeaderMap),
    output: &mut BytesMut,
) -> Result<FoundHeaders, Malformed> {
    let mut map = header_map(head)?;
    prepare_response(&mut map);
    relocate(&mut map);
    write_map(&map, output);

    Ok(FoundHeaders {
        has_date: map.contains_key(header::DATE),
        allows_origin: map.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN),
    })
}

#[inline]
fn write_framing(head: &ResponseHead<'_, '_>, method: &Method, output: &mut BytesMut) {
    let never_has_body = matches!(
        head.status,
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
    );
    match head.body {
        BodyFraming::Length(0) if *method == Method::HEAD => {
            if let Some(length) = head.length {
                message::write_length(output, length);
            }
        }
        BodyFraming::Length(0) if never_has_body => {}
        BodyFraming::Length(length) => message::write_length(output, length),
        BodyFraming::Chunks(_) | BodyFraming::UntilClose => {
            write_header(output, "transfer-encoding", b"chunked")
        }
    }
}

pub(crate) fn write_status(output: &mut BytesMut, status: StatusCode, reason: &str) {
    for part in ["HTTP/1.1 ", status.as_str(), " ", reason, "\r\n"] {
        output.extend_from_slice(part.as_bytes());
    }
}

/// Writes the end-to-end headers. Returns `None` if a URL or a hop-by-hop header needs the full
/// rewrite.
fn write_headers(head: &ResponseHead<'_, '_>, output: &mut BytesMut) -> Option<FoundHeaders> {
    if head.has_custom_hop_by_hop {
        return None;
    }

    let mut found = FoundHeaders::default();
    for Header { name, value } in head.headers {
        // The name is lowercased in place to avoid a copy, and truncated if the header is removed.
        let start = output.len();
        output.extend_from_slice(name.as_bytes());
        output[start..].make_ascii_lowercase();
        match &output[start..] {
            // The gateway decides on framing and persistence towards the client itself.
            b"connection" | b"keep-alive" | b"content-length" | b"transfer-encoding" => {
                output.truncate(start);
                continue;
            }
            b"date" => found.has_date = true,
            b"access-control-allow-origin" => found.allows_origin = true,
            b"location" | b"content-location" => return None,
            name if is_hop_by_hop(name) => return None,
            _ => {}
        }
        write_value(output, &[value]);
    }
    Some(found)
}

/// Writes what follows a header's name.
fn write_value(output: &mut BytesMut, parts: &[&[u8]]) {
    output.extend_from_slice(b": ");
    for part in parts {
        output.extend_from_slice(part);
    }
    output.extend_from_slice(b"\r\n");
}

/// Writes all headers but the length.
pub(crate) fn write_map(headers: &HeaderMap, output: &mut BytesMut) {
    for (name, value) in headers {
        if *name != header::CONTENT_LENGTH {
            write_header(output, name.as_str(), value.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::message::read_response;

    /// The head that the function gets.
    fn forward(input: &str) -> Option<String> {
        let peer = HeaderValue::from_static("192.0.2.1");
        let host = HeaderValue::from_static("pod:80");
        let hosts = HostRules {
            function_domains: vec!["apps.example".to_owned()],
            ..HostRules::default()
        };

        let (request, _length) = FastPathRequest::read(
            input.as_bytes(),
            &peer,
            1000,
            &hosts,
            |_| false,
            &mut BytesMut::new(),
        )?;

        let mut output = BytesMut::new();
        request.write_head(&host, "/base", &mut output);
        Some(String::from_utf8(output.to_vec()).expect("text"))
    }

    #[test]
    fn requests_are_rewritten_for_the_function() {
        let forwarded = forward(
            "POST /function/f?a=b HTTP/1.1\r\nHost: shop\r\nConnection: keep-alive\r\n\
             Content-Length: 05\r\nTraceparent: t\r\nX-Forwarded-For: 1.2.3.4\r\n\
             Accept: */*\r\n\r\nhello",
        );

        let expected = "POST /base/?a=b HTTP/1.1\r\nhost: pod:80\r\ntraceparent: t\r\n\
                        content-length: 5\r\nx-forwarded-for: 1.2.3.4, 192.0.2.1\r\n\
                        accept: */*\r\nx-forwarded-host: shop\r\nx-forwarded-proto: http\r\n\
                        x-forwarded-prefix: /function/f\r\n\r\n";
        assert_eq!(forwarded.as_deref(), Some(expected));
    }

    #[test]
    fn requests_for_a_functions_host_keep_path_and_host() {
        let forwarded =
            forward("PROPFIND /function/a%20b HTTP/1.1\r\nHost: f.apps.example.:80\r\n\r\n");

        let expected = "PROPFIND /base/function/a%20b HTTP/1.1\r\n\
                        host: f.apps.example.:80\r\nx-forwarded-host";
        assert!(
            forwarded
                .as_ref()
                .is_some_and(|head| head.starts_with(expected)),
            "{forwarded:?}"
        );
    }

    #[test]
    fn others_are_left_to_hyper() {
        assert!(forward("GET /function/f HTTP/1.1\r\nHost: h\r\n\r\n").is_some());

        for start in [
            "GET / HTTP/1.1",
            "GET /function/ HTTP/1.1",
            "GET /function/f HTTP/1.0",
            "TRACE /function/f HTTP/1.1",
            "GET http://h/function/f HTTP/1.1",
            "GET /function/f/../g HTTP/1.1",
            "GET /function/f/%2e%2e HTTP/1.1",
            "GET /function/f#x HTTP/1.1",
            "GET /function/f HTTP/1.1\r\nHost: other",
            "OPTIONS /function/f HTTP/1.1\r\nOrigin: http://h",
            "GET /function/f HTTP/1.1\r\nOrigin: http://h\r\nOrigin: http://h",
            "GET /function/f HTTP/1.1\r\nExpect: 100-continue",
            "GET /function/f HTTP/1.1\r\nConnection: keep-alive, x",
            "GET /function/f HTTP/1.1\r\nTransfer-Encoding: chunked",
            "GET /function/f HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 1",
            "GET /function/f HTTP/1.1\r\nContent-Length: +1",
            "GET /function/f HTTP/1.1\r\nUpgrade: websocket",
            "GET /function/f HTTP/1.1\r\nSlimFaas_Element-Id: 1",
            "GET /function/f HTTP/1.1\r\nX-Forwarded-For: 1\r\nX-Forwarded-For: 2",
        ] {
            assert_eq!(
                forward(&format!("{start}\r\nHost: h\r\n\r\n")),
                None,
                "{start}"
            );
        }

        assert_eq!(forward("GET /function/f HTTP/1.1\r\n\r\n"), None);
        assert_eq!(forward("GET /function/f HTTP/1.1\r\nHost: h\r\n"), None);
        assert_eq!(
            forward(&format!(
                "GET /function/f HTTP/1.1\r\nHost: h\r\nX: {}\r\n\r\n",
                "x".repeat(1000)
            )),
            None
        );
    }

    #[track_caller]
    fn check_response(method: &Method, response: &str, expected: &str) {
        let mut output = BytesMut::new();
        let read = |head: &ResponseHead<'_, '_>| write_response(head, method, |_| (), &mut output);
        read_response(response.as_bytes(), method, read)
            .expect("valid")
            .expect("complete");
        assert_eq!(output, expected.as_bytes(), "{response}");
    }

    #[test]
    fn responses_are_rewritten_for_the_client() {
        let get = &Method::GET;
        let response =
            "HTTP/1.1 200 Fine\r\nConnection: close\r\nContent-Length: 5\r\nETag: x\r\n\r\n";
        check_response(
            get,
            response,
            "HTTP/1.1 200 Fine\r\netag: x\r\ncontent-length: 5\r\n",
        );
        check_response(
            &Method::HEAD,
            response,
            "HTTP/1.1 200 Fine\r\netag: x\r\ncontent-length: 5\r\n",
        );

        let listed = "HTTP/1.0 200 OK\r\nConnection: X-Hop\r\nX-Hop: 1\r\nX-End: 2\r\n\r\n";
        check_response(
            get,
            listed,
            "HTTP/1.1 200 OK\r\nx-end: 2\r\ntransfer-encoding: chunked\r\n",
        );

        check_response(
            get,
            "HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n",
            "HTTP/1.1 204 No Content\r\n",
        );
    }
}
