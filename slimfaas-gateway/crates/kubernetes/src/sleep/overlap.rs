//! Keeps a new pod from running beside one that a sleep terminates. Pure.
//!
//! A gateway's own start waits for the old pods. Another client's does not, since Kubernetes applies
//! `Recreate` only to a new template. The leader then races the kubelet to take that start back.
//! It can lose that race, so a workload with a claim for one pod stops only with its owner's consent.

use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::workload::Workload;

use crate::index::claims::ClaimIndex;
use crate::rollout_rules;

/// The owner's tolerance of new pods while old ones terminate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overlap {
    Allowed,
    Excluded,
}

impl Overlap {
    pub(crate) fn of(workload: &Workload, claims: &ClaimIndex) -> Self {
        if claims.excludes_overlap(workload) {
            Self::Excluded
        } else {
            Self::Allowed
        }
    }
}

/// Returns whether an old pod still runs, and no new one does yet.
pub(super) fn is_imminent<'a>(pods: impl IntoIterator<Item = &'a PodFacts>) -> bool {
    let mut started = pods
        .into_iter()
        .filter(|pod| pod.has_started && pod.stage != Stage::Ended)
        .peekable();
    started.peek().is_some() && started.all(|pod| pod.stage == Stage::Terminating)
}

/// Returns whether a workload was started during its stop, and can still be stopped again.
pub(super) fn is_started_early<'a>(
    workload: &Workload,
    pods: impl IntoIterator<Item = &'a PodFacts>,
) -> bool {
    is_started_by_other(workload) && is_imminent(pods)
}

fn is_started_by_other(workload: &Workload) -> bool {
    let sleep = workload.record.as_ref().and_then(|record| record.sleep);
    let has_slept = sleep.is_some_and(|sleep| workload.replicas_requested > sleep.to);

    // A new template follows the owner's strategy, and a stop would hide its failure.
    has_slept && rollout_rules::has_been_ready(workload) && workload.replicas_manager.is_some()
}
