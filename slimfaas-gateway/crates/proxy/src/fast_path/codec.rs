//! Parses and rewrites the request and response heads of the fast path. Pure.
//!
//! hyper serves whatever this parser declines, so it may decline anything. An accepted request must
//! mean the same to hyper and to the functions: `tests/fuzz` compares them.

use std::borrow::Cow;
use std::mem::MaybeUninit;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use httparse::{Header, ParserConfig, Status};
use slimfaas_model::host::{Host, HostRules};
use slimfaas_model::path::{self, RequestPath};

use crate::route::router::{self, ASYNC_PREFIX, FUNCTION_PREFIX, FunctionCall};
use crate::upstream::message::{
    BodyFraming, Malformed, ResponseHead, header_map, parse_length, write_header,
};
use crate::wire::headers::{is_hop_by_hop, is_reserved, prepare_response};

pub(super) const HEADERS_MAX: usize = 64;
/// Maximum length of a request target. With a base path prepended, longer ones may exceed the
/// limits of servers.
const TARGET_BYTES_MAX: usize = 8 * 1024;

/// The parsed head of a function call.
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
    prefix: usize,
    path: usize,
    target: usize,
    headers: usize,
    /// The result of [`path::is_plain`].
    is_plain: bool,
    /// The value of `traceparent`, which is not among the headers.
    pub traceparent: Option<HeaderValue>,
    /// The page that sent the request.
    pub origin: Option<HeaderValue>,
    /// The client closes the connection after the response.
    pub closes: bool,
    /// The result of [`is_forwarded`](crate::headers::is_forwarded) for the client's headers.
    pub is_forwarded: bool,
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
        header_bytes: usize,
        hosts: &HostRules,
        is_api_token: impl Fn(&[u8]) -> bool,
        output: &mut BytesMut,
    ) -> Option<(Self, usize)> {
        let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
        let mut parsed = httparse::Request::new(&mut []);
        let parsing = ParserConfig::default().parse_request_with_uninit_headers(
            &mut parsed,
            input,
            &mut headers,
        );
        let (Ok(Status::Complete(head)), Some(1), Some(target)) =
            (parsing, parsed.version, parsed.path)
        else {
            return None;
        };
        let method = Method::from_bytes(parsed.method?.as_bytes()).ok()?;
        let path = &target[..target
            .bytes()
            .position(|byte| byte == b'?')
            .unwrap_or(target.len())];
        if head > header_bytes || target.len() > TARGET_BYTES_MAX || !target.bytes().all(is_common)
        {
            return None;
        }
        output.clear();
        output.reserve(head + 256);
        output.extend_from_slice(target.as_bytes());
        let (
            RequestScan {
                length,
                traceparent,
                origin,
                closes,
                is_forwarded,
            },
            host,
        ) = rewrite(parsed.headers, peer, is_api_token, output)?;
        if origin.is_some() && method == Method::OPTIONS {
            // This may be a CORS preflight request.
            return None;
        }
        let headers = output.len();
        output.extend_from_slice(host);
        let Cow::Borrowed(host) = Host::parse(std::str::from_utf8(host).ok()?)?.name else {
            return None;
        };
        let (is_by_host, is_plain) = (hosts.function_labels(host).is_some(), path::is_plain(path));
        if !is_plain && router::leaves_function(path, is_by_host) {
            return None;
        }
        let (name, prefix, is_async) = if is_by_host {
            router::check_host_call(&method, path).ok()?;
            (headers..headers + host.len(), 0, false)
        } else {
            let (rest, is_async) = match path.strip_prefix(FUNCTION_PREFIX) {
                Some(rest) => (rest, false),
                None => (path.strip_prefix(ASYNC_PREFIX)?, true),
            };
            // Only the offset is used, so the path need not be parsed.
            let prefix = router::function_call(&method, path, rest, true)
                .ok()?
                .path_offset;
            (path.len() - rest.len()..prefix, prefix, is_async)
        };
        let request = Self {
            method,
            is_async,
            is_by_host,
            preserves_host: is_by_host,
            bytes: output.split().freeze(),
            name,
            prefix,
            path: path.len(),
            target: target.len(),
            headers,
            is_plain,
            traceparent,
            origin,
            closes,
            is_forwarded,
            length,
        };
        Some((request, head))
    }

    /// Returns the request path, without the query.
    pub fn path(&self) -> &str {
        self.text(0..self.path)
    }

    /// Returns [`FunctionCall::name`].
    pub(crate) fn name(&self) -> &str {
        self.text(self.name.clone())
    }

    /// Returns the path in front of the function's own path; it is empty with host routing.
    pub(crate) fn prefix(&self) -> &str {
        self.text(0..self.prefix)
    }

    /// Returns whether the path ends with the function's name.
    pub(crate) fn lacks_slash(&self) -> bool {
        self.prefix == self.path
    }

    /// Returns the client's `Host`.
    pub(crate) fn host(&self) -> &[u8] {
        &self.bytes[self.headers..]
    }

    fn text(&self, range: Range<usize>) -> &str {
        std::str::from_utf8(&self.bytes[range]).expect("targets and hosts are ASCII")
    }

    /// Returns the function and path that are called, as the router would.
    pub fn call(&self) -> FunctionCall<'_> {
        let inner = if self.lacks_slash() {
            "/"
        } else {
            self.text(self.prefix..self.path)
        };
        let path = if self.is_plain {
            RequestPath::plain(inner)
        } else {
            RequestPath::new(inner)
        };
        FunctionCall {
            name: self.name(),
            is_by_host: self.is_by_host,
            path,
            path_offset: self.prefix,
        }
    }

    /// Returns the target and the headers of an asynchronous call, as they are stored.
    pub fn target_and_headers(&self) -> (Cow<'_, str>, Vec<(&str, &[u8])>) {
        let inner = self.text(self.prefix..self.target);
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
        Some(
            std::str::from_utf8(self.header("x-forwarded-for")?)
                .ok()?
                .rsplit_once(", ")?
                .0,
        )
    }

    /// Returns the first value of the function's header with this lower-case name.
    pub(crate) fn header(&self, wanted: &str) -> Option<&[u8]> {
        self.headers()
            .find(|(name, _)| *name == wanted)
            .map(|(_, value)| value)
    }

    /// Returns the headers for the function, except `Host` and `traceparent`.
    fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.bytes[self.target..self.headers]
            .split(|byte| *byte == b'\n')
            .filter_map(|line| {
                let colon = line.iter().position(|byte| *byte == b':')?;
                let name = std::str::from_utf8(&line[..colon]).expect("names of headers are ASCII");
                Some((
                    name,
                    line[colon..].strip_prefix(b": ")?.strip_suffix(b"\r")?,
                ))
            })
    }

    /// Writes the head for an endpoint with this `host` and `base_path`.
    pub fn write_head(&self, host: &HeaderValue, base_path: &str, output: &mut BytesMut) {
        let inner = &self.bytes[self.prefix..self.target];
        // `/function/name` or `/function/name?query`
        let slash: &[u8] = if inner.starts_with(b"/") { b"" } else { b"/" };
        let line = [
            self.method.as_str().as_bytes(),
            b" ",
            base_path.as_bytes(),
            slash,
            inner,
            b" HTTP/1.1\r\nhost: ",
        ];
        line.iter().for_each(|part| output.extend_from_slice(part));
        let is_preserved = self.preserves_host && !self.host().is_empty();
        output.extend_from_slice(if is_preserved {
            self.host()
        } else {
            host.as_bytes()
        });
        output.extend_from_slice(b"\r\n");
        if let Some(traceparent) = &self.traceparent {
            write_header(output, "traceparent", traceparent.as_bytes());
        }
        output.extend_from_slice(&self.bytes[self.target..self.headers]);
        if !self.is_by_host && !self.is_async {
            output.extend_from_slice(b"x-forwarded-prefix: ");
            output.extend_from_slice(&self.bytes[..self.prefix]);
            output.extend_from_slice(b"\r\n");
        }
        output.extend_from_slice(b"\r\n");
    }
}

