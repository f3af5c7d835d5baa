//! Writes to the disk. Jobs that arrive during a sync are done together: one sync of the write-ahead log serves all
//! entries that were appended.
//!
//! Applying needs no sync, as a restart applies the log's entries again. The database's transaction therefore stays
//! open. It is committed now and then for readers, and synced when the write-ahead log needs more slots (`logfile.rs`)
//! and for what is not in the log: votes, identities, a snapshot. The log is always synced first, so that the state on
//! the disk is never ahead of it.
//!
//! Replies and effects of an applied entry are released only once this node has the entry durably, because the leader
//! counts itself among the majority while it is still writing (`log.rs`).

mod apply;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::LogFlushed;
use openraft::{EntryPayload, LogIdOptionExt};
use parking_lot::Mutex;
use redb::{Database, Durability, WriteTransaction};
use slimfaas_runtime::clock::{self, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::database::{self, LogContents, StateTables, put_raft, row};
use super::logfile::LogFrame;
use super::shared::StoreShared;
use super::types::{EntryReplies, LogEntry, LogId, SnapshotMeta, StoredMembership, Types, Vote};
use super::wire;
use crate::Effect;
use crate::state::tables::{Result, Row, StateTable, TableError, TableReader};
use crate::state::{ReplicatedState, settle_requests};

/// Applied entries become readable after this time, or when a reader asks ([`WriterHandle::make_readable`]). A commit
/// costs as much as applying a few entries.
const READABLE_AFTER: Duration = Duration::from_millis(10);

/// Jobs done together have about this many bytes at most, to bound their memory and the latency of the first.
const GROUP_BYTES: usize = 8 << 20;

/// Maximum bytes that an entry takes in the write-ahead log beyond [`wire::entry_size`], including its frame.
const ENTRY_OVERHEAD: u64 = 64;

/// Upper bound of the size of a membership entry in the write-ahead log.
const MEMBERSHIP_BYTES: u64 = 64 << 10;

/// Returns the simulated latency of the next sync.
pub type DiskLatency = Arc<dyn Fn() -> Duration + Send + Sync>;

pub(super) struct StoreWriter {
    database: Arc<Database>,
    shared: Arc<StoreShared>,
    state: ReplicatedState,
    /// Generation of the current state table.
    generation: u64,
    log: LogContents,
    /// The next frame to append to the log.
    frame: LogFrame,
    /// Minimum free bytes in the write-ahead log.
    ahead: u64,
    /// Uncommitted changes of the database.
    unfinished: Option<WriteTransaction>,
    /// Start of `unfinished`.
    began: Instant,
    /// The last entry in `unfinished`.
    unreadable: Option<u64>,
    /// True if a snapshot has arrived partly, or is not installed yet.
    is_receiving: bool,
    /// A purge that waits for the installation of that snapshot.
    purge_later: Option<(LogId, oneshot::Sender<()>)>,
    /// True if `unfinished` may stay open: a loop commits it in time.
    waits: bool,
    has_failed: bool,
}

/// Replies and effects to release once the log is synced.
#[derive(Default)]
struct AfterSync {
    flushed: Vec<LogFlushed<Types>>,
    done: Vec<oneshot::Sender<()>>,
    applied: Vec<(oneshot::Sender<Vec<EntryReplies>>, Vec<EntryReplies>)>,
    effects: Vec<Effect>,
    durable: Option<Option<LogId>>,
    /// True if the database must be synced too.
    syncs_database: bool,
}

impl StoreWriter {
    pub(super) fn new(
        database: Arc<Database>,
        shared: Arc<StoreShared>,
        state: ReplicatedState,
        generation: u64,
        log: LogContents,
        ahead: u64,
    ) -> Self {
        let writer = Self {
            database,
            shared,
            state,
            generation,
            log,
            frame: LogFrame::default(),
            ahead,
            unfinished: None,
            began: clock::now(),
            unreadable: None,
            is_receiving: false,
            purge_later: None,
            waits: false,
            has_failed: false,
        };
        writer.publish_all_queues();
        writer
    }

    fn run(mut self, jobs: &mpsc::Receiver<Job>) {
        self.waits = true;
        loop {
            let first = match self.next(jobs) {
                Ok(Some(first)) => first,
                Ok(None) => continue,
                Err(WriterStopped) => return,
            };
            if !self.write(together(first, || jobs.try_recv().ok())) {
                return;
            }
        }
    }

    /// Runs the writer as a task, with simulated sync latency on the runtime's clock.
    async fn run_with_latency(mut self, mut jobs: tokio::sync::mpsc::UnboundedReceiver<Job>, latency: DiskLatency) {
        self.waits = true;
        loop {
            let next = match &self.unfinished {
                None => Ok(jobs.recv().await),
                Some(_) => tokio::time::timeout_at(self.began + READABLE_AFTER, jobs.recv()).await,
            };
            let jobs = match next {
                Ok(Some(first)) => together(first, || jobs.try_recv().ok()),
                Ok(None) => return,
                Err(_elapsed) => Vec::new(),
            };
            if jobs.iter().any(Job::needs_sync) {
                self.shared.set_writing(true);
                tokio::time::sleep(latency()).await;
            }
            if !self.write(jobs) {
                return;
            }
        }
    }

    /// Waits for a job. Returns `None` if applied entries were committed instead.
    fn next(&mut self, jobs: &mpsc::Receiver<Job>) -> std::result::Result<Option<Job>, WriterStopped> {
        if self.unfinished.is_none() {
            return jobs.recv().map(Some).map_err(|_gone| WriterStopped);
        }
        let left = (self.began + READABLE_AFTER).saturating_duration_since(clock::now());
        match jobs.recv_timeout(left) {
            Ok(job) => Ok(Some(job)),
            Err(mpsc::RecvTimeoutError::Timeout) if self.write(Vec::new()) => Ok(None),
            Err(_gone) => Err(WriterStopped),
        }
    }

    /// Executes the jobs, or commits if there are none. Returns false if the writer has failed, now or before.
    fn write(&mut self, jobs: Vec<Job>) -> bool {
        if self.has_failed {
            return false;
        }
        // Stays set after an error or a panic: the state in memory may be ahead of the database then.
        self.has_failed = true;
        self.shared.set_writing(true);
        let written = self.write_all(jobs);
        self.shared.set_writing(false);
        match written {
            Ok(()) => self.has_failed = false,
            Err(error) => self.shared.fail(&error),
        }
        !self.has_failed
    }

    fn write_all(&mut self, jobs: Vec<Job>) -> Result<()> {
        let room = jobs.iter().map(Job::room).sum();
        if self.log.file.room() < room {
            self.make_room(room)?;
        }
        let must_commit = jobs.is_empty() || jobs.iter().any(|job| matches!(job, Job::MakeReadable { .. }));
        let mut after = AfterSync::default();
        for group in grouped(jobs) {
            match group {
                JobGroup::One(Job::Append { entries, last, flushed }) => {
                    self.append(&entries)?;
                    after.flushed.extend(flushed);
                    after.durable = Some(Some(last));
                }
                JobGroup::One(Job::Truncate { from, last, done }) => {
                    self.frame.cut(from);
                    after.durable = Some(last);
                    after.done.push(done);
                }
                group => self.change(group, &mut after)?,
            }
        }
        self.log.file.write(&mut self.frame)?;
        self.sync()?;
        if after.syncs_database || must_commit || !self.waits || self.is_overdue() {
            self.commit(after.syncs_database)?;
        }
        self.release(after);
        if self.log.file.room() < self.ahead {
            self.make_room(0)?;
        }
        Ok(())
    }

    /// Does jobs that change the database.
    fn change(&mut self, group: JobGroup, after: &mut AfterSync) -> Result<()> {
        // They may read the log.
        self.log.file.write(&mut self.frame)?;
        let transaction = match self.unfinished.take() {
            Some(transaction) => transaction,
            None => self.begin()?,
        };
        match group {
            JobGroup::Applies(applies) => self.apply(&transaction, applies, after)?,
            JobGroup::One(job) => self.write_one(&transaction, job, after)?,
        }
        self.unfinished = Some(transaction);
        Ok(())
    }

    fn begin(&mut self) -> Result<WriteTransaction> {
        self.began = clock::now();
        self.database.begin_write().map_err(TableError::database)
    }

    fn is_overdue(&self) -> bool {
        self.unfinished.is_some() && clock::now() >= self.began + READABLE_AFTER
    }

    /// Syncs the write-ahead log if it has changed.
    fn sync(&self) -> Result<()> {
        if self.log.file.is_synced() {
            return Ok(());
        }
        let began = clock::now();
        self.log.file.sync()?;
        self.shared.counters.synced(clock::now().saturating_duration_since(began));
        Ok(())
    }

    /// Adds slots to the write-ahead log. The database must have the new layout before they are used.
    fn make_room(&mut self, room: u64) -> Result<()> {
        self.log.file.grow(room + 2 * self.ahead)?;
        if self.unfinished.is_none() {
            self.unfinished = Some(self.begin()?);
        }
        self.commit(true)
    }

    /// Commits the open transaction, durably if `syncs_database`. The write-ahead log must be synced.
    fn commit(&mut self, syncs_database: bool) -> Result<()> {
        let Some(mut transaction) = self.unfinished.take() else { return Ok(()) };
        if syncs_database {
            put_raft(&mut raft_table(&transaction)?, row::LOG, &self.log.file.kept().encode())?;
        } else {
            transaction.set_durability(Durability::None).map_err(TableError::database)?;
        }
        transaction.commit().map_err(TableError::database)?;
        if syncs_database {
            self.log.file.release();
        }
        if let Some(readable) = self.unreadable.take() {
            self.shared.visible.send_replace(Some(readable));
        }
        Ok(())
    }

    fn write_one(&mut self, transaction: &WriteTransaction, job: Job, after: &mut AfterSync) -> Result<()> {
        match job {
            Job::SaveVote { vote, done } => {
                let row = wire::encoded(24, |writer| wire::write_vote(writer, &vote));
                put_raft(&mut raft_table(transaction)?, row::VOTE, &row)?;
                after.syncs_database = true;
                after.done.push(done);
            }
            // openraft purges the log as soon as it has requested the installation of a snapshot. Until that is done,
            // entries that are being applied to the former state still need the log, and so would a restart.
            Job::Purge { upto, done } if self.is_receiving && self.shared.applied().0.next_index() <= upto.index => {
                cov_mark::hit!(log_goes_with_the_installed_state);
                self.purge_later = Some((upto, done));
            }
            Job::Purge { upto, done } => {
                self.purge(transaction, &upto, after)?;
                after.done.push(done);
            }
            Job::SaveRow { name, value, done } => {
                put_raft(&mut raft_table(transaction)?, name, &value)?;
                after.syncs_database = true;
                after.done.push(done);
            }
            Job::Receive { rows, fresh, done } => {
                self.receive(transaction, rows, fresh)?;
                after.done.push(done);
            }
            Job::Install { meta, done } => {
                self.install(transaction, &meta, after)?;
                after.syncs_database = true;
                after.done.push(done);
            }
            Job::Apply { entries, done } => self.apply(transaction, vec![(entries, done)], after)?,
            Job::MakeReadable { done } => after.done.push(done),
            Job::Append { .. } | Job::Truncate { .. } => unreachable!("they do not change the database"),
        }
        Ok(())
    }

    fn append(&mut self, entries: &[LogEntry]) -> Result<()> {
        for entry in entries {
            self.frame.entry(entry);
            if self.frame.is_full() {
                self.log.file.write(&mut self.frame)?;
            }
            self.shared.wrote(entry.log_id.index, wire::entry_size(entry) as u64);
        }
        Ok(())
    }

    /// Purges the log with the next sync of the database: entries that reappear after a crash do no harm.
    fn purge(&mut self, transaction: &WriteTransaction, upto: &LogId, after: &mut AfterSync) -> Result<()> {
        self.settle(transaction, upto.index.saturating_add(1))?;
        let row = wire::encoded(24, |writer| wire::write_log_id(writer, upto));
        put_raft(&mut raft_table(transaction)?, row::PURGED, &row)?;
        self.log.file.purge(upto.index);
        if self.shared.durable.borrow().is_none_or(|durable| durable.index < upto.index) {
            after.durable = Some(Some(*upto));
            // The next entry does not follow the last one in the file.
            after.syncs_database = true;
        }
        Ok(())
    }

    /// Copies queued requests to the state before their entries are purged.
    fn settle(&mut self, transaction: &WriteTransaction, below: u64) -> Result<()> {
        if below <= self.log.settled {
            return Ok(());
        }
        let mut state = StateTables::open(transaction, self.generation, &self.log)?;
        for index in self.log.settled..below {
            if let Some(content) = state.entry(index)? {
                settle_requests(&mut state, index, &content)?;
            }
        }
        state.put_raft(row::SETTLED, &below.to_be_bytes())?;
        drop(state);
        self.log.settled = below;
        Ok(())
    }

    /// Publishes and answers. Receivers may be gone when the node stops.
    fn release(&self, after: AfterSync) {
        if let Some(durable) = after.durable {
            self.shared.durable.send_replace(durable);
        }
        for flushed in after.flushed {
            flushed.log_io_completed(Ok(()));
        }
        for (done, answers) in after.applied {
            let _gone = done.send(answers).is_err();
        }
        self.emit(after.effects);
        for done in after.done {
            let _gone = done.send(()).is_err();
        }
    }

    fn emit(&self, effects: Vec<Effect>) {
        for effect in effects {
            let _gone = self.shared.effects.send(effect).is_err();
        }
    }
}

fn raft_table(transaction: &WriteTransaction) -> Result<redb::Table<'_, &'static [u8], &'static [u8]>> {
    transaction.open_table(database::RAFT).map_err(TableError::database)
}

