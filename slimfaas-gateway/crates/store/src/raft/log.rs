//! The log for openraft.
//!
//! **The leader writes in parallel with its followers.** openraft sends an entry only after the
//! leader's disk has synced it, so that every commit waits for two disks in sequence. Here, entries
//! that this node appends as the leader are reported as written at once. This is safe because no
//! effect of counting the leader leaves this node before its disk has synced:
//! - entries are applied, and so answered, only once they are durable here (`writer.rs`);
//! - the commit index sent to followers never exceeds what is durable here (`network.rs`);
//! - votes go through the same writer in order, so a former leader's log is durable before it votes
//!   or follows in another term;
//! - a restarted node never resumes the leadership of its term (`read_vote`), so that no index of a
//!   term is written twice with different content.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    AnyError, EntryPayload, LogIdOptionExt, LogState, OptionalSend, RaftLogReader, StorageIOError,
};
use parking_lot::Mutex;

use super::log_database::LogDatabase;
use super::shared::StoreShared;
use super::types::{LogEntry, LogId, StorageError, Types, Vote};
use super::wire;
use super::writer::{Job, LogChange, StateChange, WriterHandle};

#[derive(Clone)]
pub(super) struct RaftLog {
    node_id: u64,
    database: Arc<LogDatabase>,
    disk: Arc<WriterHandle>,
    shared: Arc<StoreShared>,
    memory: Arc<Mutex<LogCache>>,
}

/// The tail of the log in memory, including all entries that are not durable yet.
struct LogCache {
    /// The last entry that openraft knows to be purged. The writer purges first.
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
        node_id: u64,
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
            node_id,
            database,
            disk,
            shared,
            memory: Arc::new(Mutex::new(memory)),
        }
    }

    /// Reads consecutive entries of `from..below`, up to about `bytes_max`, skipping those that
    /// openraft has purged. If the writer has already deleted the start of the range from the disk,
    /// only the cached entries are returned.
    async fn read(
        &self,
        from: u64,
        below: u64,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StorageError> {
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

    async fn read_disk(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StorageError> {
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
            StorageIOError::read_logs(AnyError::new(&error)).into()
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

/// Returns whether an entry may be reported as written before it is synced: this node appends it as
/// the leader of its term, and it does not change the membership.
fn may_report_early(node_id: u64, vote: Option<Vote>, entry: &LogEntry) -> bool {
    let Some(vote) = vote else { return false };
    let author = entry.log_id.leader_id;
    let is_leader = author.node_id == node_id && vote.leader_id == author;
    is_leader && !matches!(entry.payload, EntryPayload::Membership(_))
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, StorageError> {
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

    /// Reads entries for a follower, which assumes that the first one is at `start`. If that was
    /// purged meanwhile, nothing is returned, and openraft sends a heartbeat. openraft does not
    /// check where the entries begin (databendlabs/openraft#1795).
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let entries = self.read(start, end, 2 * self.shared.budget.entry).await?;
        let is_whole = entries
            .first()
            .is_some_and(|first| first.log_id.index == start);
        Ok(if is_whole { entries } else { Vec::new() })
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let memory = self.memory.lock();
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: memory.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let saved = self
            .disk
            .ask(|done| Job::Log(LogChange::SaveVote(*vote, done)))
            .await;
        saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)))?;
        *self.shared.log.vote.lock() = Some(*vote);
        Ok(())
    }

    /// A leadership ends with its process. Entries that it reported as written may be lost, and
    /// their indices must not get other content in the same term.
    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let mut vote = *self.shared.log.vote.lock();
        if let Some(vote) = &mut vote
            && vote.leader_id.node_id == self.node_id
        {
            vote.committed = false;
        }
        Ok(vote)
    }

    /// Only publishes the index. The writer stores it with the next entry.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let news = &self.shared.log.news;
        news.send_modify(|news| news.committed = committed.index());
        Ok(())
    }

    /// Caches entries, and queues them for the writer. `callback` tells openraft that they count as
    /// written: at once for the leader's own entries, and otherwise after their sync.
    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<Types>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        let vote = *self.shared.log.vote.lock();
        self.cache(&entries);

        let last_index = entries.last().map(|entry| entry.log_id.index);
        let news = &self.shared.log.news;
        news.send_modify(|news| news.appended = last_index);

        // The leader does not wait for its own disk; the module comment explains why that is safe.
        let reports_early = entries
            .iter()
            .all(|entry| may_report_early(self.node_id, vote, entry));
        let (early_callback, sync_callback) = if reports_early {
            (Some(callback), None)
        } else {
            (None, Some(callback))
        };

        let append = LogChange::Append {
            entries,
            flushed: sync_callback,
        };
        self.disk
            .submit(Job::Log(append))
            .map_err(|error| StorageIOError::write_logs(AnyError::new(&error)))?;

        if let Some(callback) = early_callback {
            callback.log_io_completed(Ok(()));
        }
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let before = self
            .read(log_id.index.saturating_sub(1), log_id.index, usize::MAX)
            .await?;
        let previous = before.last().map(|entry| entry.log_id);

        let last = {
            let mut memory = self.memory.lock();
            memory.retain(|index| index < log_id.index);
            memory.last = previous.or(memory.purged.max(*self.shared.log.purged.borrow()));
            memory.last
        };

        let done = self
            .disk
            .ask(|done| Job::Log(LogChange::Truncate(last, done)))
            .await;
        done.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)).into())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        {
            let mut memory = self.memory.lock();
            memory.retain(|index| index > log_id.index);
            memory.purged = memory.purged.max(Some(log_id));
            memory.last = memory.last.max(memory.purged);
        }

        if Some(log_id) <= *self.shared.log.purged.borrow() {
            return Ok(());
        }

        // openraft purges as soon as it has requested the installation of a snapshot. Entries that
        // it appended before that is durable would leave a gap in the log after a crash.
        let done = self.disk.change(StateChange::AwaitInstall(log_id)).await;
        done.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)).into())
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;
    use crate::raft::types::{EntryContent, Membership};

    const TERM: u64 = 5;
    const THIS_NODE: u64 = 1;
    const PEER: u64 = 2;

    fn entry(author: u64, index: u64) -> LogEntry {
        LogEntry {
            log_id: LogId::new(CommittedLeaderId::new(TERM, author), index),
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
    fn only_the_leader_of_its_term_reports_an_entry_before_the_sync() {
        for (author, vote, expected) in [
            (THIS_NODE, Some(Vote::new_committed(TERM, THIS_NODE)), true),
            (THIS_NODE, Some(Vote::new(TERM + 1, THIS_NODE)), false),
            (THIS_NODE, Some(Vote::new_committed(TERM + 1, PEER)), false),
            (THIS_NODE, None, false),
            (PEER, Some(Vote::new_committed(TERM, PEER)), false),
            (PEER, Some(Vote::new_committed(TERM + 1, THIS_NODE)), false),
        ] {
            let is_early = may_report_early(THIS_NODE, vote, &entry(author, 1));
            assert_eq!(is_early, expected, "{author} {vote:?}");
        }
    }

    #[test]
    fn a_membership_change_is_reported_only_after_the_sync() {
        let vote = Some(Vote::new_committed(TERM, THIS_NODE));

        for (payload, expected) in [
            (EntryPayload::Blank, true),
            (EntryPayload::Membership(Membership::default()), false),
        ] {
            let entry = LogEntry {
                payload,
                ..entry(THIS_NODE, 1)
            };
            assert_eq!(may_report_early(THIS_NODE, vote, &entry), expected);
        }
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
