//! Percent-encodes the characters that clients send raw in HTTP/1 request targets, and that hyper
//! rejects: `<`, `>` and the backtick in a path, and `"`, `<` and `>` in a query.
//!
//! This happens before the request is parsed, so routing, authorization and the function all see
//! the same, encoded target. The scanner follows the framing of requests only to find their first
//! lines; hyper still decides where each request ends. After anything unusual, the scanner leaves
//! the rest of the connection unchanged.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes of a line that are kept, which is enough for the headers that frame a body.
const LINE_BYTES_MAX: usize = 48;

/// The part of a request that the next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// The request line, before any `?`.
    Path,
    /// The rest of the request line.
    Query,
    Header(DeclaredBody),
    /// A body of which this many bytes are left.
    Body(u64),
    ChunkSize,
    /// A chunk of which this many bytes are left, including its line end.
    Chunk(u64),
    Trailer,
    /// Another protocol, or a framing that this scanner does not know.
    Opaque,
}

/// The body that the headers so far announce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeclaredBody {
    None,
    Length(u64),
    Chunked,
}

/// Finds the request lines in the bytes of a connection, however they are split into reads.
pub(crate) struct TargetScanner {
    position: Position,
    /// The start of the current line.
    line: [u8; LINE_BYTES_MAX],
    /// The length of the current line so far, which may exceed that of `line`.
    line_length: usize,
}

impl TargetScanner {
    /// Creates a scanner at the start of a request.
    pub(crate) fn new() -> Self {
        Self {
            position: Position::Path,
            line: [0; LINE_BYTES_MAX],
            line_length: 0,
        }
    }

    /// Scans the next bytes. Returns their replacement, or `None` if they stay as they are.
    pub(crate) fn escape(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        let mut escaped = Vec::new();
        let mut copied = 0;
        let mut offset = 0;

        while offset < input.len() {
            let rest = &input[offset..];
            match self.position {
                Position::Opaque => break,
                Position::Body(left) | Position::Chunk(left) => {
                    offset += self.skip_data(left, rest.len());
                }
                Position::Path | Position::Query => {
                    if self.needs_escape(rest[0]) {
                        escaped.extend_from_slice(&input[copied..offset]);
                        escaped.extend_from_slice(format!("%{:02X}", rest[0]).as_bytes());
                        copied = offset + 1;
                    }
                    offset += self.read_line(&rest[..1]);
                }
                Position::Header(_) | Position::ChunkSize | Position::Trailer => {
                    offset += self.read_line(rest);
                }
            }
        }

        if copied == 0 {
            return None;
        }
        escaped.extend_from_slice(&input[copied..]);
        Some(escaped)
    }

    /// Decides for a byte of the request line, and notes the start of the query.
    fn needs_escape(&mut self, byte: u8) -> bool {
        if byte == b'?' {
            self.position = Position::Query;
        }

        // A backtick is valid in a method. An escaped one is too, but it would be another method.
        let is_in_method = !self.line_start().contains(&b' ');
        match byte {
            b'<' | b'>' => !is_in_method,
            b'`' => !is_in_method && self.position == Position::Path,
            b'"' => !is_in_method && self.position == Position::Query,
            _ => false,
        }
    }

    /// Skips as many of the `available` bytes as belong to a body or chunk, and returns the number.
    fn skip_data(&mut self, left: u64, available: usize) -> usize {
        let skipped = usize::try_from(left).unwrap_or(usize::MAX).min(available);
        self.position = match (self.position, left - skipped as u64) {
            (Position::Chunk(_), 0) => Position::ChunkSize,
            (Position::Chunk(_), left) => Position::Chunk(left),
            (_, 0) => Position::Path,
            (_, left) => Position::Body(left),
        };
        skipped
    }

    /// Consumes `input` up to the end of the current line, and returns the number of bytes.
    fn read_line(&mut self, input: &[u8]) -> usize {
        let end = input.iter().position(|byte| *byte == b'\n');
        let part = &input[..end.unwrap_or(input.len())];

        let kept = self.line_start().len();
        let fitting = part.len().min(LINE_BYTES_MAX - kept);
        self.line[kept..kept + fitting].copy_from_slice(&part[..fitting]);
        self.line_length = self.line_length.saturating_add(part.len());
        if end.is_none() {
            return part.len();
        }

        self.position = self.after_line().unwrap_or(Position::Opaque);
        self.line_length = 0;
        part.len() + 1
    }

    fn line_start(&self) -> &[u8] {
        &self.line[..self.line_length.min(LINE_BYTES_MAX)]
    }

