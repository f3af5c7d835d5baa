//! Authorizes connections that a Kubernetes Service sends to the gateway. Pure.

use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_ebpf::contract::{IdentityEntry, IdentityFlags};
use slimfaas_ebpf::identity::{name_digest, namespace_digest};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_model::function::FunctionId;
use slimfaas_model::service::ServiceTarget;
use slimfaas_registry::view::Function;

use super::call::AuthorizedCall;
use super::visibility;

/// The way in which a function's Services use the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceTraffic {
    /// The Services lead straight to the pods while the function is awake. The gateway stands in
    /// for the pods, and applies the rules of their guard.
    Switched,
    /// A Service without a selector always leads to the gateway, so the rules of the gateway's
    /// routes apply.
    Proxied,
    /// The Service is not eligible, or not all of its EndpointSlices are written. A slice may still
    /// lead to the gateway, so the rules of the gateway's routes apply.
    Unused,
}

/// The client of a connection to a Service's port.
pub(crate) struct ServicePeer<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) address: IpAddr,
    /// The client's identity, if the kernel has authenticated it.
    pub(crate) entry: Option<&'a IdentityEntry>,
    /// The client has the address of a declared proxy.
    pub(crate) is_proxy: bool,
}

/// The decision on a connection to a Service's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceAccess {
    /// The connection is closed, as the guard of the pods would drop it.
    Deny,
    /// Each request is authorized like one to the gateway's port.
    CheckEachPath,
    /// The client could also connect to the pods, so no path is private to it.
    AllowAll,
}

/// Proof that a client may use the port of one function's Services.
pub(crate) struct ServiceAuthorization {
    target: ServiceTarget,
    access: ServiceAccess,
    is_passive: bool,
    may_relay: bool,
}

impl ServiceAuthorization {
    /// Authorizes a connection. Returns `None` if it must be closed.
    pub(crate) fn new(
        function: &Function,
        target: &ServiceTarget,
        traffic: ServiceTraffic,
        peer: &ServicePeer<'_>,
    ) -> Option<Self> {
        let access = decide_access(function, traffic, peer);
        if access == ServiceAccess::Deny {
            return None;
        }

        // Path rules and callbacks are for the function's own port only.
        let needs_path = access == ServiceAccess::CheckEachPath && function.spec.is_restricted();
        let needs_own_port = needs_path || peer.is_in_gateway_pod();
        if needs_own_port && is_further_port(target, function) {
            return None;
        }

        Some(Self {
            target: target.clone(),
            access,
            is_passive: peer.is_passive(function),
            may_relay: traffic == ServiceTraffic::Switched && !peer.is_in_gateway_pod(),
        })
    }

    /// Authorizes anything that the client sends, without reading it. Returns `None` if the
    /// decision depends on the path.
    pub(crate) fn authorize_all_paths(&self, function: &Arc<Function>) -> Option<AuthorizedCall> {
        let is_allowed =
            self.access == ServiceAccess::AllowAll || !function.spec.has_private_paths();
        if !is_allowed || function.id != self.target.function {
            return None;
        }
        Some(AuthorizedCall::new(function))
    }

    pub(crate) fn function(&self) -> &FunctionId {
        &self.target.function
    }

    pub(crate) fn target(&self) -> &ServiceTarget {
        &self.target
    }

    /// Returns whether `SlimFaas/AppProtocol: tcp` applies to the port.
    pub(crate) fn is_tcp(&self, function: &Function) -> bool {
        function.spec.is_tcp && !is_further_port(&self.target, function)
    }

    /// Returns whether `SlimFaas/NoWake` lists the client.
    pub(crate) fn is_passive(&self) -> bool {
        self.is_passive
    }

    /// Returns whether the client may use any protocol, because its bytes would reach a pod
    /// unchanged if the function were awake.
    pub(crate) fn may_relay(&self) -> bool {
        self.may_relay
    }
}

/// Returns whether a Service leads to another port of the pods than the gateway's routes do.
fn is_further_port(target: &ServiceTarget, function: &Function) -> bool {
    target.pod_port.is_some() && target.pod_port != function.plan.port
}

