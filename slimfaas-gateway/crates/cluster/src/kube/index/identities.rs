//! Derives the workloads that the kernel identifies and the ports that it guards. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_ebpf::contract::{GuardFlags, IdentityFlags};
use slimfaas_model::caller::Caller;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::identity::table::IdentityWorkload;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_model::visibility::{DirectAccess, PathRule, Trust, Visibility};

use super::{Index, Tracked};
use crate::kube::pod::{PodFacts, PodOwner};

/// The parts of the gateway's own installation that affect identities.
pub(crate) struct Installation<'a> {
    /// The workload that runs the gateway, once its pod has been seen.
    pub(crate) workload: Option<&'a PodOwner>,
    pub(crate) namespace: &'a str,
    pub(crate) peer_port: u16,
    /// The DaemonSet of the agents, in the gateway's namespace.
    pub(crate) agent: &'a str,
}

impl Index {
    /// Returns every workload that may have pods, in a stable order.
    pub(crate) fn identified(&self, own: &Installation<'_>) -> Vec<IdentityWorkload> {
        let mut found: BTreeMap<(FunctionId, Arc<str>), IdentityWorkload> = BTreeMap::new();
        let named = self.workloads.values().map(|tracked| self.of_workload(tracked, own));
        let others = self.pods.values().filter_map(|pod| self.of_other_pod(&pod.facts, own));
        for workload in named.chain(others) {
            found.entry((workload.id.clone(), Arc::clone(&workload.kind))).or_insert(workload);
        }
        found.into_values().collect()
    }

    fn of_workload(&self, Tracked { workload, parsed }: &Tracked, own: &Installation<'_>) -> IdentityWorkload {
        let is_gateway = own.workload == Some(&workload.as_owner());
        let spec = parsed.as_ref().map(|parsed| &parsed.spec);
        let trust = spec.map_or(Trust::Trusted, |spec| spec.trust);
        let mut guarded = BTreeMap::new();
        if is_gateway {
            guarded.insert(own.peer_port, GuardFlags::PEER_PORT);
        } else if let Some(flags) = spec.and_then(|spec| guard(spec)) {
            let of_template = parsed.iter().flat_map(|parsed| parsed.ports.iter().copied());
            let ports = of_template.chain(self.pods_of(workload).flat_map(|pod| pod.port.numbers()));
            guarded.extend(ports.map(|port| (port, flags)));
        }
        IdentityWorkload {
            id: workload.id.clone(),
            kind: workload.kind.as_str().into(),
            caller: match is_gateway {
                true => Caller::Gateway,
                false => Caller::Pod { workload: workload.id.clone(), trust },
            },
            flags: match (is_gateway, trust) {
                (true, _) => IdentityFlags::GATEWAY,
                (false, Trust::Untrusted) => IdentityFlags::UNTRUSTED,
                (false, Trust::Trusted) => IdentityFlags(0),
            },
            guarded,
            excludes: spec.map_or_else(BTreeSet::new, |spec| spec.excluded_callers.clone()),
        }
    }

    /// Returns the identity of a pod that belongs to no known Deployment or StatefulSet.
    fn of_other_pod(&self, pod: &PodFacts, own: &Installation<'_>) -> Option<IdentityWorkload> {
        if self.workload_of(pod).is_some() {
            return None;
        }
        let PodOwner { namespace, kind, name } = pod.owner.clone();
        if &*kind == WorkloadKind::Deployment.as_str() {
            // The watch has not reported the Deployment yet, or it was deleted.
            return None;
        }
        let id = FunctionId { namespace, name };
        let is_agent = &*kind == "DaemonSet" && *id.namespace == *own.namespace && *id.name == *own.agent;
        let is_gateway = own.workload == Some(&pod.owner);
        Some(IdentityWorkload {
            caller: match &*kind {
                _ if is_gateway => Caller::Gateway,
                "Job" => Caller::Job { job: id.clone() },
                _ => Caller::Pod { workload: id.clone(), trust: Trust::Trusted },
            },
            flags: match (is_agent, is_gateway) {
                (true, _) => IdentityFlags::AGENT,
                (_, true) => IdentityFlags::GATEWAY,
                _ => IdentityFlags(0),
            },
            id,
            kind,
            guarded: BTreeMap::new(),
            excludes: BTreeSet::new(),
        })
    }
}

/// Returns the guard of a function's ports. If all its paths are private, external callers may not bypass the gateway.
fn guard(spec: &FunctionSpec) -> Option<GuardFlags> {
    let is_public = |rule: &PathRule| rule.visibility == Visibility::Public;
    match spec.direct_access {
        DirectAccess::Open => None,
        DirectAccess::Guarded => Some(GuardFlags::GATEWAYS_ONLY),
        DirectAccess::ByVisibility => {
            let is_private = spec.default_visibility == Visibility::Private && !spec.path_rules.iter().any(is_public);
            is_private.then_some(GuardFlags(0))
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::path::PathPrefix;

    use super::*;

    #[test]
    fn private_functions_are_guarded_by_default() {
        let check = |visibility, rules: &[Visibility], access, expected: Option<GuardFlags>| {
            let rule = |visibility: &Visibility| PathRule { prefix: PathPrefix::new("/a"), visibility: *visibility };
            let spec = FunctionSpec {
                default_visibility: visibility,
                path_rules: rules.iter().map(rule).collect(),
                direct_access: access,
                ..FunctionSpec::default()
            };
            assert_eq!(guard(&spec), expected, "{visibility:?} {rules:?} {access:?}");
        };
        use DirectAccess::{ByVisibility, Guarded, Open};
        use Visibility::{Private, Public};
        check(Private, &[], ByVisibility, Some(GuardFlags(0)));
        check(Private, &[Private], ByVisibility, Some(GuardFlags(0)));
        check(Private, &[Public], ByVisibility, None);
        check(Public, &[Private], ByVisibility, None);
        check(Private, &[], Open, None);
        check(Private, &[], Guarded, Some(GuardFlags::GATEWAYS_ONLY));
        check(Public, &[], Guarded, Some(GuardFlags::GATEWAYS_ONLY));
    }
}
