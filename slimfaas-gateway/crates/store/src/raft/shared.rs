//! State that the writer and the monitor publish. It outlives the open files, so that its watchers
//! do.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers;
use slimfaas_platform::workers::send_if_changed;
use tokio::sync::{mpsc, watch};

use super::deliveries::DeliveryMemory;
use super::log_database::SavedLog;
use super::retention::LogRetention;
use super::state_database::StateProgress;
use super::time::LogTime;
use super::types::{Entropy, LogEntry, LogId, StoredMembership, Vote};
use super::wire;
use crate::budget::StoreBudget;
use crate::state::ReplicatedState;
use crate::state::queue::command::QueueQuota;
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::ledger::StoreLedger;
use crate::state::queue::plan::Queue;
use crate::state::queue::request::PeerRun;
use crate::state::tables::TableError;
use crate::state::version::VERSION_MAX;
use crate::status::{MemberStatus, ProblemKind, StoreProblem, UNSET};
use crate::types::{Effect, RequestRecord, Role};

/// Number of entries whose digest is kept for the comparison with peers: more than are applied
/// between two polls.
const DIGESTS_KEPT: usize = 8192;

/// Upper bound of [`DiskActivity::sync_time`], so that one hanging write does not stretch timeouts
/// without limit.
const SYNC_TIME_MAX: Duration = Duration::from_secs(1);

/// Returns the simulated latency of the next sync.
pub type DiskLatency = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Execution context in which the store accesses its files.
#[derive(Clone)]
pub enum DiskWriter {
    /// Writes on a dedicated thread and reads on blocking threads, as in production.
    Thread,
    /// Writes and reads in the caller's task, and blocks it.
    Inline,
    /// Writes in a task that sleeps for the latency of each sync, for simulations. Reads in the
    /// caller's task.
    Task(DiskLatency),
}

/// Number of succeeded requests that operators can still look up. They take about a megabyte.
const SUCCEEDED_KEPT: usize = 4096;

pub(crate) struct StoreShared {
    pub(super) budget: StoreBudget,
    pub(super) writer: DiskWriter,
    /// Latest cluster version whose entries this node applies.
    pub(super) version_supported: u32,
    pub(super) log: LogProgress,
    pub(super) health: StoreHealth,
    pub(super) process: ProcessState,
    /// Due time of the queue's next timer, in milliseconds of log time.
    pub(super) next_due: watch::Sender<Option<u64>>,

    pub(super) role: watch::Sender<Role>,

    /// Processes that are registered in the state.
    pub(super) peers: watch::Sender<Arc<[PeerRun]>>,
    /// True while the state assigns no deliveries to this process, although it is registered.
    pub(super) is_draining: watch::Sender<bool>,
    /// The nodes whose process is registered, and neither stands aside nor shuts down.
    pub(super) serving_nodes: Mutex<Vec<u64>>,
    pub(super) applied: Mutex<AppliedState>,
    pub(super) queues: Mutex<QueueCounters>,
    pub(super) queue_changes: watch::Sender<()>,
    pub(super) completions: Completions,
    pub(super) retention: Mutex<LogRetention>,
    effects: mpsc::UnboundedSender<Effect>,
    pub(super) deliveries: Arc<Mutex<DeliveryMemory>>,
    pub(super) disk: DiskActivity,
    pub(super) counters: StoreCounters,
    time: Mutex<LogTime>,
}

/// The saved vote, and the positions that the writer has reached in the log.
#[derive(Default)]
pub(super) struct LogProgress {
    /// The last log entry that the durable state does not need.
    pub(super) purged: watch::Sender<Option<LogId>>,
    /// The last log entry that was synced to this node's disk.
    pub(super) durable: watch::Sender<Option<LogId>>,
    /// The entries that a leader must not keep from its followers.
    pub(super) news: watch::Sender<LogNews>,
    /// The last saved vote. A leader's vote is saved before its entries.
    pub(super) vote: Mutex<Option<Vote>>,
    /// Time at which this process last saved a vote.
    pub(super) voted_at: Mutex<Option<Instant>>,
    /// Index of the last entry that local reads include.
    pub(super) visible: watch::Sender<Option<u64>>,
}

/// The latest entries of three kinds, by their index.
#[derive(Clone, Copy, Default)]
pub(super) struct LogNews {
    /// The last entry that was appended, whether or not it is durable.
    pub(super) appended: Option<u64>,
    /// The last entry that Raft has committed.
    pub(super) committed: Option<u64>,
    /// The last applied entry that has had an effect, such as an assignment.
    pub(super) with_effects: Option<u64>,
}

