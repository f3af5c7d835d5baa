//! Combines the failures of a workload, its pods and their Events into one explanation.

use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;

use super::{Index, TrackedPod};
use crate::Uid;
use crate::pod::{PodFacts, PodOwner, Stage};

/// Time for which an eviction explains a missing replica, in seconds. Evicted pods may remain for
/// days.
const EVICTION_SECONDS: i64 = 60;

/// Number of pods rejected in a row from which their replacements are expected to be rejected too.
const REJECTIONS_BROKEN: u32 = 3;

/// The latest pod of a workload that a kubelet evicted or rejected. StatefulSets delete such pods
/// at once.
pub(super) struct Eviction {
    failure: StartFailure,
    /// Time of the eviction, in Unix seconds.
    at: i64,
    /// Number of evictions in a row that were less than [`EVICTION_SECONDS`] apart.
    count: u32,
}

impl Index {
    /// Remembers the eviction of a pod, if this update is the first to show it.
    pub(super) fn note_eviction(&mut self, pod: &PodFacts) {
        let (Some(at), Some(failure)) = (pod.evicted_at, &pod.failure) else {
            return;
        };
        let Some(workload) = self
            .workload_of(pod)
            .map(|workload| Uid::clone(&workload.uid))
        else {
            return;
        };
        let is_new = self
            .pods
            .get(&pod.uid)
            .is_none_or(|known| known.facts.evicted_at.is_none());
        let last = self
            .evictions
            .get(&workload)
            .filter(|last| last.at > at - EVICTION_SECONDS);
        if is_new && last.is_none_or(|last| last.at <= at) {
            let count = last.map_or(1, |last| last.count.saturating_add(1));
            self.evictions.insert(
                workload,
                Eviction {
                    failure: failure.clone(),
                    at,
                    count,
                },
            );
        }
    }

    /// Returns why a workload lacks ready replicas at `now`, in Unix seconds.
    pub(crate) fn start_failure(&self, id: &FunctionId, now: i64) -> Option<StartFailure> {
        let tracked = self
            .chosen(id)
            .or_else(|| self.workloads.get(self.by_id.get(id)?.first()?))?;
        let workload = &tracked.workload;
        // Only the pods of functions are probed.
        let serves = |pod: &&TrackedPod| {
            if tracked.parsed.is_some() {
                pod.is_ready()
            } else {
                pod.facts.ready
            }
        };
        let (ready, unready): (Vec<_>, Vec<_>) = self.pods_of(workload).partition(serves);
        let is_short = ready.len() < workload.replicas_requested as usize;
        // A controller may be waiting for an unready pod, and a terminating one is about to release
        // its quota.
        let current = if unready.is_empty() {
            workload
                .failure
                .as_ref()
                .or_else(|| self.events.about(&workload.uid))
                .filter(|_| is_short)
                .cloned()
        } else {
            let starting = unready
                .iter()
                .filter(|pod| pod.facts.stage != Stage::Terminating);
            StartFailure::worst(starting.map(|pod| Some(self.explain_unready(pod))))
        };
        let current = current.or_else(|| is_short.then(|| missing_pod(unready.first().copied())));
        let eviction = self
            .evictions
            .get(&workload.uid)
            .filter(|last| is_short && last.at > now - EVICTION_SECONDS);
        let eviction = eviction.map(|last| {
            // A replacement that a kubelet has accepted, or that waits for another node, may still
            // start.
            let may_start = unready
                .iter()
                .any(|pod| pod.facts.step.is_admitted() || pod.facts.failure.is_some());
            let is_broken = last.count >= REJECTIONS_BROKEN && !may_start;
            let severity = if is_broken {
                FailureSeverity::Broken
            } else {
                last.failure.severity
            };
            StartFailure {
                severity,
                ..last.failure.clone()
            }
        });
        eviction
            .into_iter()
            .chain(current)
            .max_by_key(|failure| failure.severity)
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
    pub(crate) fn job_failure(&self, uid: &str, job: &PodOwner) -> Option<StartFailure> {
        let (ended, current): (Vec<_>, Vec<_>) = self
            .owned_by(job)
            .partition(|pod| pod.stage == Stage::Ended);
        let failure = match (ended.is_empty(), current.is_empty()) {
            (true, true) => self.events.about(uid).cloned(),
            (false, true) => ended.iter().find_map(|pod| pod.failure.clone()),
            (_, false) => {
                let starting = current.iter().filter(|pod| pod.stage != Stage::Terminating);
                StartFailure::worst(starting.map(|pod| self.pod_failure(pod)))
            }
        };
        failure.filter(|failure| failure.severity > FailureSeverity::Slow)
    }

    /// Returns why a pod is not ready, from its status and its latest Event.
    pub(crate) fn pod_failure(&self, pod: &PodFacts) -> Option<StartFailure> {
        let Some(event) = self.events.about(&pod.uid) else {
            return pod.failure.clone();
        };
        let kills_container = matches!(&*event.reason, "Unhealthy" | "FailedPostStartHook");
        match &pod.failure {
            // The status only has the exit code.
            Some(failure) if kills_container => Some(StartFailure::new(
                failure.severity,
                &failure.reason,
                &format!("{}; {event}", failure.message),
            )),
            Some(failure) => Some(failure.clone()),
            // A pod with an IP has its volumes and its sandbox.
            None => (kills_container
                || pod.ip.is_none()
                || (pod.host_network && pod.stage == Stage::Scheduled))
                .then(|| event.clone()),
        }
    }
}

/// Explains a replica that has no pod, although its controller reports no error.
fn missing_pod(terminating: Option<&TrackedPod>) -> StartFailure {
    let (reason, message) = match terminating {
        Some(pod) => (
            "Terminating",
            format!("pod {} is still terminating", pod.facts.name),
        ),
        None => (
            "PodNotCreated",
            "the workload's controller has not created a pod".to_owned(),
        ),
    };
    StartFailure::new(FailureSeverity::Slow, reason, &message)
}

/// Explains a pod that is ready for Kubernetes but not for the gateway, as is any slow pod without
/// a readiness probe.
fn closed_port(pod: &TrackedPod) -> StartFailure {
    let port = pod.port.number;
    let message =
        format!("the pod is Ready, but port {port} accepts no connections; check SlimFaas/Port");
    StartFailure::new(FailureSeverity::Slow, "PortClosed", &message)
}
