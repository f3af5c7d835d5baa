//! The head of a response over HTTP/1.1, and where its body ends (RFC 9112 §6.3). Pure.
//!
//! An ambiguous response is rejected, since it could desynchronize a reused connection.

use std::mem::MaybeUninit;

use bytes::{Buf as _, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use httparse::{Header, ParserConfig, Status};

/// Maximum number of headers in a response; hyper has the same limit for requests.
const HEADERS_MAX: usize = 100;

/// Maximum bytes of a chunk-size line with its extensions, or of all trailers.
const FRAMING_BYTES_MAX: usize = 16 * 1024;

/// The response is invalid or ambiguous HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the function sent invalid HTTP")]
pub struct Malformed;

/// A response's head. Its names are as the function has written them.
pub struct ResponseHead<'h, 'b> {
    /// The status code.
    pub status: StatusCode,
    /// The reason phrase.
    pub reason: &'b str,
    /// All headers, in the order received.
    pub headers: &'h [Header<'b>],
    /// The framing of the body that follows.
    pub body: BodyFraming,
    /// The value of `Content-Length`, even if no body follows.
    pub length: Option<u64>,
    /// The connection can be used again after the body.
    pub keeps_open: bool,
    /// `Connection` lists further hop-by-hop headers.
    pub has_custom_hop_by_hop: bool,
}

/// The framing of the unread rest of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFraming {
    /// This many bytes remain.
    Length(u64),
    /// The body is chunked.
    Chunks(ChunkState),
    /// The body ends when the connection closes.
    UntilClose,
}

/// The position of the decoder in a chunked body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkState {
    /// A chunk-size line comes next.
    Size,
    /// Bytes of this chunk that are left.
    Data(u64),
    /// The trailer section comes next.
    Trailers,
}

/// The next part of a body.
#[derive(Debug, PartialEq, Eq)]
pub enum BodyPart {
    /// This many bytes of data are available; zero means that more input is needed.
    Data(usize),
    /// The trailers that end a chunked body.
    Trailers(HeaderMap),
    /// The body is complete.
    End,
}

/// Parses the head of a response to `method`, and returns its length in bytes and the result of
/// `convert`, or `None` if the head is incomplete. The parsed headers live on this function's
/// stack, hence the callback.
///
/// # Errors
///
/// Fails if the head is invalid, its framing is ambiguous, or `convert` fails.
pub fn read_response<T>(
    input: &[u8],
    method: &Method,
    convert: impl FnOnce(&ResponseHead<'_, '_>) -> Result<T, Malformed>,
) -> Result<Option<(usize, T)>, Malformed> {
    let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut parsed = httparse::Response::new(&mut []);
    let progress = ParserConfig::default()
        .parse_response_with_uninit_headers(&mut parsed, input, &mut headers)
        .map_err(|_invalid| Malformed)?;
    let Status::Complete(head_length) = progress else {
        return Ok(None);
    };

    let code = parsed.code.ok_or(Malformed)?;
    let reason = parsed.reason.ok_or(Malformed)?;
    let minor_version = parsed.version.ok_or(Malformed)?;
    let status = StatusCode::from_u16(code).map_err(|_invalid| Malformed)?;

    let scan = ConnectionScan::of(parsed.headers, minor_version)?;
    let framing = scan.framing(method, status);
    let head = ResponseHead {
        status,
        reason,
        headers: parsed.headers,
        body: framing,
        length: scan.length,
        keeps_open: scan.keeps_open(framing),
        has_custom_hop_by_hop: scan.has_custom_hop_by_hop,
    };
    let converted = convert(&head)?;
    Ok(Some((head_length, converted)))
}

/// The connection options and framing that a response's headers declare.
#[derive(Default)]
struct ConnectionScan {
    is_persistent: bool,
    closes: bool,
    has_custom_hop_by_hop: bool,
    is_chunked: bool,
    length: Option<u64>,
}

