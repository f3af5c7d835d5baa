//! Combines the failures of a workload, its pods and their Events into one explanation.

use std::collections::BTreeMap;

use slimfaas_kube_objects::failure::StartEvents;
use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;

use super::pods::PodIndex;
use super::tracked_pod::{PortUse, TrackedPod};
use super::workloads::{TrackedWorkload, WorkloadIndex};

/// Time for which an eviction explains a missing replica, in seconds. Evicted pods may remain for
/// days.
const EVICTION_SECONDS: i64 = 60;

/// Number of pods rejected in a row from which their replacements are expected to be rejected too.
const REJECTIONS_BROKEN: u32 = 3;

/// The latest pod of a workload that a kubelet evicted or rejected. StatefulSets delete such pods
/// at once.
struct Eviction {
    failure: StartFailure,
    /// Time of the eviction, in Unix seconds.
    at: i64,
    /// Number of evictions in close succession.
    count: u32,
}

/// The evidence of failed starts that the status of workloads and pods does not keep.
#[derive(Default)]
pub(crate) struct FailureHistory {
    pub(crate) events: StartEvents,
    /// The latest eviction by workload.
    evictions: BTreeMap<Uid, Eviction>,
}

impl FailureHistory {
    /// Remembers the eviction of a pod, if this update is the first to show it.
    pub(super) fn note_eviction(
        &mut self,
        workloads: &WorkloadIndex,
        pods: &PodIndex,
        pod: &PodFacts,
    ) {
        let (Some(evicted_at), Some(failure)) = (pod.evicted_at, pod.failure.as_deref()) else {
            return;
        };
        let stored_pod = pods.get(&pod.uid);
        let is_already_noted = stored_pod.is_some_and(|stored| stored.evicted_at.is_some());
        if is_already_noted {
            return;
        }
        let Some(TrackedWorkload { workload, .. }) = workloads.of_owner(&pod.owner) else {
            return;
        };

        let previous_eviction = self.recent_eviction(workload, evicted_at);
        // A list reports evicted pods in any order, and only the latest eviction is kept.
        if previous_eviction.is_some_and(|previous| previous.at > evicted_at) {
            return;
        }
        let count = previous_eviction.map_or(1, |previous| previous.count.saturating_add(1));

        let eviction = Eviction {
            failure: failure.clone(),
            at: evicted_at,
            count,
        };
        self.evictions.insert(Uid::clone(&workload.uid), eviction);
    }

    pub(super) fn remove_workload(&mut self, uid: &Uid) {
        self.evictions.remove(uid);
    }

    fn recent_eviction(&self, workload: &Workload, now: i64) -> Option<&Eviction> {
        self.evictions
            .get(&workload.uid)
            .filter(|last| last.at > now - EVICTION_SECONDS)
    }

    /// Returns why a workload lacks ready replicas at `now`, in Unix seconds.
    pub(super) fn start_failure(
        &self,
        workloads: &WorkloadIndex,
        pods: &PodIndex,
        id: &FunctionId,
        now: i64,
    ) -> Option<StartFailure> {
        let tracked = workloads
            .function(id)
            .or_else(|| workloads.named(id).next())?;
        let workload = &tracked.workload;

        let (ready, unready): (Vec<_>, Vec<_>) = pods
            .of_workload(workload)
            .partition(|pod| serves(tracked, pod));
        let pod_failure = self.worst_failure(&unready);
        if ready.len() >= workload.replicas_requested as usize {
            return pod_failure;
        }

        let current = pod_failure.unwrap_or_else(|| self.explain_missing_pod(workload, &unready));
        let eviction = self
            .recent_eviction(workload, now)
            .map(|eviction| explain_eviction(eviction, &unready));
        match eviction {
            Some(eviction) if eviction.severity > current.severity => Some(eviction),
            _ => Some(current),
        }
    }

    /// Combines the failures of the unready pods that are not terminating.
    fn worst_failure(&self, unready: &[&TrackedPod]) -> Option<StartFailure> {
        let starting = unready
            .iter()
            .filter(|pod| pod.facts.stage != Stage::Terminating);
        StartFailure::worst(starting.map(|pod| Some(self.explain_unready(pod))))
    }