fn put_applied(state: &mut StateTables<'_>, applied: &LogId) -> Result<()> {
    let row = wire::encoded(24, |writer| wire::write_log_id(writer, applied));
    state.put_raft(row::APPLIED, &row)
}

fn put_membership(state: &mut StateTables<'_>, membership: &StoredMembership) -> Result<()> {
    let row = wire::encoded(256, |writer| wire::write_stored_membership(writer, membership));
    state.put_raft(row::MEMBERSHIP, &row)
}

/// A unit of work for the writer. If `done` is dropped, it may or may not have been written.
pub(super) enum Job {
    Append {
        entries: Vec<LogEntry>,
        last: LogId,
        flushed: Option<LogFlushed<Types>>,
    },
    SaveVote {
        vote: Vote,
        done: oneshot::Sender<()>,
    },
    /// Removes entries from index `from` on.
    Truncate {
        from: u64,
        last: Option<LogId>,
        done: oneshot::Sender<()>,
    },
    /// Removes entries up to and including this one.
    Purge {
        upto: LogId,
        done: oneshot::Sender<()>,
    },
    Apply {
        entries: Vec<LogEntry>,
        done: oneshot::Sender<Vec<EntryReplies>>,
    },
    /// Rows of a snapshot; `fresh`: the first ones.
    Receive {
        rows: Vec<(StateTable, Row)>,
        fresh: bool,
        done: oneshot::Sender<()>,
    },
    /// Replaces the state by the received snapshot.
    Install {
        meta: Box<SnapshotMeta>,
        done: oneshot::Sender<()>,
    },
    SaveRow {
        name: &'static str,
        value: Bytes,
        done: oneshot::Sender<()>,
    },
    /// Makes applied entries readable.
    MakeReadable {
        done: oneshot::Sender<()>,
    },
}