/// The store's problems, and the observations from which the monitor derives them.
#[derive(Default)]
pub(super) struct StoreHealth {
    /// The first failure since the files were opened, which closes them.
    pub(super) failure: watch::Sender<Option<StoreProblem>>,
    /// The reason why a node without a log does not bootstrap a cluster.
    pub(super) bootstrap_problem: Mutex<Option<StoreProblem>>,
    pub(super) problems: watch::Sender<Vec<StoreProblem>>,
    /// Reports of the peers that answered the last poll; `None` before the first one.
    pub(super) reports: watch::Sender<Option<Arc<[MemberStatus]>>>,
    /// Free bytes of the volume, as last measured.
    pub(super) free_bytes: Mutex<Option<u64>>,
}

impl StoreHealth {
    fn opening() -> Self {
        Self {
            problems: watch::Sender::new(vec![StoreProblem::opening()]),
            ..Self::default()
        }
    }
}

/// Identifies no process: node ids are read from the files, and are never [`UNSET`].
pub(super) const NO_PROCESS: PeerRun = PeerRun {
    node: UNSET,
    incarnation: 0,
};

/// The identity and lifecycle of this process.
pub(super) struct ProcessState {
    /// This process as the state should name it. Changes when it was declared dead.
    pub(super) id: watch::Sender<PeerRun>,
    /// The `id` for which all body files were fetched; `None` if the store runs without them.
    pub(super) bodies_fetched_by: Mutex<Option<PeerRun>>,
    /// See `Store::is_time_settled`.
    pub(super) is_time_settled: AtomicBool,
    /// See `Store::announce_volume_loss`.
    pub(super) loses_volume: AtomicBool,
    pub(super) phase: watch::Sender<ProcessPhase>,
}

/// The part that this process takes in deliveries. It moves freely between the first two phases,
/// and after them only forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProcessPhase {
    /// The process is assigned deliveries.
    Serving,
    /// See `Store::stand_aside`.
    StandingAside,
    /// See `Store::begin_shutdown`.
    ShuttingDown,
    /// The process removes itself from the state for its stop, so it must not register again.
    Deregistering,
}

impl ProcessState {
    fn unidentified() -> Self {
        Self {
            id: watch::Sender::new(NO_PROCESS),
            bodies_fetched_by: Mutex::default(),
            is_time_settled: AtomicBool::new(false),
            loses_volume: AtomicBool::new(false),
            phase: watch::Sender::new(ProcessPhase::Serving),
        }
    }

    /// Enters `next`, unless that would reverse a shutdown.
    pub(super) fn enter(&self, next: ProcessPhase) {
        self.phase.send_if_modified(|phase| {
            let is_reversal = *phase >= ProcessPhase::ShuttingDown && next < *phase;
            if is_reversal || *phase == next {
                return false;
            }

            *phase = next;
            true
        });
    }
}

/// Recently completed requests, and subscriptions to future completions.
#[derive(Default)]
pub(super) struct Completions {
    /// The last [`SUCCEEDED_KEPT`] requests that have succeeded, oldest first.
    pub(super) succeeded: Mutex<VecDeque<RequestRecord>>,
    /// Calls whose result a long poll awaits.
    pub(super) watchers: Mutex<BTreeMap<RequestId, watch::Sender<()>>>,
    /// Results that were read, and are not marked as such yet.
    pub(super) reads: Mutex<BTreeSet<RequestId>>,
}

/// Properties of the state, as of the last applied entry.
#[derive(Default)]
pub(super) struct AppliedState {
    pub(super) last: Option<LogId>,
    /// The last entry that a former process knew to be committed.
    committed: Option<LogId>,
    pub(super) membership: StoredMembership,
    pub(super) version: u32,
    pub(super) quota: QueueQuota,
    /// Milliseconds by which the log time is recorded to be ahead of the wall clocks.
    pub(super) ahead_ms: u64,
    /// Indices of the most recent entries in ascending order, with the digest of the state after
    /// each.
    pub(super) digests: VecDeque<(u64, u64)>,
}

impl AppliedState {
    pub(super) fn digest_at(&self, index: u64) -> Option<u64> {
        let found = self
            .digests
            .binary_search_by_key(&index, |(index, _)| *index);
        let (_, digest) = self.digests[found.ok()?];
        Some(digest)
    }
}

