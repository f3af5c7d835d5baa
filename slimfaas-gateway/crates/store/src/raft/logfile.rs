//! The write-ahead log, which replaces a log in redb: pending entries take one sequential write and one sync, where
//! redb writes a dozen scattered pages.
//!
//! Readers see one sequence of bytes that only grows. It is divided into slots of equal size, which are in the file in
//! any order. Slots of purged entries are used again, so that the file is as large as the kept log, and writes need no
//! new disk space. The physical slot numbers and the start of the log are a row of the database ([`LogLayout`]).
//!
//! Bytes behind the last whole frame are an unfinished write, unless a later frame or the database says that they were
//! synced: then the file is corrupt. `docs/storage-format.md` has the format.

mod frame;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use parking_lot::Mutex;
use rand::RngCore;
use redb::StorageBackend;
use slimfaas_model::codec::{self, Reader, Writer};

pub(super) use self::frame::LogFrame;
use self::frame::{ALIGNMENT, FrameHeader, HEAD_BYTES, LogRecord, frame_marker, records};
use super::types::{Entropy, LogEntry, LogId};
use super::wire;
use crate::state::tables::{Result, TableError};

/// Size of a slot. The database is synced whenever slots are added, so a restart replays about this much of the log.
pub(super) const SLOT_BYTES: u64 = 1 << 20;

const CHECKSUM_MISMATCH: &str = "has a checksum mismatch: the data on disk is corrupt";

pub(super) struct LogFile {
    disk: Box<dyn StorageBackend>,
    /// Distinguishes the frames of this log from those of a former one in the same file.
    seed: u64,
    inner: Mutex<LogFileState>,
}

/// Mapping of the log onto its file, as the database stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogLayout {
    seed: u64,
    /// Position of the first frame.
    start: u64,
    /// Everything before this position was synced.
    end: u64,
    /// Physical slot numbers in the file, beginning with the slot of `start`.
    slots: Vec<u64>,
}

#[derive(Debug)]
struct LogFileState {
    start: u64,
    /// Position of the next frame.
    end: u64,
    synced: u64,
    /// Position in the log of the first of `slots`, in slots.
    first: u64,
    /// Physical slot numbers in the file, in log order.
    slots: VecDeque<u64>,
    free: Vec<u64>,
    /// Slots in the file.
    size: u64,
    /// The first entry of each frame that has any, and the frame's position. Both ascend.
    frames: VecDeque<(u64, u64)>,
    last: Option<u64>,
    /// The first slots that readers need, and how many readers need each.
    pins: BTreeMap<u64, u32>,
}

/// A reader. While it exists, the slots that were in the log at its creation are not used again.
pub(super) struct LogPin {
    file: Arc<LogFile>,
    first: u64,
}

