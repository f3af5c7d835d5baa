//! Identifies the workloads behind addresses and identity tags.

use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_ebpf::contract::NameDigest;
use slimfaas_kube_objects::network_policy::CompactLabels;
use slimfaas_kube_objects::object::{JOB, PodOwner};
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::function::FunctionId;

use super::Index;
use super::gateways::ThisGateway;
use super::policies::PolicyCaller;
use super::workloads::{ParsedFunction, WorkloadIndex};

/// Returns the caller with this IP, or `None` if no pod has it or several pods share it.
pub(super) fn caller(index: &Index, ip: IpAddr, gateway: ThisGateway<'_>) -> Option<Caller> {
    Some(pod_caller(index, index.pods.at(ip)?, gateway))
}

/// Returns the caller with this workload digest. It is untrusted if any of its pods is, since
/// they share a tag.
pub(super) fn identified(
    index: &Index,
    workload: NameDigest,
    gateway: ThisGateway<'_>,
) -> Option<Caller> {
    let least_trusted = index.pods.with_digest(workload).next()?;
    Some(pod_caller(index, least_trusted, gateway))
}

/// Describes the pods of a workload that a node agent has named, or returns `None` if it has none.
pub(super) fn for_policies(index: &Index, workload: &FunctionId) -> Option<PolicyCaller> {
    // The runs of a job call under its name.
    let as_job = PodOwner {
        namespace: Arc::clone(&workload.namespace),
        kind: JOB.into(),
        name: Arc::clone(&workload.name),
    };
    let mut pods = index
        .exclusions
        .calling_as(workload)
        .filter_map(|uid| index.pods.get(uid))
        .chain(index.pods.owned_by(&as_job));
    let pod = pods.next()?;

    let labels = if pod.host_network {
        CompactLabels::default()
    } else {
        pod.labels.clone()
    };
    Some(PolicyCaller {
        id: pod.owner.caller_id(),
        labels,
        address: pod.ip,
    })
}

/// Returns a pod as a caller. It is untrusted if the pod itself or the template of its function
/// says so.
fn pod_caller(index: &Index, facts: &PodFacts, gateway: ThisGateway<'_>) -> Caller {
    if gateway.runs_in(facts) {
        return Caller::Gateway;
    }

    // Cluster-wide watches also report the pods of namespaces that are not served.
    if !index.namespaces.serves(&facts.namespace) {
        return Caller::Outside;
    }

    let workload = facts.owner.caller_id();
    if facts.trust == Trust::Untrusted {
        return Caller::Pod {
            workload,
            trust: Trust::Untrusted,
        };
    }
    if &*facts.owner.kind == JOB {
        return Caller::Job { job: workload };
    }

    let parsed = index.workloads.function_of(facts);
    Caller::Pod {
        workload,
        trust: parsed.map_or(Trust::Trusted, |parsed| parsed.spec.trust),
    }
}

/// Returns whether a pod or a Service of a restricted function or of a member has this address.
/// In a namespace that is not evaluable or has an unread object, any pod or Service may belong to one.
pub(super) fn leads_to_private_function(index: &Index, ip: IpAddr) -> bool {
    let workloads = &index.workloads;
    let is_unknown = |namespace: &str| {
        let namespaces = &index.namespaces;
        namespaces.listing().excess(namespace).is_some()
            || namespaces.oversized.contains_key(namespace)
    };

    let has_private_pod = index.pods.all_at(ip).any(|pod| {
        is_unknown(&pod.namespace) || workloads.function_of(pod).is_some_and(is_private)
    });
    has_private_pod
        || index.services.at(ip).any(|service| {
            is_unknown(&service.namespace) || has_private_backend(workloads, service)
        })
}

fn has_private_backend(workloads: &WorkloadIndex, service: &ServiceFacts) -> bool {
    if let Some(id) = &service.function {
        return workloads.parsed_function(id).is_some_and(is_private);
    }

    workloads
        .in_namespace(&service.namespace)
        .filter(|tracked| tracked.parsed.as_ref().is_some_and(is_private))
        .any(|tracked| tracked.workload.is_selected_by(service))
}

fn is_private(parsed: &ParsedFunction) -> bool {
    parsed.spec.is_restricted() || parsed.spec.is_tcp || !parsed.spec.has_routes
}