/// The timing of the writer, by which timeouts adapt to a slow disk and a hanging one is noticed.
#[derive(Default)]
pub(super) struct DiskActivity {
    writing_since: Mutex<Option<Instant>>,
    /// Duration of the last sync of the log.
    last_sync: Mutex<Duration>,
}

impl DiskActivity {
    pub(super) fn begin(&self) {
        self.writing_since.lock().get_or_insert_with(clock::now);
    }

    /// Records that the log was synced and the writer goes on. Returns how long that took.
    pub(super) fn synced(&self) -> Duration {
        let took = self.writing_for();
        *self.writing_since.lock() = Some(clock::now());
        *self.last_sync.lock() = took;
        took
    }

    pub(super) fn end(&self) {
        *self.writing_since.lock() = None;
    }

    /// Returns the elapsed time of the current write.
    pub(super) fn writing_for(&self) -> Duration {
        self.writing_since.lock().map_or(Duration::ZERO, |since| {
            clock::now().saturating_duration_since(since)
        })
    }

    /// Returns the expected duration of a sync.
    pub(super) fn sync_time(&self) -> Duration {
        SYNC_TIME_MAX.min(*self.last_sync.lock())
    }
}

/// Counters of all queues, as of the last applied entry.
#[derive(Default)]
pub(super) struct QueueCounters {
    pub(super) functions: BTreeMap<FunctionId, FunctionQueue>,
    pub(super) ledger: StoreLedger,
    pub(super) by_number: BTreeMap<u64, FunctionId>,
    /// The status behind the latest retry that this process has applied for each of `functions`.
    pub(super) retry_causes: BTreeMap<FunctionId, Option<u16>>,
    /// Functions whose queue has changed since `Store::take_changed_queues`; `None` if all may
    /// have.
    pub(super) changed: Option<BTreeSet<FunctionId>>,
    pub(super) requests: u64,
    pub(super) bytes: u64,
}

impl QueueCounters {
    fn insert(&mut self, number: u64, queue: &FunctionQueue) {
        self.by_number.insert(number, queue.id.clone());
        self.ledger.add(queue);
        if let Some(former) = self.functions.insert(queue.id.clone(), queue.clone()) {
            self.ledger.remove(&former);
        }
        self.mark_changed(&queue.id);
    }

    fn remove(&mut self, number: u64) {
        if let Some(id) = self.by_number.remove(&number)
            && let Some(former) = self.functions.remove(&id)
        {
            self.ledger.remove(&former);
            self.retry_causes.remove(&id);
            self.mark_changed(&id);
        }
    }

    fn mark_changed(&mut self, id: &FunctionId) {
        if let Some(changed) = &mut self.changed {
            changed.insert(id.clone());
        }
    }
}

/// Totals since the start of the process.
#[derive(Debug, Default)]
pub struct StoreCounters {
    syncs: AtomicU64,
    sync_nanos: AtomicU64,
}

impl StoreCounters {
    /// Returns the number of syncs of the log.
    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    /// Returns the total duration of the syncs.
    pub fn sync_time(&self) -> Duration {
        Duration::from_nanos(self.sync_nanos.load(Ordering::Relaxed))
    }

    pub(super) fn record_sync(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_nanos.fetch_add(nanos, Ordering::Relaxed);
    }
}

impl StoreShared {
    /// Creates the shared state of a store whose files are not open yet.
    pub(super) fn new(
        budget: StoreBudget,
        writer: DiskWriter,
        version_max: u32,
        effects: mpsc::UnboundedSender<Effect>,
    ) -> Self {
        // Opening the files replaces the retention by one with the real index.
        let purged_index = 0;

        Self {
            budget,
            writer,
            // A lower `version_max` only keeps this node from agreeing to an upgrade. It can still
            // apply the entries of every version that this release knows.
            version_supported: version_max.max(VERSION_MAX),

            // The status of this node.
            process: ProcessState::unidentified(),
            health: StoreHealth::opening(),
            role: watch::Sender::default(),

            // The log and the disk.
            log: LogProgress::default(),
            retention: Mutex::new(LogRetention::new(budget, purged_index)),
            time: Mutex::new(LogTime::new(clock::now())),
            disk: DiskActivity::default(),
            counters: StoreCounters::default(),

            // Views of the state machine, which are empty until the writer has loaded it.
            applied: Mutex::default(),
            queues: Mutex::default(),
            queue_changes: watch::Sender::default(),
            peers: watch::Sender::new(Arc::new([])),
            is_draining: watch::Sender::new(false),
            serving_nodes: Mutex::default(),
            next_due: watch::Sender::new(None),
            completions: Completions::default(),

            // The output of the state machine.
            effects,
            deliveries: DeliveryMemory::new(budget.deliveries),
        }
    }

