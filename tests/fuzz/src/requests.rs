//! A request that the fast path accepts means the same to hyper, and both forward the same head.

use bytes::{Bytes, BytesMut};
use http::uri::PathAndQuery;
use http::{HeaderValue, request};
use slimfaas_model::net::host::HostRules;
use slimfaas_model::queue::request::{PayloadHead, QueuedBody, RequestPayload};
use slimfaas_proxy::fuzzing::{FastPathRequest, Mount, prepare, write_request};
use slimfaas_proxy::headers::is_forwarded;
use slimfaas_proxy::router::{Route, function_host, route};

use crate::oracle;

static PEER: HeaderValue = HeaderValue::from_static("192.0.2.1");
static HOST: HeaderValue = HeaderValue::from_static("function:8080");
const BYTES_MAX: usize = 64 * 1024;

fn host_rules() -> HostRules {
    HostRules {
        function_domains: vec!["apps".to_owned()],
        gateway_names: vec!["gateway.apps".to_owned()],
        namespace: Some("default".to_owned()),
        grants: None,
    }
}

pub fn check(input: &[u8]) -> Option<()> {
    let hosts = host_rules();
    let mut scratch = BytesMut::new();
    let (request, head_length) =
        FastPathRequest::read(input, &PEER, BYTES_MAX, &hosts, |_| false, &mut scratch)?;
    let mut forwarded = BytesMut::new();
    request.write_head(&HOST, "", &mut forwarded);

    let (parts, body) = oracle::request(input).expect("hyper accepts it");
    check_route(&request, &parts, &hosts);
    check_forwarded_head(&request, parts, &forwarded);

    let received = &input[head_length..];
    let announced = usize::try_from(request.length).unwrap_or(usize::MAX);
    assert_eq!(body, received[..announced.min(received.len())]);

    if request.is_async {
        check_queued_head(&request, &forwarded);
    }
    Some(())
}

fn check_route(request: &FastPathRequest, parts: &request::Parts, hosts: &HostRules) {
    let target = parts
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    let named = function_host(parts, hosts).expect("the host is valid");
    let (call, is_async) = match route(&parts.method, named.as_deref(), &target) {
        Ok(Route::Function(call)) => (call, false),
        Ok(Route::Async(call)) => (call, true),
        _ => panic!("{target} is another route"),
    };

    assert_eq!(call, request.call());
    assert_eq!(is_async, request.is_async);
    assert_eq!(is_forwarded(&parts.headers), request.is_forwarded);
}

/// Checks that the general path forwards the same head as the fast path.
fn check_forwarded_head(request: &FastPathRequest, mut parts: request::Parts, forwarded: &[u8]) {
    let path_offset = request.call().path_offset;
    let mount = if request.is_async {
        None
    } else {
        Some(Mount::of(&parts, path_offset, false))
    };
    prepare(&mut parts, path_offset, &PEER, &[]);
    if let Some(mount) = &mount {
        mount.announce(&mut parts.headers);
    }

    let preserved_host = mount.as_ref().and_then(Mount::preserved_host);
    let by_hyper = write_request(
        &parts,
        preserved_host.unwrap_or(&HOST),
        Some(request.length),
    );
    assert_eq!(first_line(forwarded), first_line(&by_hyper));
    assert_eq!(oracle::headers(forwarded), oracle::headers(&by_hyper));
}

/// Checks that the head survives being stored in a queue.
fn check_queued_head(request: &FastPathRequest, forwarded: &[u8]) {
    let (target, header_lines) = request.target_and_headers();
    let encoded = PayloadHead::new(request.method.as_str(), &target, &header_lines)
        .with_body(&QueuedBody::Inline(Bytes::new()));
    let stored = RequestPayload::decode(encoded).expect("the form of queued requests");

    let request_line = format!("{} {} HTTP/1.1\r", stored.method, stored.path_and_query);
    assert_eq!(Some(request_line.as_bytes()), first_line(forwarded));

    let mut headers: Vec<_> = stored
        .headers
        .iter()
        .map(|(name, value)| (name.clone(), value.to_vec()))
        .collect();
    headers.push(("host".to_owned(), HOST.as_bytes().to_vec()));
    headers.sort_by(|(name, _), (other, _)| name.cmp(other));
    assert_eq!(headers, oracle::headers(forwarded));
}

fn first_line(head: &[u8]) -> Option<&[u8]> {
    head.split(|byte| *byte == b'\n').next()
}
