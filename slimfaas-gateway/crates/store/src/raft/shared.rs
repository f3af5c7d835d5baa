//! State that the writer publishes: its progress, the queues' counters, and its failure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_runtime::clock::{self, Tick};
use tokio::sync::{Notify, mpsc, watch};

use super::retention::LogRetention;
use super::time::LogTime;
use super::types::{LogId, StoredMembership, Vote};
use super::with_sources;
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::PeerRun;
use crate::state::tables::TableError;
use crate::{Effect, RequestRecord};

/// Number of succeeded requests that operators can still look up. They take about a megabyte.
pub(super) const ENDED_KEPT: usize = 4096;

pub(crate) struct StoreShared {
    /// The last log entry that was synced to this node's disk.
    pub(super) durable: watch::Sender<Option<LogId>>,
    /// The last saved vote. A leader's vote is saved before its entries.
    pub(super) vote: Mutex<Option<Vote>>,
    /// Index of the last entry that local reads include.
    pub(super) visible: watch::Sender<Option<u64>>,
    /// Due time of the queue's next timer, in milliseconds of log time.
    pub(super) next_due: watch::Sender<Option<u64>>,
    /// Cause of the writer's failure. It reports no success after that.
    pub(super) failure: watch::Sender<Option<Arc<str>>>,
    /// The files were corrupt, and no peer has their content.
    pub(super) lost: watch::Sender<bool>,
    /// This process as the state should name it. Changes when it was declared dead.
    pub(super) me: watch::Sender<PeerRun>,
    /// Processes that are registered in the state.
    pub(super) peers: watch::Sender<Arc<[PeerRun]>>,
    pub(super) applied: Mutex<(Option<LogId>, StoredMembership)>,
    pub(super) queues: Mutex<QueueCounters>,
    /// The last [`ENDED_KEPT`] requests that have succeeded, oldest first.
    pub(super) ended: Mutex<VecDeque<RequestRecord>>,
    pub(super) retention: Mutex<LogRetention>,
    /// Signals a new point up to which the log can be purged.
    pub(super) log_step: Notify,
    pub(super) effects: mpsc::UnboundedSender<Effect>,
    /// Start of the writer's current write, or [`Tick::NEVER`].
    writing_since: AtomicU64,
    /// File that records corruption for the next start.
    mark: Option<PathBuf>,
    pub(super) counters: StoreCounters,
    time: Mutex<LogTime>,
    /// See `Store::is_time_settled`.
    pub(super) is_time_settled: AtomicBool,
}

/// Counters of all queues, as of the last applied entry.
#[derive(Default)]
pub(super) struct QueueCounters {
    pub(super) functions: BTreeMap<FunctionId, FunctionQueue>,
    pub(super) by_number: BTreeMap<u64, FunctionId>,
    /// Functions whose queue has changed since `Store::take_changed_queues`; `None` if all may have.
    pub(super) changed: Option<BTreeSet<FunctionId>>,
    pub(super) requests: u64,
    pub(super) bytes: u64,
}

/// Totals since the start of the process.
#[derive(Debug, Default)]
pub struct StoreCounters {
    /// Syncs of the write-ahead log.
    pub syncs: AtomicU64,
    /// Total duration of the syncs, in nanoseconds.
    pub sync_nanos: AtomicU64,
    /// Duration of the slowest sync, in nanoseconds.
    pub sync_nanos_max: AtomicU64,
    /// Log entries written.
    pub entries: AtomicU64,
    /// Approximate bytes of the log entries written.
    pub entry_bytes: AtomicU64,
    /// Batches of commands applied.
    pub batches: AtomicU64,
    /// Commands applied.
    pub commands: AtomicU64,
}

impl StoreCounters {
    pub(super) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }

    pub(super) fn synced(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        Self::add(&self.syncs, 1);
        Self::add(&self.sync_nanos, nanos);
        self.sync_nanos_max.fetch_max(nanos, Ordering::Relaxed);
    }
}

impl StoreShared {
    pub(super) fn new(me: PeerRun, effects: mpsc::UnboundedSender<Effect>, mark: Option<PathBuf>) -> Self {
        Self {
            durable: watch::Sender::new(None),
            vote: Mutex::default(),
            visible: watch::Sender::new(None),
            next_due: watch::Sender::new(None),
            failure: watch::Sender::new(None),
            lost: watch::Sender::new(false),
            me: watch::Sender::new(me),
            peers: watch::Sender::new(Arc::new([])),
            applied: Mutex::default(),
            queues: Mutex::default(),
            ended: Mutex::default(),
            retention: Mutex::default(),
            log_step: Notify::new(),
            effects,
            writing_since: AtomicU64::new(Tick::NEVER.0),
            mark,
            counters: StoreCounters::default(),
            time: Mutex::new(LogTime::new(clock::now())),
            is_time_settled: AtomicBool::new(false),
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
        let (wall_ms, log_ms) = (clock::unix_millis(), self.time_ms());
        let secs = i64::try_from(wall_ms.abs_diff(log_ms) / 1000).unwrap_or(i64::MAX);
        if wall_ms < log_ms { -secs } else { secs }
    }

    /// Advances the log time to that of the applied state.
    pub(super) fn reached(&self, time_ms: u64) {
        self.time.lock().reached(time_ms, clock::now());
    }

    /// Counts an entry that was written.
    pub(super) fn wrote(&self, index: u64, bytes: u64) {
        StoreCounters::add(&self.counters.entries, 1);
        StoreCounters::add(&self.counters.entry_bytes, bytes);
        if self.retention.lock().wrote(index, bytes) {
            self.log_step.notify_one();
        }
    }

    pub(super) fn applied(&self) -> (Option<LogId>, StoredMembership) {
        self.applied.lock().clone()
    }

    pub(super) fn set_writing(&self, is_writing: bool) {
        let since = if is_writing { Tick::of(clock::now()) } else { Tick::NEVER };
        self.writing_since.store(since.0, Ordering::Relaxed);
    }

    /// Returns the elapsed time of the current write.
    pub(super) fn writing_for(&self) -> Duration {
        match Tick(self.writing_since.load(Ordering::Relaxed)) {
            Tick::NEVER => Duration::ZERO,
            since => since.until(Tick::of(clock::now())),
        }
    }

    /// Stops the store. Only the first reason is kept; returns whether this is the first.
    pub(super) fn end(&self, problem: &str) -> bool {
        let is_first = self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            if is_first {
                *failure = Some(problem.into());
            }
            is_first
        });
        if is_first {
            tracing::error!(problem, "store failed; this node can neither store nor deliver requests");
        }
        is_first
    }

    /// Stops the store because of its files.
    pub(super) fn fail(&self, error: &TableError) {
        let problem = with_sources(error);
        if !self.end(&problem) {
            return;
        }
        if let (true, Some(mark)) = (error.is_corruption(), &self.mark)
            && let Err(error) = std::fs::write(mark, &problem)
        {
            tracing::error!(%error, "failed to record the corruption for the next start");
        }
    }
}