/// Sends jobs to the writer; see [`crate::DiskWriter`].
pub(super) enum WriterHandle {
    Thread(mpsc::Sender<Job>),
    Inline(Box<Mutex<StoreWriter>>),
    Task(tokio::sync::mpsc::UnboundedSender<Job>),
}

/// The writer has stopped before the job was done.
#[derive(Debug, thiserror::Error)]
#[error("the store has failed: restart the node, and see its log for the reason")]
pub(super) struct WriterStopped;

impl WriterHandle {
    pub(super) fn thread(writer: StoreWriter) -> std::io::Result<(Self, std::thread::JoinHandle<()>)> {
        let (sender, jobs) = mpsc::channel();
        let thread = std::thread::Builder::new().name("store".to_owned()).spawn(move || writer.run(&jobs))?;
        Ok((Self::Thread(sender), thread))
    }

    pub(super) fn inline(writer: StoreWriter) -> Self {
        Self::Inline(Box::new(Mutex::new(writer)))
    }

    pub(super) fn task(writer: StoreWriter, latency: DiskLatency, tasks: &mut JoinSet<()>) -> Self {
        let (sender, jobs) = tokio::sync::mpsc::unbounded_channel();
        tasks.spawn(writer.run_with_latency(jobs, latency));
        Self::Task(sender)
    }

