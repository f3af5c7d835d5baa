//! Finds the operators that do not act on a stop, as CloudNativePG while a Cluster is unhealthy.
//!
//! A wake waits for the end of an operator's stop, since the operator would take half of one for a
//! failure, and promote a replica. It must not wait for a stop that never happens.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::Stage;

use crate::index::Index;

/// Time without a terminating pod after which a stop counts as stalled, in seconds.
const STALL_SECONDS: i64 = 30;

/// The time at which each unfinished stop last made progress, by member, in Unix seconds.
#[derive(Default)]
pub(crate) struct StopTracker(BTreeMap<Uid, i64>);

impl StopTracker {
    pub(crate) fn observe(&mut self, index: &Index, now: i64) {
        let former = std::mem::take(&mut self.0);

        for (workload, _) in index.workloads.with_specs() {
            if workload.operator.is_none() || workload.replicas_requested > 0 {
                continue;
            }

            let owner = workload.as_owner();
            let mut pods = index.pods.owned_by(&owner).peekable();
            if pods.peek().is_none() {
                continue;
            }

            let progressed_at = if pods.any(|pod| pod.stage == Stage::Terminating) {
                now
            } else {
                former.get(&workload.uid).copied().unwrap_or(now)
            };
            self.0.insert(Uid::clone(&workload.uid), progressed_at);
        }
    }

    pub(crate) fn stalled(&self, now: i64) -> BTreeSet<Uid> {
        self.0
            .iter()
            .filter(|(_, progressed_at)| now - **progressed_at >= STALL_SECONDS)
            .map(|(uid, _)| Uid::clone(uid))
            .collect()
    }
}
