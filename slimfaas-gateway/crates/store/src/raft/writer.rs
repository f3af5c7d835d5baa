//! Writes to the disk. Jobs that arrive during a sync are done together: one transaction of the log
//! stores all entries that were appended (group commit).
//!
//! Applying needs no sync, as a restart applies the log's entries again. The state's transaction
//! therefore stays open. It is committed now and then for readers, and synced (a checkpoint) after
//! some bytes of log, when the node is idle, and for a snapshot. Entries are deleted only after a
//! checkpoint that does not need them.
//!
//! An entry is applied only once this node has it durably, although the followers alone may have
//! committed it. So the state, which refers to the requests in entries, is never ahead of the log.

mod apply;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::IOFlushed;
use openraft::{EntryPayload, LogIdOptionExt};
use parking_lot::Mutex;
use redb::{Durability, WriteTransaction};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::send_if_changed;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::files::StoreFiles;
use super::log_database::NodeIdentity;
use super::shared::{DiskLatency, DiskWriter, StoreShared};
use super::state_database::StateGeneration;
use super::types::{EntryReplies, LogEntry, LogId, SnapshotMeta, Types, Vote};
use super::wire;
use crate::state::tables::{Result, Row, StateTable, TableError};
use crate::state::{ReplicatedState, settle_requests};

/// Applied entries become readable once the state has not changed for this time, or when a reader
/// asks ([`WriterHandle::make_readable`]).
const READABLE_AFTER: Duration = Duration::from_millis(10);

/// Maximum age of the transaction of a state that keeps changing. After each commit, redb copies
/// every page that it changes again.
const TRANSACTION_AGE_MAX: Duration = Duration::from_millis(100);

/// Time without a change after which the state is synced, so that a restart knows that the last
/// entry is committed.
const CHECKPOINT_AFTER: Duration = Duration::from_secs(1);

/// Jobs done together have at most the size of about this many entries, to bound the latency of the
/// first.
const GROUP_ENTRIES: usize = 4;

/// Steps of purging after one group, which remove more than a group appends. When a lagging
/// follower times out, a gigabyte may be due at once, and would stall the leader.
const PURGE_STEPS_MAX: usize = 16;

/// Size with which a job without log entries counts towards its group.
const PLAIN_JOB_BYTES: usize = 256;

/// A unit of work for the writer. If `done` is dropped, it may or may not have been written.
pub(super) enum Job {
    Log(LogChange),
    Apply {
        entries: Vec<LogEntry>,
        done: oneshot::Sender<Vec<EntryReplies>>,
    },
    State(StateChange, oneshot::Sender<()>),
    /// Syncs the state and closes the files.
    Close,
}

pub(super) enum LogChange {
    Append {
        entries: Vec<LogEntry>,
        flushed: IOFlushed<Types>,
    },
    /// Removes the entries after this one.
    Truncate(Option<LogId>, oneshot::Sender<()>),
    SaveVote(Vote, oneshot::Sender<()>),
    SaveIdentity(NodeIdentity, oneshot::Sender<()>),
}

pub(super) enum StateChange {
    /// Makes applied entries readable.
    MakeReadable,
    /// Stores rows of a snapshot.
    Receive {
        rows: Vec<(StateTable, Row)>,
        is_first: bool,
    },
    /// Deletes the rows of a snapshot that will not be installed.
    DiscardIncoming,
    /// Replaces the state by the received snapshot.
    Install(Box<SnapshotMeta>),
    /// Returns as much space as possible to the file system.
    Reclaim,
}

/// A peak of queued bytes above any real one, so that the next reclaim compacts the files.
const PEAK_UNKNOWN: u64 = u64::MAX;

pub(super) struct StoreWriter {
    files: Arc<StoreFiles>,
    shared: Arc<StoreShared>,
    state: ReplicatedState,
    current: StateGeneration,
    /// A snapshot that has arrived partly, or is not installed yet.
    incoming: Option<StateGeneration>,
    /// Uncommitted changes of the state.
    open_transaction: Option<WriteTransaction>,
    /// Start of the most recent transaction of the state.
    transaction_start: Instant,
    /// Time of the most recent change of the state.
    changed_at: Instant,
    /// Bytes applied or received since the last checkpoint.
    unsynced_bytes: u64,
    /// The most bytes that were queued since the state was compacted.
    queued_peak: u64,
    /// True if entries were purged since the log was compacted.
    log_needs_compaction: bool,
    /// Dropped after the files are closed.
    _closed: oneshot::Sender<()>,
}