    /// Returns the position after the complete current line, or `None` if it is unknown.
    fn after_line(&self) -> Option<Position> {
        let line = self.line_start();
        let is_empty = matches!(line, b"" | b"\r");

        match self.position {
            Position::Path | Position::Trailer if is_empty => Some(Position::Path),
            // The preface of HTTP/2, or the start of a tunnel.
            Position::Path if line.starts_with(b"PRI ") || line.starts_with(b"CONNECT ") => None,
            Position::Path | Position::Query => Some(Position::Header(DeclaredBody::None)),
            Position::Header(body) if is_empty => Some(match body {
                DeclaredBody::None | DeclaredBody::Length(0) => Position::Path,
                DeclaredBody::Length(length) => Position::Body(length),
                DeclaredBody::Chunked => Position::ChunkSize,
            }),
            Position::Header(body) => self.after_header(body).map(Position::Header),
            Position::ChunkSize => match self.number(line, 16)? {
                0 => Some(Position::Trailer),
                size => size.checked_add(2).map(Position::Chunk),
            },
            Position::Trailer => Some(Position::Trailer),
            Position::Body(_) | Position::Chunk(_) | Position::Opaque => None,
        }
    }

    /// Applies the current header line to the `body` that earlier ones have announced.
    fn after_header(&self, body: DeclaredBody) -> Option<DeclaredBody> {
        let line = self.line_start();
        let Some(colon) = line.iter().position(|byte| *byte == b':') else {
            return Some(body);
        };
        let name = &line[..colon];
        let value = &line[colon + 1..];

        let declared = if name.eq_ignore_ascii_case(b"content-length") {
            DeclaredBody::Length(self.number(value, 10)?)
        } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
            if !self.whole(value)?.eq_ignore_ascii_case(b"chunked") {
                return None;
            }
            DeclaredBody::Chunked
        } else if name.eq_ignore_ascii_case(b"upgrade") {
            return None;
        } else {
            return Some(body);
        };

        // Servers differ in how they read a request that is framed twice.
        if body != DeclaredBody::None {
            return None;
        }
        Some(declared)
    }

    /// Trims the end of the current line. Returns `None` if the line was too long to keep.
    fn whole<'a>(&self, value: &'a [u8]) -> Option<&'a [u8]> {
        if self.line_length > LINE_BYTES_MAX {
            return None;
        }
        Some(value.trim_ascii())
    }

    fn number(&self, value: &[u8], radix: u32) -> Option<u64> {
        let digits = std::str::from_utf8(self.whole(value)?).ok()?;
        u64::from_str_radix(digits, radix).ok()
    }
}

/// A client's connection whose request targets are escaped while it is read.
pub(crate) struct LenientTargets<S> {
    stream: S,
    scanner: TargetScanner,
    /// Escaped bytes that did not fit the reader's buffer.
    pending: Bytes,
}

impl<S> LenientTargets<S> {
    /// Wraps a connection whose next byte starts a request.
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            scanner: TargetScanner::new(),
            pending: Bytes::new(),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientTargets<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            let start = buf.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
            let Some(escaped) = self.scanner.escape(&buf.filled()[start..]) else {
                return Poll::Ready(Ok(()));
            };
            buf.set_filled(start);
            self.pending = escaped.into();
        }

        let length = buf.remaining().min(self.pending.len());
        buf.put_slice(&self.pending.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientTargets<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAW: &str = "GET /`<\"?`\"> HTTP/1.1\r\nETag: \"<\"\r\n\r\n";
    const ESCAPED: &str = "GET /%60%3C\"?`%22%3E HTTP/1.1\r\nETag: \"<\"\r\n\r\n";

    /// Checks that `before` stays as it is, and what becomes of a request that follows it.
    #[track_caller]
    fn check(before: &str, expected: &str) {
        let input = format!("{before}{RAW}");
        for piece_bytes in [1, 2, 7, usize::MAX] {
            let mut scanner = TargetScanner::new();
            let mut output = Vec::new();
            for piece in input.as_bytes().chunks(piece_bytes) {
                output.extend(scanner.escape(piece).unwrap_or_else(|| piece.to_vec()));
            }

            let output = String::from_utf8(output).unwrap();
            assert_eq!(output, format!("{before}{expected}"), "{piece_bytes}");
        }
    }

    #[test]
    fn escapes_targets_but_neither_headers_nor_bodies() {
        let length = RAW.len();
        let post = "POST / HTTP/1.1\r\n";

        check("", ESCAPED);
        check("\r\nA`B / HTTP/1.1\nHost: h\n\n", ESCAPED);
        check(&format!("{post}Content-Length: 0\r\n\r\n"), ESCAPED);
        check(
            &format!("{post}content-LENGTH:{length} \r\n\r\n{RAW}"),
            ESCAPED,
        );
        check(
            &format!(
                "{post}Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n{RAW}\r\n0\r\nA: <\r\n\r\n"
            ),
            ESCAPED,
        );
    }

    #[test]
    fn changes_nothing_after_another_protocol_or_an_unusual_framing() {
        check("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", RAW);
        check("CONNECT h:1 HTTP/1.1\r\n\r\n", RAW);

        for headers in [
            "Upgrade: websocket",
            "Content-Length: 0, 0",
            "Content-Length: 0\r\nContent-Length: 0",
            "Content-Length: 00000000000000000000000000000000000000000000000000099",
            "Transfer-Encoding: gzip, chunked",
            "Transfer-Encoding: chunked\r\n\r\n0;a=b",
            "Transfer-Encoding: chunked\r\n\r\nffffffffffffffff",
        ] {
            check(&format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n"), RAW);
        }
    }
}
