//! Answers the questions that need only one function and its pods.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::pod_spec::resource_requests::PodRequests;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::ReleaseConflict;
use slimfaas_model::resources::FunctionResources;
use slimfaas_model::resources::Resources;
use slimfaas_registry::start::StartPhase;

use super::failures::closed_port;
use super::pods::PodIndex;
use super::tracked_pod::{PortUse, TrackedPod};
use super::workloads::{TrackedWorkload, WorkloadIndex};
use crate::readiness::{InitialDelay, ProbeTarget};

/// The addresses of a pod. A relay connects only to the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrialAddresses {
    pub(crate) primary: IpAddr,
    pub(crate) secondary: Option<IpAddr>,
}

/// A pod for trial connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TrialPod {
    pub(crate) uid: Uid,
    pub(crate) name: Arc<str>,
    pub(crate) addresses: TrialAddresses,
    /// Its server has had the time to listen.
    pub(crate) has_started: bool,
}

/// The pods of a function that have not ended. A function that does not exist has none.
#[derive(Clone, Copy)]
pub(crate) struct FunctionReplicas<'a> {
    function: Option<&'a TrackedWorkload>,
    pods: &'a PodIndex,
}

impl<'a> FunctionReplicas<'a> {
    pub(super) fn of(workloads: &'a WorkloadIndex, pods: &'a PodIndex, id: &FunctionId) -> Self {
        Self {
            function: workloads.function(id),
            pods,
        }
    }

    pub(super) fn iter(self) -> impl Iterator<Item = &'a TrackedPod> {
        self.function
            .into_iter()
            .flat_map(move |tracked| self.pods.of_workload(&tracked.workload))
    }

    /// Returns the latest start phase that any pod of a function has reached.
    pub(crate) fn phase_reached(self) -> Option<StartPhase> {
        self.iter().filter_map(TrackedPod::phase).max()
    }

    /// Returns the function's pods that the gateway should probe.
    pub(crate) fn probe_targets(self) -> Vec<ProbeTarget> {
        self.iter().filter_map(TrackedPod::probe_target).collect()
    }

    /// Returns how to probe a pod that starts now. Beside a ready pod, no caller waits for it.
    pub(crate) fn initial_delay(self) -> InitialDelay {
        let parsed = self.function.and_then(|tracked| tracked.parsed.as_ref());
        let may_skip = parsed.is_some_and(|parsed| parsed.spec.skips_initial_delay);
        if may_skip && !self.has_service_endpoint() {
            InitialDelay::Skip
        } else {
            InitialDelay::Observe
        }
    }

    /// Returns whether kube-proxy would send connections to a pod of the function, and the pod
    /// would accept them.
    pub(crate) fn has_service_endpoint(self) -> bool {
        self.iter()
            .filter(|pod| pod.facts.is_routable())
            .any(|pod| pod.is_ready() || pod.has_started())
    }

    /// Returns a pod to which Services lead: the `preferred` one for as long as it qualifies.
    pub(crate) fn trial_pod(self, preferred: Option<&Uid>) -> Option<TrialPod> {
        let routable = self.iter().filter(|pod| pod.facts.is_routable());
        let pod = routable.max_by_key(|pod| Some(&pod.facts.uid) == preferred)?;

        Some(TrialPod {
            uid: Uid::clone(&pod.facts.uid),
            name: Arc::clone(&pod.facts.name),
            addresses: TrialAddresses {
                primary: pod.facts.ip?,
                secondary: pod.facts.secondary_ip,
            },
            has_started: pod.has_started(),
        })
    }

    /// Returns the nodes that run a ready pod of the function.
    pub(crate) fn nodes_of_ready_pods(self) -> BTreeSet<Arc<str>> {
        self.iter()
            .filter(|pod| pod.is_ready())
            .filter_map(|pod| pod.facts.node.clone())
            .collect()
    }

    /// Returns whether a pod of the function has its node's address, which identifies no caller.
    pub(crate) fn has_host_network_pods(self) -> bool {
        self.iter().any(|pod| pod.facts.host_network)
    }

    /// Returns why calls cannot reach a function that declares no port. Until one is called, it
    /// passes for a worker, and its start does not count as failed.
    pub(crate) fn undeclared_port_failure(self) -> Option<StartFailure> {
        self.iter()
            .find(|pod| pod.port_use == PortUse::Optional && pod.has_started() && !pod.is_ready())
            .map(closed_port)
    }

    /// Returns whether a function asks for freezing, and has pods.
    pub(crate) fn has_freezable_pods(self) -> bool {
        let parsed = self.function.and_then(|tracked| tracked.parsed.as_ref());
        let is_freezable = parsed.is_some_and(|parsed| parsed.spec.freeze_for.is_some());
        is_freezable && self.iter().next().is_some()
    }

    /// Returns the state of a function's requests.
    pub(crate) fn resources(self) -> FunctionResources {
        let Some(TrackedWorkload { workload, .. }) = self.function else {
            return FunctionResources::default();
        };

        // A LimitRange or a sidecar adds to the template. A frozen pod may have less.
        let of_template = workload.function.as_ref().map(|parts| parts.requests);
        let requests = self.iter().map(|pod| pod.facts.total_requests);
        // An operator's resource counts as one replica, however many pods it has.
        let of_pods = match workload.operator {
            Some(_) => Some(requests.sum()),
            None => requests.reduce(Resources::max_of_each),
        };
        let before_sleep = workload.record.as_ref().and_then(|record| record.sleep);
        let per_replica = of_pods
            .into_iter()
            .chain(of_template)
            .chain(before_sleep.map(|sleep| sleep.requests))
            .reduce(Resources::max_of_each);

        let released = self.resizable().map(|(_, requests)| requests.released());
        let mut serving = self.iter().filter(|pod| pod.facts.can_serve());

        FunctionResources {
            per_replica: per_replica.unwrap_or_default(),
            released: released.sum(),
            has_starved_pod: serving.any(|pod| pod.resize.replacement.is_some()),
        }
    }

    /// Returns the function's serving pods that may release their requests, or have.
    pub(crate) fn resizable(self) -> impl Iterator<Item = (&'a PodFacts, &'a PodRequests)> {
        self.iter()
            .filter(|pod| pod.facts.can_serve())
            .filter_map(|pod| Some((&pod.facts, pod.facts.requests.as_deref()?)))
    }

    /// Returns why one of a function's running pods keeps its requests.
    pub(super) fn release_conflict(self) -> Option<ReleaseConflict> {
        let conflict = self
            .resizable()
            .find_map(|(_, requests)| requests.conflict.clone());
        let rejection = self.iter().find_map(|pod| pod.resize.rejection.clone());
        conflict.or(rejection.map(ReleaseConflict::Rejected))
    }
}
