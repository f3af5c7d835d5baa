//! Encrypted records over a socket: length, then ciphertext.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slimfaas_runtime::net::{self, ReadHalf, TcpStream, WriteHalf};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::frame::ProtocolError;
use crate::limits::{RECORDS_PER_WRITE, SILENCE_MAX, UNREAD_BYTES, UNSENT_BYTES, WRITE_TIMEOUT};
use crate::noise::{NoiseSession, NotAuthentic, PLAIN_BYTES_MAX, RECORD_BYTES_MAX, TAG_BYTES};
use crate::stats::PeerStats;

const LENGTH_BYTES: usize = 2;

/// Size of the read buffer: two of the largest records, the current one and what arrived with it.
const BUFFER_BYTES: usize = 2 * (RECORD_BYTES_MAX + LENGTH_BYTES);

/// Record size above which the task yields; decrypting such a record takes tens of microseconds.
const LARGE_BYTES: usize = RECORD_BYTES_MAX / 4;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("I/O error: {0}")]
    Io(#[from] io::Error),
    #[error("closed by the peer")]
    Closed,
    #[error("invalid record: {0}")]
    NotAuthentic(#[from] NotAuthentic),
    #[error("protocol violation: {0}")]
    Protocol(#[from] ProtocolError),
    #[error("no data received in {} s", SILENCE_MAX.as_secs())]
    Silent,
    #[error("write timed out: the peer does not read")]
    Stalled,
}

pub(crate) fn split(stream: TcpStream, session: NoiseSession, stats: &Arc<PeerStats>) -> (RecordReader, RecordWriter) {
    // Best effort: without it, small calls may wait longer behind large ones.
    net::limit_queues(&stream, UNSENT_BYTES, UNREAD_BYTES).ok();
    let (read, write) = stream.into_split();
    let session = Arc::new(session);
    let reader = RecordReader {
        half: read,
        session: Arc::clone(&session),
        number: 0,
        buffer: vec![0; BUFFER_BYTES].into(),
        start: 0,
        end: 0,
        plain: Vec::new(),
        is_large: false,
        stats: Arc::clone(stats),
    };
    let writer = RecordWriter {
        half: write,
        session,
        number: 0,
        plain: Vec::with_capacity(PLAIN_BYTES_MAX),
        out: Vec::new(),
        stats: Arc::clone(stats),
    };
    (reader, writer)
}

pub(crate) struct RecordReader {
    half: ReadHalf,
    session: Arc<NoiseSession>,
    number: u64,
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    plain: Vec<u8>,
    is_large: bool,
    stats: Arc<PeerStats>,
}

impl RecordReader {
    /// Returns the next record, decrypted. Cancel safe.
    pub(crate) async fn record(&mut self) -> Result<&[u8], ConnectionError> {
        if std::mem::take(&mut self.is_large) {
            // A transfer always has more data to read; let other tasks run.
            tokio::task::yield_now().await;
        }
        let len = loop {
            match self.buffered()? {
                Some(len) => break len,
                None => self.fill().await?,
            }
        };
        let record = &self.buffer[self.start + LENGTH_BYTES..self.start + LENGTH_BYTES + len];
        self.session.open(self.number, record, &mut self.plain)?;
        self.number += 1;
        self.start += LENGTH_BYTES + len;
        self.is_large = len > LARGE_BYTES;
        Ok(&self.plain)
    }

    /// The length of the first record in the buffer, if it is complete.
    fn buffered(&self) -> Result<Option<usize>, NotAuthentic> {
        let Some((length, rest)) = self.buffer[self.start..self.end].split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let len = usize::from(u16::from_be_bytes(*length));
        // Records are never empty.
        if len <= TAG_BYTES {
            return Err(NotAuthentic);
        }
        Ok((rest.len() >= len).then_some(len))
    }

    async fn fill(&mut self) -> Result<(), ConnectionError> {
        if self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let read = self.half.read(&mut self.buffer[self.end..]).await?;
        if read == 0 {
            return Err(ConnectionError::Closed);
        }
        self.end += read;
        self.stats.bytes_received.fetch_add(read as u64, Ordering::Relaxed);
        Ok(())
    }
}

pub(crate) struct RecordWriter {
    half: WriteHalf,
    session: Arc<NoiseSession>,
    number: u64,
    plain: Vec<u8>,
    out: Vec<u8>,
    stats: Arc<PeerStats>,
}

impl RecordWriter {
    /// Writes a batch of the records that `fill` produces; false if there were none.
    pub(crate) async fn flush(&mut self, mut fill: impl FnMut(&mut Vec<u8>)) -> Result<bool, ConnectionError> {
        self.out.clear();
        for _ in 0..RECORDS_PER_WRITE {
            self.plain.clear();
            fill(&mut self.plain);
            if self.plain.is_empty() {
                break;
            }
            let len = u16::try_from(self.plain.len() + TAG_BYTES).expect("a record fits Noise's limit");
            self.out.extend_from_slice(&len.to_be_bytes());
            self.session.seal(self.number, &self.plain, &mut self.out);
            self.number += 1;
        }
        if self.out.is_empty() {
            return Ok(false);
        }
        let written = tokio::time::timeout(WRITE_TIMEOUT, self.half.write_all(&self.out)).await;
        written.map_err(|_elapsed| ConnectionError::Stalled)??;
        self.stats.bytes_sent.fetch_add(self.out.len() as u64, Ordering::Relaxed);
        if self.out.len() > LARGE_BYTES {
            tokio::task::yield_now().await;
        }
        Ok(true)
    }
}
