//! Decides on which replicas other workloads can rely. They call through Services, which follow the
//! kubelet and kube-proxy, and so lag behind the gateway's own probes.

use std::time::Duration;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::group::MemberRole;
use slimfaas_model::plan::{AgentSupport, ServiceSupport};
use slimfaas_platform::clock::Instant;

use super::tracked::{ParsedFunction, PortUse, ReadyAge, TrackedPod, TrackedWorkload};
use super::{Affected, Index};

/// Time from a pod's readiness until all nodes route to it, which no API reports. It is twice the
/// default `minSyncPeriod` of kube-proxy.
pub(super) const ROUTING_DELAY: Duration = Duration::from_secs(2);

/// Maximum wait for the port of a ready pod without a readiness probe. It leaves half of a call's
/// default timeout for the start of the dependents.
pub(super) const PORT_WAIT_MAX: Duration = Duration::from_secs(60);

impl Index {
    /// Sets the time of the changes that follow, and returns the workloads whose pods have reached
    /// a deadline. Pods that were ready before the first call count as ready for long.
    pub(crate) fn advance(&mut self, now: Instant) -> Vec<Affected> {
        self.now = Some(now);

        let mut affected = Vec::new();
        while self.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some((_, uid)) = self.pod_deadlines.pop_first()
        {
            if let Some(pod) = self.pods.get_mut(&uid) {
                pod.ready_age = age_at(pod.ready_age, now);
                let owner = self.affected_by(&self.pods[&uid].facts).function;
                affected.extend(owner.map(Affected::workload));
            }
        }
        affected
    }

    /// Returns the time at which [`Self::advance`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.pod_deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Starts the deadlines of a pod that Kubernetes has just reported as ready.
    pub(super) fn note_ready(&mut self, pod: &mut TrackedPod) {
        let Some(now) = self.now else { return };

        pod.ready_age = ReadyAge::New { since: now };
        for delay in [ROUTING_DELAY, PORT_WAIT_MAX] {
            self.pod_deadlines
                .insert((now + delay, Uid::clone(&pod.facts.uid)));
        }
    }

    pub(super) fn port_use(&self, pod: &PodFacts) -> PortUse {
        let Some(TrackedWorkload {
            workload,
            parsed: Some(parsed),
        }) = self.workload_of(&pod.owner)
        else {
            return PortUse::Unused;
        };

        let mut services = parsed.services.iter();
        let has_service_port = services.any(|service| !service.traits.ports.is_empty());
        let has_own_port = !pod.ports.all.is_empty() || pod.ports.annotated.is_some();
        let role = workload.function.as_ref().and_then(|parts| parts.pod.role);
        let may_be_worker = !has_own_port || role == Some(MemberRole::Worker);

        match (parsed.spec.has_routes, has_service_port) {
            (true, false) if may_be_worker => PortUse::Optional,
            (true, _) => PortUse::Calls,
            (false, true) => PortUse::Indicator,
            (false, false) => PortUse::Unused,
        }
    }

    /// Counts the replicas of a function or a member on which other workloads can rely.
    pub(super) fn replicas_routable(&self, workload: &Workload, parsed: &ParsedFunction) -> u32 {
        let routable = self
            .pods_of(workload)
            .filter(|pod| self.is_routable(pod, parsed));
        u32::try_from(routable.count()).unwrap_or(u32::MAX)
    }

    fn is_routable(&self, pod: &TrackedPod, parsed: &ParsedFunction) -> bool {
        // Without a Service, callers use the gateway.
        if parsed.services.is_empty() {
            return pod.is_ready() || pod.has_started();
        }

        // A waking Service leads to the gateways until it leads to the pod.
        let is_switched = parsed.spec.wakes_on_service
            && self.environment.services == ServiceSupport::Available
            && self.environment.agents == AgentSupport::Available;
        pod.has_started() && (is_switched || pod.is_routed())
    }

    /// Returns whether a workload has a ready replica to which its Services route, or `None` if
    /// there is no workload of this name.
    pub(super) fn workload_ready(&self, id: &FunctionId) -> Option<bool> {
        self.workloads_named(id)
            .map(|tracked| self.has_routable_replica(&tracked.workload))
            .max()
    }

    fn has_routable_replica(&self, workload: &Workload) -> bool {
        if workload.replicas_ready == 0 {
            return false;
        }

        let mut services = self.services_in(&workload.id.namespace);
        self.pods_of(workload).any(TrackedPod::is_routed)
            || !services.any(|service| workload.is_selected_by(service))
    }
}

fn age_at(age: ReadyAge, now: Instant) -> ReadyAge {
    let (ReadyAge::New { since } | ReadyAge::Routed { since }) = age else {
        return age;
    };

    if now >= since + PORT_WAIT_MAX {
        ReadyAge::Settled
    } else if now >= since + ROUTING_DELAY {
        ReadyAge::Routed { since }
    } else {
        age
    }
}
