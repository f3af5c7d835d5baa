//! Lock-free counters shared by all cores, and the values that are exported as metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::codec::record;

/// Upper bounds of the duration buckets, in microseconds: 0.5 ms × 2ⁿ up to 131 s, which covers the
/// gateway's own latency and timeouts.
pub const BUCKETS_MICROS: [u64; 19] = {
    let mut bounds = [500; 19];
    let mut i = 1;
    while i < bounds.len() {
        bounds[i] = bounds[i - 1] * 2;
        i += 1;
    }
    bounds
};

/// A histogram of durations for the dashboard, which cannot read those of the OpenTelemetry SDK.
#[derive(Debug, Default)]
pub struct Durations {
    /// Non-cumulative counts. The last bucket has no upper bound.
    buckets: [AtomicU64; BUCKETS_MICROS.len() + 1],
}

impl Durations {
    /// Records one observation.
    pub fn record(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKETS_MICROS.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the count of each bucket; the last one is unbounded.
    pub fn read(&self) -> Vec<u64> {
        self.buckets
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .collect()
    }
}

/// Methods that metrics and spans name. All others count as one, since clients can invent names.
pub const METHODS: [&str; 7] = ["GET", "POST", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS"];

/// Returns the index of an HTTP status in [`STATUS_CLASSES`].
pub fn status_class(status: u16) -> usize {
    usize::from(status / 100).clamp(1, STATUS_CLASSES.len()) - 1
}

/// Labels of status classes.
pub const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Requests by status class.
#[derive(Debug, Default)]
pub struct StatusCounts([AtomicU64; STATUS_CLASSES.len()]);

impl StatusCounts {
    /// Counts one response with this HTTP status.
    pub fn count(&self, status: u16) {
        self.0[status_class(status)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts in the order of [`STATUS_CLASSES`].
    pub fn read(&self) -> [u64; STATUS_CLASSES.len()] {
        std::array::from_fn(|i| self.0[i].load(Ordering::Relaxed))
    }
}

record! {
    /// Cumulative load of a function since a gateway started.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Work {
        /// Completed calls.
        pub ended: u64,
        /// Milliseconds that calls held slots, those in flight included.
        pub busy_millis: u64,
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_falls_into_the_bucket_of_its_upper_bound() {
        let durations = Durations::default();
        for micros in [0, 500, 501, 1_000_000_000] {
            durations.record(Duration::from_micros(micros));
        }

        let counts = durations.read();
        assert_eq!(counts[0], 2);
        assert_eq!(counts[1], 1);
        assert_eq!(counts[19], 1);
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
