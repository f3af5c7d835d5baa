//! Limits the memory that an HTTP/2 peer can take outside of flow control.
//!
//! - The h2 crate decodes all available frames at once, and queues any number of interim responses.
//!   With header compression, they take about 70 times their size.
//! - An unread DATA frame pins the whole buffer that it was read into. *Fragments*, small DATA
//!   frames between unrelated frames, thus take up to 128 times their size. Multiplexing causes
//!   them too, so they end a connection only under memory pressure.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use slimfaas_platform::resources::is_under_memory_pressure;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum response heads per request, including interim ones, in any version of HTTP.
pub(crate) const HEADS_MAX: u8 = 100;

/// Bytes after which the connection's task yields, so that requests consume what it has decoded.
const YIELD_AFTER_BYTES: usize = 16 << 10;

/// Maximum payload of a fragment, in bytes.
const FRAGMENT_BYTES: usize = 4096;
/// Fragments that a connection may receive in one period of memory pressure.
const FRAGMENTS_MAX: u8 = 4;

/// A client's preface, the size of a frame header in bytes, frame types and a flag (RFC 9113 §3.4,
/// §4.1, §6).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum LimitExceeded {
    #[error("too many HTTP/2 heads per request")]
    Heads,
    #[error("fragmented HTTP/2 data under memory pressure")]
    Fragments,
}

/// A connection whose reads fail once its peer exceeds a limit.
pub struct LimitedHttp2<S> {
    stream: S,
    bytes_since_yield: usize,
    frames: FrameScanner,
}

impl<S> LimitedHttp2<S> {
    /// Wraps a new HTTP/2 connection to a function.
    pub fn to_function(stream: S) -> Self {
        Self {
            stream,
            bytes_since_yield: 0,
            frames: FrameScanner::default(),
        }
    }

    /// Wraps a client's connection. HTTP/1 passes unchanged.
    pub(crate) fn from_client(stream: S) -> Self {
        Self {
            stream,
            bytes_since_yield: 0,
            frames: FrameScanner {
                preface: PREFACE,
                ..FrameScanner::default()
            },
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedHttp2<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.frames.is_http1 {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }

        if self.bytes_since_yield >= YIELD_AFTER_BYTES {
            self.bytes_since_yield = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let received = &buf.filled()[start..];
        self.bytes_since_yield += received.len();

        let scanned = self.frames.scan(received, is_under_memory_pressure);
        Poll::Ready(scanned.map_err(io::Error::other))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedHttp2<S> {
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

/// Counts heads and fragments in a byte stream.
#[derive(Default)]
struct FrameScanner {
    /// The part of the preface that is still expected.
    preface: &'static [u8],
    is_http1: bool,
    header: [u8; FRAME_HEADER_BYTES],
    header_filled: usize,
    payload_left: usize,
    heads: u64,
    /// Number of requests according to the highest stream id. h2 rejects an id that it has not
    /// used.
    requests: u32,
    /// Stream of the previous frame, if that was part of a message.
    previous_stream: Option<u32>,
    fragments: u8,
}

impl FrameScanner {
    fn scan(&mut self, mut input: &[u8], has_pressure: fn() -> bool) -> Result<(), LimitExceeded> {
        // hyper also recognizes a preface after empty lines.
        while self.preface.len() == PREFACE.len()
            && let [b'\r' | b'\n', rest @ ..] = input
        {
            input = rest;
        }

        let (start, mut input) = input.split_at(self.preface.len().min(input.len()));
        let Some(preface) = self.preface.strip_prefix(start) else {
            self.is_http1 = true;
            return Ok(());
        };
        self.preface = preface;

        // Payloads are skipped. A frame header may span reads, so it is collected byte by byte.
        loop {
            let skipped = self.payload_left.min(input.len());
            self.payload_left -= skipped;
            let Some((&byte, rest)) = input[skipped..].split_first() else {
                return Ok(());
            };

            input = rest;
            self.header[self.header_filled] = byte;
            self.header_filled = (self.header_filled + 1) % FRAME_HEADER_BYTES;
            if self.header_filled == 0 {
                self.count_frame(has_pressure)?;
            }
        }
    }

    fn count_frame(&mut self, has_pressure: fn() -> bool) -> Result<(), LimitExceeded> {
        let [high, middle, low, kind, flags, stream @ ..] = self.header;
        self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
        // The highest bit is reserved.
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);

        let is_contiguous = self.previous_stream == Some(stream);
        self.previous_stream = match kind {
            DATA | HEADERS => Some(stream),
            _ => None,
        };

        let is_last = flags & END_STREAM != 0;
        let is_small = self.payload_left <= FRAGMENT_BYTES;
        match kind {
            HEADERS => self.count_head(stream),
            DATA if is_small && !is_last && !is_contiguous => self.count_fragment(has_pressure),
            _ => Ok(()),
        }
    }

    fn count_head(&mut self, stream: u32) -> Result<(), LimitExceeded> {
        // Requests have odd ids.
        self.requests = self.requests.max(stream.div_ceil(2));
        self.heads += 1;
        if self.heads > u64::from(self.requests) * u64::from(HEADS_MAX) {
            return Err(LimitExceeded::Heads);
        }
        Ok(())
    }

    fn count_fragment(&mut self, has_pressure: fn() -> bool) -> Result<(), LimitExceeded> {
        self.fragments = if has_pressure() {
            self.fragments.saturating_add(1)
        } else {
            0
        };
        if self.fragments > FRAGMENTS_MAX {
            return Err(LimitExceeded::Fragments);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u32) -> Vec<u8> {
        [
            &[0, 0, 20, kind, 4][..],
            &stream.to_be_bytes(),
            &[HEADERS; 20],
        ]
        .concat()
    }

    fn check(frames: &[u8], has_pressure: fn() -> bool, expected: Result<(), LimitExceeded>) {
        for (preface, piece) in [(&[][..], 1), (PREFACE, 7), (PREFACE, usize::MAX)] {
            let mut scanner = FrameScanner {
                preface,
                ..FrameScanner::default()
            };
            let input = [preface, frames].concat();

            let scanned = input
                .chunks(piece)
                .try_for_each(|piece| scanner.scan(piece, has_pressure));
            assert_eq!(scanned, expected);
        }
    }

    #[test]
    fn limits_heads_per_request_however_they_arrive() {
        let exceeded = Err(LimitExceeded::Heads);
        for (stream, frames, expected) in [
            (1, 100, Ok(())),
            (1, 101, exceeded),
            (0x8000_0001, 101, exceeded),
            (3, 200, Ok(())),
        ] {
            check(&frame(HEADERS, stream).repeat(frames), || false, expected);
        }
    }

    #[test]
    fn empty_lines_before_the_preface_evade_no_limit() {
        let input = [b"\r\n\n", PREFACE, &frame(HEADERS, 1).repeat(101)].concat();
        for piece in [1, usize::MAX] {
            let mut scanner = LimitedHttp2::from_client(()).frames;

            let scanned = input
                .chunks(piece)
                .try_for_each(|piece| scanner.scan(piece, || false));
            assert_eq!(scanned, Err(LimitExceeded::Heads));
        }
    }

    #[test]
    fn limits_fragments_only_under_memory_pressure() {
        for gap in [frame(DATA, 3), frame(0xee, 1)] {
            let frames = [frame(DATA, 1), gap].concat().repeat(10);
            check(&frames, || false, Ok(()));
            check(&frames, || true, Err(LimitExceeded::Fragments));
        }
        check(&frame(DATA, 1).repeat(1000), || true, Ok(()));
    }
}
