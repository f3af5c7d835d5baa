//! The frames of the write-ahead log: records, with their position in the log and a checksum.

use bytes::Bytes;
use slimfaas_model::codec::{DecodeError, Reader, Result, Writer};

use crate::raft::types::LogEntry;
use crate::raft::wire;

/// Size of a frame header: position, length of the body, distance to the synced end, checksum.
pub(super) const HEAD_BYTES: usize = 8 + 4 + 4 + 4;

/// Frames begin at multiples of this, which shortens the search for them.
pub(super) const ALIGNMENT: u64 = 8;

/// Target size of a frame, which ends after the record that exceeds it. Reading one entry reads its whole frame.
const FRAME_BYTES: usize = 128 << 10;

const ENTRY: u8 = 1;
const CUT: u8 = 2;

/// A change of the log.
pub(super) enum LogRecord {
    Entry(LogEntry),
    /// Removes entries from this index on.
    Cut(u64),
}

/// The decoded header of a frame. Positions and lengths are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    /// The frame's position in the log.
    pub(super) at: u64,
    pub(super) body: usize,
    /// Everything before this position was synced before the frame was written.
    pub(super) after: u64,
    sum: u32,
}

impl FrameHeader {
    /// Decodes a header. Returns `None` if no frame of this log begins at the position.
    pub(super) fn read(bytes: &[u8; HEAD_BYTES], seed: u64, at: u64) -> Option<Self> {
        let number = |from: usize| u32::from_be_bytes([bytes[from], bytes[from + 1], bytes[from + 2], bytes[from + 3]]);
        if bytes[..8] != frame_marker(seed, at) {
            return None;
        }
        let after = at.checked_sub(u64::from(number(12)))?;
        Some(Self { at, body: usize::try_from(number(8)).ok()?, after, sum: number(16) })
    }

    /// Position of the next frame.
    pub(super) fn end(&self) -> u64 {
        self.at + padded(HEAD_BYTES + self.body) as u64
    }

    pub(super) fn is_of(&self, head: &[u8; HEAD_BYTES], body: &[u8]) -> bool {
        sum(&head[..HEAD_BYTES - 4], body) == self.sum
    }
}

/// Identifies a frame by its log and its position.
pub(super) fn frame_marker(seed: u64, at: u64) -> [u8; 8] {
    (seed ^ at).to_be_bytes()
}

fn sum(head: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(head);
    hasher.update(body);
    hasher.finalize()
}

fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(ALIGNMENT as usize)
}

/// Decodes the records of a frame. Entries share the memory of `body`.
pub(super) fn records(body: Bytes) -> Result<Vec<LogRecord>> {
    let mut reader = Reader::new(body);
    let mut records = Vec::new();
    while !reader.is_empty() {
        records.push(match reader.byte()? {
            ENTRY => LogRecord::Entry(wire::read_entry(&mut reader)?),
            CUT => LogRecord::Cut(reader.number()?),
            _ => return Err(DecodeError("has an unknown kind of record")),
        });
    }
    Ok(records)
}

/// A frame that is being built.
pub(in crate::raft) struct LogFrame {
    bytes: Writer,
    /// The index of each record, and whether it is a cut.
    pub(super) changes: Vec<(u64, bool)>,
}

impl Default for LogFrame {
    fn default() -> Self {
        Self { bytes: Writer(vec![0; HEAD_BYTES]), changes: Vec::new() }
    }
}

impl LogFrame {
    pub(in crate::raft) fn entry(&mut self, entry: &LogEntry) {
        self.bytes.byte(ENTRY);
        wire::write_entry(&mut self.bytes, entry);
        self.changes.push((entry.log_id.index, false));
    }

    pub(in crate::raft) fn cut(&mut self, from: u64) {
        self.bytes.byte(CUT);
        self.bytes.number(from);
        self.changes.push((from, true));
    }

    pub(in crate::raft) fn is_full(&self) -> bool {
        self.bytes.0.len() >= FRAME_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The complete frame for this position.
    pub(super) fn sealed(&mut self, seed: u64, at: u64, synced: u64) -> &[u8] {
        let bytes = &mut self.bytes.0;
        let short = |number: u64| u32::try_from(number).unwrap_or(u32::MAX).to_be_bytes();
        let body = (bytes.len() - HEAD_BYTES) as u64;
        bytes[..8].copy_from_slice(&frame_marker(seed, at));
        bytes[8..12].copy_from_slice(&short(body));
        bytes[12..16].copy_from_slice(&short(at - synced));
        let sum = sum(&bytes[..HEAD_BYTES - 4], &bytes[HEAD_BYTES..]);
        bytes[16..HEAD_BYTES].copy_from_slice(&sum.to_be_bytes());
        bytes.resize(padded(bytes.len()), 0);
        bytes
    }

    pub(super) fn clear(&mut self) {
        self.bytes.0.truncate(HEAD_BYTES);
        // A single large entry should not keep its memory.
        self.bytes.0.shrink_to(2 * FRAME_BYTES);
        self.changes.clear();
    }
}
