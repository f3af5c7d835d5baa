//! Finds the frozen pods that do not come back, so that the scaler can replace them.
//!
//! Kubernetes needs most of a minute to notice the loss of a node. A silent agent proves nothing
//! either, since its watchdog thaws all pods. So the gateway probes a pod whose thaw is unconfirmed,
//! and takes it for lost until that probe passes or the thaw is confirmed.

use std::time::Duration;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::pod::ThawStatus;

use super::pods::PodIndex;
use super::replicas::FunctionReplicas;
use super::tracked_pod::ThawCheck;
use super::workloads::WorkloadIndex;

/// Time within which a response or an agent's report usually confirms a thaw.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the probe may fail. It allows for memory that is read from swap space.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Advances the checks of a function's pods, and returns whether one has changed.
/// `thaw_status` looks up a pod by its name.
pub(super) fn check_thaws(
    workloads: &WorkloadIndex,
    pods: &mut PodIndex,
    id: &FunctionId,
    thaw_status: impl Fn(&str) -> ThawStatus,
    now: Tick,
) -> bool {
    let replicas = FunctionReplicas::of(workloads, pods, id);
    let mut changes = Vec::new();
    // A pod whose port has never been open cannot be probed.
    for pod in replicas.iter().filter(|pod| pod.probe.is_some()) {
        let check = next_check(pod.thaw, thaw_status(&pod.facts.name), now);
        if check != pod.thaw {
            changes.push((Uid::clone(&pod.facts.uid), check));
        }
    }

    for (uid, check) in &changes {
        pods.set_thaw_check(uid, *check);
    }
    !changes.is_empty()
}

/// Counts the pods that need a replacement. Without freezing, that is left to Kubernetes.
pub(super) fn lost_pods(pods: &PodIndex, workload: &Workload, spec: &FunctionSpec) -> u32 {
    if spec.freeze_for.is_none() {
        return 0;
    }

    let lost = pods.of_workload(workload).filter(|pod| pod.is_lost());
    u32::try_from(lost.count()).unwrap_or(u32::MAX)
}

fn next_check(check: ThawCheck, status: ThawStatus, now: Tick) -> ThawCheck {
    match (check, status) {
        // A healthy pod may never pass the probe: its check can be slow, or closed to the gateways.
        (_, ThawStatus::Settled) => ThawCheck::Unneeded,
        // The report of a silent agent expires, which does not show that the pod runs.
        (ThawCheck::Failed, _) => ThawCheck::Failed,
        (_, ThawStatus::Unknown) => ThawCheck::Unneeded,
        (ThawCheck::Unneeded, ThawStatus::Unconfirmed(due_at))
            if due_at.until(now) >= CONFIRMATION_TIMEOUT =>
        {
            ThawCheck::Probing { since: now }
        }
        (ThawCheck::Probing { since }, _) if since.until(now) >= PROBE_TIMEOUT => ThawCheck::Failed,
        _ => check,
    }
}
