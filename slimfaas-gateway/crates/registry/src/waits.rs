//! Records which workloads wait for which, because a gateway holds their connections.
//!
//! A wait is renewed while it lasts, and then expires. It thus outlives a refused connection, so
//! that every workload in a cycle of waits is refused, on whichever gateway it waits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::codec::record;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::Tick;
use tokio::sync::Notify;

/// Maximum interval at which a wait must be renewed.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a wait counts after its last renewal.
const WAIT_TTL: Duration = Duration::from_secs(3);

/// Maximum size of a [`RecentWorkloads`].
const WORKLOADS_MAX: usize = 32;

/// Maximum number of waits in one message to the peers. Others follow when they are renewed.
const UNSENT_MAX: usize = 256;

record! {
    /// A connection or request of a function or a Job, which a gateway holds or relays.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct WorkloadWait {
        /// The function or Job whose pod waits.
        pub caller: FunctionId,
        /// The called function.
        pub target: FunctionId,
        /// The calling pod is not ready yet, so its start may depend on the answer.
        pub blocks_start: bool,
    }
}

/// The workloads that one function has called or was called by, each with the time of the last call.
#[derive(Default)]
pub struct RecentWorkloads(Mutex<BTreeMap<FunctionId, Tick>>);

impl RecentWorkloads {
    /// Notes a call. If there are too many workloads, the namespace with the most loses the one with
    /// the oldest call, so that a tenant cannot displace the callers of another.
    pub fn note(&self, id: &FunctionId, at: Tick) {
        let mut noted = self.0.lock();
        let latest = noted.entry(id.clone()).or_insert(at);
        *latest = at.max(*latest);
        if noted.len() <= WORKLOADS_MAX {
            return;
        }

        let mut counts = BTreeMap::<&str, usize>::new();
        for id in noted.keys() {
            *counts.entry(&id.namespace).or_default() += 1;
        }
        let (evicted, _) = noted
            .iter()
            .max_by_key(|(id, at)| (counts[&*id.namespace], Reverse(**at)))
            .expect("there are too many workloads");
        let evicted = evicted.clone();
        noted.remove(&evicted);
    }

    /// Returns the workloads whose wait has not expired.
    pub fn current(&self, now: Tick) -> Vec<FunctionId> {
        let noted = self.0.lock();
        let recent = noted.iter().filter(|(_, at)| at.until(now) < WAIT_TTL);
        recent.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the time of a workload's last call, if it is noted.
    pub fn last_call(&self, id: &FunctionId) -> Option<Tick> {
        self.0.lock().get(id).copied()
    }

    /// Returns each workload with the time of its last call.
    pub fn with_times(&self) -> BTreeMap<FunctionId, Tick> {
        self.0.lock().clone()
    }

    /// Returns the workloads of the latest waits, including those that have expired.
    pub fn latest(&self) -> Vec<FunctionId> {
        self.0.lock().keys().cloned().collect()
    }
}

/// The waits at this gateway that its peers have yet to learn of.
#[derive(Default)]
pub struct UnsentWaits {
    waits: Mutex<BTreeSet<WorkloadWait>>,
    added: Notify,
}

impl UnsentWaits {
    /// Adds a wait, unless its namespace has as many in the next message as that has room left.
    pub fn push(&self, wait: WorkloadWait) {
        let mut waits = self.waits.lock();
        if waits.contains(&wait) {
            return;
        }

        let of_namespace = waits
            .iter()
            .filter(|other| other.caller.namespace == wait.caller.namespace);
        if waits.len() + of_namespace.count() < UNSENT_MAX {
            waits.insert(wait);
            self.added.notify_one();
        }
    }

    /// Removes and returns all waits, once one has been added. Cancel safe.
    pub async fn take(&self) -> BTreeSet<WorkloadWait> {
        self.added.notified().await;
        std::mem::take(&mut self.waits.lock())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn id(number: usize) -> FunctionId {
        FunctionId::new("shop", &number.to_string())
    }

    #[test]
    fn waits_expire_and_the_oldest_is_evicted() {
        let recent = RecentWorkloads::default();
        for number in 0..=WORKLOADS_MAX {
            recent.note(&id(number), Tick(number as u64));
        }

        let now = Tick(100);
        assert_eq!(recent.current(now).len(), WORKLOADS_MAX);
        assert!(!recent.current(now).contains(&id(0)));
        assert!(recent.current(now + WAIT_TTL).is_empty());
        assert_eq!(recent.latest(), recent.current(now));
    }

    #[test]
    fn a_namespace_with_many_callers_displaces_only_its_own() {
        let recent = RecentWorkloads::default();
        let migration = FunctionId::new("other", "migration");
        recent.note(&migration, Tick(1));
        for number in 0..10 * WORKLOADS_MAX {
            recent.note(&id(number), Tick(2 + number as u64));
        }

        assert_eq!(recent.latest().len(), WORKLOADS_MAX);
        assert!(recent.latest().contains(&migration));
    }

    #[test]
    fn one_namespace_gets_half_of_a_message() {
        let unsent = UnsentWaits::default();
        for number in 0..=UNSENT_MAX {
            unsent.push(WorkloadWait {
                caller: id(number),
                target: id(0),
                blocks_start: true,
            });
        }

        assert_eq!(unsent.take().now_or_never().unwrap().len(), UNSENT_MAX / 2);
        assert!(unsent.take().now_or_never().is_none());
    }
}