impl StoreWriter {
    /// Returns the writer, and a channel that closes when it has closed the files. Blocks.
    pub(super) fn new(
        files: Arc<StoreFiles>,
        shared: Arc<StoreShared>,
    ) -> Result<(Self, oneshot::Receiver<()>)> {
        let image = files.image()?;
        let state = ReplicatedState::load(&image, shared.version_supported)?;
        let current = image.generation()?;
        drop(image);

        let (closed_tx, closed_rx) = oneshot::channel();
        let mut writer = Self {
            files,
            shared,
            state,
            current,
            incoming: None,
            open_transaction: None,
            transaction_start: clock::now(),
            changed_at: clock::now(),
            unsynced_bytes: 0,
            // The files may have free pages already, so the first reclaim compacts both.
            queued_peak: PEAK_UNKNOWN,
            log_needs_compaction: true,
            _closed: closed_tx,
        };

        // Publishes the state, and deletes the rows of a snapshot whose transfer was interrupted.
        writer.change(Self::adopt_current)?;
        writer.checkpoint()?;
        Ok((writer, closed_rx))
    }

    /// Executes jobs until the writer ends. It blocks its runtime, unless the disk is simulated: then
    /// each sync takes `latency` on the runtime's clock.
    async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<Job>, latency: Option<DiskLatency>) {
        loop {
            let received = match self.deadline() {
                Some(deadline) => tokio::time::timeout_at(deadline, jobs.recv()).await,
                None => Ok(jobs.recv().await),
            };
            let group = match received {
                Ok(Some(first)) => self.gather_jobs(first, &mut jobs),
                Ok(None) => return,
                // An empty group makes `write` do the commit or the checkpoint that is due.
                Err(_elapsed) => Vec::new(),
            };

            if let Some(latency) = &latency
                && group.iter().any(Job::syncs)
            {
                self.shared.disk.begin();
                tokio::time::sleep(latency()).await;
            }
            if self.write(group).is_break() {
                return;
            }
        }
    }

    /// Returns when the state is due to be committed or synced.
    fn deadline(&self) -> Option<Instant> {
        if self.open_transaction.is_some() {
            Some(self.commit_due())
        } else if self.unsynced_bytes > 0 {
            Some(self.transaction_start + CHECKPOINT_AFTER)
        } else {
            None
        }
    }

    fn commit_due(&self) -> Instant {
        (self.changed_at + READABLE_AFTER).min(self.transaction_start + TRANSACTION_AGE_MAX)
    }

    fn gather_jobs(&self, first: Job, jobs: &mut mpsc::UnboundedReceiver<Job>) -> Vec<Job> {
        let mut size = first.size();
        let mut group = vec![first];
        while size < GROUP_ENTRIES * self.shared.budget.entry {
            let Ok(job) = jobs.try_recv() else { break };
            size += job.size();
            group.push(job);
        }
        group
    }

    /// Executes the jobs, or what is due if there are none. Breaks if the writer must be dropped:
    /// after an error, the state in memory may be ahead of the database.
    fn write(&mut self, jobs: Vec<Job>) -> ControlFlow<()> {
        let closes = jobs.iter().any(|job| matches!(job, Job::Close));

        self.shared.disk.begin();
        let written = if jobs.is_empty() {
            self.write_due()
        } else {
            self.write_jobs(jobs)
        };
        self.shared.disk.end();

        match &written {
            Ok(()) if closes => ControlFlow::Break(()),
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                self.shared.fail(error.into());
                ControlFlow::Break(())
            }
        }
    }

    /// Does what [`StoreWriter::deadline`] was waiting for.
    fn write_due(&mut self) -> Result<()> {
        if self.open_transaction.is_some() {
            self.commit()
        } else {
            self.checkpoint()
        }
    }

    /// Executes a group of jobs in order, with as few syncs of the log as possible.
    fn write_jobs(&mut self, jobs: Vec<Job>) -> Result<()> {
        // Changes of the log are collected until a job depends on them, so that they share a sync.
        let mut log_changes = Vec::new();
        for job in jobs {
            match job {
                Job::Log(change) => log_changes.push(change),
                Job::Apply { entries, done } => {
                    // An entry must be durable before it is applied. Entries that already are do
                    // not wait for the sync of later ones.
                    let last_to_apply = entries.last().map(|entry| entry.log_id);
                    if last_to_apply > *self.shared.log.durable.borrow() {
                        self.flush_log(&mut log_changes)?;
                    }
                    let replies = self.change(|writer, state| writer.apply(state, entries))?;
                    let _ = done.send(replies);
                }
                Job::State(change, done) => {
                    self.flush_log(&mut log_changes)?;
                    self.write_state(change)?;
                    let _ = done.send(());
                }
                Job::Close => self.checkpoint()?,
            }
        }

        self.flush_log(&mut log_changes)?;
        self.purge_and_commit()
    }

    /// Ends a group of jobs: purges the log, and commits or syncs the state if that is due.
    fn purge_and_commit(&mut self) -> Result<()> {
        for _ in 0..PURGE_STEPS_MAX {
            let Some(upto) = self.surplus() else { break };
            self.purge(upto)?;
        }

        if self.unsynced_bytes >= self.shared.budget.checkpoint() {
            self.checkpoint()
        } else if clock::now() >= self.commit_due() {
            self.commit()
        } else {
            Ok(())
        }
    }

    /// Stores the pending changes of the log with one sync, and then acknowledges them.
    fn flush_log(&self, pending: &mut Vec<LogChange>) -> Result<()> {
        if pending.is_empty() {
            return Ok(());
        }

        let last = self.write_log(pending)?;
        let took = self.shared.disk.synced();
        self.shared.counters.record_sync(took);
        self.shared.log.durable.send_replace(last);

        for change in pending.drain(..) {
            change.acknowledge();
        }
        Ok(())
    }

    /// Writes and syncs changes of the log. Returns the log's last entry.
    fn write_log(&self, changes: &[LogChange]) -> Result<Option<LogId>> {
        let log = self.files.log.begin()?;
        let mut last = *self.shared.log.durable.borrow();

        for change in changes {
            match change {
                LogChange::Append { entries, .. } => {
                    log.append(entries, self.shared.committed())?;
                    self.shared.record_written(entries);
                    last = entries.last().map(|entry| entry.log_id).or(last);
                }
                LogChange::Truncate(kept, _) => {
                    log.delete(kept.next_index()..u64::MAX)?;
                    last = *kept;
                }
                LogChange::SaveVote(vote, _) => log.save_vote(vote)?,
                LogChange::SaveIdentity(identity, _) => log.save_identity(identity)?,
            }
        }

        log.commit()?;
        Ok(last)
    }

    fn write_state(&mut self, change: StateChange) -> Result<()> {
        match change {
            StateChange::MakeReadable => self.commit(),
            StateChange::Receive { rows, is_first } => {
                if is_first {
                    self.change(Self::discard_incoming)?;
                }
                self.change(|writer, state| writer.receive(state, rows))
            }
            StateChange::DiscardIncoming => {
                if self.incoming.is_none() {
                    return Ok(());
                }
                self.change(Self::discard_incoming)?;
                self.queued_peak = PEAK_UNKNOWN;
                // The pages can be reused only after a sync.
                self.checkpoint()
            }
            StateChange::Install(meta) => self.install(*meta),
            StateChange::Reclaim => self.reclaim(),
        }
    }

    /// Changes the state in its open transaction.
    fn change<T>(
        &mut self,
        change: impl FnOnce(&mut Self, &WriteTransaction) -> Result<T>,
    ) -> Result<T> {
        let transaction = self.transaction()?;
        let changed = change(self, &transaction)?;
        self.open_transaction = Some(transaction);
        self.changed_at = clock::now();
        Ok(changed)
    }

    fn transaction(&mut self) -> Result<WriteTransaction> {
        if let Some(transaction) = self.open_transaction.take() {
            return Ok(transaction);
        }
        self.transaction_start = clock::now();
        self.files.state.write()
    }

    /// Makes the state readable without a sync.
    fn commit(&mut self) -> Result<()> {
        let Some(mut transaction) = self.open_transaction.take() else {
            return Ok(());
        };
        transaction.set_durability(Durability::None)?;
        self.finish(transaction)
    }

    /// Syncs the state, and publishes which entries it no longer needs.
    fn checkpoint(&mut self) -> Result<()> {
        let transaction = self.transaction()?;
        self.finish(transaction)?;

        self.unsynced_bytes = 0;

        send_if_changed(&self.shared.log.purged, self.current.progress.purged);
        Ok(())
    }

    fn finish(&mut self, transaction: WriteTransaction) -> Result<()> {
        self.current.save(&transaction)?;
        transaction.commit()?;
        self.shared
            .log
            .visible
            .send_replace(self.current.progress.applied.map(|applied| applied.index));
        Ok(())
    }

    fn surplus(&self) -> Option<u64> {
        let applied = self.current.progress.applied?;
        let retention = self.shared.retention.lock();
        retention.surplus(applied.index, clock::now())
    }

    /// Copies the queued requests of applied entries to the state, so that openraft can purge
    /// the entries after the next checkpoint.
    fn purge(&mut self, upto: u64) -> Result<()> {
        while self.current.progress.purged.next_index() <= upto {
            let index = self.current.progress.purged.next_index();
            let bytes_max = self.shared.budget.entry;
            let entries = self.files.log.entries(index..upto + 1, bytes_max)?;
            let Some(last) = entries.last() else {
                return Err(TableError::CorruptLog {
                    index,
                    problem: "is missing",
                });
            };

            self.change(|writer, state| writer.copy_requests(state, &entries))?;
            self.current.progress.purged = Some(last.log_id);
            self.log_needs_compaction = true;
        }

        self.shared.retention.lock().record_purge(upto);
        Ok(())
    }

    fn copy_requests(
        &mut self,
        transaction: &WriteTransaction,
        entries: &[LogEntry],
    ) -> Result<()> {
        let mut tables = self.current.tables(transaction)?;
        for entry in entries {
            if let EntryPayload::Normal(content) = &entry.payload {
                settle_requests(&mut tables, entry.log_id.index, &content.0)?;
            }
        }
        Ok(())
    }

    /// Shrinks the files once the queue has drained to half of its peak. Before that there is
    /// little to gain, and purging would copy most of the log.
    fn reclaim(&mut self) -> Result<()> {
        /// Purging copies the queued requests, so it needs this many times their size in free
        /// space.
        const PURGE_ROOM_FACTOR: u64 = 4;

        let (_, queued_bytes) = self.state.queue.totals();
        if queued_bytes >= self.queued_peak / 2 {
            return Ok(());
        }

        // Free space that could not be measured counts as none.
        let free_bytes = self.shared.free_bytes().unwrap_or(0);
        let can_purge = queued_bytes < free_bytes / PURGE_ROOM_FACTOR;
        if can_purge && let Some(applied) = self.current.progress.applied {
            // Entries that a follower still needs are kept.
            let slowest_follower = self
                .shared
                .retention
                .lock()
                .slowest_follower_index(clock::now());
            let last_index_to_purge =
                slowest_follower.map_or(applied.index, |index| index.min(applied.index));
            self.purge(last_index_to_purge)?;
        }

        // openraft purges the entries after the checkpoint, and the next commit of the log deletes
        // them.
        self.checkpoint()?;
        let is_purged = self.files.log.released() == self.current.progress.purged.next_index();
        self.files.log.begin()?.commit()?;

        // The purge may be pending, and a reader can prevent a compaction. Then the peak stays, and
        // the next call tries again.
        if self.log_needs_compaction {
            let is_log_compacted = self.files.log.database.compact()?;
            self.log_needs_compaction = !(is_log_compacted && is_purged);
        }
        let is_state_compacted = self.files.state.compact()?;
        if is_state_compacted && !self.log_needs_compaction {
            self.queued_peak = queued_bytes;
        }
        Ok(())
    }
}

