//! Who calls a function, counted on this node.
//!
//! Counts belong to the function. A connection keeps the ones that it used last, so that most requests take no lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_runtime::clock::Tick;

/// Pairs of a caller and a function, of all functions together.
pub(crate) const PAIRS_MAX: u32 = 4096;

/// Callers of one function, so that it leaves room for others.
const CALLERS_MAX: usize = 256;

/// A caller that has been silent for so long gives its place to a new one: each run of a job may have a name of its own.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// Requests of one caller to one function.
#[derive(Debug, Default)]
pub struct CallCounts {
    calls: AtomicU64,
    errors: AtomicU64,
    last: AtomicU64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Calls {
    pub source: CallSource,
    pub calls: u64,
    /// With a status of 500 or more.
    pub errors: u64,
    pub last: Tick,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallSource {
    /// Not a workload of the cluster, or not known.
    Outside,
    Workload(FunctionId),
    /// Workloads above the limits.
    Others,
}

impl CallCounts {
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
        let (calls, errors) = (self.calls.load(Ordering::Relaxed), self.errors.load(Ordering::Relaxed));
        (calls > 0).then(|| Calls { source, calls, errors, last: self.last() })
    }
}

/// The callers of one function.
#[derive(Default)]
pub struct Callers {
    pub outside: CallCounts,
    others: Arc<CallCounts>,
    workloads: Mutex<BTreeMap<FunctionId, Arc<CallCounts>>>,
    /// Number of workloads in all `Callers` of a table.
    pairs: Arc<AtomicU32>,
}

impl Callers {
    pub fn new(pairs: &Arc<AtomicU32>) -> Self {
        let mut callers = Self::default();
        callers.pairs = Arc::clone(pairs);
        callers
    }

    /// The counts of a workload; those of all others together if there are too many.
    pub fn workload(&self, caller: &FunctionId, now: Tick) -> Arc<CallCounts> {
        let mut workloads = self.workloads.lock();
        if let Some(counts) = workloads.get(caller) {
            return Arc::clone(counts);
        }
        if workloads.len() >= CALLERS_MAX || self.pairs.load(Ordering::Relaxed) >= PAIRS_MAX {
            // Counts that a connection holds are in use.
            let is_free = |counts: &Arc<CallCounts>| Arc::strong_count(counts) == 1;
            let is_old = |counts: &Arc<CallCounts>| counts.last().until(now) >= FORGOTTEN_AFTER;
            let old = workloads.iter().find(|(_, counts)| is_free(counts) && is_old(counts));
            let Some(old) = old.map(|(caller, _)| caller.clone()) else { return Arc::clone(&self.others) };
            workloads.remove(&old);
            self.pairs.fetch_sub(1, Ordering::Relaxed);
        }
        self.pairs.fetch_add(1, Ordering::Relaxed);
        let counts = Arc::<CallCounts>::default();
        workloads.insert(caller.clone(), Arc::clone(&counts));
        counts
    }

    /// Everyone who has called since the process started.
    pub fn read(&self) -> Vec<Calls> {
        let workloads = self.workloads.lock();
        let named = workloads.iter().filter_map(|(caller, counts)| counts.read(CallSource::Workload(caller.clone())));
        let outside = self.outside.read(CallSource::Outside);
        outside.into_iter().chain(named).chain(self.others.read(CallSource::Others)).collect()
    }

    /// The workload that called at this tick, if it was the last caller.
    pub fn caller_at(&self, tick: Tick) -> Option<FunctionId> {
        if self.outside.last() >= tick {
            return None;
        }
        let workloads = self.workloads.lock();
        workloads.iter().find(|(_, counts)| counts.last() == tick).map(|(caller, _)| caller.clone())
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
            Calls { source: CallSource::Outside, calls: 1, errors: 0, last: Tick(5) },
            Calls { source: CallSource::Workload(id(1)), calls: 2, errors: 1, last: Tick(9) },
        ];
        assert_eq!(callers.read(), expected);
        assert_eq!((callers.caller_at(Tick(9)), callers.caller_at(Tick(8))), (Some(id(1)), None));
        callers.outside.count(200, Tick(9));
        assert_eq!(callers.caller_at(Tick(9)), None, "either may have been the last");
    }

    #[test]
    fn callers_above_the_limit_are_counted_together() {
        let pairs = Arc::default();
        let callers = Callers::new(&pairs);
        for number in 0..CALLERS_MAX + 10 {
            callers.workload(&id(number), Tick(1)).count(200, Tick(1));
        }
        let read = callers.read();
        let others = Calls { source: CallSource::Others, calls: 10, errors: 0, last: Tick(1) };
        assert_eq!((read.len(), read.last()), (CALLERS_MAX + 1, Some(&others)));

        // Other functions get what remains of the common limit.
        let more: Vec<Callers> = (0..20).map(|_| Callers::new(&pairs)).collect();
        for callers in &more {
            (0..CALLERS_MAX).for_each(|number| drop(callers.workload(&id(number), Tick(1))));
        }
        assert_eq!(pairs.load(Ordering::Relaxed), PAIRS_MAX);
        drop(more);
        assert_eq!(pairs.load(Ordering::Relaxed), u32::try_from(CALLERS_MAX).unwrap());
    }

    #[test]
    fn silent_caller_gives_its_place_to_a_new_one() {
        let callers = Callers::default();
        let in_use = callers.workload(&id(0), Tick(1));
        (1..CALLERS_MAX).for_each(|number| callers.workload(&id(number), Tick(1)).count(200, Tick(1)));
        let later = Tick(1) + FORGOTTEN_AFTER;
        callers.workload(&id(9999), later).count(200, later);
        in_use.count(200, later);
        let sources: Vec<CallSource> = callers.read().into_iter().map(|calls| calls.source).collect();
        assert_eq!(sources.len(), CALLERS_MAX);
        assert!(sources.contains(&CallSource::Workload(id(9999))) && sources.contains(&CallSource::Workload(id(0))));
        assert!(!sources.contains(&CallSource::Workload(id(1))));
    }
}