    /// The time stamp of a new entry.
    pub(super) fn time_ms(&self) -> u64 {
        self.time.lock().stamp(clock::unix_millis(), clock::now())
    }

    /// The log time when the wall clock confirmed it last.
    pub(super) fn agreed_ms(&self) -> u64 {
        self.time.lock().agreed_ms()
    }

    /// Returns the seconds by which the wall clock is ahead of the log time.
    pub(super) fn clock_offset_secs(&self) -> i64 {
        let wall_ms = clock::unix_millis();
        let log_ms = self.time_ms();
        let secs = i64::try_from(wall_ms.abs_diff(log_ms) / 1000).unwrap_or(i64::MAX);
        if wall_ms < log_ms { -secs } else { secs }
    }

    /// Returns the counters of all functions, as of the last applied entry.
    pub(super) fn function_queues(&self) -> Vec<FunctionQueue> {
        self.queues.lock().functions.values().cloned().collect()
    }

    /// Counts written entries towards the size of the log.
    pub(super) fn record_written(&self, entries: &[LogEntry]) {
        for entry in entries {
            let bytes = wire::entry_size(entry);
            self.retention
                .lock()
                .record_write(entry.log_id.index, bytes);
        }
    }

    /// Returns this node's saved vote if it is higher than `vote`.
    pub(super) fn vote_above(&self, vote: Vote) -> Option<Vote> {
        self.log.vote.lock().filter(|saved| *saved > vote)
    }

    /// Makes the monitor, which watches the reports, assess the problems again.
    pub(super) fn reassess_problems(&self) {
        self.health.reports.send_modify(|_| {});
    }

    /// Returns the last entry that is known to be committed.
    pub(super) fn committed(&self) -> Option<LogId> {
        let applied = self.applied.lock();
        applied.last.max(applied.committed)
    }

    pub(super) fn totals(&self) -> (u64, u64) {
        let queues = self.queues.lock();
        (queues.requests, queues.bytes)
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        *self.health.free_bytes.lock()
    }

    pub(super) fn is_below_reserve(&self) -> bool {
        self.free_bytes()
            .is_some_and(|free| free < self.budget.reserve)
    }

    /// Returns whether this node may have missed body files. The process id changes in all such
    /// cases: the files were opened or replaced by a snapshot, or the process was declared dead.
    pub(super) fn is_catching_up(&self) -> bool {
        self.process
            .bodies_fetched_by
            .lock()
            .is_some_and(|run| run != *self.process.id.borrow())
    }

    pub(super) fn has(&self, kind: ProblemKind) -> bool {
        kind.is_among(&self.health.problems.borrow())
    }

    pub(super) fn peer_reports(&self) -> Arc<[MemberStatus]> {
        self.health.reports.borrow().clone().unwrap_or_default()
    }

    /// Does work that waits for the disk, without blocking the runtime.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if !matches!(self.writer, DiskWriter::Thread) {
            return work();
        }
        match workers::unless_panicked(tokio::task::spawn_blocking(work).await) {
            Some(result) => result,
            // The runtime is shutting down.
            None => std::future::pending().await,
        }
    }

    /// Closes the store. Only the first reason is kept.
    pub(super) fn fail(&self, problem: StoreProblem) {
        self.health.failure.send_if_modified(|failure| {
            if failure.is_some() {
                return false;
            }
            *failure = Some(problem);
            true
        });
    }

    /// Closes the store if a read has found a defect of its files. The writer reports I/O errors,
    /// as redb repeats them for all later operations; a reader's may stem from files that were
    /// closed meanwhile.
    pub(super) fn read_failed(&self, error: &TableError) -> ProblemKind {
        let problem = StoreProblem::from(error);
        let kind = problem.kind;
        if matches!(kind, ProblemKind::Corrupt | ProblemKind::OtherVersion) {
            self.fail(problem);
        }
        kind
    }
}