    /// Explains a replica without a pod, in a workload whose only unready pods are `terminating`.
    fn explain_missing_pod(
        &self,
        workload: &Workload,
        terminating: &[&TrackedPod],
    ) -> StartFailure {
        // The controller may be waiting for that pod, or for the quota that it is about to release.
        if let Some(pod) = terminating.first() {
            let message = format!("pod {} is still terminating", pod.facts.name);
            return StartFailure::new(FailureSeverity::Slow, "Terminating", &message);
        }

        let event = self.events.about(&workload.id.namespace, &workload.uid);
        if let Some(failure) = workload.failure.as_ref().or(event) {
            return failure.clone();
        }

        let message = "the workload's controller has not created a pod";
        StartFailure::new(FailureSeverity::Slow, "PodNotCreated", message)
    }

    fn explain_unready(&self, pod: &TrackedPod) -> StartFailure {
        if pod.facts.ready {
            return closed_port(pod);
        }
        self.pod_failure(&pod.facts)
            .unwrap_or_else(|| pod.facts.step.explain())
    }

    /// Returns why the Job with this UID has no running pod: the failure of its current attempt,
    /// else of an ended one.
    pub(crate) fn job_failure(
        &self,
        pods: &PodIndex,
        uid: &str,
        job: &PodOwner,
    ) -> Option<StartFailure> {
        let (ended, current): (Vec<_>, Vec<_>) = pods
            .owned_by(job)
            .partition(|pod| pod.stage == Stage::Ended);

        let failure = if !current.is_empty() {
            let starting = current.iter().filter(|pod| pod.stage != Stage::Terminating);
            StartFailure::worst(starting.map(|pod| self.pod_failure(pod)))
        } else if let Some(last_created_at) = ended.iter().map(|pod| pod.created_at).max() {
            // A denial that is older than a pod has been overcome.
            let denial = self
                .events
                .about_after(&job.namespace, uid, last_created_at);
            denial
                .or_else(|| ended.iter().find_map(|pod| pod.failure.as_deref()))
                .cloned()
        } else {
            self.events.about(&job.namespace, uid).cloned()
        };
        failure.filter(|failure| failure.severity > FailureSeverity::Slow)
    }

    /// Returns why a pod is not ready, or `None` if neither its status nor its latest Event says.
    fn pod_failure(&self, pod: &PodFacts) -> Option<StartFailure> {
        let Some(event) = self.events.about(&pod.namespace, &pod.uid) else {
            return pod.failure.as_deref().cloned();
        };

        if event.severity == FailureSeverity::AwaitsNode {
            return match pod.stage {
                Stage::Pending(_) => Some(event.clone()),
                _ => pod.failure.as_deref().cloned(),
            };
        }

        let is_probe_or_hook_event = matches!(&*event.reason, "Unhealthy" | "FailedPostStartHook");
        // An IP proves that the volumes and the sandbox are set up, unless it is the node's IP.
        let may_lack_sandbox =
            pod.ip.is_none() || (pod.host_network && pod.stage == Stage::Scheduled);

        match pod.failure.as_deref() {
            // The status only has the exit code; the Event says why the container was killed.
            Some(failure) if is_probe_or_hook_event => {
                let message = format!("{}; {event}", failure.message);
                Some(StartFailure::new(
                    failure.severity,
                    &failure.reason,
                    &message,
                ))
            }
            Some(failure) => Some(failure.clone()),
            None if is_probe_or_hook_event => Some(event.clone()),
            // Other Events concern volumes or the sandbox, and are outdated once the pod has those.
            None if may_lack_sandbox => Some(event.clone()),
            None => None,
        }
    }
}

fn serves(tracked: &TrackedWorkload, pod: &TrackedPod) -> bool {
    // Only the pods of functions are probed.
    if tracked.parsed.is_none() {
        return pod.facts.ready;
    }

    let is_running_worker = pod.port_use == PortUse::Optional && pod.has_started();
    pod.is_ready() || is_running_worker
}

fn explain_eviction(eviction: &Eviction, unready: &[&TrackedPod]) -> StartFailure {
    // A replacement that a kubelet has accepted, or that waits for another node, may still
    // start.
    let may_start = unready
        .iter()
        .any(|pod| pod.facts.step.is_admitted() || pod.facts.failure.is_some());

    let mut failure = eviction.failure.clone();
    if eviction.count >= REJECTIONS_BROKEN && !may_start {
        failure.severity = FailureSeverity::Broken;
    }
    failure
}

/// Explains a pod that is ready for Kubernetes but not for the gateway, as is any slow pod without
/// a readiness probe.
pub(super) fn closed_port(pod: &TrackedPod) -> StartFailure {
    let port = pod.port;
    let message =
        format!("the pod is Ready, but port {port} accepts no connections; check SlimFaas/Port");
    StartFailure::new(FailureSeverity::Slow, "PortClosed", &message)
}
