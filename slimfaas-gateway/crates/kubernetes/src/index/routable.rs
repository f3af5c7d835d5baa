//! Decides on which replicas other workloads can rely. They call through Services, which follow the
//! kubelet and kube-proxy, and so lag behind the gateway's own probes. While the gateways direct
//! all of a workload's Services, `Function::replicas_routable` also counts the pods that pass those.

use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{AgentSupport, ServiceSupport};

use super::gateways::PlanEnvironment;
use super::pods::PodIndex;
use super::services::ServiceIndex;
use super::tracked_pod::TrackedPod;
use super::workloads::{ParsedFunction, WorkloadIndex};

/// Counts the replicas of a function or a member on which other workloads can rely.
pub(super) fn replicas_routable(
    pods: &PodIndex,
    environment: PlanEnvironment,
    workload: &Workload,
    parsed: &ParsedFunction,
) -> u32 {
    let routable = pods
        .of_workload(workload)
        .filter(|pod| is_routable(environment, pod, parsed));
    u32::try_from(routable.count()).unwrap_or(u32::MAX)
}

fn is_routable(environment: PlanEnvironment, pod: &TrackedPod, parsed: &ParsedFunction) -> bool {
    // Without a Service, callers use the gateway.
    if parsed.services.is_empty() {
        return pod.is_ready() || pod.has_started();
    }

    // A waking Service leads to the gateways until it leads to the pod.
    let is_switched = parsed.spec.wakes_on_service
        && environment.services == ServiceSupport::Available
        && environment.agents == AgentSupport::Available;
    pod.has_started() && (is_switched || pod.is_routed())
}

/// Returns whether a workload has a ready replica to which its Services route, or `None` if
/// there is no workload of this name.
pub(super) fn workload_ready(
    workloads: &WorkloadIndex,
    pods: &PodIndex,
    services: &ServiceIndex,
    id: &FunctionId,
) -> Option<bool> {
    workloads
        .named(id)
        .map(|tracked| has_routable_replica(pods, services, &tracked.workload))
        .max()
}

fn has_routable_replica(pods: &PodIndex, services: &ServiceIndex, workload: &Workload) -> bool {
    if workload.replicas_ready == 0 {
        return false;
    }

    let mut services = services.in_namespace(&workload.id.namespace);
    pods.of_workload(workload).any(TrackedPod::is_routed)
        || !services.any(|service| workload.is_selected_by(service))
}