/// Returns whether a Service leads to the same pods and the same port as the gateway's routes do.
pub(crate) fn leads_to_all_endpoints(target: &ServiceTarget, function: &Function) -> bool {
    let selects_pods = target.pod.is_some() || target.role_service.is_some();
    !selects_pods && !is_further_port(target, function)
}

pub(super) fn decide_access(
    function: &Function,
    traffic: ServiceTraffic,
    peer: &ServicePeer<'_>,
) -> ServiceAccess {
    let spec = &function.spec;
    // A database may take parts of a callback's HTTP request for commands, and any member may be
    // one.
    let may_be_database = spec.is_tcp || !spec.has_routes;
    if may_be_database && peer.is_in_gateway_pod() {
        return ServiceAccess::Deny;
    }

    let is_decided_per_connection = spec.is_tcp || traffic == ServiceTraffic::Switched;
    if !is_decided_per_connection || !spec.has_private_paths() {
        return ServiceAccess::CheckEachPath;
    }

    if peer.is_internal(function, traffic) || peer.is_allowed_caller(function) {
        ServiceAccess::AllowAll
    } else {
        ServiceAccess::Deny
    }
}

impl ServicePeer<'_> {
    /// Returns whether the connection comes from a gateway's pod: it carries a result callback, or
    /// the requests of a sidecar's client.
    fn is_in_gateway_pod(&self) -> bool {
        *self.caller == Caller::Gateway
    }

    fn is_internal(&self, function: &Function, traffic: ServiceTraffic) -> bool {
        // A declared proxy counts as its workload only where the gateway stands in for the pods.
        let is_forwarded = self.is_proxy && traffic != ServiceTraffic::Switched;
        if is_forwarded {
            return false;
        }
        visibility::is_internal(self.caller, &function.id, &function.spec)
    }

    /// Returns whether `SlimFaas/AllowedCallers` admits the client. An address is not proof enough,
    /// and an exclusion takes precedence.
    fn is_allowed_caller(&self, function: &Function) -> bool {
        let Some(entry) = self.entry else {
            return false;
        };
        if entry.flags.has(IdentityFlags::UNTRUSTED) || self.is_in_gateway_pod() {
            return false;
        }

        if let Caller::Pod { workload, .. } | Caller::Job { job: workload } = self.caller
            && workload.namespace == function.id.namespace
            && visibility::is_excluded(workload, &function.spec)
        {
            return false;
        }
        self.matches_any(&function.spec.allowed_callers, &function.id)
    }

    /// Returns whether `SlimFaas/NoWake` lists the client. As for node agents, a network selects
    /// only clients without an identity.
    fn is_passive(&self, function: &Function) -> bool {
        // The identity and the address of a gateway's pod say nothing about the actual client.
        if self.is_in_gateway_pod() {
            return false;
        }

        let mut networks = function.spec.passive_networks.iter();
        if self.entry.is_none() && networks.any(|network| network.contains(self.address)) {
            return true;
        }
        self.matches_any(&function.spec.passive_callers, &function.id)
    }

    fn matches_any<'s>(
        &self,
        selectors: impl IntoIterator<Item = &'s CallerSelector>,
        function: &FunctionId,
    ) -> bool {
        selectors
            .into_iter()
            .any(|selector| self.matches(&selector.relative_to(&function.namespace)))
    }

    fn matches(&self, selector: &CallerSelector) -> bool {
        let namespace = selector.namespace.as_str();
        match (self.entry, selector.workload.as_deref(), self.caller) {
            (Some(entry), Some(name), _) => entry.name == name_digest(namespace, name),
            (Some(entry), None, _) => entry.namespace == namespace_digest(namespace),
            (None, name, Caller::Pod { workload: id, .. } | Caller::Job { job: id }) => {
                &*id.namespace == namespace && name.is_none_or(|name| &*id.name == name)
            }
            (None, ..) => false,
        }
    }
}