impl ConnectionScan {
    fn of(headers: &[Header<'_>], minor_version: u8) -> Result<Self, Malformed> {
        let is_http11 = minor_version == 1;
        let mut scan = Self {
            is_persistent: is_http11,
            ..Self::default()
        };

        for Header { name, value } in headers {
            if name.eq_ignore_ascii_case("connection") {
                scan.add_options(value);
            } else if name.eq_ignore_ascii_case("content-length") {
                scan.add_lengths(value)?;
            } else if name.eq_ignore_ascii_case("transfer-encoding") {
                // Other encodings would reach the client without the header that names them.
                if scan.is_chunked || !is_http11 || !value.eq_ignore_ascii_case(b"chunked") {
                    return Err(Malformed);
                }
                scan.is_chunked = true;
            }
        }
        Ok(scan)
    }

    fn add_options(&mut self, value: &[u8]) {
        for option in list_items(value) {
            if option.eq_ignore_ascii_case(b"close") {
                self.closes = true;
            } else if option.eq_ignore_ascii_case(b"keep-alive") {
                self.is_persistent = true;
            } else {
                self.has_custom_hop_by_hop = true;
            }
        }
    }

    /// Some proxies make a list of repeated lengths, which must all be equal.
    fn add_lengths(&mut self, value: &[u8]) -> Result<(), Malformed> {
        for item in list_items(value) {
            let length = parse_length(item).ok_or(Malformed)?;
            if self.length.is_some_and(|former| former != length) {
                return Err(Malformed);
            }
            self.length = Some(length);
        }
        Ok(())
    }

    #[inline]
    fn framing(&self, method: &Method, status: StatusCode) -> BodyFraming {
        let has_body = *method != Method::HEAD
            && !status.is_informational()
            && !matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        if !has_body {
            return BodyFraming::Length(0);
        }
        if self.is_chunked {
            return BodyFraming::Chunks(ChunkState::Size);
        }
        self.length
            .map_or(BodyFraming::UntilClose, BodyFraming::Length)
    }

    #[inline]
    fn keeps_open(&self, body: BodyFraming) -> bool {
        // An intermediary may have used the length instead of the chunks.
        let is_ambiguous = self.is_chunked && self.length.is_some();
        self.is_persistent && !self.closes && !is_ambiguous && body != BodyFraming::UntilClose
    }
}

fn list_items(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Parses a length of digits only: servers disagree on other forms, such as `+5` or `5, 5`.
pub(crate) fn parse_length(value: &[u8]) -> Option<u64> {
    if value.is_empty() {
        return None;
    }

    let mut length: u64 = 0;
    for byte in value {
        let digit = char::from(*byte).to_digit(10)?;
        length = length.checked_mul(10)?.checked_add(u64::from(digit))?;
    }
    Some(length)
}

impl BodyFraming {
    /// Returns whether the body is complete.
    pub fn is_over(self) -> bool {
        self == Self::Length(0)
    }

    /// Removes framing from the start of `input` and returns what comes next. Data stays there for
    /// [`Self::take`].
    ///
    /// # Errors
    ///
    /// Fails if the chunked encoding is invalid or ambiguous, or its framing exceeds the size
    /// limit.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<BodyPart, Malformed> {
        loop {
            let state = match self {
                Self::Length(0) => return Ok(BodyPart::End),
                Self::Length(left) => return Ok(BodyPart::Data(available(*left, input))),
                Self::UntilClose => return Ok(BodyPart::Data(input.len())),
                Self::Chunks(state) => state,
            };

            let next = match *state {
                ChunkState::Size => read_chunk_size(input)?,
                ChunkState::Data(0) => read_chunk_end(input)?,
                ChunkState::Data(left) => return Ok(BodyPart::Data(available(left, input))),
                ChunkState::Trailers => return self.read_trailers(input),
            };
            match next {
                Some(next) => *state = next,
                None => return more(input),
            }
        }
    }

    /// Consumes the trailer section, which ends a chunked body.
    fn read_trailers(&mut self, input: &mut BytesMut) -> Result<BodyPart, Malformed> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let parsed = httparse::parse_headers(input, &mut headers).map_err(|_invalid| Malformed)?;
        let Status::Complete((length, trailers)) = parsed else {
            return more(input);
        };
        if has_other_line_end(&input[..length]) {
            return Err(Malformed);
        }

        let trailers = trailers
            .iter()
            .map(owned)
            .collect::<Result<HeaderMap, _>>()?;
        input.advance(length);
        *self = Self::Length(0);

        if trailers.is_empty() {
            Ok(BodyPart::End)
        } else {
            Ok(BodyPart::Trailers(trailers))
        }
    }

    /// Records that `bytes` of data were removed from the input.
    pub fn take(&mut self, bytes: usize) {
        if let Self::Length(left) | Self::Chunks(ChunkState::Data(left)) = self {
            *left -= bytes as u64;
        }
    }
}

