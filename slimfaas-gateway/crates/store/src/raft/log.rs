//! The log for openraft: a cache of its tail, in front of the writer and the database.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogIdOptionExt, LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use slimfaas_platform::clock;

use super::log_database::LogDatabase;
use super::shared::StoreShared;
use super::types::{LogEntry, LogId, Types, Vote};
use super::wire;
use super::writer::{Job, LogChange, WriterHandle};

#[derive(Clone)]
pub(super) struct RaftLog {
    database: Arc<LogDatabase>,
    disk: Arc<WriterHandle>,
    shared: Arc<StoreShared>,
    memory: Arc<Mutex<LogCache>>,
}

/// The tail of the log in memory, including all entries that are not durable yet.
struct LogCache {
    /// The last entry that openraft has purged.
    purged: Option<LogId>,
    last: Option<LogId>,
    entries: BTreeMap<u64, LogEntry>,
    bytes: usize,
}

impl RaftLog {
    pub(super) fn new(
        database: Arc<LogDatabase>,
        disk: Arc<WriterHandle>,
        shared: Arc<StoreShared>,
    ) -> Self {
        let purged = *shared.log.purged.borrow();
        let last = *shared.log.durable.borrow();
        let memory = LogCache {
            purged,
            last,
            entries: BTreeMap::new(),
            bytes: 0,
        };
        Self {
            database,
            disk,
            shared,
            memory: Arc::new(Mutex::new(memory)),
        }
    }

    /// Reads consecutive entries of `from..below`, up to about `bytes_max`, skipping those that
    /// openraft has purged.
    async fn read(&self, from: u64, below: u64, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        // The cache is consulted first: an entry that it has evicted is certain to be on the disk.
        let (disk_range, cached) = self.memory.lock().lookup(from..below);
        let mut entries = self.read_disk(disk_range.clone(), bytes_max).await?;

        // If the read from the disk ended early, adding the cached entries would leave a gap.
        if let Some(last) = entries.last()
            && last.log_id.index + 1 < disk_range.end
        {
            return Ok(entries);
        }

        let mut total_bytes: usize = entries.iter().map(wire::entry_size).sum();
        for entry in cached {
            if total_bytes >= bytes_max {
                break;
            }
            total_bytes += wire::entry_size(&entry);
            entries.push(entry);
        }
        Ok(entries)
    }

    async fn read_disk(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }

        let database = Arc::clone(&self.database);
        let entries = self
            .shared
            .blocking(move || database.entries(range, bytes_max))
            .await;
        entries.map_err(|error| {
            self.shared.read_failed(&error);
            io::Error::other(error)
        })
    }

    fn cache(&self, entries: &[LogEntry]) {
        let mut memory = self.memory.lock();
        for entry in entries {
            memory.push(entry.clone());
        }
        let durable = self
            .shared
            .log
            .durable
            .borrow()
            .map(|durable| durable.index);
        memory.evict(durable, self.shared.budget.log_cache);
    }
}

impl LogCache {
    /// Splits a range of the log into the indices that are only on the disk, and the cached entries
    /// that follow them.
    fn lookup(&self, range: Range<u64>) -> (Range<u64>, Vec<LogEntry>) {
        let from = range.start.max(self.purged.next_index());
        let below = range.end.min(self.last.next_index());
        if from >= below {
            return (from..from, Vec::new());
        }

        let cached = self.entries.range(from..below);
        let cached: Vec<_> = cached.map(|(_, entry)| entry.clone()).collect();
        let first_cached = cached.first().map_or(below, |entry| entry.log_id.index);
        (from..first_cached, cached)
    }

    fn push(&mut self, entry: LogEntry) {
        self.bytes += wire::entry_size(&entry);
        self.last = Some(entry.log_id);
        self.entries.insert(entry.log_id.index, entry);
    }

    /// Drops the oldest durable entries until the rest fits.
    fn evict(&mut self, durable: Option<u64>, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some(first) = self.entries.first_entry()
            && Some(*first.key()) <= durable
        {
            self.bytes -= wire::entry_size(&first.remove());
        }
    }

    fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.entries.retain(|index, _| keep(*index));
        self.bytes = self.entries.values().map(wire::entry_size).sum();
    }
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let below = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(below) => *below,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, below, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.read(start, end, 2 * self.shared.budget.entry).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(*self.shared.log.vote.lock())
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = self.memory.lock();
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: memory.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let save = |done| Job::Log(LogChange::SaveVote(*vote, done));
        self.disk.ask(save).await?;
        *self.shared.log.vote.lock() = Some(*vote);
        *self.shared.log.voted_at.lock() = Some(clock::now());
        Ok(())
    }

    /// Only publishes the index. The writer stores it with the next entry.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let news = &self.shared.log.news;
        news.send_modify(|news| news.committed = committed.index());
        Ok(())
    }

    /// Caches entries, from where openraft replicates them at once. The writer calls `flushed`
    /// after their sync.
    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        self.cache(&entries);

        let last_index = entries.last().map(|entry| entry.log_id.index);
        let news = &self.shared.log.news;
        news.send_modify(|news| news.appended = last_index);

        let append = LogChange::Append { entries, flushed };
        Ok(self.disk.submit(Job::Log(append))?)
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> io::Result<()> {
        let last = {
            let mut memory = self.memory.lock();
            memory.retain(|index| index < kept.next_index());
            if kept.next_index() < memory.last.next_index() {
                memory.last = kept.max(memory.purged);
            }
            memory.last
        };

        let truncate = |done| Job::Log(LogChange::Truncate(last, done));
        Ok(self.disk.ask(truncate).await?)
    }

    /// Lets the next write of the log delete the entries, as far as the durable state includes them.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let mut memory = self.memory.lock();
        memory.retain(|index| index > upto.index);
        memory.purged = memory.purged.max(Some(upto));
        memory.last = memory.last.max(memory.purged);

        let unneeded_by_state = *self.shared.log.purged.borrow();
        let released = memory
            .purged
            .next_index()
            .min(unneeded_by_state.next_index());
        self.database.release(released);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::raft::types::{EntryContent, LeaderId};

    const TERM: u64 = 5;
    const PEER: u64 = 2;

    fn entry(author: u64, index: u64) -> LogEntry {
        LogEntry {
            log_id: LogId::new(
                LeaderId {
                    term: TERM,
                    node_id: author,
                },
                index,
            ),
            payload: EntryPayload::Normal(EntryContent("command".into())),
        }
    }

    /// Returns the cache of a log with the entries 3 to 8, of which 6 to 8 are in memory.
    fn cache() -> LogCache {
        let mut cache = LogCache {
            purged: Some(entry(PEER, 2).log_id),
            last: None,
            entries: BTreeMap::new(),
            bytes: 0,
        };
        for index in 6..=8 {
            cache.push(entry(PEER, index));
        }
        cache
    }

    #[test]
    fn splits_a_range_between_the_disk_and_the_cache() {
        for (range, on_disk, in_memory) in [
            (0..20, 3..6, vec![6, 7, 8]),
            (4..5, 4..5, vec![]),
            (5..7, 5..6, vec![6]),
            (7..8, 7..7, vec![7]),
            (0..2, 3..3, vec![]),
            (9..20, 9..9, vec![]),
        ] {
            let (disk_range, cached) = cache().lookup(range.clone());

            let indices: Vec<u64> = cached.iter().map(|entry| entry.log_id.index).collect();
            assert_eq!((disk_range, indices), (on_disk, in_memory), "{range:?}");
        }
    }

    #[test]
    fn evicts_only_durable_entries_over_the_limit() {
        let size = wire::entry_size(&entry(PEER, 1));

        for (durable, entries_max, first_kept) in [
            (None, 0, Some(6)),
            (Some(5), 0, Some(6)),
            (Some(6), 0, Some(7)),
            (Some(8), 0, None),
            (Some(8), 2, Some(7)),
            (Some(8), 3, Some(6)),
        ] {
            let mut cache = cache();
            cache.evict(durable, entries_max * size);

            let first = cache.entries.keys().next().copied();
            assert_eq!(first, first_kept, "{durable:?} {entries_max}");
            assert_eq!(cache.bytes, cache.entries.len() * size);
        }
    }
}
