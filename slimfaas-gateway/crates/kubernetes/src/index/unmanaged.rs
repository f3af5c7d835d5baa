//! Finds the pods in a group's namespace that no gateway can stop, such as those of a DaemonSet.

use std::collections::BTreeSet;
use std::sync::Arc;

use slimfaas_kube_objects::object::{JOB, PodOwner, describe_owner};

use super::pods::PodIndex;
use super::workloads::WorkloadIndex;

/// Maximum number of owners that are named for one namespace.
const OWNERS_MAX: usize = 32;

/// Returns the owners of those pods, each as `Kind name`.
pub(super) fn owners(workloads: &WorkloadIndex, pods: &PodIndex, namespace: &str) -> Arc<[String]> {
    let running: BTreeSet<_> = pods
        .in_namespace(namespace)
        .filter(|pod| pod.can_serve() && !pod.is_ingress)
        .map(|pod| &pod.owner)
        .collect();

    running
        .into_iter()
        .filter(|owner| is_unmanaged(workloads, owner))
        .take(OWNERS_MAX)
        .map(|owner| describe_owner(&owner.kind, &owner.name))
        .collect()
}

/// A workload that opts out is no part of the group, and a Job delays its stop.
fn is_unmanaged(workloads: &WorkloadIndex, owner: &PodOwner) -> bool {
    let Some(tracked) = workloads.of_owner(owner) else {
        return *owner.kind != *JOB;
    };

    // Of several members with one name, only one is scaled.
    let scaled = workloads.function_workload(&tracked.workload.id);
    tracked.parsed.is_some() && scaled.is_some_and(|scaled| scaled.uid != tracked.workload.uid)
}