/// Characters that no parser of targets treats in a special way.
fn is_common(byte: u8) -> bool {
    matches!(byte, b'!' | b'$'..=b';' | b'=' | b'?'..=b'Z' | b'_' | b'a'..=b'z' | b'~')
}

struct RequestScan {
    length: u64,
    traceparent: Option<HeaderValue>,
    origin: Option<HeaderValue>,
    closes: bool,
    is_forwarded: bool,
}

/// Writes the headers for the function, and returns `Host` separately. Returns `None` if the
/// request needs hyper.
fn rewrite<'b>(
    headers: &[Header<'b>],
    peer: &HeaderValue,
    is_api_token: impl Fn(&[u8]) -> bool,
    output: &mut BytesMut,
) -> Option<(RequestScan, &'b [u8])> {
    let mut scan = RequestScan {
        length: 0,
        traceparent: None,
        origin: None,
        closes: false,
        is_forwarded: false,
    };
    let (mut host, mut has_length, mut has_chain, mut has_host, mut has_proto) =
        (None, false, false, false, false);
    for Header { name, value } in headers {
        let start = output.len();
        output.extend_from_slice(name.as_bytes());
        output[start..].make_ascii_lowercase();
        let is_kept = match &output[start..] {
            b"host" if host.is_none() => {
                host = Some(*value);
                false
            }
            b"connection" if value.eq_ignore_ascii_case(b"keep-alive") => false,
            b"connection" if value.eq_ignore_ascii_case(b"close") => {
                scan.closes = true;
                false
            }
            b"content-length" if !has_length => {
                has_length = true;
                scan.length = parse_length(value)?;
                write_value(
                    output,
                    &[itoa::Buffer::new().format(scan.length).as_bytes()],
                );
                continue;
            }
            b"traceparent" if scan.traceparent.is_none() => {
                scan.traceparent = Some(HeaderValue::from_bytes(value).ok()?);
                false
            }
            b"origin" if scan.origin.is_none() => {
                scan.origin = Some(HeaderValue::from_bytes(value).ok()?);
                true
            }
            b"x-forwarded-for" if !has_chain => {
                (has_chain, scan.is_forwarded) = (true, true);
                write_value(output, &[value, b", ", peer.as_bytes()]);
                continue;
            }
            name @ (b"x-forwarded-host" | b"x-real-ip" | b"forwarded" | b"via") => {
                has_host |= name == b"x-forwarded-host";
                scan.is_forwarded = true;
                true
            }
            b"x-forwarded-proto" => {
                has_proto = true;
                true
            }
            b"host" | b"content-length" | b"traceparent" | b"x-forwarded-for" | b"expect"
            | b"origin" => return None,
            b"x-forwarded-prefix" => return None,
            b"authorization" if is_api_token(value) => return None,
            name if is_hop_by_hop(name) || is_reserved(name) => return None,
            _ => true,
        };
        if is_kept {
            write_value(output, &[value]);
        } else {
            output.truncate(start);
        }
    }
    let host = host?;
    if !has_host {
        write_header(output, "x-forwarded-host", host);
    }
    if !has_chain {
        write_header(output, "x-forwarded-for", peer.as_bytes());
    }
    if !has_proto {
        write_header(output, "x-forwarded-proto", b"http");
    }
    Some((scan, host))
}

