//! Divides memory, connections and CPU time equally among the namespaces that have triggers, and the
//! part of each namespace among its functions.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::shared_permits::{PermitHolder, SharedPermits};

use crate::triggers::eval::WORK_MAX;
use crate::triggers::samples::STORED_BYTES_MAX;

/// Maximum bytes of all samples, which applies where the process has no memory limit.
const SAMPLE_BYTES_MAX: usize = 64 << 20;

/// Bytes of sample memory for which one more concurrent scrape is allowed.
const BYTES_PER_REQUEST: usize = 64 << 10;

/// Bounds of the concurrent scrapes of all functions.
const REQUESTS_MIN: usize = 16;
const REQUESTS_MAX: usize = 128;

/// Work of one evaluation of all functions together.
const TOTAL_WORK_MAX: usize = 4 * WORK_MAX;

/// Maximum concurrent scrapes of one function.
const REQUESTS_PER_FUNCTION: usize = 8;

/// Work that all functions together may do in a millisecond, which is a fraction of a CPU.
const WORK_PER_MILLISECOND: usize = 64 << 10;

/// Unused time that later work may catch up on.
const BURST: Duration = Duration::from_millis(50);

/// The resources of all triggers.
pub(super) struct TriggerBudget {
    /// Permits for concurrent scrapes.
    requests: Arc<SharedPermits>,
    requests_max: usize,
    sample_bytes: usize,
    namespaces: Mutex<BTreeMap<Arc<str>, Weak<PermitHolder>>>,
    /// The instant up to which work has been granted.
    busy_until: Mutex<Instant>,
}

/// Counts a function in the part of its namespace until it is dropped. It has the namespace's permits
/// for concurrent scrapes, since each function may have one however small its part is.
pub(super) struct TriggerMember(Arc<PermitHolder>);

/// The resources of one function for one round of scrapes and its evaluation.
#[derive(Clone, Copy)]
pub(super) struct TriggerShare<'a> {
    /// Permits for the concurrent scrapes of the function's namespace.
    pub(super) namespace_requests: &'a PermitHolder,
    /// Bytes of stored samples. Responses in flight may take as much again.
    pub(super) sample_bytes: usize,
    /// Number of concurrent scrapes.
    pub(super) requests: usize,
    /// Work of the evaluation, during which the triggers of other functions wait.
    pub(super) work: usize,
}

impl TriggerBudget {
    pub(super) fn new(sample_bytes: usize) -> Self {
        let requests_max = (sample_bytes / BYTES_PER_REQUEST).clamp(REQUESTS_MIN, REQUESTS_MAX);
        Self {
            requests: SharedPermits::new(requests_max),
            requests_max,
            sample_bytes: sample_bytes.min(SAMPLE_BYTES_MAX),
            namespaces: Mutex::default(),
            busy_until: Mutex::new(clock::now()),
        }
    }

    /// Adds a function of `namespace` to those that divide the budget.
    pub(super) fn join(&self, namespace: &Arc<str>) -> TriggerMember {
        let mut namespaces = self.namespaces.lock();
        if let Some(requests) = namespaces.get(namespace).and_then(Weak::upgrade) {
            return TriggerMember(requests);
        }

        let requests = Arc::new(self.requests.holder());
        namespaces.insert(Arc::clone(namespace), Arc::downgrade(&requests));
        TriggerMember(requests)
    }

    pub(super) fn share<'a>(&self, member: &'a TriggerMember) -> TriggerShare<'a> {
        let mut namespaces = self.namespaces.lock();
        namespaces.retain(|_, members| members.strong_count() > 0);

        let parts = namespaces.len() * Arc::strong_count(&member.0);
        TriggerShare {
            namespace_requests: &member.0,
            sample_bytes: (self.sample_bytes / parts).min(STORED_BYTES_MAX),
            requests: (self.requests_max / parts).clamp(1, REQUESTS_PER_FUNCTION),
            work: (TOTAL_WORK_MAX / parts).min(WORK_MAX),
        }
    }

    /// Delays the caller for `work` that it has done. Callers are served round-robin, a millisecond
    /// at a time, so cheap work does not queue behind expensive work.
    pub(super) async fn throttle(&self, mut work: usize) {
        while work > 0 {
            let slice = work.min(WORK_PER_MILLISECOND);
            work -= slice;
            tokio::time::sleep_until(self.reserve(slice)).await;
        }
    }

    fn reserve(&self, work: usize) -> Instant {
        let mut busy_until = self.busy_until.lock();
        let start = (*busy_until).max(clock::now() - BURST);
        *busy_until = start + Duration::from_micros((1000 * work / WORK_PER_MILLISECOND) as u64);
        *busy_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the delay for work of `millis`, in milliseconds.
    async fn delay(budget: &TriggerBudget, millis: usize) -> u128 {
        let began = clock::now();
        budget.throttle(millis * WORK_PER_MILLISECOND).await;
        (clock::now() - began).as_millis()
    }

    #[tokio::test]
    async fn the_functions_of_one_namespace_do_not_shrink_the_part_of_another() {
        let budget = TriggerBudget::new(1 << 20);
        let shop = budget.join(&"shop".into());
        let blog: Vec<_> = (0..512).map(|_| budget.join(&"blog".into())).collect();

        assert_eq!(budget.share(&shop).sample_bytes, 512 << 10);
        let flooded = budget.share(&blog[0]);
        assert_eq!(flooded.sample_bytes, 1 << 10);
        let hanging: Vec<_> =
            std::iter::from_fn(|| flooded.namespace_requests.try_acquire()).collect();
        assert!(hanging.len() < budget.requests_max);
        drop(hanging);

        drop(blog);
        assert_eq!(budget.share(&shop).sample_bytes, 1 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn expensive_work_is_throttled_without_delaying_cheap_work() {
        let budget = TriggerBudget::new(1 << 20);

        let (first, second, cheap) = tokio::join!(
            delay(&budget, 1000),
            delay(&budget, 1000),
            delay(&budget, 1)
        );

        assert!(first.max(second) >= 2000, "{first} {second}");
        assert!(cheap < 10, "{cheap}");
    }
}