impl Drop for StoreWriter {
    /// Closing writes to the disk, so it is not left to the last reader.
    fn drop(&mut self) {
        self.open_transaction = None;
        self.files.close();
    }
}

impl LogChange {
    /// Reports that the change is durable, if the caller still waits for that.
    fn acknowledge(self) {
        match self {
            Self::Append { flushed, .. } => flushed.io_completed(Ok(())),
            Self::Truncate(_, done) | Self::SaveVote(_, done) | Self::SaveIdentity(_, done) => {
                let _ = done.send(());
            }
        }
    }
}

impl Job {
    /// Returns whether the job waits for a sync of the disk.
    fn syncs(&self) -> bool {
        matches!(self, Self::Log(_) | Self::State(StateChange::Install(_), _))
    }

    fn size(&self) -> usize {
        match self {
            Self::Log(LogChange::Append { entries, .. }) | Self::Apply { entries, .. } => {
                entries.iter().map(wire::entry_size).sum()
            }
            _ => PLAIN_JOB_BYTES,
        }
    }
}

/// Sends jobs to the writer; see [`DiskWriter`].
pub(super) enum WriterHandle {
    Thread(mpsc::UnboundedSender<Job>),
    Inline(Box<Mutex<Option<StoreWriter>>>),
    Task {
        jobs: mpsc::UnboundedSender<Job>,
        _task: JoinSet<()>,
    },
}

