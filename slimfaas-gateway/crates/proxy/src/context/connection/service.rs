//! A connection to the port of a Service: its admission, the role of its caller, and the pods that
//! it may reach.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_ebpf::identity::namespace_digest;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_model::service::ServiceTarget;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::Function;
use slimfaas_registry::{Entrance, PolicyOutcome, PolicyQuery, PolicyVerdict};

use super::Connection;
use crate::authorize::role::CallerRole;
use crate::authorize::service::{ServiceAuthorization, ServicePeer, ServiceTraffic};

/// Interval at which an unidentified caller is looked up again. The kubelet reports the address of
/// a pod some time after its first process has started.
pub(crate) const IDENTIFY_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum delay of a connection whose treatment depends on the caller's identity.
pub(crate) const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which a connection keeps the permission of NetworkPolicies to call a function, since
/// their evaluation is too expensive for each request.
const POLICY_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The client of a connection to a Service's port.
pub(crate) struct ServiceClient {
    pub(crate) authorization: ServiceAuthorization,
    /// The client's HTTP version. The pods speak it too, if the client otherwise connects to them.
    pub(crate) protocol: Cell<UpstreamProtocol>,
}

impl Connection {
    /// Applies the function's visibility to a connection for `target`. Returns `None` if it must be
    /// closed.
    pub(crate) fn authorize_service(&self, target: &ServiceTarget) -> Option<Box<ServiceClient>> {
        let function = Arc::clone(self.gateway().registry.view().function(&target.function)?);
        let caller = self.known_caller().unwrap_or(Caller::Outside);

        let peer = ServicePeer {
            caller: &caller,
            address: self.peer.ip(),
            entry: self.identity.as_ref(),
            is_proxy: self.has_proxy_address(),
        };

        let traffic = service_traffic(&function, target);
        let Some(authorization) = ServiceAuthorization::new(&function, target, traffic, &peer)
        else {
            self.record_denial(&caller, &function);
            return None;
        };
        Some(Box::new(ServiceClient {
            authorization,
            protocol: Cell::new(function.spec.protocol),
        }))
    }

    /// Applies NetworkPolicies, after a short wait for the identity of a new pod. Returns the
    /// function, or `None` if the connection must be closed.
    pub(crate) async fn admit_to_service(&self) -> Option<Arc<Function>> {
        let deadline = clock::now() + IDENTIFY_TIMEOUT;
        loop {
            let function = self.service_function()?;
            let verdict = self.check_policies(&function);
            let needs_identity = verdict.is_provisional || self.may_be_new_member(&function);

            if needs_identity && clock::now() < deadline {
                tokio::time::sleep(IDENTIFY_INTERVAL).await;
            } else if verdict.is_allowed() {
                return Some(function);
            } else {
                self.record_denial_by("NetworkPolicy", &function);
                return None;
            }
        }
    }

    /// Returns whether NetworkPolicies let the peer call a function on the gateway's routes. The
    /// ports of Services and of the dashboard have admitted their clients already.
    #[inline]
    pub(crate) fn passes_policies(&self, function: &Function) -> bool {
        !self.gateway().tenancy.isolates(&function.id.namespace)
            || self.service.is_some()
            || self.guard().is_some()
            || self.is_route_allowed(function)
    }

    fn is_route_allowed(&self, function: &Function) -> bool {
        let now = Tick::of(clock::now());
        if let Some((live, expiry)) = &*self.allowed_route.borrow()
            && Arc::ptr_eq(live, &function.live)
            && now < *expiry
        {
            return true;
        }

        // A client from outside has no egress policy, so it need not wait for the lock of the index.
        let is_pod =
            self.identity.is_some() || self.gateway().callers.tenant_at(self.peer.ip()).is_some();
        let may_have_policies = is_pod || function.workload.has_network_policies;

        let is_allowed = !may_have_policies || self.check_policies(function).is_allowed();
        if is_allowed {
            let expiry = now + POLICY_RECHECK_INTERVAL;
            *self.allowed_route.borrow_mut() = Some((Arc::clone(&function.live), expiry));
        }
        is_allowed
    }

    /// Waits briefly if a peer that the policies have rejected may be a new pod, and returns their
    /// answer then. A delay or a reason would reveal a private function, so that gets neither.
    pub(crate) async fn policy_outcome_as_new_pod(&self, function: &Function) -> PolicyOutcome {
        let is_public = function.spec.has_paths(Visibility::Public);
        let deadline = clock::now() + IDENTIFY_TIMEOUT;
        loop {
            let verdict = self.check_policies(function);
            if !verdict.is_allowed() && !is_public {
                return PolicyOutcome::Denied;
            }

            let may_change = verdict.is_provisional && clock::now() < deadline;
            if verdict.is_allowed() || !may_change {
                return verdict.outcome;
            }
            tokio::time::sleep(IDENTIFY_INTERVAL).await;
        }
    }

