//! Chooses the pods whose grace period changes when a workload goes to sleep. Pure.
//!
//! A scale-down gives pods the grace period of their template, and nothing can extend that
//! afterwards. So the gateway first deletes them with another one, and then scales.
//!
//! Until the controllers have seen the scale-down, they replace the deleted pods. A replacement
//! must not get to work: a program can miss SIGTERM while it starts, take a job, and be killed. So
//! every gateway aborts such a pod as soon as it appears, and a wake waits for the controllers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::WorkloadKind;

/// The shortest grace period with which the API server still waits for the kubelet.
const GRACE_SECONDS_MIN: u32 = 1;

/// Maximum time after a scale-down in which the controllers are expected to see it, in seconds.
const SETTLE_SECONDS_MAX: u64 = 30;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodDeletion {
    pub(crate) uid: Uid,
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
    pub(crate) grace_seconds: u32,
}

impl PodDeletion {
    /// Deletes a pod before it gets to work.
    pub(super) fn abort(pod: &PodFacts) -> Self {
        Self::of(pod, GRACE_SECONDS_MIN)
    }

    fn of(pod: &PodFacts, grace_seconds: u32) -> Self {
        Self {
            uid: Uid::clone(&pod.uid),
            namespace: Arc::clone(&pod.namespace),
            name: Arc::clone(&pod.name),
            grace_seconds,
        }
    }
}

/// Returns whether [`plan_drain`] would spare a pod that a StatefulSet removes, because one of the
/// `kept` lowest ordinals is not running. Draining that pod instead could leave none that works.
pub(crate) fn would_miss_pod<'a>(
    pods: impl Iterator<Item = &'a PodFacts>,
    workload: &Workload,
    kept: u32,
) -> bool {
    if !KindInfo::of(workload.kind).has_stable_pods {
        return false;
    }

    // A custom kind may skip ordinals. While all its pods run, the lowest ones stay in any case.
    let pods: Vec<&PodFacts> = pods.collect();
    let are_all_running = pods.len() == workload.replicas_requested as usize
        && pods.iter().all(|pod| pod.stage == Stage::Running);
    if are_all_running && workload.kind != WorkloadKind::StatefulSet {
        return false;
    }

    let kept_names: BTreeSet<Arc<str>> = workload.pod_names().take(kept as usize).collect();
    let (staying, leaving): (Vec<&PodFacts>, Vec<&PodFacts>) = pods
        .into_iter()
        .filter(|pod| pod.stage == Stage::Running)
        .partition(|pod| kept_names.contains(&pod.name));
    staying.len() < kept_names.len() && !leaving.is_empty()
}

/// Returns the deletions that must precede a scale-down to `kept` replicas.
pub(crate) fn plan_drain<'a>(
    pods: impl Iterator<Item = &'a PodFacts>,
    kept: u32,
    drain_time: Duration,
) -> Vec<PodDeletion> {
    let grace_seconds = u32::try_from(drain_time.as_secs()).unwrap_or(u32::MAX);

    // A StatefulSet keeps its lowest ordinals. A ReplicaSet removes the replacements first.
    let mut running: Vec<_> = pods.filter(|pod| pod.stage == Stage::Running).collect();
    running.sort_by_key(|&pod| (pod.name.len(), &pod.name));

    running
        .into_iter()
        .skip(kept as usize)
        .filter(|pod| pod.grace_seconds != i64::from(grace_seconds))
        .map(|pod| PodDeletion::of(pod, grace_seconds))
        .collect()
}

/// Deletes a pod that has not started and is not meant to run, with the shortest grace period. The
/// kubelet does not shorten a grace period that has begun, so this cannot wait for the ReplicaSet.
/// `now` is in Unix seconds.
pub(crate) fn plan_abort(pod: &PodFacts, workload: &Workload, now: i64) -> Option<PodDeletion> {
    let is_due = match pod.stage {
        Stage::Ended => false,
        Stage::Terminating => pod.grace_seconds > i64::from(GRACE_SECONDS_MIN),
        // A later pod belongs to a wake that this gateway's watch has yet to show.
        _ => has_just_stopped(workload, now),
    };
    if pod.has_started || !is_due {
        return None;
    }
    Some(PodDeletion::abort(pod))
}

/// Returns whether the controller has yet to see a recent scale-down at `now`, in Unix seconds. It
/// could then still stop the pods of a wake, without their drain time.
pub(crate) fn is_settling(workload: &Workload, now: i64) -> bool {
    let Some(sleep) = workload.record.as_ref().and_then(|record| record.sleep) else {
        return false;
    };

    // The record precedes the scale-down, so with its generation the watch is behind too.
    let is_unseen = workload.rollout.is_none() || workload.generation == sleep.generation;
    has_just_stopped(workload, now) && is_unseen
}

