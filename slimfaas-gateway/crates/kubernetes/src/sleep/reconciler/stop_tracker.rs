//! Finds the operators that do not act on a stop, as CloudNativePG while a Cluster is unhealthy.
//!
//! A wake or a restore waits for the end of an operator's stop, since the operator would take half
//! of one for a failure, and promote a replica. It must not wait for a stop that never happens.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::Stage;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::scaling::operator::Controlled;

use crate::index::Index;

/// Time without a terminating pod after which a stop counts as stalled, in seconds.
const STALL_SECONDS: i64 = 30;

/// Time that an operator gets for a stop whose pods are not known, in seconds. An uninstallation
/// gives up a namespace after 100 seconds.
const UNOBSERVED_STOP_SECONDS: u64 = 60;

/// Returns whether an operator was asked to stop its pods so recently that they may still run.
pub(crate) fn is_recent_stop(workload: &Workload, now: i64) -> bool {
    let Some(resource) = &workload.operator else {
        return false;
    };
    let sleep = workload.record.as_ref().and_then(|record| record.sleep);
    let is_recent = sleep.is_some_and(|sleep| now.abs_diff(sleep.since) < UNOBSERVED_STOP_SECONDS);
    is_recent && resource.row.controls != Controlled::Autoscaler
}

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

    /// Returns whether an operator may still be stopping the pods of a workload or a resource.
    pub(crate) fn is_stopping(&self, workload: &Workload, now: i64) -> bool {
        // Once the workload of a resource is no member, the index may not have it.
        if let Some(resource) = &workload.operator
            && resource.uid == workload.uid
            && resource.row.controls == Controlled::Workload
        {
            return is_recent_stop(workload, now);
        }

        let progressed_at = self.0.get(&workload.uid);
        progressed_at.is_some_and(|at| now - at < STALL_SECONDS)
    }

    pub(crate) fn stalled(&self, now: i64) -> BTreeSet<Uid> {
        self.0
            .iter()
            .filter(|(_, progressed_at)| now - **progressed_at >= STALL_SECONDS)
            .map(|(uid, _)| Uid::clone(uid))
            .collect()
    }
}
