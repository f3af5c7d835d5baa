//! Limits what an HTTP/2 function sends outside of flow control.
//!
//! The h2 crate decodes all available frames at once, and queues any number of interim responses. With header
//! compression, they take about 70 times their size.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::message::{HEADS_MAX, Malformed};

/// Bytes after which the connection's task yields, so that requests consume what it has decoded.
const YIELD_AFTER_BYTES: usize = 16 << 10;

/// Size of a frame header in bytes, and the type of a HEADERS frame (RFC 9113 §4.1, §6.2).
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;

/// The read half of a connection. It fails beyond an average of [`HEADS_MAX`] heads per request.
struct Http2Reader<R> {
    stream: R,
    bytes_since_yield: usize,
    heads: HeadCounter,
}

/// Protects a new HTTP/2 connection to a function against floods of interim responses.
pub fn limit_http2<S: AsyncRead + AsyncWrite>(stream: S) -> impl AsyncRead + AsyncWrite + Unpin {
    let (stream, writer) = tokio::io::split(stream);
    tokio::io::join(Http2Reader { stream, bytes_since_yield: 0, heads: HeadCounter::default() }, writer)
}

impl<R: AsyncRead + Unpin> AsyncRead for Http2Reader<R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.bytes_since_yield >= YIELD_AFTER_BYTES {
            self.bytes_since_yield = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let received = &buf.filled()[start..];
        self.bytes_since_yield += received.len();
        Poll::Ready(self.heads.scan(received).map_err(io::Error::other))
    }
}

/// Counts the HEADERS frames in a byte stream.
#[derive(Default)]
struct HeadCounter {
    header: [u8; FRAME_HEADER_BYTES],
    header_filled: usize,
    payload_left: usize,
    heads: u64,
    /// Number of requests according to the highest stream id. h2 rejects an id that it has not used.
    requests: u32,
}

impl HeadCounter {
    fn scan(&mut self, mut input: &[u8]) -> Result<(), Malformed> {
        loop {
            let skipped = self.payload_left.min(input.len());
            self.payload_left -= skipped;
            let Some((&byte, rest)) = input[skipped..].split_first() else { return Ok(()) };
            input = rest;
            self.header[self.header_filled] = byte;
            self.header_filled = (self.header_filled + 1) % FRAME_HEADER_BYTES;
            if self.header_filled > 0 {
                continue;
            }
            let [high, middle, low, kind, _flags, stream @ ..] = self.header;
            self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS {
                // The highest bit is reserved, and requests have odd ids.
                self.requests = self.requests.max((u32::from_be_bytes(stream) & (u32::MAX >> 1)).div_ceil(2));
                self.heads += 1;
                if self.heads > u64::from(self.requests) * u64::from(HEADS_MAX) {
                    return Err(Malformed);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_heads_per_request_however_they_arrive() {
        for (kind, stream, frames, expected) in [
            (HEADERS, 1_u32, 100, Ok(())),
            (HEADERS, 1, 101, Err(Malformed)),
            (HEADERS, 0x8000_0001, 101, Err(Malformed)),
            (HEADERS, 3, 200, Ok(())),
            (0, 1, 1000, Ok(())),
        ] {
            let input = [&[0, 0, 20, kind, 4][..], &stream.to_be_bytes(), &[HEADERS; 20]].concat().repeat(frames);
            for piece in [1, 7, input.len()] {
                let mut counter = HeadCounter::default();
                assert_eq!(input.chunks(piece).try_for_each(|piece| counter.scan(piece)), expected, "{frames}");
            }
        }
    }
}
