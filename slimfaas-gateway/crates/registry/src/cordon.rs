//! Cordons, which keep new requests away from the pods that a scale-down is about to remove.
//!
//! The scaling leader sets a cordon on every gateway, and each replies with its calls on each pod.
//! A cordon is a lease, so the pods serve again if the leader fails. Sessions cannot move, so a pod
//! serves those that are bound to it until the workload is scaled down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::codec::{record, tagged};

use crate::pod::{Pod, PodState};

record! {
    /// The pods of one function that get no new requests. If these are all its ready pods, its
    /// requests wait.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Cordon {
        /// Names of the pods.
        pub pods: BTreeSet<Arc<str>>,
        /// Number of these pods whose termination ends the cordon.
        pub removals: usize,
        /// Replica count after the scale-down.
        pub replicas: u32,
        /// Time after which the cordon ends, unless it is set again.
        pub lease: Duration,
    }
}

impl Cordon {
    /// Forgets the pods that have begun to terminate between two reports. A StatefulSet may reuse
    /// their names.
    pub(crate) fn record_removals(&mut self, before: &[Pod], after: &[Pod]) {
        for pod in before.iter().filter(|pod| is_active(pod)) {
            let remains = after
                .iter()
                .any(|other| other.name == pod.name && is_active(other));
            if !remains && self.pods.remove(&pod.name) {
                self.removals = self.removals.saturating_sub(1);
            }
        }
    }

    /// Returns whether the workload has been scaled down, and its controller has yet to remove pods.
    pub(crate) fn awaits_controller(&self, requested: u32, pods: &[Pod]) -> bool {
        let active = pods.iter().filter(|pod| is_active(pod)).count();
        requested <= self.replicas && active > requested as usize
    }
}

/// The requests that an endpoint stops taking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retirement {
    /// The pod is draining, and takes only the requests of the sessions that are bound to it.
    ExceptSessions,
    /// The pod takes no request.
    Complete,
}

fn is_active(pod: &Pod) -> bool {
    pod.state != PodState::Terminating
}

tagged! {
    /// The leader's request concerning the cordon of a function.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum CordonChange {
        /// The leader only asks for the calls on each pod.
        Keep = 0,
        /// This cordon replaces the present one.
        Set(Cordon) = 1,
        /// The lease of the present cordon begins again, if there still is one.
        Renew = 2,
        /// All pods serve again.
        Clear = 3,
    }
}

record! {
    /// The unfinished calls on one pod.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct PodCalls {
        /// Requests that hold a slot.
        pub in_flight: u32,
        /// The pod has answered a queued call with 202, and its completion report is outstanding.
        pub awaits_report: bool,
    }
}

/// The pods of one function that have unfinished calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BusyPods(BTreeMap<Arc<str>, PodCalls>);

impl BusyPods {
    /// Adds calls to those of a pod.
    pub fn add(&mut self, pod: &Arc<str>, calls: PodCalls) {
        if calls == PodCalls::default() {
            return;
        }
        let sum = self.0.entry(Arc::clone(pod)).or_default();
        sum.in_flight = sum.in_flight.saturating_add(calls.in_flight);
        sum.awaits_report |= calls.awaits_report;
    }

    /// Returns the calls on a pod, or `None` if it is idle.
    pub fn get(&self, pod: &str) -> Option<PodCalls> {
        self.0.get(pod).copied()
    }

    /// Iterates over the pods by name.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, PodCalls)> {
        self.0.iter().map(|(pod, calls)| (pod, *calls))
    }
}