/// Consumes a chunk-size line, and returns the next state; `None` if the line is incomplete.
fn read_chunk_size(input: &mut BytesMut) -> Result<Option<ChunkState>, Malformed> {
    let parsed = httparse::parse_chunk_size(input).map_err(|_invalid| Malformed)?;
    let Status::Complete((length, size)) = parsed else {
        return Ok(None);
    };
    // The parser takes a line without a digit for a zero.
    if !input[0].is_ascii_hexdigit() || has_other_line_end(&input[..length]) {
        return Err(Malformed);
    }

    input.advance(length);
    match size {
        0 => Ok(Some(ChunkState::Trailers)),
        _ => Ok(Some(ChunkState::Data(size))),
    }
}

/// Consumes the line break after a chunk, and returns the next state; `None` if it is incomplete.
fn read_chunk_end(input: &mut BytesMut) -> Result<Option<ChunkState>, Malformed> {
    const CRLF: &[u8] = b"\r\n";

    if input.len() < CRLF.len() {
        return Ok(None);
    }
    if !input.starts_with(CRLF) {
        return Err(Malformed);
    }
    input.advance(CRLF.len());
    Ok(Some(ChunkState::Size))
}

/// Returns whether a line ends without a carriage return, which some parsers ignore.
fn has_other_line_end(lines: &[u8]) -> bool {
    lines.first() == Some(&b'\n')
        || lines
            .windows(2)
            .any(|pair| pair[1] == b'\n' && pair[0] != b'\r')
}

/// Returns how many of the `left` bytes have arrived.
fn available(left: u64, input: &BytesMut) -> usize {
    usize::try_from(left).unwrap_or(usize::MAX).min(input.len())
}

/// Asks for more input, unless the framing already exceeds its limit.
fn more(input: &BytesMut) -> Result<BodyPart, Malformed> {
    if input.len() > FRAMING_BYTES_MAX {
        Err(Malformed)
    } else {
        Ok(BodyPart::Data(0))
    }
}

pub(crate) fn write_header(output: &mut BytesMut, name: &str, value: &[u8]) {
    output.reserve(name.len() + value.len() + 4);
    for part in [name.as_bytes(), b": ", value, b"\r\n"] {
        output.extend_from_slice(part);
    }
}

pub(crate) fn write_length(output: &mut BytesMut, length: u64) {
    let mut digits = itoa::Buffer::new();
    write_header(output, "content-length", digits.format(length).as_bytes());
}

fn owned(header: &Header<'_>) -> Result<(HeaderName, HeaderValue), Malformed> {
    let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(|_invalid| Malformed)?;
    HeaderValue::from_bytes(header.value)
        .map(|value| (name, value))
        .map_err(|_invalid| Malformed)
}

