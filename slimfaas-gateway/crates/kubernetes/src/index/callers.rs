//! Identifies the workloads behind addresses and identity tags.

use std::net::IpAddr;

use slimfaas_ebpf::contract::NameDigest;
use slimfaas_kube_objects::object::{JOB, PodOwner};
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_model::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::visibility::Trust;

use super::Index;
use super::tracked::ParsedFunction;

/// The pod of this gateway, and the workload that runs it with its peers.
#[derive(Clone, Copy)]
pub(crate) struct ThisGateway<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) pod_name: &'a str,
    /// `None` if the pod has no controller.
    pub(crate) workload: Option<&'a PodOwner>,
}

impl ThisGateway<'_> {
    /// Returns whether this gateway or one of its peers runs in `pod`.
    pub(super) fn runs_in(self, pod: &PodFacts) -> bool {
        self.is_own_pod(pod) || self.workload == Some(&pod.owner)
    }

    pub(super) fn is_own_pod(self, pod: &PodFacts) -> bool {
        &*pod.namespace == self.namespace && &*pod.name == self.pod_name
    }
}

impl Index {
    /// Returns the caller with this IP, or `None` if no pod has it or several pods share it.
    pub(crate) fn caller(&self, ip: IpAddr, gateway: ThisGateway<'_>) -> Option<Caller> {
        Some(self.pod_caller(self.pod_at(ip)?, gateway))
    }

    /// Returns the only pod with this IP.
    pub(crate) fn pod_at(&self, ip: IpAddr) -> Option<&PodFacts> {
        let mut uids = self.pods_by_ip.get(&ip);
        let uid = uids.next()?;
        if uids.next().is_some() {
            return None;
        }
        Some(&self.pods.get(uid)?.facts)
    }

    /// Returns the caller with this workload digest. It is untrusted if any of its pods is, since
    /// they share a tag.
    pub(crate) fn identified(
        &self,
        workload: NameDigest,
        gateway: ThisGateway<'_>,
    ) -> Option<Caller> {
        let least_trusted = self.pods_by_digest.get(&workload).next()?;
        let pod = self.pods.get(&least_trusted.uid)?;
        Some(self.pod_caller(&pod.facts, gateway))
    }

    /// Returns a pod as a caller. It is untrusted if the pod itself or the template of its function
    /// says so.
    fn pod_caller(&self, facts: &PodFacts, gateway: ThisGateway<'_>) -> Caller {
        if gateway.runs_in(facts) {
            return Caller::Gateway;
        }

        // Cluster-wide watches also report the pods of namespaces that are not served.
        if !self.serves(&facts.namespace) {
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

        let parsed = self.function_of(facts);
        Caller::Pod {
            workload,
            trust: parsed.map_or(Trust::Trusted, |parsed| parsed.spec.trust),
        }
    }

    /// Returns whether a pod or a Service of a restricted function or of a member has this address.
    pub(crate) fn leads_to_private_function(&self, ip: IpAddr) -> bool {
        self.functions_with_pod_at(ip)
            .chain(self.functions_selected_at(ip))
            .chain(self.functions_proxied_at(ip))
            .any(|parsed| {
                parsed.spec.is_restricted() || parsed.spec.is_tcp || !parsed.spec.has_routes
            })
    }

    /// Returns whether a pod of the function has its node's address, which identifies no caller.
    pub(crate) fn has_host_network_pods(&self, id: &FunctionId) -> bool {
        self.pods_of_function(id).any(|pod| pod.facts.host_network)
    }

    fn functions_with_pod_at(&self, ip: IpAddr) -> impl Iterator<Item = &ParsedFunction> {
        let pods = self
            .pods_by_ip
            .get(&ip)
            .filter_map(|uid| self.pods.get(uid));
        pods.filter_map(|pod| self.function_of(&pod.facts))
    }

    /// Returns the functions that a Service with this cluster IP selects.
    fn functions_selected_at(&self, ip: IpAddr) -> impl Iterator<Item = &ParsedFunction> {
        let functions = self
            .workloads
            .values()
            .filter_map(|tracked| tracked.parsed.as_ref());
        functions.filter(move |parsed| {
            let mut services = parsed.services.iter();
            services.any(|service| service.traits.addresses.contains(&ip))
        })
    }

    /// Returns the functions that a Service with this cluster IP names.
    fn functions_proxied_at(&self, ip: IpAddr) -> impl Iterator<Item = &ParsedFunction> {
        self.services
            .values()
            .filter(move |service| service.traits.addresses.contains(&ip))
            .filter_map(|service| self.function(service.function.as_ref()?)?.parsed.as_ref())
    }
}
