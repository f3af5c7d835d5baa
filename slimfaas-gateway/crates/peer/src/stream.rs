//! The encrypted byte stream that HTTP/2 runs on. On the socket it is a sequence of records:
//! length, then ciphertext.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use slimfaas_platform::net::{self, TcpStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::limits::{UNREAD_BYTES, UNSENT_BYTES};
use crate::noise::{NoiseSession, PLAIN_BYTES_MAX, RECORD_BYTES_MAX, TAG_BYTES};
use crate::stats::PeerStats;

const LENGTH_BYTES: usize = 2;

/// Record size above which the task yields; decrypting such a record takes tens of microseconds.
const LARGE_BYTES: usize = RECORD_BYTES_MAX / 4;

/// An authenticated connection. Writers must flush it.
pub(crate) struct EncryptedStream {
    socket: TcpStream,
    session: NoiseSession,
    stats: Arc<PeerStats>,

    records_read: u64,
    /// Ciphertext from the socket, of which `received` is not decrypted yet.
    buffer: Box<[u8]>,
    received: Range<usize>,
    /// The latest record, of which `delivered` bytes were read.
    decrypted: Vec<u8>,
    delivered: usize,

    records_written: u64,
    /// Plaintext of the next record.
    unsealed: Vec<u8>,
    /// The previous record, of which `sent` bytes were written.
    sealed: Vec<u8>,
    sent: usize,
}

impl EncryptedStream {
    pub(crate) fn new(socket: TcpStream, session: NoiseSession, stats: &Arc<PeerStats>) -> Self {
        // Best effort: without it, pings may wait longer behind transfers.
        let _ = net::limit_queues(&socket, UNSENT_BYTES, UNREAD_BYTES);

        Self {
            socket,
            session,
            stats: Arc::clone(stats),
            records_read: 0,
            buffer: vec![0; LENGTH_BYTES + RECORD_BYTES_MAX].into(),
            received: 0..0,
            decrypted: Vec::new(),
            delivered: 0,
            records_written: 0,
            unsealed: Vec::new(),
            sealed: Vec::new(),
            sent: 0,
        }
    }

    /// Decrypts the next record, unless the latest one is not read completely. Returns false at the
    /// end of the stream.
    pub(crate) fn poll_record(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while self.delivered == self.decrypted.len() {
            if self.delivered > LARGE_BYTES {
                // A transfer always has more data to read; let other tasks run.
                self.decrypted.clear();
                self.delivered = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            if let Some(record) = self.complete_record() {
                self.open_record(record)?;
                continue;
            }

            let bytes_read = ready!(self.poll_fill_buffer(cx))?;
            if bytes_read == 0 {
                return Poll::Ready(Ok(false));
            }
        }
        Poll::Ready(Ok(true))
    }

    /// Returns the position of the next record in the buffer, if all of it has arrived.
    fn complete_record(&self) -> Option<Range<usize>> {
        let length = self.buffer[self.received.clone()].first_chunk()?;
        let start = self.received.start + LENGTH_BYTES;
        let end = start + usize::from(u16::from_be_bytes(*length));
        (end <= self.received.end).then_some(start..end)
    }

    fn open_record(&mut self, record: Range<usize>) -> io::Result<()> {
        let ciphertext = &self.buffer[record.clone()];
        let opened = self
            .session
            .open(self.records_read, ciphertext, &mut self.decrypted);
        if let Err(forged) = opened {
            // No later read may return what the failed decryption has left behind.
            self.delivered = self.decrypted.len();
            return Err(io::Error::new(io::ErrorKind::InvalidData, forged));
        }

        self.received.start = record.end;
        self.records_read += 1;
        self.delivered = 0;
        Ok(())
    }

    /// Reads more ciphertext, and returns its length.
    fn poll_fill_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // The largest record only fits if it starts at the front.
        if self.received.start > 0 {
            self.buffer.copy_within(self.received.clone(), 0);
            self.received = 0..self.received.len();
        }

        let mut free = ReadBuf::new(&mut self.buffer[self.received.end..]);
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut free))?;

        let len = free.filled().len();
        self.received.end += len;
        self.stats
            .bytes_received
            .fetch_add(len as u64, Ordering::Relaxed);
        Poll::Ready(Ok(len))
    }

    /// Encrypts the pending plaintext. The previous record must have been sent.
    fn seal_record(&mut self) {
        let len =
            u16::try_from(self.unsealed.len() + TAG_BYTES).expect("a record fits Noise's limit");
        self.sealed.clear();
        self.sealed.extend_from_slice(&len.to_be_bytes());
        self.session
            .seal(self.records_written, &self.unsealed, &mut self.sealed);

        self.unsealed.clear();
        self.records_written += 1;
        self.sent = 0;
    }

    fn poll_send_record(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.sealed.len() {
            let unsent = &self.sealed[self.sent..];
            let written = ready!(Pin::new(&mut self.socket).poll_write(cx, unsent))?;
            self.sent += written;
            self.stats
                .bytes_sent
                .fetch_add(written as u64, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for EncryptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_record(cx))?;

        let len = buf.remaining().min(self.decrypted.len() - self.delivered);
        buf.put_slice(&self.decrypted[self.delivered..][..len]);
        self.delivered += len;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EncryptedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.unsealed.len() == PLAIN_BYTES_MAX {
            ready!(self.as_mut().poll_flush(cx))?;
        }

        let len = buf.len().min(PLAIN_BYTES_MAX - self.unsealed.len());
        self.unsealed.extend_from_slice(&buf[..len]);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_record(cx))?;
        if self.unsealed.is_empty() {
            return Poll::Ready(Ok(()));
        }

        self.seal_record();
        self.poll_send_record(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