/// Updates by the writer.
impl StoreShared {
    /// Replaces all that is known of formerly opened files.
    pub(super) fn mark_opened(&self, log: &SavedLog, retention: LogRetention) {
        self.health.failure.send_replace(None);
        self.log.durable.send_replace(log.last);
        self.process.id.send_replace(PeerRun {
            node: log.identity.node,
            incarnation: Entropy::next_u64(),
        });
        self.process.is_time_settled.store(false, Ordering::Relaxed);
        self.disk.end();

        *self.log.vote.lock() = log.vote;
        *self.health.bootstrap_problem.lock() = None;
        *self.retention.lock() = retention;
        *self.time.lock() = LogTime::new(clock::now());
        *self.applied.lock() = AppliedState {
            committed: log.committed,
            ..AppliedState::default()
        };
        self.completions.succeeded.lock().clear();
    }

    /// Withdraws what would become outdated while the files are closed.
    pub(super) fn mark_closed(&self) {
        self.change_incarnation();
        self.publish_queues(&Queue::default());
        self.role.send_replace(Role::default());
        self.log.visible.send_replace(None);
    }

    pub(super) fn emit(&self, effect: Effect) {
        // The receiver is gone while the process shuts down.
        let _ = self.effects.send(effect);
    }

    /// Wakes the long polls of a call that has ended.
    pub(super) fn notify_ended(&self, id: RequestId) {
        self.completions.watchers.lock().remove(&id);
    }

    /// Voids all assignments to this process. It registers again with another incarnation.
    pub(super) fn change_incarnation(&self) {
        self.process
            .id
            .send_modify(|id| id.incarnation = Entropy::next_u64());
        self.emit(Effect::RevokeAll);
    }

    pub(super) fn publish_applied(&self, progress: &StateProgress, state: &ReplicatedState) {
        self.time
            .lock()
            .reached(state.queue.clock_ms(), clock::now());
        let process = *self.process.id.borrow();
        send_if_changed(&self.is_draining, state.queue.is_draining(process));
        if !state.queue.peers().eq(self.peers.borrow().iter().copied()) {
            self.peers.send_replace(state.queue.peers().collect());
        }
        let serving = state
            .queue
            .peers()
            .filter(|run| !state.queue.is_draining(*run));
        *self.serving_nodes.lock() = serving.map(|run| run.node).collect();

        let mut applied = self.applied.lock();
        applied.last = progress.applied;
        applied.version = state.version();
        applied.quota = state.queue.limits();
        applied.ahead_ms = state.queue.ahead_ms();
        if applied.membership != progress.membership {
            applied.membership = progress.membership.clone();
        }

        if applied.digests.len() == DIGESTS_KEPT {
            applied.digests.pop_front();
        }
        if let Some(last) = progress.applied {
            applied.digests.push_back((last.index, progress.digest));
        }
    }

    pub(super) fn publish_due(&self, due: Option<u64>) {
        send_if_changed(&self.next_due, due);
    }

    /// Publishes the counters of all queues.
    pub(super) fn publish_queues(&self, state: &Queue) {
        let (requests, bytes) = state.totals();
        let mut queues = QueueCounters {
            requests,
            bytes,
            ..QueueCounters::default()
        };
        for queue in state.functions() {
            if let Some(number) = state.number_of(&queue.id) {
                queues.insert(number, queue);
            }
        }
        *self.queues.lock() = queues;
        self.queue_changes.send_replace(());
    }

    /// Publishes the queues that an entry has changed, and the requests that it has ended.
    pub(super) fn publish_changes(&self, state: &Queue) {
        self.publish_changed_queues(state);
        self.publish_succeeded(state);
        self.queue_changes.send_replace(());
    }

    fn publish_changed_queues(&self, state: &Queue) {
        let mut queues = self.queues.lock();
        for number in state.changed() {
            match state.function_by_number(number) {
                Some(queue) if !queue.is_blank() => queues.insert(number, queue),
                _ => queues.remove(number),
            }
        }
        (queues.requests, queues.bytes) = state.totals();

        for (number, status) in state.retry_causes() {
            if let Some(id) = queues.by_number.get(number).cloned() {
                queues.retry_causes.insert(id, *status);
            }
        }
    }

    fn publish_succeeded(&self, state: &Queue) {
        let mut succeeded = self.completions.succeeded.lock();
        for (id, queued) in state.succeeded() {
            let Some(queue) = state.function_by_number(queued.function) else {
                continue;
            };
            if succeeded.len() == SUCCEEDED_KEPT {
                succeeded.pop_front();
            }

            succeeded.push_back(RequestRecord {
                id: *id,
                function: queue.id.clone(),
                queued: queued.clone(),
            });
        }
    }
}
