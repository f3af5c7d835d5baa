//! Identifies the workloads behind addresses and identity tags.

use std::net::IpAddr;

use slimfaas_ebpf::contract::NameDigest;
use slimfaas_kube_objects::object::JOB;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;

use super::gateways::ThisGateway;
use super::namespaces::NamespaceIndex;
use super::pods::PodIndex;
use super::services::ServiceIndex;
use super::workloads::{ParsedFunction, WorkloadIndex};

/// The parts of the index that identify a caller.
pub(super) struct CallerSources<'a> {
    pub(super) namespaces: &'a NamespaceIndex,
    pub(super) workloads: &'a WorkloadIndex,
    pub(super) pods: &'a PodIndex,
}

impl CallerSources<'_> {
    /// Returns the caller with this IP, or `None` if no pod has it or several pods share it.
    pub(super) fn caller(&self, ip: IpAddr, gateway: ThisGateway<'_>) -> Option<Caller> {
        Some(self.pod_caller(self.pods.at(ip)?, gateway))
    }

    /// Returns the caller with this workload digest. It is untrusted if any of its pods is, since
    /// they share a tag.
    pub(super) fn identified(
        &self,
        workload: NameDigest,
        gateway: ThisGateway<'_>,
    ) -> Option<Caller> {
        let least_trusted = self.pods.with_digest(workload).next()?;
        Some(self.pod_caller(least_trusted, gateway))
    }

    /// Returns a pod as a caller. It is untrusted if the pod itself or the template of its function
    /// says so.
    fn pod_caller(&self, facts: &PodFacts, gateway: ThisGateway<'_>) -> Caller {
        if gateway.runs_in(facts) {
            return Caller::Gateway;
        }

        // Cluster-wide watches also report the pods of namespaces that are not served.
        if !self.namespaces.serves(&facts.namespace) {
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

        let parsed = self.workloads.function_of(facts);
        Caller::Pod {
            workload,
            trust: parsed.map_or(Trust::Trusted, |parsed| parsed.spec.trust),
        }
    }
}

/// Returns whether a pod or a Service of a restricted function or of a member has this address.
pub(super) fn leads_to_private_function(
    workloads: &WorkloadIndex,
    pods: &PodIndex,
    services: &ServiceIndex,
    ip: IpAddr,
) -> bool {
    let with_pod = pods.all_at(ip).filter_map(|pod| workloads.function_of(pod));
    let proxied = services
        .functions_named_at(ip)
        .filter_map(|id| workloads.parsed_function(id));

    with_pod
        .chain(functions_selected_at(workloads, ip))
        .chain(proxied)
        .any(|parsed| parsed.spec.is_restricted() || parsed.spec.is_tcp || !parsed.spec.has_routes)
}

/// Returns the functions that a Service with this cluster IP selects.
fn functions_selected_at(
    workloads: &WorkloadIndex,
    ip: IpAddr,
) -> impl Iterator<Item = &ParsedFunction> {
    let functions = workloads
        .iter()
        .filter_map(|tracked| tracked.parsed.as_ref());
    functions.filter(move |parsed| {
        let mut services = parsed.services.iter();
        services.any(|service| service.traits.addresses.contains(&ip))
    })
}
