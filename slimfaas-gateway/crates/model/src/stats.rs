//! Lock-free counters shared by all cores, and the values that are exported as metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the duration buckets, in microseconds: 0.5 ms × 2ⁿ up to 131 s, which covers the gateway's own
/// latency and timeouts.
pub const BUCKETS_MICROS: [u64; 19] = {
    let mut bounds = [500; 19];
    let mut i = 1;
    while i < bounds.len() {
        bounds[i] = bounds[i - 1] * 2;
        i += 1;
    }
    bounds
};

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Durations {
    /// Non-cumulative counts. The last bucket has no upper bound.
    buckets: [AtomicU64; BUCKETS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

impl Durations {
    /// Records one observation.
    pub fn record(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKETS_MICROS.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns whether the histogram has no observations.
    pub fn is_empty(&self) -> bool {
        self.buckets.iter().all(|count| count.load(Ordering::Relaxed) == 0)
    }

    /// Returns the count of each bucket (the last one is unbounded) and the sum in seconds.
    pub fn read(&self) -> (Vec<u64>, f64) {
        let counts = self.buckets.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        (counts, Duration::from_micros(self.sum_micros.load(Ordering::Relaxed)).as_secs_f64())
    }
}

/// Labels of status classes.
pub const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Requests by status class.
#[derive(Debug, Default)]
pub struct StatusCounts([AtomicU64; STATUS_CLASSES.len()]);

impl StatusCounts {
    /// Counts one response with this HTTP status.
    pub fn count(&self, status: u16) {
        let class = usize::from(status / 100).clamp(1, STATUS_CLASSES.len());
        self.0[class - 1].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts in the order of [`STATUS_CLASSES`].
    pub fn read(&self) -> [u64; STATUS_CLASSES.len()] {
        std::array::from_fn(|i| self.0[i].load(Ordering::Relaxed))
    }
}

/// Cumulative load of a function since a gateway started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Completed calls.
    pub ended: u64,
    /// Milliseconds that calls held slots, those in flight included.
    pub busy_millis: u64,
}

impl Work {
    /// Returns the increase since `former`.
    pub fn since(self, former: Self) -> Self {
        Self {
            ended: self.ended.saturating_sub(former.ended),
            busy_millis: self.busy_millis.saturating_sub(former.busy_millis),
        }
    }
}

/// Statistics of asynchronous calls on this gateway.
#[derive(Debug, Default)]
pub struct AsyncStats {
    /// Time from the end of the request body until a quorum has persisted the request.
    pub stored: Durations,
    /// Time from the commit of a request to its first attempt.
    pub waited: Durations,
    /// Duration of delivery attempts.
    pub attempts: Durations,
    /// Attempts that received a response, by status class.
    pub statuses: StatusCounts,
    /// Attempts that timed out.
    pub timed_out: AtomicU64,
    /// Attempts that failed without a response, other than by timeout.
    pub failed: AtomicU64,
    /// Attempts that were released unsent, so that a peer makes them.
    pub unsent: AtomicU64,
}

/// Queue depths and cumulative counters of one function.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueDepths {
    /// Name of the function.
    pub function: String,
    /// Namespace of the function.
    pub namespace: String,
    /// Requests that are ready for delivery.
    pub ready: u64,
    /// Requests with an attempt in flight.
    pub running: u64,
    /// Requests that the function accepted with 202 and whose callback is pending.
    pub accepted: u64,
    /// Requests that wait for a retry.
    pub waiting: u64,
    /// Dead letters.
    pub dead: u64,
    /// Total requests enqueued.
    pub enqueued: u64,
    /// Total requests rejected.
    pub refused: u64,
    /// Total requests delivered successfully.
    pub succeeded: u64,
    /// Total attempts that failed.
    pub failed_attempts: u64,
    /// Total dead letters deleted because of a limit on their number or size.
    pub dead_evicted: u64,
}

/// The state of this gateway's Raft store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreState {
    /// This gateway is the Raft leader.
    pub leads: bool,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log: u64,
    /// Index of the last entry applied to the state machine.
    pub last_applied: u64,
    /// Number of voters in the membership.
    pub voters: u64,
    /// This gateway is a voter.
    pub votes: bool,
    /// Total disk syncs.
    pub syncs: u64,
    /// Total time spent in disk syncs.
    pub sync_time: Duration,
    /// Total commands applied.
    pub commands: u64,
    /// Seconds by which this gateway's clock is ahead of the log's time.
    pub clock_offset_secs: i64,
    /// Every kind of problem, and whether the store has it.
    pub problems: Vec<(&'static str, bool)>,
    /// Cluster version; `None` while the store is closed.
    pub version: Option<u32>,
    /// Free bytes of the volume, if they were measured.
    pub free_bytes: Option<u64>,
    /// Bytes of all queued requests, including dead letters; `None` while the store is closed.
    pub queued_bytes: Option<u64>,
    /// Limit of `queued_bytes`; `None` while the store is closed.
    pub quota_bytes: Option<u64>,
}

/// Statistics of the body files on this gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BodyState {
    /// Number of body files.
    pub files: u64,
    /// Size of all body files, in bytes.
    pub bytes: u64,
    /// Bodies of queued requests that this gateway lacks.
    pub missing: u64,
    /// Total bodies stored.
    pub stored: u64,
    /// Failed uploads by reason.
    pub refused: Vec<(&'static str, u64)>,
    /// Total bodies restored from a peer.
    pub repaired: u64,
    /// Total body files found corrupt.
    pub corrupt: u64,
    /// Total unreferenced body files deleted.
    pub swept: u64,
}

/// The state of a budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BudgetState {
    /// Amount currently granted, in the budget's unit.
    pub used: u64,
    /// Capacity, in the budget's unit.
    pub limit: u64,
    /// Rejected requests for a grant.
    pub refused: u64,
    /// Grants that were revoked for other clients.
    pub revoked: u64,
}

/// Current runs of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobDepths {
    /// Name of the job.
    pub job: String,
    /// Namespace of the job.
    pub namespace: String,
    /// Runs that wait to start.
    pub queued: u64,
    /// Runs that have started and not finished.
    pub started: u64,
    /// Finished runs that are still retained.
    pub finished: u64,
}

/// Cumulative job counters of this gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounts {
    /// Run requests that were queued.
    pub asked: u64,
    /// Run requests that were rejected.
    pub refused: u64,
    /// Runs queued by a schedule.
    pub fired: u64,
    /// Runs that succeeded.
    pub succeeded: u64,
    /// Runs that failed.
    pub failed: u64,
    /// Failed requests to the cluster to start or delete a run.
    pub not_taken: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_falls_into_the_bucket_of_its_upper_bound() {
        let durations = Durations::default();
        for micros in [0, 500, 501, 1_000_000_000] {
            durations.record(Duration::from_micros(micros));
        }
        let (counts, sum) = durations.read();
        assert_eq!((counts[0], counts[1], counts[19]), (2, 1, 1));
        assert!((sum - 1_000.001_001).abs() < 1e-9);
    }

    #[test]
    fn a_status_is_counted_by_its_class() {
        let counts = StatusCounts::default();
        for status in [101, 200, 204, 404, 499, 503, 999, 0] {
            counts.count(status);
        }
        assert_eq!(counts.read(), [2, 2, 0, 2, 2]);
    }
}
