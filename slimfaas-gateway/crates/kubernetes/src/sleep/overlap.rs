//! Keeps a new pod from running beside one that a sleep terminates. Pure.
//!
//! A gateway's own start waits for the old pods. Another client's does not, since Kubernetes applies
//! `Recreate` only to a new template. The leader then races the kubelet to take that start back.
//! It can lose that race, so the record notes the start, and the workload is not stopped again.

use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::workload::record::{ObjectRecord, SleepRecord};
use slimfaas_kube_objects::workload::{Workload, writers};
use slimfaas_model::plan::ClaimRisk;

use crate::index::claims::ClaimIndex;
use crate::rollout_rules;

/// Time after a stop in which a start by a GitOps tool counts as its correction of drift, in
/// seconds. It exceeds the usual intervals of those tools; a later start is taken for a release.
const CORRECTION_SECONDS: u64 = 15 * 60;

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

/// Returns the record to write at `now`, in Unix seconds, if its `stop_undone` has to change.
pub(super) fn decide_record<'a>(
    workload: &Workload,
    risk: ClaimRisk,
    pods: impl Iterator<Item = &'a PodFacts>,
    now: i64,
) -> Option<ObjectRecord> {
    let record = workload.record.as_ref()?;
    let stop_undone = match risk {
        ClaimRisk::None if record.stop_undone => false,
        ClaimRisk::Possible if is_stop_undone(workload, record.sleep?, pods, now) => true,
        _ => return None,
    };
    Some(ObjectRecord {
        stop_undone,
        ..record.clone()
    })
}

fn is_stop_undone<'a>(
    workload: &Workload,
    sleep: SleepRecord,
    mut pods: impl Iterator<Item = &'a PodFacts>,
    now: i64,
) -> bool {
    // A call may have cancelled the recorded stop. A stop and a start each raise the generation.
    let was_stopped = workload.generation > sleep.generation.map(|old| old.saturating_add(1));
    if !was_stopped || !is_started_by_other(workload) {
        return false;
    }

    let manager = workload.replicas_manager.as_deref();
    let is_correction = manager.and_then(writers::tool_of_manager).is_some()
        && now.abs_diff(sleep.since) < CORRECTION_SECONDS;
    is_correction || pods.any(|pod| pod.stage == Stage::Terminating)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;
    use crate::rollout_rules::tests::deployment;

    const ARGO_CD: Option<&str> = Some("argocd-controller");

    /// Returns a Deployment that was stopped with `v1` at second 0, and then started by `manager`.
    fn restarted(manager: Option<&str>, image: &str) -> Workload {
        let record = json!({
            "gateway": "slimfaas", "uid": "u", "template": {"ready": deployment("v1", 1).template},
            "sleep": {"from": 1, "to": 0, "since": 0, "generation": 3},
        });
        Workload {
            record: ObjectRecord::parse("deployment.web", &record.to_string()),
            replicas_manager: manager.map(Into::into),
            ..deployment(image, 1)
        }
    }

    fn decide(workload: &Workload, risk: ClaimRisk, old_pod: Stage, now: i64) -> Option<bool> {
        let object = json!({
            "metadata": {"uid": "p", "namespace": "shop", "name": "p"},
            "spec": {"nodeName": "n", "containers": [{"name": "main"}]},
            "status": {},
        });
        let mut pod = PodFacts::of(&decoded(&object)).unwrap();
        pod.stage = old_pod;
        decide_record(workload, risk, [&pod].into_iter(), now).map(|record| record.stop_undone)
    }

    #[test]
    fn a_stop_is_undone_by_a_correction_of_drift_or_a_start_over_an_old_pod() {
        for (manager, image, old_pod, now, expected) in [
            (ARGO_CD, "v1", Stage::Ended, 899, Some(true)),
            (ARGO_CD, "v1", Stage::Ended, 900, None),
            (ARGO_CD, "v2", Stage::Ended, 5, None),
            (Some("kubectl"), "v1", Stage::Terminating, 5, Some(true)),
            (Some("kubectl"), "v1", Stage::Ended, 5, None),
            (None, "v1", Stage::Terminating, 5, None),
        ] {
            let workload = restarted(manager, image);
            let found = decide(&workload, ClaimRisk::Possible, old_pod.clone(), now);
            assert_eq!(found, expected, "{manager:?} {image} {old_pod:?} {now}");
        }
    }

    #[test]
    fn a_cancelled_stop_is_not_undone() {
        let mut workload = restarted(ARGO_CD, "v1");
        for generation in [3, 4] {
            workload.generation = Some(generation);
            assert_eq!(
                decide(&workload, ClaimRisk::Possible, Stage::Running, 100),
                None
            );
        }
    }

    #[test]
    fn an_undone_stop_is_remembered_until_the_risk_ends() {
        let mut workload = restarted(ARGO_CD, "v1");
        assert_eq!(decide(&workload, ClaimRisk::None, Stage::Ended, 5), None);

        workload.record.as_mut().unwrap().stop_undone = true;
        for (risk, expected) in [(ClaimRisk::Provoked, None), (ClaimRisk::None, Some(false))] {
            assert_eq!(decide(&workload, risk, Stage::Ended, 9000), expected);
        }
    }
}