/// Headers that the gateway adds if the function has not sent them.
#[derive(Clone, Copy, Default)]
pub struct OwnHeaders {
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
) -> Result<OwnHeaders, Malformed> {
    write_status(output, head.status, head.reason);
    let start = output.len();
    let mut found = OwnHeaders::default();
    if head.lists_headers || !write_headers(head.headers, output, &mut found) {
        output.truncate(start);
        let mut map = header_map(head)?;
        prepare_response(&mut map);
        relocate(&mut map);
        write_map(&map, output);
        found.has_date = map.contains_key(header::DATE);
        found.allows_origin = map.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN);
    }
    match head.body {
        BodyFraming::Length(0) if *method == Method::HEAD => {
            if let Some(length) = head.length {
                write_header(
                    output,
                    "content-length",
                    itoa::Buffer::new().format(length).as_bytes(),
                );
            }
        }
        BodyFraming::Length(0)
            if matches!(
                head.status,
                StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
            ) => {}
        BodyFraming::Length(length) => write_header(
            output,
            "content-length",
            itoa::Buffer::new().format(length).as_bytes(),
        ),
        BodyFraming::Chunks(_) | BodyFraming::UntilClose => {
            write_header(output, "transfer-encoding", b"chunked")
        }
    }
    Ok(found)
}

