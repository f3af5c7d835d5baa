//! Notices the pods that have ended, so that work that they had accepted with 202 is repeated at once.
//!
//! Each gateway reports the ends that it sees, since the one that made an attempt may have restarted.
//! A pod that it has never seen may be new, since its view may lag behind that of its peers. So such
//! a pod is reported only if it already had work when the gateway started.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::view::{Function, View};
use slimfaas_store::state::queue::function::FunctionQueue;

/// The last known state of the functions that have a queue.
pub(super) struct PodEndTracker {
    /// Start of this gateway, in Unix milliseconds.
    started_ms: u64,
    known: BTreeMap<FunctionId, Arc<Function>>,
    /// The instances that [`Self::take_missing`] has returned, and that are still missing.
    missing: BTreeMap<FunctionId, BTreeSet<u64>>,
}

impl PodEndTracker {
    pub(super) fn new(started_ms: u64) -> Self {
        Self {
            started_ms,
            known: BTreeMap::new(),
            missing: BTreeMap::new(),
        }
    }

    /// Records the pods of a function. Returns the instances that have ended since the last call.
    pub(super) fn observe(&mut self, function: &Arc<Function>) -> Vec<Pod> {
        let Some(former) = self.known.insert(function.id.clone(), Arc::clone(function)) else {
            return Vec::new();
        };
        // Most calls follow a change of the queue.
        if Arc::ptr_eq(&former, function) {
            return Vec::new();
        }

        let pods = former.pods.iter();
        pods.filter(|pod| pod.find_end(&function.pods).is_some())
            .cloned()
            .collect()
    }

    /// Returns the instances that have owed a report since before this gateway started, and are not
    /// in its view. Each is returned once.
    pub(super) fn take_missing(&mut self, view: &View, queue: &FunctionQueue) -> Vec<u64> {
        let mut missing = BTreeSet::new();
        for (&instance, awaited) in &queue.awaited_pods {
            if awaited.since_ms < self.started_ms && is_missing(view, &queue.id, instance) {
                missing.insert(instance);
            }
        }

        let former = self.missing.remove(&queue.id).unwrap_or_default();
        let new = missing.difference(&former).copied().collect();
        if !missing.is_empty() {
            self.missing.insert(queue.id.clone(), missing);
        }
        new
    }

    pub(super) fn forget(&mut self, id: &FunctionId) {
        self.known.remove(id);
        self.missing.remove(id);
    }
}

/// Returns whether the view has all pods of a function, and none of them is this instance.
pub(super) fn is_missing(view: &View, id: &FunctionId, instance: u64) -> bool {
    let Some(function) = view.function(id) else {
        return false;
    };
    view.listing().covers(&id.namespace)
        && function.pods.iter().all(|pod| pod.instance.id != instance)
}

#[cfg(test)]
mod tests {
    use slimfaas_registry::listing::Listing;
    use slimfaas_registry::pod::{PodInstance, PodState};
    use slimfaas_registry::{FunctionReport, Registry};
    use slimfaas_store::state::queue::function::AwaitedPod;

    use super::*;

    #[test]
    fn only_a_pod_that_had_work_before_the_start_is_missing_from_a_complete_view() {
        let id = FunctionId::new("demo", "f");
        let mut queue = FunctionQueue {
            id: id.clone(),
            ..FunctionQueue::default()
        };
        for (instance, since_ms) in [(1, 999), (2, 999), (3, 1000)] {
            let reports = 1;
            queue
                .awaited_pods
                .insert(instance, AwaitedPod { reports, since_ms });
        }
        let registry = Registry::new("demo");
        let mut tracker = PodEndTracker::new(1000);
        let mut take_missing = || tracker.take_missing(&registry.view(), &queue);
        assert!(take_missing().is_empty(), "the function is unknown");

        registry.set_listing(Listing::Nothing);
        registry.put(FunctionReport {
            pods: vec![Pod {
                name: "f-0".into(),
                url: None,
                direct_url: None,
                instance: PodInstance {
                    id: 1,
                    last_exit: None,
                    since_ms: None,
                },
                state: PodState::Terminating,
                message: None,
            }],
            ..FunctionReport::deployment(id)
        });
        assert!(take_missing().is_empty(), "the list is incomplete");

        registry.set_listing(Listing::COMPLETE);
        assert_eq!(take_missing(), [2]);
        assert!(take_missing().is_empty(), "it was returned before");
    }
}
