//! Statistics of one function, for metrics and the dashboard. No scaling decision depends on them.
//!
//! [`edges`] counts its requests by caller.

pub mod edges;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use slimfaas_model::stats::{Durations, StatusCounts};
use slimfaas_platform::metrics::BoundHistogram;

use crate::decision::Reason;
use crate::stats::edges::Callers;

/// The totals of one function since this gateway started.
#[derive(Default)]
pub struct FunctionStats {
    /// Responses by status class.
    pub statuses: StatusCounts,
    /// Histogram of request durations.
    pub durations: Durations,
    /// Request counts by caller.
    pub callers: Callers,
    duration_series: OnceLock<BoundHistogram<f64>>,
    cold_starts: AtomicU64,
    ejections: AtomicU64,
    scalings: Mutex<BTreeMap<ScalingLabels, u64>>,
    had_replicas: AtomicBool,
}

/// The metric labels of a change of the replica count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScalingLabels {
    pub(crate) direction: &'static str,
    pub(crate) reason: &'static str,
}

impl FunctionStats {
    pub(crate) fn new(caller_pairs: &Arc<AtomicU32>) -> Self {
        Self {
            callers: Callers::new(caller_pairs),
            ..Self::default()
        }
    }

    /// Returns the function's series of request durations, which `bind` creates at the first
    /// request.
    #[inline]
    pub fn duration_series(
        &self,
        bind: impl FnOnce() -> BoundHistogram<f64>,
    ) -> &BoundHistogram<f64> {
        self.duration_series.get_or_init(bind)
    }

    /// Counts a request that found no ready endpoint, and waited for one.
    pub fn count_cold_start(&self) {
        self.cold_starts.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of requests that waited for a cold start.
    pub fn cold_starts(&self) -> u64 {
        self.cold_starts.load(Ordering::Relaxed)
    }

    /// Counts the ejection of a replica.
    pub fn count_ejection(&self) {
        self.ejections.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn ejections(&self) -> u64 {
        self.ejections.load(Ordering::Relaxed)
    }

    /// Counts an accepted change of the replica count.
    pub fn count_scaling(&self, from: u32, to: u32, reason: &Reason) {
        let labels = ScalingLabels {
            direction: if to > from { "up" } else { "down" },
            reason: reason.as_str(),
        };
        *self.scalings.lock().entry(labels).or_default() += 1;
    }

    pub(crate) fn scalings(&self) -> BTreeMap<ScalingLabels, u64> {
        self.scalings.lock().clone()
    }

    pub(crate) fn note_replicas(&self) {
        self.had_replicas.store(true, Ordering::Relaxed);
    }

    pub(crate) fn had_replicas(&self) -> bool {
        self.had_replicas.load(Ordering::Relaxed)
    }
}
