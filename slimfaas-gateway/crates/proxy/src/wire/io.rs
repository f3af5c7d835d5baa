//! Reads and writes of streams, with memory that the connections of a core share: a connection has
//! some only while it holds data that was not passed on.

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use slimfaas_platform::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{poll_read_buf, poll_write_buf};

/// Size of a read buffer in bytes: a body of 64 KiB with its head.
pub(crate) const READ_BYTES: usize = 72 * 1024;
/// Size of a read buffer in bytes while memory is scarce.
pub(crate) const SMALL_READ_BYTES: usize = 16 * 1024;
/// Minimum free bytes in a buffer that are worth a system call.
const READ_BYTES_MIN: usize = 4 * 1024;
/// Maximum number of unused buffers per core.
const KEPT_MAX: usize = 16;

/// The unused read buffers of one core.
pub(crate) struct ReadBuffers {
    kept: RefCell<Vec<BytesMut>>,
    /// Size of new buffers in bytes.
    size: Cell<usize>,
}

impl Default for ReadBuffers {
    fn default() -> Self {
        Self {
            kept: RefCell::default(),
            size: Cell::new(READ_BYTES),
        }
    }
}

impl ReadBuffers {
    /// Sets the size of new buffers.
    pub(crate) fn set_size(&self, bytes: usize) {
        self.size.set(bytes);
    }

    fn take(&self) -> BytesMut {
        let mut buffer = self.kept.borrow_mut().pop().unwrap_or_default();
        // Fails if parts of it are still in use. `reserve` would then allocate its original size
        // again.
        if !buffer.try_reclaim(self.size.get()) {
            buffer = BytesMut::with_capacity(self.size.get());
        }
        buffer
    }

    /// Makes room for another read, without doubling the buffer as `reserve` does.
    #[cold]
    fn grow(&self, input: &mut BytesMut) {
        let mut grown = BytesMut::with_capacity(input.len() + self.size.get());
        grown.extend_from_slice(input);
        *input = grown;
    }

    /// Returns a buffer to the pool. Other references to parts of it stay valid.
    pub(crate) fn put(&self, mut buffer: BytesMut) {
        let mut kept = self.kept.borrow_mut();
        if kept.len() < KEPT_MAX {
            buffer.clear();
            kept.push(buffer);
        }
    }

    /// Appends up to `limit` received bytes to `input`, and returns their number; zero means end of
    /// stream.
    pub(crate) fn poll_read(
        &self,
        stream: &mut TcpStream,
        input: &mut BytesMut,
        limit: usize,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        ready!(stream.poll_read_ready(cx))?;
        self.poll_fill(stream, input, limit, cx)
    }

    /// Reads like [`Self::poll_read`], from a stream that cannot report whether it has data.
    #[inline]
    pub(crate) fn poll_fill(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        input: &mut BytesMut,
        limit: usize,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if input.is_empty() {
            self.release(input);
            *input = self.take();
        } else if input.capacity() - input.len() < READ_BYTES_MIN {
            self.grow(input);
        }

        let read = poll_read_buf(Pin::new(stream), cx, &mut input.limit(limit));
        self.release(input);
        read
    }

    /// Removes the first `length` bytes of a buffer. Small amounts are copied, since a slice would
    /// pin the whole buffer.
    pub(crate) fn detach(input: &mut BytesMut, length: usize) -> Bytes {
        if length >= READ_BYTES / 2 {
            return input.split_to(length).freeze();
        }

        let bytes = Bytes::copy_from_slice(&input[..length]);
        input.advance(length);
        bytes
    }

    /// Takes the buffer back if it is empty.
    pub(crate) fn release(&self, input: &mut BytesMut) {
        if input.is_empty() && input.capacity() > 0 {
            self.put(take(input));
        }
    }
}

/// Writes all of `pieces`, together as far as possible.
pub(crate) fn poll_write_all(
    mut stream: impl AsyncWrite + Unpin,
    pieces: &mut impl Buf,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while pieces.has_remaining() {
        let mut stream = Pin::new(&mut stream);
        // A single piece needs no vectored write.
        let written = if pieces.chunk().len() == pieces.remaining() {
            let written = ready!(stream.as_mut().poll_write(cx, pieces.chunk()))?;
            pieces.advance(written);
            written
        } else {
            ready!(poll_write_buf(stream, cx, pieces))?
        };
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
    }
    Poll::Ready(Ok(()))
}