pub(crate) fn write_status(output: &mut BytesMut, status: StatusCode, reason: &str) {
    for part in ["HTTP/1.1 ", status.as_str(), " ", reason, "\r\n"] {
        output.extend_from_slice(part.as_bytes());
    }
}

/// Writes the end-to-end headers. Returns false if a URL or a hop-by-hop header needs the full
/// rewrite.
fn write_headers(headers: &[Header<'_>], output: &mut BytesMut, found: &mut OwnHeaders) -> bool {
    for Header { name, value } in headers {
        let start = output.len();
        output.extend_from_slice(name.as_bytes());
        output[start..].make_ascii_lowercase();
        match &output[start..] {
            b"connection" | b"keep-alive" | b"content-length" | b"transfer-encoding" => {
                output.truncate(start);
                continue;
            }
            b"date" => found.has_date = true,
            b"access-control-allow-origin" => found.allows_origin = true,
            b"location" | b"content-location" => return false,
            name if is_hop_by_hop(name) => return false,
            _ => {}
        }
        write_value(output, &[value]);
    }
    true
}

/// Writes what follows a header's name.
fn write_value(output: &mut BytesMut, parts: &[&[u8]]) {
    output.extend_from_slice(b": ");
    parts.iter().for_each(|part| output.extend_from_slice(part));
    output.extend_from_slice(b"\r\n");
}

/// Writes all headers but the length.
pub(crate) fn write_map(headers: &HeaderMap, output: &mut BytesMut) {
    for (name, value) in headers
        .iter()
        .filter(|(name, _)| **name != header::CONTENT_LENGTH)
    {
        write_header(output, name.as_str(), value.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::message::read_response;

    /// The head that the function gets.
    fn forward(input: &str) -> Option<String> {
        let (peer, host) = (
            HeaderValue::from_static("192.0.2.1"),
            HeaderValue::from_static("pod:80"),
        );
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
            "POST /function/f?a=b HTTP/1.1\r\nHost: shop\r\nConnection: keep-alive\r\nContent-Length: 05\r\n\
             Traceparent: t\r\nX-Forwarded-For: 1.2.3.4\r\nAccept: */*\r\n\r\nhello",
        );
        let expected = "POST /base/?a=b HTTP/1.1\r\nhost: pod:80\r\ntraceparent: t\r\ncontent-length: 5\r\n\
                        x-forwarded-for: 1.2.3.4, 192.0.2.1\r\naccept: */*\r\nx-forwarded-host: shop\r\n\
                        x-forwarded-proto: http\r\nx-forwarded-prefix: /function/f\r\n\r\n";
        assert_eq!(forwarded.as_deref(), Some(expected));
    }

    #[test]
    fn requests_for_a_functions_host_keep_path_and_host() {
        let forwarded =
            forward("PROPFIND /function/a%20b HTTP/1.1\r\nHost: f.apps.example.:80\r\n\r\n");
        let expected = "PROPFIND /base/function/a%20b HTTP/1.1\r\nhost: f.apps.example.:80\r\nx-forwarded-host";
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