    fn check_policies(&self, function: &Function) -> PolicyVerdict {
        let service = self.service.as_deref();
        let pod_port = service.and_then(|service| service.authorization.target().pod_port);

        // A Service without a selector is a further route of a function that has routes. Within a
        // namespace, only visibility decides on routes.
        let entrance = if pod_port.is_none() && function.spec.has_routes {
            Entrance::Route
        } else {
            Entrance::Service
        };
        if entrance == Entrance::Route {
            let crosses_boundary = self.gateway().tenancy.isolates(&function.id.namespace)
                && self.pod_namespace().as_ref() != Some(&function.id.namespace);
            if !crosses_boundary {
                return PolicyVerdict::ALLOW;
            }
        }

        // A function without a port matches only the rules for all ports.
        let port = pod_port.or(function.plan.port).unwrap_or(0);
        self.gateway().callers.check_policies(PolicyQuery {
            address: self.peer.ip(),
            identity: self.identity.as_ref(),
            function: &function.id,
            port,
            entrance,
        })
    }

    /// Returns whether the caller could wake its own group by being taken for an outsider. During a
    /// start that does no harm, and the caller is identified while it is held.
    fn may_be_new_member(&self, function: &Function) -> bool {
        function
            .group_phase()
            .is_some_and(|phase| phase != GroupPhase::Starting)
            && self.role(function) == CallerRole::Unidentified
            && self
                .gateway()
                .callers
                .awaits_addresses(&function.id.namespace)
    }

    /// Returns the function of the Service that has sent this connection, unless the connection may
    /// no longer reach it.
    #[inline]
    pub(crate) fn service_function(&self) -> Option<Arc<Function>> {
        let id = self.service.as_ref()?.authorization.function();
        let function = Arc::clone(self.gateway().registry.view().function(id)?);
        if self.would_bypass_mesh(&function) {
            return None;
        }
        Some(function)
    }

    /// Returns whether the connection came by a Service of a function that has joined a mesh. The
    /// port stays open until the leader has deleted its EndpointSlice, and the connection for longer.
    #[inline]
    pub(crate) fn would_bypass_mesh(&self, function: &Function) -> bool {
        self.service.is_some() && function.plan.mesh.is_some()
    }

    /// Returns the client if it would have connected to a pod, had the function been awake.
    #[inline]
    pub(crate) fn pod_client(&self) -> Option<&ServiceClient> {
        let service = self.service.as_deref();
        service.filter(|service| service.authorization.target().pod_port.is_some())
    }

    /// Returns whether the caller has the role [`CallerRole::Member`].
    #[inline]
    pub(crate) fn is_member(&self, function: &Function) -> bool {
        self.service.is_some() && self.role(function) == CallerRole::Member
    }

    /// Returns the caller for decisions that open no private path. The first connections of a pod
    /// have no tag, so its address is enough, as it is for a network plugin.
    pub(crate) fn presumed_caller(&self) -> Caller {
        let caller = match self.known_caller() {
            Some(Caller::Outside) => self.gateway().callers.identify_now(self.peer),
            known => known,
        };
        caller.unwrap_or(Caller::Outside)
    }

    /// Returns the caller's role, as far as it is known now.
    pub(crate) fn role(&self, function: &Function) -> CallerRole {
        if self.service.is_some()
            && let Some(identity) = &self.identity
            && identity.namespace != namespace_digest(&function.id.namespace)
        {
            return CallerRole::Outsider;
        }

        let caller = self.presumed_caller();
        let view = self.gateway().registry.view();
        match self.pod_client() {
            Some(_) => CallerRole::by_service(&caller, function, &view),
            None => CallerRole::by_route(&caller, function, &view),
        }
    }

    /// Returns the function as this caller sees it: with the endpoints behind its Service's port,
    /// and serving if one exists and no hold applies to the caller.
    pub(crate) fn view_of(&self, function: &Arc<Function>) -> Arc<Function> {
        if self.pod_client().is_none() && function.spec.group.is_none() {
            return Arc::clone(function);
        }

        let role = self.role(function);
        let mut seen = Function::clone(function);
        if let Some(client) = self.pod_client() {
            let target = client.authorization.target();
            let protocol = client.protocol.get();
            let targets = &self.core.targets;
            seen.endpoints = targets.select(function, target, protocol, &PodState::Ready);

            // Peers need each other to get ready. Other callers wait until the start has ended.
            let accepts_unready =
                role.is_inside() || function.group_phase() == Some(GroupPhase::Awake);
            if seen.endpoints.is_empty() && target.includes_unready_pods && accepts_unready {
                seen.endpoints = targets.select(function, target, protocol, &PodState::Starting);
            }
        }

        seen.is_serving = !seen.endpoints.is_empty() && role.passes(seen.hold);
        Arc::new(seen)
    }

    /// Returns whether the client's next connection to its Service is likely to reach a pod.
    pub(crate) fn should_reconnect(&self) -> bool {
        let Some(function) = self.service_function() else {
            return false;
        };

        // A member is asked even before the handover, or its idle connections would stay here.
        if function.services.is_direct() || self.is_member(&function) {
            return true;
        }
        function.spec.group.is_none() && function.is_serving && !function.services.awaits_handover
    }
}

fn service_traffic(function: &Function, target: &ServiceTarget) -> ServiceTraffic {
    match target.pod_port {
        None if function.services.is_proxied() => ServiceTraffic::Proxied,
        Some(_) if function.services.is_switched() => ServiceTraffic::Switched,
        None | Some(_) => ServiceTraffic::Unused,
    }
}
