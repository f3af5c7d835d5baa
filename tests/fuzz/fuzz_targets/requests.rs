//! Two parsers, one meaning: what the gateway takes for a plain request, hyper takes for the same, and the function gets
//! the same from either.
#![no_main]

use bytes::{Bytes, BytesMut};
use http::HeaderValue;
use http::uri::PathAndQuery;
use libfuzzer_sys::fuzz_target;
use slimfaas_proxy::direct::plain::PlainRequest;
use slimfaas_proxy::router::{Route, route};
use slimfaas_proxy::upstream::{prepare, write_request};
use slimfaas_model::request::{QueuedBody, StoredRequest};

fuzz_target!(|input: &[u8]| {
    let (peer, host) = (HeaderValue::from_static("192.0.2.1"), HeaderValue::from_static("function:8080"));
    let Some((request, head)) = PlainRequest::read(input, &peer, 64 * 1024, &mut BytesMut::new()) else { return };
    let mut direct = BytesMut::new();
    request.write_head(&host, "", &mut direct);

    let (mut parts, body) = slimfaas_fuzz::request(input).expect("hyper accepts it");
    let target = parts.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    let (call, is_async) = match route(&parts.method, &target) {
        Ok(Route::Function(call)) => (call, false),
        Ok(Route::Async(call)) => (call, true),
        _ => panic!("{target} is another route"),
    };
    assert_eq!(call, request.call());
    assert_eq!(is_async, request.is_async);
    prepare(&mut parts, call.path_offset, &peer, &[]);
    let by_hyper = write_request(&parts, &host, Some(request.length));

    let line = |head: &[u8]| head.split(|byte| *byte == b'\n').next().map(<[u8]>::to_vec);
    assert_eq!(line(&direct), line(&by_hyper));
    assert_eq!(slimfaas_fuzz::headers(&direct), slimfaas_fuzz::headers(&by_hyper));
    let stored = request.stored_head().with_body(&QueuedBody::Inline(Bytes::new()));
    let stored = StoredRequest::decode(stored).expect("the form of queued requests");
    let with_method = format!("{} {} HTTP/1.1\r", stored.method, stored.path_and_query);
    assert_eq!(Some(with_method.into_bytes()), line(&direct));
    let mut headers: Vec<_> = stored.headers.iter().map(|(name, value)| (name.clone(), value.to_vec())).collect();
    headers.push(("host".to_owned(), host.as_bytes().to_vec()));
    headers.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(headers, slimfaas_fuzz::headers(&direct));
    let rest = &input[head..];
    let length = usize::try_from(request.length).unwrap_or(usize::MAX).min(rest.len());
    assert_eq!(body, rest[..length]);
});
