//! A response that the gateway reads as complete means the same to hyper. A first byte `H` selects
//! a HEAD request.

use bytes::{Buf as _, BytesMut};
use http::{HeaderMap, Method, StatusCode};
use slimfaas_proxy::fuzzing::{BodyFraming, BodyPart, read_response, write_response};
use slimfaas_proxy::headers::prepare_response;

pub fn check(input: &[u8]) -> Option<()> {
    let (first, input) = input.split_first()?;
    let method = if *first == b'H' {
        Method::HEAD
    } else {
        Method::GET
    };

    let mut unread = BytesMut::from(input);
    let head = read_final_head(&method, &mut unread)?;
    let body = read_body(head.framing, unread)?;
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        return None;
    }

    let (parts, by_hyper) = crate::oracle::response(&method, input).expect("hyper accepts it");
    assert_eq!(parts.status, head.status);
    assert_eq!(by_hyper, body);
    check_headers(&head.for_client, parts.headers);
    Some(())
}

/// Each path writes its own framing headers, which say how the body is sent to the client.
fn is_framing(name: &str) -> bool {
    matches!(name, "content-length" | "transfer-encoding")
}

fn check_headers(head: &[u8], mut by_hyper: HeaderMap) {
    prepare_response(&mut by_hyper);
    let mut expected: Vec<_> = by_hyper
        .iter()
        .map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()))
        .collect();
    expected.sort_by(|(name, _), (other, _)| name.cmp(other));
    expected.retain(|(name, _)| !is_framing(name));

    let mut headers = crate::oracle::headers(head);
    headers.retain(|(name, _)| !is_framing(name));
    assert_eq!(headers, expected);
}

struct FinalHead {
    status: StatusCode,
    framing: BodyFraming,
    for_client: BytesMut,
}

/// Consumes interim responses and the head that follows them.
fn read_final_head(method: &Method, input: &mut BytesMut) -> Option<FinalHead> {
    loop {
        let mut for_client = BytesMut::new();
        let parsed = read_response(input, method, |head| {
            write_response(head, method, |_| (), &mut for_client)?;
            Ok((head.status, head.body))
        });
        let (length, (status, framing)) = parsed.ok()??;
        input.advance(length);

        if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
            for_client.extend_from_slice(b"\r\n");
            return Some(FinalHead {
                status,
                framing,
                for_client,
            });
        }
    }
}

/// Returns the body, if it is complete.
fn read_body(mut framing: BodyFraming, mut input: BytesMut) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        match framing.next(&mut input).ok()? {
            BodyPart::Data(0) if framing == BodyFraming::UntilClose => break,
            BodyPart::Data(0) => return None,
            BodyPart::Data(length) => {
                body.extend_from_slice(&input.split_to(length));
                framing.take(length);
            }
            BodyPart::Trailers(_) => {}
            BodyPart::End => break,
        }
    }
    Some(body)
}