impl LogLayout {
    pub(super) fn read(reader: &mut Reader) -> codec::Result<Self> {
        Ok(Self {
            seed: reader.fixed()?,
            start: reader.number()?,
            end: reader.number()?,
            slots: reader.list(Reader::number)?,
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(24 + self.slots.len() * 2);
        writer.fixed(self.seed);
        writer.number(self.start);
        writer.number(self.end);
        writer.list(self.slots.iter(), |writer, slot| writer.number(*slot));
        writer.0
    }
}

impl LogFile {
    /// Opens a log and returns the id of its last entry. Without `kept` it is a new one.
    ///
    /// # Errors
    ///
    /// [`TableError::CorruptLog`] if something that was synced is missing.
    pub(super) fn open(
        disk: Box<dyn StorageBackend>,
        kept: Option<LogLayout>,
        purged: Option<u64>,
    ) -> Result<(Arc<Self>, Option<LogId>)> {
        let kept = kept.unwrap_or_else(|| LogLayout { seed: Entropy.next_u64(), start: 0, end: 0, slots: Vec::new() });
        let size = disk.len().map_err(TableError::database)? / SLOT_BYTES;
        let free = (0..size).filter(|physical| !kept.slots.contains(physical)).collect();
        let inner = LogFileState {
            start: kept.start,
            end: kept.start,
            synced: kept.start,
            first: kept.start / SLOT_BYTES,
            slots: kept.slots.iter().copied().collect(),
            free,
            size: size.max(kept.slots.iter().map(|physical| physical + 1).max().unwrap_or(0)),
            frames: VecDeque::new(),
            last: None,
            pins: BTreeMap::new(),
        };
        let file = Arc::new(Self { disk, seed: kept.seed, inner: Mutex::new(inner) });
        let last = file.find_end(kept.end, purged)?;
        Ok((file, last))
    }

    pub(super) fn kept(&self) -> LogLayout {
        let inner = self.inner.lock();
        let needed = inner.start / SLOT_BYTES - inner.first;
        let slots = inner.slots.iter().skip(usize::try_from(needed).unwrap_or(usize::MAX)).copied().collect();
        LogLayout { seed: self.seed, start: inner.start, end: inner.synced, slots }
    }

    /// The first entry of each frame with the bytes before it, and the bytes of the whole log.
    pub(super) fn extent(&self) -> (Vec<(u64, u64)>, u64) {
        let inner = self.inner.lock();
        let frames = inner.frames.iter().map(|(first, at)| (*first, at - inner.start));
        (frames.collect(), inner.end - inner.start)
    }

    /// Returns the bytes that can be written before [`LogFile::grow`] is needed.
    pub(super) fn room(&self) -> u64 {
        let inner = self.inner.lock();
        (inner.first + inner.slots.len() as u64) * SLOT_BYTES - inner.end
    }

    /// Adds slots until `room` bytes are free. They can be used once the database has the new layout.
    pub(super) fn grow(&self, room: u64) -> Result<()> {
        while self.room() < room {
            let free = self.inner.lock().free.pop();
            let physical = match free {
                Some(physical) => physical,
                None => self.add_slot()?,
            };
            self.inner.lock().slots.push_back(physical);
        }
        Ok(())
    }

    /// Writes zeros, so that later syncs need not update the file's length and block map.
    fn add_slot(&self) -> Result<u64> {
        const ZEROS: &[u8] = &[0; 64 << 10];
        let physical = self.inner.lock().size;
        let begin = physical * SLOT_BYTES;
        self.disk.set_len(begin + SLOT_BYTES).map_err(TableError::database)?;
        for at in (begin..begin + SLOT_BYTES).step_by(ZEROS.len()) {
            self.disk.write(at, ZEROS).map_err(TableError::database)?;
        }
        self.inner.lock().size = physical + 1;
        Ok(physical)
    }

    /// Appends the frame and clears it. There must be room.
    pub(super) fn write(&self, frame: &mut LogFrame) -> Result<()> {
        if frame.is_empty() {
            return Ok(());
        }
        let (at, synced) = {
            let inner = self.inner.lock();
            (inner.end, inner.synced)
        };
        let bytes = frame.sealed(self.seed, at, synced);
        self.write_at(at, bytes).map_err(TableError::database)?;
        let end = at + bytes.len() as u64;
        let mut inner = self.inner.lock();
        inner.end = end;
        for (index, is_cut) in &frame.changes {
            inner.note(at, *index, *is_cut);
        }
        drop(inner);
        frame.clear();
        Ok(())
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.disk.sync_data().map_err(TableError::database)?;
        let mut inner = self.inner.lock();
        inner.synced = inner.end;
        Ok(())
    }

    pub(super) fn is_synced(&self) -> bool {
        let inner = self.inner.lock();
        inner.synced == inner.end
    }

    /// Removes entries up to `upto`, once the database has the new layout.
    pub(super) fn purge(&self, upto: u64) {
        let mut inner = self.inner.lock();
        if inner.last <= Some(upto) {
            inner.start = inner.end;
            return;
        }
        // The next entry's frame may begin with purged ones.
        let (holder, _) = inner.frame_of(upto + 1);
        inner.start = holder.map_or(inner.start, |(_, at)| at);
    }

    /// Frees the slots before the log's start that no reader needs. The layout must have been stored.
    pub(super) fn release(&self) {
        let mut inner = self.inner.lock();
        let below = inner.pins.keys().next().copied().unwrap_or(u64::MAX).min(inner.start / SLOT_BYTES);
        while inner.first < below {
            let Some(physical) = inner.slots.pop_front() else { break };
            inner.free.push(physical);
            inner.first += 1;
        }
        let begin = inner.first * SLOT_BYTES;
        let gone = inner.frames.partition_point(|(_, at)| *at < begin);
        inner.frames.drain(..gone);
    }

    pub(super) fn pin(self: &Arc<Self>) -> LogPin {
        let mut inner = self.inner.lock();
        let first = inner.first;
        *inner.pins.entry(first).or_default() += 1;
        LogPin { file: Arc::clone(self), first }
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let parts = self.parts(at, bytes.len()).ok_or_else(|| io::Error::other("the log has no room"))?;
        parts.into_iter().try_for_each(|(offset, range)| self.disk.write(offset, &bytes[range]))
    }

    /// Reads bytes at a log position. Returns false if they are not in the file.
    fn read_at(&self, at: u64, out: &mut [u8]) -> Result<bool> {
        let Some(parts) = self.parts(at, out.len()) else { return Ok(false) };
        for (offset, range) in parts {
            match self.disk.read(offset, &mut out[range]) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                read => read.map_err(TableError::database)?,
            }
        }
        Ok(true)
    }

    /// Maps a range of the log to file offsets, split by slot.
    fn parts(&self, at: u64, length: usize) -> Option<Vec<(u64, Range<usize>)>> {
        let inner = self.inner.lock();
        let mut parts = Vec::with_capacity(2);
        let mut done = 0;
        while done < length {
            let from = at + done as u64;
            let slot = (from / SLOT_BYTES).checked_sub(inner.first)?;
            let physical = inner.slots.get(usize::try_from(slot).ok()?)?;
            let within = from % SLOT_BYTES;
            let here = usize::try_from(SLOT_BYTES - within).unwrap_or(usize::MAX).min(length - done);
            parts.push((physical * SLOT_BYTES + within, done..done + here));
            done += here;
        }
        Some(parts)
    }

    /// The frame at this position, if it is whole.
    fn frame_at(&self, at: u64) -> Result<Option<(FrameHeader, Bytes)>> {
        let mut bytes = [0; HEAD_BYTES];
        if !self.read_at(at, &mut bytes)? {
            return Ok(None);
        }
        let Some(head) = FrameHeader::read(&bytes, self.seed, at) else { return Ok(None) };
        // Before allocating: the length may be corrupt.
        let begin = at + HEAD_BYTES as u64;
        if self.parts(begin, head.body).is_none() {
            return Ok(None);
        }
        let mut body = vec![0; head.body];
        let is_whole = self.read_at(begin, &mut body)? && head.is_of(&bytes, &body);
        Ok(is_whole.then(|| (head, body.into())))
    }
}

/// Content of the file after the last complete frame.
enum LogTail {
    Nothing,
    /// The rest of a write that was not synced.
    Unfinished,
    /// A frame that was written after everything here had been synced.
    Synced,
}

impl LogFile {
    /// Reads the whole log and returns the id of the last entry. Up to `synced` it must be whole.
    fn find_end(self: &Arc<Self>, synced: u64, purged: Option<u64>) -> Result<Option<LogId>> {
        let mut at = self.inner.lock().start;
        while let Some((head, body)) = self.frame_at(at)? {
            let records = records(body).map_err(TableError::undecodable_entry(self.after_last(purged)))?;
            let mut inner = self.inner.lock();
            for record in records {
                match record {
                    LogRecord::Entry(entry) => inner.note(at, entry.log_id.index, false),
                    LogRecord::Cut(from) => inner.note(at, from, true),
                }
            }
            at = head.end();
            inner.end = at;
        }
        if at < synced {
            return Err(self.corrupt(purged, CHECKSUM_MISMATCH));
        }
        match self.behind(at)? {
            LogTail::Nothing => {}
            LogTail::Unfinished => self.wipe(at)?,
            LogTail::Synced => return Err(self.corrupt(purged, CHECKSUM_MISMATCH)),
        }
        // A killed process may have written without a sync.
        self.sync()?;
        let last = self.inner.lock().last.filter(|last| Some(*last) > purged);
        let Some(last) = last else { return Ok(None) };
        let (found, _) = self.pin().entries(last, last + 1, usize::MAX)?;
        Ok(found.last().map(|entry| entry.log_id))
    }

