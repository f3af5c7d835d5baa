//! A response that the gateway reads as complete means the same to hyper. A first byte `H` selects
//! a HEAD request.

use bytes::{Buf as _, BytesMut};
use http::{Method, StatusCode};
use slimfaas_proxy::fuzzing::{BodyFraming, BodyPart, read_response, write_response};
use slimfaas_proxy::headers::prepare_response;

pub fn check(input: &[u8]) -> Option<()> {
    let (first, input) = input.split_first()?;
    let method = if *first == b'H' {
        Method::HEAD
    } else {
        Method::GET
    };
    let (status, head, body) = read(&method, input)?;
    if status == StatusCode::SWITCHING_PROTOCOLS {
        return None;
    }
    let (mut parts, by_hyper) = crate::oracle::response(&method, input).expect("hyper accepts it");
    assert_eq!((parts.status, by_hyper), (status, body));
    prepare_response(&mut parts.headers);
    // Both write their own, which say how the body is sent to the client.
    let is_framing = |name: &str| matches!(name, "content-length" | "transfer-encoding");
    let mut expected: Vec<_> = parts
        .headers
        .iter()
        .map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()))
        .collect();
    expected.sort_by(|a, b| a.0.cmp(&b.0));
    expected.retain(|(name, _)| !is_framing(name));
    let mut headers = crate::oracle::headers(&head);
    headers.retain(|(name, _)| !is_framing(name));
    assert_eq!(headers, expected);
    Some(())
}

/// Status, head for the client, and body of a complete response.
fn read(method: &Method, input: &[u8]) -> Option<(StatusCode, BytesMut, Vec<u8>)> {
    let mut input = BytesMut::from(input);
    let (status, head, mut framing) = loop {
        let mut output = BytesMut::new();
        let (length, (status, framing)) = read_response(&input, method, |head| {
            write_response(head, method, |_| (), &mut output)?;
            Ok((head.status, head.body))
        })
        .ok()??;
        input.advance(length);
        if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
            output.extend_from_slice(b"\r\n");
            break (status, output, framing);
        }
    };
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
    Some((status, head, body))
}
