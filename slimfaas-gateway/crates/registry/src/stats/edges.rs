//! The edges of the call graph: requests per caller and function, counted on this gateway.
//!
//! The function owns the counters. A connection caches the ones that it used last, so that most
//! requests take no lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::Tick;

/// Maximum number of tracked caller-function pairs.
pub(crate) const PAIRS_MAX: u32 = 4096;

/// Maximum number of tracked callers per function, so that one function cannot exhaust the pairs.
const CALLERS_MAX: usize = 256;

/// Idle time after which a caller may be evicted for a new one. Each run of a job may have a name
/// of its own.
const EVICT_AFTER: Duration = Duration::from_secs(3600);

/// Requests of one caller to one function.
#[derive(Debug, Default)]
pub struct CallCounts {
    calls: AtomicU64,
    errors: AtomicU64,
    last: AtomicU64,
}

/// The request totals of one caller at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Calls {
    /// Origin of the requests.
    pub source: CallSource,
    /// Total requests.
    pub calls: u64,
    /// Requests that ended with status 500 or above.
    pub errors: u64,
    /// Time of the latest request.
    pub last: Tick,
}

/// The origin that requests are attributed to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallSource {
    /// An external or unidentified caller.
    Outside,
    /// A workload in the cluster.
    Workload(FunctionId),
    /// All workloads that exceed the tracking limits.
    Others,
}

impl CallCounts {
    /// Counts one request with its response status.
    pub fn count(&self, status: u16, at: Tick) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if status >= 500 {
            self.errors.fetch_add(1, Ordering::Relaxed);
        }
        // Most calls within one millisecond write nothing.
        if self.last.load(Ordering::Relaxed) < at.0 {
            self.last.fetch_max(at.0, Ordering::Relaxed);
        }
    }

    fn last(&self) -> Tick {
        Tick(self.last.load(Ordering::Relaxed))
    }

    fn read(&self, source: CallSource) -> Option<Calls> {
        let calls = self.calls.load(Ordering::Relaxed);
        if calls == 0 {
            return None;
        }
        Some(Calls {
            source,
            calls,
            errors: self.errors.load(Ordering::Relaxed),
            last: self.last(),
        })
    }

    fn is_evictable(self: &Arc<Self>, now: Tick) -> bool {
        let is_held_by_connection = Arc::strong_count(self) > 1;
        !is_held_by_connection && self.last().until(now) >= EVICT_AFTER
    }
}

/// The callers of one function.
#[derive(Default)]
pub struct Callers {
    /// Requests from external or unidentified callers.
    pub outside: CallCounts,
    others: Arc<CallCounts>,
    workloads: Mutex<BTreeMap<FunctionId, Arc<CallCounts>>>,
    /// Number of workloads in all `Callers` of a registry.
    pairs: Arc<AtomicU32>,
}

impl Callers {
    /// Creates an empty set. `pairs` counts the tracked callers of all functions.
    pub(crate) fn new(pairs: &Arc<AtomicU32>) -> Self {
        let mut callers = Self::default();
        callers.pairs = Arc::clone(pairs);
        callers
    }

    /// Returns the counters of a workload, or the shared overflow counters if too many callers are
    /// tracked.
    pub fn workload(&self, caller: &FunctionId, now: Tick) -> Arc<CallCounts> {
        let mut workloads = self.workloads.lock();
        if let Some(counts) = workloads.get(caller) {
            return Arc::clone(counts);
        }

        if workloads.len() >= CALLERS_MAX || self.pairs.load(Ordering::Relaxed) >= PAIRS_MAX {
            let idle = workloads
                .iter()
                .find(|(_, counts)| counts.is_evictable(now))
                .map(|(caller, _)| caller.clone());
            let Some(evicted) = idle else {
                return Arc::clone(&self.others);
            };
            workloads.remove(&evicted);
            self.pairs.fetch_sub(1, Ordering::Relaxed);
        }

        self.pairs.fetch_add(1, Ordering::Relaxed);
        let counts = Arc::<CallCounts>::default();
        workloads.insert(caller.clone(), Arc::clone(&counts));
        counts
    }

    /// Returns the totals of all tracked callers since the process started.
    pub fn read(&self) -> Vec<Calls> {
        let workloads = self.workloads.lock();
        let named = workloads
            .iter()
            .filter_map(|(caller, counts)| counts.read(CallSource::Workload(caller.clone())));
        let outside = self.outside.read(CallSource::Outside);
        outside
            .into_iter()
            .chain(named)
            .chain(self.others.read(CallSource::Others))
            .collect()
    }
}

impl Drop for Callers {
    fn drop(&mut self) {
        let count = u32::try_from(self.workloads.get_mut().len()).unwrap_or(u32::MAX);
        self.pairs.fetch_sub(count, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> FunctionId {
        FunctionId::new("shop", &format!("caller-{number:04}"))
    }

    #[test]
    fn counts_each_caller() {
        let callers = Callers::default();
        callers.outside.count(200, Tick(5));
        let counts = callers.workload(&id(1), Tick(6));
        counts.count(200, Tick(6));
        counts.count(503, Tick(9));
        callers.workload(&id(2), Tick(9));

        let expected = [
            Calls {
                source: CallSource::Outside,
                calls: 1,
                errors: 0,
                last: Tick(5),
            },
            Calls {
                source: CallSource::Workload(id(1)),
                calls: 2,
                errors: 1,
                last: Tick(9),
            },
        ];
        assert_eq!(callers.read(), expected);
    }

    #[test]
    fn callers_above_the_limit_are_counted_together() {
        let pairs = Arc::default();
        let callers = Callers::new(&pairs);
        for number in 0..CALLERS_MAX + 10 {
            callers.workload(&id(number), Tick(1)).count(200, Tick(1));
        }

        let read = callers.read();
        let others = Calls {
            source: CallSource::Others,
            calls: 10,
            errors: 0,
            last: Tick(1),
        };
        assert_eq!(read.len(), CALLERS_MAX + 1);
        assert_eq!(read.last(), Some(&others));

        // Other functions get what remains of the common limit.
        let more: Vec<Callers> = (0..20).map(|_| Callers::new(&pairs)).collect();
        for callers in &more {
            for number in 0..CALLERS_MAX {
                callers.workload(&id(number), Tick(1));
            }
        }
        assert_eq!(pairs.load(Ordering::Relaxed), PAIRS_MAX);

        drop(more);
        assert_eq!(
            pairs.load(Ordering::Relaxed),
            u32::try_from(CALLERS_MAX).unwrap()
        );
    }

    #[test]
    fn evicts_an_idle_caller_for_a_new_one() {
        let callers = Callers::default();
        let in_use = callers.workload(&id(0), Tick(1));
        for number in 1..CALLERS_MAX {
            callers.workload(&id(number), Tick(1)).count(200, Tick(1));
        }

        let later = Tick(1) + EVICT_AFTER;
        callers.workload(&id(9999), later).count(200, later);
        in_use.count(200, later);

        let sources: Vec<CallSource> = callers
            .read()
            .into_iter()
            .map(|calls| calls.source)
            .collect();
        assert_eq!(sources.len(), CALLERS_MAX);
        assert!(sources.contains(&CallSource::Workload(id(9999))));
        assert!(sources.contains(&CallSource::Workload(id(0))));
        assert!(!sources.contains(&CallSource::Workload(id(1))));
    }
}
