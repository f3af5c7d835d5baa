//! A request that the fast path accepts means the same to hyper, and both forward the same head.

use bytes::{Bytes, BytesMut};
use http::HeaderValue;
use http::uri::PathAndQuery;
use slimfaas_model::host::HostRules;
use slimfaas_model::request::{PayloadHead, QueuedBody, RequestPayload};
use slimfaas_proxy::fuzzing::{FastPathRequest, Mount, prepare, write_request};
use slimfaas_proxy::headers::is_forwarded;
use slimfaas_proxy::router::{Route, function_host, route};

pub fn check(input: &[u8]) -> Option<()> {
    let (peer, host) = (
        HeaderValue::from_static("192.0.2.1"),
        HeaderValue::from_static("function:8080"),
    );
    let hosts = HostRules {
        function_domains: vec!["apps".to_owned()],
        gateway_names: vec!["gateway.apps".to_owned()],
        namespace: Some("default".to_owned()),
    };
    let (request, head) = FastPathRequest::read(
        input,
        &peer,
        64 * 1024,
        &hosts,
        |_| false,
        &mut BytesMut::new(),
    )?;
    let mut direct = BytesMut::new();
    request.write_head(&host, "", &mut direct);

    let (mut parts, body) = crate::oracle::request(input).expect("hyper accepts it");
    let target = parts
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    let named = function_host(&parts, &hosts).expect("the host is valid");
    let (call, is_async) = match route(&parts.method, named.as_deref(), &target) {
        Ok(Route::Function(call)) => (call, false),
        Ok(Route::Async(call)) => (call, true),
        _ => panic!("{target} is another route"),
    };
    assert_eq!(call, request.call());
    assert_eq!(is_async, request.is_async);
    assert_eq!(is_forwarded(&parts.headers), request.is_forwarded);
    let mount = (!is_async).then(|| Mount::of(&parts, call.path_offset, false));
    prepare(&mut parts, call.path_offset, &peer, &[]);
    mount
        .iter()
        .for_each(|mount| mount.announce(&mut parts.headers));
    let by_hyper = write_request(
        &parts,
        mount
            .as_ref()
            .and_then(Mount::preserved_host)
            .unwrap_or(&host),
        Some(request.length),
    );

    let line = |head: &[u8]| head.split(|byte| *byte == b'\n').next().map(<[u8]>::to_vec);
    assert_eq!(line(&direct), line(&by_hyper));
    assert_eq!(
        crate::oracle::headers(&direct),
        crate::oracle::headers(&by_hyper)
    );
    let rest = &input[head..];
    let length = usize::try_from(request.length)
        .unwrap_or(usize::MAX)
        .min(rest.len());
    assert_eq!(body, rest[..length]);
    if !is_async {
        return Some(());
    }
    let (target, headers) = request.target_and_headers();
    let stored = PayloadHead::new(request.method.as_str(), &target, &headers)
        .with_body(&QueuedBody::Inline(Bytes::new()));
    let stored = RequestPayload::decode(stored).expect("the form of queued requests");
    let with_method = format!("{} {} HTTP/1.1\r", stored.method, stored.path_and_query);
    assert_eq!(Some(with_method.into_bytes()), line(&direct));
    let mut headers: Vec<_> = stored
        .headers
        .iter()
        .map(|(name, value)| (name.clone(), value.to_vec()))
        .collect();
    headers.push(("host".to_owned(), host.as_bytes().to_vec()));
    headers.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(headers, crate::oracle::headers(&direct));
    Some(())
}
