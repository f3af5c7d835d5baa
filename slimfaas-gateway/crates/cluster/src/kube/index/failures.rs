//! Combines the failures of a workload, its pods and their Events into one explanation.

use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;

use super::{Index, TrackedPod};
use crate::kube::pod::{PodFacts, PodOwner, Stage};

/// Time for which an eviction explains a missing replica, in seconds. Evicted pods may remain for days.
const EVICTION_SECONDS: i64 = 60;

impl Index {
    /// Returns why a workload lacks ready replicas at `now`, in Unix seconds.
    pub(crate) fn start_failure(&self, id: &FunctionId, now: i64) -> Option<StartFailure> {
        let tracked = self.chosen(id).or_else(|| self.workloads.get(self.by_id.get(id)?.first()?))?;
        let workload = &tracked.workload;
        // Only the pods of functions are probed.
        let serves = |pod: &&TrackedPod| if tracked.parsed.is_some() { pod.is_ready() } else { pod.facts.ready };
        let (ready, unready): (Vec<_>, Vec<_>) = self.pods_of(workload).partition(serves);
        let is_short = ready.len() < workload.replicas_requested as usize;
        // A controller may be waiting for an unready pod, and a terminating one is about to release its quota.
        let current = if unready.is_empty() {
            workload.failure.as_ref().or_else(|| self.events.about(&workload.uid)).filter(|_| is_short).cloned()
        } else {
            let starting = unready.into_iter().filter(|pod| pod.facts.stage != Stage::Terminating);
            let explain =
                |pod: &TrackedPod| pod.facts.ready.then(|| closed_port(pod)).or_else(|| self.pod_failure(&pod.facts));
            StartFailure::worst(starting.map(explain))
        };
        let owner = workload.as_owner();
        let evicted = self.owned_by(&owner).find(|pod| is_short && pod.evicted_at > Some(now - EVICTION_SECONDS));
        let eviction = evicted.and_then(|pod| pod.failure.clone());
        eviction.into_iter().chain(current).max_by_key(|failure| failure.severity)
    }

    /// Returns why the Job with this UID has no running pod: the failure of its current attempt, else of an ended one.
    pub(crate) fn job_failure(&self, uid: &str, job: &PodOwner) -> Option<StartFailure> {
        let (ended, current): (Vec<_>, Vec<_>) = self.owned_by(job).partition(|pod| pod.stage == Stage::Ended);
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
        let Some(event) = self.events.about(&pod.uid) else { return pod.failure.clone() };
        let kills_container = matches!(&*event.reason, "Unhealthy" | "FailedPostStartHook");
        match &pod.failure {
            // The status only has the exit code.
            Some(failure) if kills_container => {
                Some(StartFailure::new(failure.severity, &failure.reason, &format!("{}; {event}", failure.message)))
            }
            Some(failure) => Some(failure.clone()),
            // A pod with an IP has its volumes and its sandbox.
            None => (kills_container || pod.ip.is_none() || (pod.host_network && pod.stage == Stage::Scheduled))
                .then(|| event.clone()),
        }
    }
}

/// Explains a pod that is ready for Kubernetes but not for the gateway, as is any slow pod without a readiness probe.
fn closed_port(pod: &TrackedPod) -> StartFailure {
    let port = pod.port.number;
    let message = format!("the pod is Ready, but port {port} accepts no connections; check SlimFaas/Port");
    StartFailure::new(FailureSeverity::Slow, "PortClosed", &message)
}