    /// Names the entry after the last readable one.
    fn corrupt(&self, purged: Option<u64>, problem: &'static str) -> TableError {
        TableError::CorruptLog { index: self.after_last(purged), problem }
    }

    fn after_last(&self, purged: Option<u64>) -> u64 {
        self.inner.lock().last.max(purged).map_or(0, |last| last + 1)
    }

    fn behind(&self, end: u64) -> Result<LogTail> {
        let mut found = LogTail::Nothing;
        let mut chunk = vec![0; 64 << 10];
        let mut at = end;
        let until = end + self.room();
        while at < until {
            let length = usize::try_from(until - at).unwrap_or(usize::MAX).min(chunk.len());
            let chunk = &mut chunk[..length];
            // The file may not have grown to its full length.
            if !self.read_at(at, chunk)? {
                return Ok(found);
            }
            for (number, bytes) in chunk.chunks(ALIGNMENT as usize).enumerate() {
                let here = at + number as u64 * ALIGNMENT;
                if *bytes != frame_marker(self.seed, here) {
                    continue;
                }
                found = LogTail::Unfinished;
                if self.frame_at(here)?.is_some_and(|(head, _)| head.after > end) {
                    return Ok(LogTail::Synced);
                }
            }
            at += length as u64;
        }
        Ok(found)
    }

