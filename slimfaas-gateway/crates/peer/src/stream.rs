//! The encrypted byte stream that HTTP/2 runs on. On the socket it is a sequence of records:
//! length, then ciphertext.

use std::io;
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
    received: std::ops::Range<usize>,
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
        net::limit_queues(&socket, UNSENT_BYTES, UNREAD_BYTES).ok();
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
            let received = self.buffer[self.received.clone()].split_first_chunk();
            if let Some(record) =
                received.and_then(|(len, rest)| rest.get(..u16::from_be_bytes(*len).into()))
            {
                if let Err(forged) =
                    self.session
                        .open(self.records_read, record, &mut self.decrypted)
                {
                    self.delivered = self.decrypted.len();
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, forged)));
                }
                self.received.start += LENGTH_BYTES + record.len();
                (self.records_read, self.delivered) = (self.records_read + 1, 0);
                continue;
            }
            if self.received.start > 0 {
                self.buffer.copy_within(self.received.clone(), 0);
                self.received = 0..self.received.len();
            }
            let mut free = ReadBuf::new(&mut self.buffer[self.received.end..]);
            ready!(Pin::new(&mut self.socket).poll_read(cx, &mut free))?;
            if free.filled().is_empty() {
                return Poll::Ready(Ok(false));
            }
            self.received.end += free.filled().len();
            self.stats
                .bytes_received
                .fetch_add(free.filled().len() as u64, Ordering::Relaxed);
        }
        Poll::Ready(Ok(true))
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

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            while this.sent < this.sealed.len() {
                let written =
                    ready!(Pin::new(&mut this.socket).poll_write(cx, &this.sealed[this.sent..]))?;
                this.sent += written;
                this.stats
                    .bytes_sent
                    .fetch_add(written as u64, Ordering::Relaxed);
            }
            if this.unsealed.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let len = u16::try_from(this.unsealed.len() + TAG_BYTES)
                .expect("a record fits Noise's limit");
            this.sealed.clear();
            this.sealed.extend_from_slice(&len.to_be_bytes());
            this.session
                .seal(this.records_written, &this.unsealed, &mut this.sealed);
            this.unsealed.clear();
            (this.records_written, this.sent) = (this.records_written + 1, 0);
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