/// The headers of a response. Their values share one piece of memory.
pub(crate) fn header_map(head: &ResponseHead<'_, '_>) -> Result<HeaderMap, Malformed> {
    let mut values =
        BytesMut::with_capacity(head.headers.iter().map(|header| header.value.len()).sum());
    for header in head.headers {
        values.extend_from_slice(header.value);
    }
    let mut values = values.freeze();

    let mut map = HeaderMap::with_capacity(head.headers.len());
    for header in head.headers {
        let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(|_invalid| Malformed)?;
        let value = HeaderValue::from_maybe_shared(values.split_to(header.value.len()));
        map.append(name, value.map_err(|_invalid| Malformed)?);
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the framing, and whether the connection stays open.
    fn read(method: &Method, input: &str) -> Result<Option<(BodyFraming, bool)>, Malformed> {
        let read = |head: &ResponseHead<'_, '_>| Ok((head.body, head.keeps_open));
        Ok(read_response(input.as_bytes(), method, read)?.map(|(_length, read)| read))
    }

    #[track_caller]
    fn check(headers: &str, expected: Result<(BodyFraming, bool), Malformed>) {
        let input = format!("HTTP/1.1 200 OK\r\n{headers}\r\n");
        assert_eq!(read(&Method::GET, &input), expected.map(Some), "{headers}");
    }

    #[test]
    fn the_head_says_where_the_body_ends() {
        let chunks = BodyFraming::Chunks(ChunkState::Size);
        check("Content-Length: 5\r\n", Ok((BodyFraming::Length(5), true)));
        check(
            "content-length: 5\r\nContent-Length: 5\r\n",
            Ok((BodyFraming::Length(5), true)),
        );
        check(
            "Content-Length: 5, 5\r\n",
            Ok((BodyFraming::Length(5), true)),
        );
        check(
            "Content-Length: 0\r\nConnection: Close\r\n",
            Ok((BodyFraming::Length(0), false)),
        );

        check("Transfer-Encoding: chunked\r\n", Ok((chunks, true)));
        // An intermediary may have used the length.
        check(
            "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
            Ok((chunks, false)),
        );

        check(
            "Connection: keep-alive\r\n",
            Ok((BodyFraming::UntilClose, false)),
        );
        check(
            "Connection: close, x\r\nConnection: keep-alive\r\nContent-Length: 1\r\n",
            Ok((BodyFraming::Length(1), false)),
        );

        for ambiguous in [
            "Content-Length: 5\r\nContent-Length: 6\r\n",
            "Content-Length: 5, 6\r\n",
            "Content-Length: 5,\r\n",
            "Content-Length: +5\r\n",
            "Content-Length: 99999999999999999999\r\n",
            "Transfer-Encoding: gzip\r\n",
            "Transfer-Encoding: gzip, chunked\r\n",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
        ] {
            check(ambiguous, Err(Malformed));
        }

        let length = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n";
        assert_eq!(
            read(&Method::HEAD, length),
            Ok(Some((BodyFraming::Length(0), true)))
        );
        assert_eq!(
            read(&Method::GET, "HTTP/1.1 304 x\r\nContent-Length: 5\r\n\r\n"),
            Ok(Some((BodyFraming::Length(0), true)))
        );
        assert_eq!(
            read(&Method::GET, "HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\n"),
            Ok(Some((BodyFraming::Length(5), false)))
        );
        assert_eq!(
            read(
                &Method::GET,
                "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            ),
            Err(Malformed)
        );

        assert_eq!(read(&Method::GET, &length[..30]), Ok(None));
        assert_eq!(read(&Method::GET, "SSH-2.0\r\n"), Err(Malformed));
    }

    /// The data of a body in chunks that arrives in pieces of so many bytes, and whether it is
    /// complete.
    fn decode(input: &str, piece: usize) -> Result<(String, bool, HeaderMap), Malformed> {
        let mut framing = BodyFraming::Chunks(ChunkState::Size);
        let mut received = BytesMut::new();
        let mut data = Vec::new();
        let mut trailers = HeaderMap::new();

        for piece in input.as_bytes().chunks(piece) {
            received.extend_from_slice(piece);
            loop {
                match framing.next(&mut received)? {
                    BodyPart::Data(0) => break,
                    BodyPart::Data(length) => {
                        data.extend_from_slice(&received.split_to(length));
                        framing.take(length);
                    }
                    BodyPart::Trailers(found) => trailers = found,
                    BodyPart::End => break,
                }
            }
        }

        Ok((
            String::from_utf8(data).expect("text"),
            framing.is_over() && received.is_empty(),
            trailers,
        ))
    }

    #[test]
    fn chunks_are_decoded_however_they_arrive() {
        let body = "5;a=b\r\nhello\r\nA \r\n 0123\r\n789\r\n0\r\nX-Sum: 1\r\n\r\n";
        for piece in 1..=body.len() {
            let (data, is_over, trailers) = decode(body, piece).expect("valid");
            assert_eq!(data, "hello 0123\r\n789", "{piece}");
            assert!(is_over, "{piece}");
            assert_eq!(trailers["x-sum"], "1");
        }

        assert_eq!(
            decode("5\r\nhel", 100),
            Ok(("hel".to_owned(), false, HeaderMap::new()))
        );
    }

    #[test]
    fn ambiguous_chunks_are_refused() {
        for body in [
            "x\r\n",
            "\r\n",
            " \r\n\r\n",
            ";a\r\n\r\n",
            "-1\r\n",
            "5\nhello\r\n",
            "5;a\nb\r\nhello\r\n",
            "5\r\nhello0\r\n\r\n",
            "11111111111111111\r\n",
            "0\r\nx: y\n\r\n",
        ] {
            assert_eq!(decode(body, 100), Err(Malformed), "{body:?}");
        }

        let endless = format!("1;{}", "x".repeat(FRAMING_BYTES_MAX));
        assert_eq!(decode(&endless, 1000), Err(Malformed));
    }
}