fn has_just_stopped(workload: &Workload, now: i64) -> bool {
    let sleep = workload.record.as_ref().and_then(|record| record.sleep);
    let is_recent = sleep.is_some_and(|sleep| now.abs_diff(sleep.since) < SETTLE_SECONDS_MAX);
    workload.replicas_requested == 0 && is_recent
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_config::workload_kinds;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_kube_objects::workload::record::ObjectRecord;

    use super::*;

    /// Returns a running pod with a grace period of 30 s, which may be deleted at an age.
    fn pod(name: &str, deleted_at: Option<u32>) -> PodFacts {
        let deadline = deleted_at.map(|age| format!("2026-01-01T00:00:{}Z", age + 30));
        let object = json!({
            "metadata": {
                "uid": name, "namespace": "shop", "name": name,
                "creationTimestamp": "2026-01-01T00:00:00Z", "deletionTimestamp": deadline,
            },
            "spec": {
                "nodeName": "n", "terminationGracePeriodSeconds": 30,
                "containers": [{"name": "main"}],
            },
            "status": {"containerStatuses": [{"name": "main", "state": {"running": {}}}]},
        });
        PodFacts::of(&decoded(&object)).unwrap()
    }

    #[test]
    fn replaces_the_grace_period_of_the_pods_that_go() {
        let pods = [pod("w-10", None), pod("w-9", None), pod("w-11", Some(20))];

        for (kept, seconds, expected) in [
            (0, 60, "w-9 w-10"),
            (1, 60, "w-10"),
            (0, 30, ""),
            (1, 5, "w-10"),
        ] {
            let deletions = plan_drain(pods.iter(), kept, Duration::from_secs(seconds));
            let names: Vec<_> = deletions.iter().map(|pod| &*pod.name).collect();
            assert_eq!(names.join(" "), expected);
        }
    }

    #[test]
    fn a_drain_misses_a_pod_of_a_stateful_set_if_a_lower_one_is_not_running() {
        let mut set = stopped(1, 1);
        set.kind = WorkloadKind::StatefulSet;
        set.replicas_requested = 2;
        let first = pod("w-0", None);
        let terminating = pod("w-0", Some(5));
        let second = pod("w-1", None);

        for (pods, kept, expected) in [
            (vec![&first, &second], 1, false),
            (vec![&terminating, &second], 1, true),
            (vec![&second], 1, true),
            (vec![&terminating, &second], 0, false),
            (vec![&terminating], 1, false),
        ] {
            assert_eq!(would_miss_pod(pods.into_iter(), &set, kept), expected);
        }

        set.kind = WorkloadKind::Deployment;
        assert!(!would_miss_pod([&second].into_iter(), &set, 1));
    }

    #[test]
    fn a_drain_misses_a_pod_of_a_custom_stateful_set_too() {
        let row = json!([{
            "group": "apps.kruise.io", "version": "v1beta1",
            "kind": "StatefulSet", "resource": "statefulsets",
        }]);
        let mut kinds = workload_kinds::parse(&row.to_string()).unwrap();
        let mut set = stopped(1, 1);
        set.kind = kinds.remove(0).leak();
        set.replicas_requested = 2;
        let first = pod("w-0", None);
        let terminating = pod("w-0", Some(5));
        let second = pod("w-1", None);
        let third = pod("w-2", None);

        for (case, pods, expected) in [
            ("a terminating pod", vec![&terminating, &second], true),
            ("a missing pod", vec![&second], true),
            ("only the pod that stays", vec![&first], false),
            ("a reserved ordinal", vec![&second, &third], false),
        ] {
            let misses = would_miss_pod(pods.into_iter(), &set, 1);
            assert_eq!(misses, expected, "{case}");
        }
    }

    #[test]
    fn aborts_only_an_unwanted_pod_that_has_not_started() {
        let running = pod("w", None);
        let draining = pod("w", Some(5));
        let asleep = stopped(2, 2);
        let mut woken = stopped(3, 3);
        woken.replicas_requested = 1;
        assert_eq!(plan_abort(&running, &asleep, 101), None);
        assert_eq!(plan_abort(&draining, &asleep, 101), None);

        let new = PodFacts {
            has_started: false,
            stage: Stage::Scheduled,
            ..running
        };
        assert_eq!(plan_abort(&new, &asleep, 101).unwrap().grace_seconds, 1);
        assert_eq!(plan_abort(&new, &woken, 101), None);
        assert_eq!(plan_abort(&new, &asleep, 200), None, "the watch may lag");

        let deleted = PodFacts {
            has_started: false,
            ..draining
        };
        assert_eq!(plan_abort(&deleted, &woken, 101).unwrap().grace_seconds, 1);
    }

    /// Returns a Deployment whose sleep was recorded at second 100 and generation 1.
    fn stopped(generation: i64, observed: i64) -> Workload {
        let record = json!({
            "gateway": "slimfaas", "uid": "w",
            "sleep": {"from": 1, "to": 0, "since": 100, "generation": 1},
        });
        let object = json!({
            "metadata": {
                "uid": "w", "namespace": "shop", "name": "w", "generation": generation,
            },
            "spec": {"replicas": 0, "selector": {}, "template": {}},
            "status": {"observedGeneration": observed},
        });
        Workload {
            record: ObjectRecord::parse("deployment.web", &record.to_string()),
            ..Workload::of_deployment(decoded(&object)).unwrap()
        }
    }

    #[test]
    fn a_wake_waits_for_the_controller_for_a_limited_time() {
        assert!(is_settling(&stopped(1, 1), 101));
        assert!(is_settling(&stopped(2, 1), 101));

        assert!(!is_settling(&stopped(2, 2), 101));
        assert!(!is_settling(&stopped(2, 1), 130));
    }
}