    /// Zeroes the rest of an unfinished write, which could otherwise look like the continuation of a later one.
    fn wipe(&self, end: u64) -> Result<()> {
        let zeros = vec![0; 64 << 10];
        let until = end + self.room();
        for at in (end..until).step_by(zeros.len()) {
            let length = usize::try_from(until - at).unwrap_or(usize::MAX).min(zeros.len());
            self.write_at(at, &zeros[..length]).map_err(TableError::database)?;
        }
        Ok(())
    }
}

// The search for frames steps by `ALIGNMENT` within slots.
const _: () = assert!(SLOT_BYTES.is_multiple_of(ALIGNMENT) && HEAD_BYTES as u64 >= ALIGNMENT);

impl LogFileState {
    /// Registers a record of the frame at this position.
    fn note(&mut self, at: u64, index: u64, is_cut: bool) {
        while self.frames.back().is_some_and(|(first, _)| *first >= index) {
            self.frames.pop_back();
        }
        if is_cut {
            self.last = index.checked_sub(1).min(self.last);
            return;
        }
        self.last = Some(index);
        if self.frames.back().is_none_or(|(_, last)| *last != at) {
            self.frames.push_back((index, at));
        }
    }

    /// The frame with this entry, or the first one with a later entry; and the first index after those that are valid
    /// in it.
    fn frame_of(&self, index: u64) -> (Option<(u64, u64)>, u64) {
        let next = self.frames.partition_point(|(first, _)| *first <= index).max(1);
        let end = self.last.map_or(0, |last| last + 1);
        (self.frames.get(next - 1).copied(), self.frames.get(next).map_or(end, |(first, _)| *first))
    }
}

impl LogPin {
    /// Entries in order and without a gap, and whether the rest was left out because of `bytes_max`. If the log begins
    /// later than `from`, so do they.
    pub(super) fn entries(&self, from: u64, below: u64, bytes_max: usize) -> Result<(Vec<LogEntry>, bool)> {
        let (mut entries, mut next, mut total) = (Vec::new(), from, 0);
        while next < below {
            let (frame, limit) = self.file.inner.lock().frame_of(next);
            let Some((first, at)) = frame else { break };
            next = next.max(first);
            let already = entries.len();
            for entry in self.frame(at, next)? {
                let index = entry.log_id.index;
                if index != next || index >= below.min(limit) {
                    continue;
                }
                if total >= bytes_max {
                    return Ok((entries, true));
                }
                total += wire::entry_size(&entry);
                next += 1;
                entries.push(entry);
            }
            if entries.len() == already {
                break;
            }
        }
        Ok((entries, false))
    }

    /// The content of an entry. Returns `None` if it is not in the log, or has none.
    pub(super) fn content(&self, index: u64) -> Result<Option<Bytes>> {
        let (mut found, _) = self.entries(index, index.saturating_add(1), usize::MAX)?;
        Ok(found.pop().and_then(|entry| match entry.payload {
            EntryPayload::Normal(content) => Some(content.0),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        }))
    }

    /// The entries of a frame that the frame itself does not remove again.
    fn frame(&self, at: u64, index: u64) -> Result<Vec<LogEntry>> {
        let (_, body) = self.file.frame_at(at)?.ok_or(TableError::CorruptLog { index, problem: CHECKSUM_MISMATCH })?;
        let mut entries: Vec<LogEntry> = Vec::new();
        for record in records(body).map_err(TableError::undecodable_entry(index))? {
            let (from, entry) = match record {
                LogRecord::Cut(from) => (from, None),
                LogRecord::Entry(entry) => (entry.log_id.index, Some(entry)),
            };
            while entries.last().is_some_and(|last| last.log_id.index >= from) {
                entries.pop();
            }
            entries.extend(entry);
        }
        Ok(entries)
    }
}

impl Drop for LogPin {
    fn drop(&mut self) {
        let mut inner = self.file.inner.lock();
        if let Some(pins) = inner.pins.get_mut(&self.first) {
            *pins -= 1;
            if *pins == 0 {
                inner.pins.remove(&self.first);
            }
        }
    }
}

impl fmt::Debug for LogFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.lock().fmt(f)
    }
}

#[cfg(test)]
mod tests;
