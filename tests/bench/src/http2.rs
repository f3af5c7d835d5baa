//! The frames with which the load generator speaks HTTP/2 (RFC 9113): GET requests, and responses
//! with status 200.

use anyhow::{Result, bail, ensure};

const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// Entries of HPACK's static table (RFC 7541, appendix A).
const METHOD_GET: u8 = 0x82;
const SCHEME_HTTP: u8 = 0x86;
const STATUS_200: u8 = 0x88;
const AUTHORITY: u8 = 1;
const PATH: u8 = 4;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len())
        .expect("the frame is small")
        .to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, 0], payload].concat()
}

/// Returns the start of a connection, with a window that no measurement uses up.
pub(crate) fn preface() -> Vec<u8> {
    let window = frame(WINDOW_UPDATE, 0, &(2_000_000_000_u32).to_be_bytes());
    [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
        &frame(SETTINGS, 0, &[]),
        &window,
    ]
    .concat()
}

/// Returns the answer to the server's settings.
pub(crate) fn settings_ack() -> Vec<u8> {
    frame(SETTINGS, ACK, &[])
}

/// Returns a request that needs [`next_stream`] before each use. Both texts must be shorter than
/// 127 bytes.
pub(crate) fn request(authority: &str, path: &str) -> Vec<u8> {
    let block = [
        vec![METHOD_GET, SCHEME_HTTP],
        literal(PATH, path),
        literal(AUTHORITY, authority),
    ]
    .concat();
    frame(HEADERS, END_STREAM | END_HEADERS, &block)
}

/// Encodes a header whose name is in the static table, without indexing or Huffman coding.
fn literal(name: u8, value: &str) -> Vec<u8> {
    let length = u8::try_from(value.len()).expect("it is short");
    [&[name, length], value.as_bytes()].concat()
}

/// Gives a request the next odd stream id.
pub(crate) fn next_stream(request: &mut [u8]) {
    let id: &mut [u8; 4] = (&mut request[5..HEADER_BYTES])
        .try_into()
        .expect("an id has four bytes");
    *id = ((u32::from_be_bytes(*id) + 1) | 1).to_be_bytes();
}

/// A frame of the server.
pub(crate) enum ServerFrame {
    Settings,
    /// Bytes of a response's body, and whether they are its last.
    Data {
        bytes: usize,
        is_last: bool,
    },
    Other,
}

/// Returns the first frame with its length, or `None` while it is incomplete. Fails for an
/// unsuccessful response.
pub(crate) fn parse(bytes: &[u8]) -> Result<Option<(usize, ServerFrame)>> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    // A frame begins with a 24-bit payload length, its type and its flags (RFC 9113, 4.1).
    let [high, middle, low, frame_type, flags, ..] = *header;
    let payload_len = u32::from_be_bytes([0, high, middle, low]) as usize;
    let Some(payload) = rest.get(..payload_len) else {
        return Ok(None);
    };

    let frame = match frame_type {
        SETTINGS if flags & ACK == 0 => ServerFrame::Settings,
        DATA => ServerFrame::Data {
            bytes: payload_len,
            is_last: flags & END_STREAM != 0,
        },
        HEADERS => {
            // HPACK encodes `:status: 200` as one byte from its static table, so no decoder is
            // needed.
            ensure!(
                payload.first() == Some(&STATUS_200),
                "expected status 200, received {payload:?}"
            );
            ServerFrame::Other
        }
        RST_STREAM | GOAWAY => bail!("the server ended a stream or the connection: {payload:?}"),
        _ => ServerFrame::Other,
    };
    Ok(Some((HEADER_BYTES + payload_len, frame)))
}