/// The writer has stopped before the job was done.
#[derive(Debug, thiserror::Error)]
#[error("the store was closed")]
pub(super) struct WriterStopped;

impl From<WriterStopped> for std::io::Error {
    fn from(error: WriterStopped) -> Self {
        Self::other(error)
    }
}

impl WriterHandle {
    /// Starts the writer. It ends with [`Job::Close`], after an error, or when the handle is
    /// dropped.
    pub(super) fn start(writer: StoreWriter, context: DiskWriter) -> std::io::Result<Self> {
        Ok(match context {
            DiskWriter::Thread => {
                let (sender, jobs) = mpsc::unbounded_channel();
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_time()
                    .build()?;
                std::thread::Builder::new()
                    .name("store".to_owned())
                    .spawn(move || runtime.block_on(writer.run(jobs, None)))?;
                Self::Thread(sender)
            }
            DiskWriter::Inline => Self::Inline(Box::new(Mutex::new(Some(writer)))),
            DiskWriter::Task(latency) => {
                let (sender, jobs) = mpsc::unbounded_channel();
                Self::Task {
                    jobs: sender,
                    _task: JoinSet::from_iter([writer.run(jobs, Some(latency))]),
                }
            }
        })
    }

    pub(super) fn submit(&self, job: Job) -> std::result::Result<(), WriterStopped> {
        match self {
            Self::Thread(jobs) | Self::Task { jobs, .. } => {
                jobs.send(job).map_err(|_job| WriterStopped)
            }
            Self::Inline(slot) => {
                // No loop commits later.
                let (done, _) = oneshot::channel();
                let jobs = vec![job, Job::State(StateChange::MakeReadable, done)];

                let mut slot = slot.lock();
                let writer = slot.as_mut().ok_or(WriterStopped)?;
                if writer.write(jobs).is_break() {
                    *slot = None;
                    return Err(WriterStopped);
                }
                Ok(())
            }
        }
    }

    pub(super) async fn ask<T>(
        &self,
        job: impl FnOnce(oneshot::Sender<T>) -> Job,
    ) -> std::result::Result<T, WriterStopped> {
        let (done, answer) = oneshot::channel();
        self.submit(job(done))?;
        answer.await.map_err(|_dropped| WriterStopped)
    }

    pub(super) async fn change(
        &self,
        change: StateChange,
    ) -> std::result::Result<(), WriterStopped> {
        self.ask(|done| Job::State(change, done)).await
    }

    /// Waits until applied entries are readable.
    pub(super) async fn make_readable(
        &self,
        shared: &StoreShared,
    ) -> std::result::Result<(), WriterStopped> {
        let applied = shared.applied.lock().last.map(|applied| applied.index);
        if applied <= *shared.log.visible.borrow() {
            return Ok(());
        }
        self.change(StateChange::MakeReadable).await
    }
}