    pub(super) fn submit(&self, job: Job) -> std::result::Result<(), WriterStopped> {
        match self {
            Self::Thread(sender) => sender.send(job).map_err(|_job| WriterStopped),
            Self::Task(sender) => sender.send(job).map_err(|_job| WriterStopped),
            Self::Inline(writer) => writer.lock().write(vec![job]).then_some(()).ok_or(WriterStopped),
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

    /// Waits until applied entries are readable.
    pub(super) async fn make_readable(&self, shared: &StoreShared) -> std::result::Result<(), WriterStopped> {
        let applied = shared.applied().0.map(|applied| applied.index);
        if applied <= *shared.visible.borrow() {
            return Ok(());
        }
        self.ask(|done| Job::MakeReadable { done }).await
    }
}

impl Job {
    pub(super) fn needs_sync(&self) -> bool {
        // Received rows need no sync before they are installed.
        !matches!(self, Self::Apply { .. } | Self::Receive { .. } | Self::MakeReadable { .. } | Self::Purge { .. })
    }

    /// Returns the maximum bytes that the job takes in the write-ahead log.
    pub(super) fn room(&self) -> u64 {
        match self {
            Self::Append { entries, .. } => entries.iter().map(room_of).sum(),
            _ => ENTRY_OVERHEAD,
        }
    }

    fn size(&self) -> usize {
        match self {
            Self::Append { entries, .. } | Self::Apply { entries, .. } => entries.iter().map(wire::entry_size).sum(),
            Self::Receive { rows, .. } => rows.iter().map(|(_, (key, value))| key.len() + value.len()).sum(),
            _ => 256,
        }
    }
}

fn room_of(entry: &LogEntry) -> u64 {
    match entry.payload {
        EntryPayload::Membership(_) => MEMBERSHIP_BYTES,
        _ => wire::entry_size(entry) as u64 + ENTRY_OVERHEAD,
    }
}

/// The next jobs, up to [`GROUP_BYTES`].
fn together(first: Job, mut next: impl FnMut() -> Option<Job>) -> Vec<Job> {
    let mut size = first.size();
    let mut together = vec![first];
    while size < GROUP_BYTES {
        let Some(job) = next() else { break };
        size += job.size();
        together.push(job);
    }
    together
}

/// Consecutive applies share their open tables.
enum JobGroup {
    Applies(Vec<Apply>),
    One(Job),
}

type Apply = (Vec<LogEntry>, oneshot::Sender<Vec<EntryReplies>>);

fn grouped(jobs: Vec<Job>) -> Vec<JobGroup> {
    let mut groups = Vec::new();
    for job in jobs {
        match (job, groups.last_mut()) {
            (Job::Apply { entries, done }, Some(JobGroup::Applies(applies))) => applies.push((entries, done)),
            (Job::Apply { entries, done }, _) => groups.push(JobGroup::Applies(vec![(entries, done)])),
            (job, _) => groups.push(JobGroup::One(job)),
        }
    }
    groups
}
