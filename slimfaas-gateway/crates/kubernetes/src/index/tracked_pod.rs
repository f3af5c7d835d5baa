//! One pod, with what the gateway knows beyond its status: whether it is ready, and what to probe.

use std::time::Duration;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_model::hash::stable_hash;
use slimfaas_model::scaling::workload::WakeStep;
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_registry::pod::{PodInstance, PodState};
use slimfaas_registry::start::StartPhase;

use crate::readiness::{ProbeResult, ProbeState, ProbeTarget};

/// The part that a pod's port plays in its readiness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PortUse {
    /// The gateway sends calls to the port, which the manifests name.
    Calls,
    /// The function names no port. It gets calls if the port opens anyway.
    Optional,
    /// A member's Services or its readiness probe use the port. It replaces a missing probe.
    Indicator,
    /// The pod is a member that serves no callers, and that the gateway does not probe.
    Unused,
}

/// The time for which Kubernetes has reported a pod as ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadyAge {
    /// Some nodes may not route the pod's Services to it yet.
    New { since: Instant },
    /// The Services route to the pod, whose port may be yet to open.
    Routed { since: Instant },
    /// A port that is still closed is no longer waited for.
    Settled,
}

/// The check of a frozen pod whose thaw neither its agent nor a response has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThawCheck {
    Unneeded,
    /// The pod is probed, and still gets requests.
    Probing {
        since: Tick,
    },
    Passed,
    /// The pod gets no requests until it passes the probe, or its thaw is confirmed.
    Failed,
}

/// The wait for a terminating pod. On an unreachable node, its object outlasts any grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Termination {
    NotBegun,
    /// The pod may finish its work until this time.
    Due(Instant),
    /// The pod's instance counts as ended.
    Overdue,
}

pub(super) struct TrackedPod {
    pub(super) facts: PodFacts,
    /// The port that receives calls.
    pub(super) port: u16,
    pub(super) port_use: PortUse,
    pub(super) ready_age: ReadyAge,
    pub(super) probe: Option<ProbeResult>,
    /// The total of container restarts when Kubernetes reported the pod as ready: from then on
    /// only its readiness counts.
    restarts_when_ready: Option<i32>,
    pub(super) resize: ResizeState,
    pub(super) thaw: ThawCheck,
    pub(super) termination: Termination,
}

impl TrackedPod {
    /// Tracks a version of a pod, and keeps what still holds of the `former` one.
    pub(super) fn new(facts: PodFacts, port: u16, port_use: PortUse, former: Option<Self>) -> Self {
        let mut pod = Self {
            probe: ProbeResult::of_kubelet(&facts, port),
            facts,
            port,
            port_use,
            ready_age: ReadyAge::Settled,
            restarts_when_ready: None,
            resize: ResizeState::default(),
            thaw: ThawCheck::Unneeded,
            termination: Termination::NotBegun,
        };

        if let Some(former) = former {
            pod.ready_age = former.ready_age;
            pod.resize = former.resize;
            pod.restarts_when_ready = former.restarts_when_ready;
            if former.probe.is_some_and(|probe| pod.is_subject_of(probe)) {
                pod.probe = former.probe;
                pod.thaw = former.thaw;
            }
        }

        if pod.facts.ready {
            pod.restarts_when_ready = Some(pod.facts.total_restarts);
        }
        pod
    }

    /// Returns whether a probe result is about the pod's present containers and port.
    pub(super) fn is_subject_of(&self, probe: ProbeResult) -> bool {
        probe.total_restarts == self.facts.total_restarts && probe.port == self.port
    }

    pub(super) fn record_probe(&mut self, probe: ProbeResult) {
        // The kernel accepts connections for a frozen process too, so an open port is not enough.
        if self.awaits_thaw_probe() && probe.state == ProbeState::Ready {
            self.thaw = ThawCheck::Passed;
        }
        self.probe = Some(probe);
    }

    fn awaits_thaw_probe(&self) -> bool {
        matches!(self.thaw, ThawCheck::Probing { .. } | ThawCheck::Failed)
    }

    /// Returns whether the pod counts as a replica for Kubernetes, although it cannot be reached.
    pub(super) fn is_lost(&self) -> bool {
        self.facts.can_serve() && (self.facts.is_node_lost || self.thaw == ThawCheck::Failed)
    }

    fn was_ready(&self) -> bool {
        self.restarts_when_ready == Some(self.facts.total_restarts)
    }

    /// Returns whether Kubernetes reports the pod as ready, and that can be believed: without a
    /// readiness probe, it does so before a server listens.
    pub(super) fn has_started(&self) -> bool {
        let may_be_yet_to_listen = matches!(self.port_use, PortUse::Calls | PortUse::Indicator)
            && !self.facts.serving.has_readiness_probe
            && self.probe.is_none()
            && self.ready_age != ReadyAge::Settled;
        self.facts.is_routable() && !may_be_yet_to_listen && !self.is_lost()
    }

    /// Returns whether the pod has been ready for long enough that its Services route to it.
    pub(super) fn is_routed(&self) -> bool {
        self.facts.is_routable() && !matches!(self.ready_age, ReadyAge::New { .. })
    }

    /// Returns whether the pod can receive requests.
    pub(super) fn is_ready(&self) -> bool {
        match self.port_use {
            PortUse::Calls | PortUse::Optional => self.is_ready_on_port(),
            PortUse::Indicator => self.is_ready_on_port() || self.has_started(),
            PortUse::Unused => self.has_started(),
        }
    }

    fn is_ready_on_port(&self) -> bool {
        // Without any result, the port does not accept connections yet.
        let Some(probe) = self.probe else {
            return false;
        };
        if !self.facts.can_serve() || self.is_lost() {
            return false;
        }

        // The gateway's probe counts only until Kubernetes first reports the instance as ready.
        if self.was_ready() {
            return self.facts.ready;
        }
        probe.state == ProbeState::Ready
            && self.facts.stage == Stage::Running
            && self.facts.others_ready
    }

    pub(super) fn instance(&self) -> PodInstance {
        let exits = self.facts.exits.as_ref();
        let mut count = exits.map_or(0, |exits| exits.count);
        // No kubelet reports the exit of an overdue pod.
        if self.termination == Termination::Overdue {
            count = count.saturating_add(1);
        }

        PodInstance {
            id: stable_hash(&[self.facts.uid.as_bytes(), &count.to_be_bytes()]),
            last_exit: exits.and_then(|exits| exits.last.clone()),
            since_ms: exits.and_then(|exits| exits.ended_by_ms),
        }
    }

    pub(super) fn state(&self) -> PodState {
        if self.is_ready() {
            return PodState::Ready;
        }

        match &self.facts.stage {
            Stage::Terminating | Stage::Ended => PodState::Terminating,
            Stage::Pending(reason) => PodState::Pending(reason.clone()),
            Stage::Failing(reason) => PodState::Failed(reason.clone()),
            Stage::Scheduled | Stage::Running => match &self.facts.failure {
                // An init container or a sidecar fails.
                Some(failure) if failure.is_broken() => PodState::Failed(failure.reason.clone()),
                _ => PodState::Starting,
            },
        }
    }

    pub(super) fn phase(&self) -> Option<StartPhase> {
        match self.facts.stage {
            Stage::Terminating | Stage::Ended | Stage::Pending(_) => None,
            _ if self.is_ready() => Some(StartPhase::Listening),
            Stage::Running => Some(StartPhase::Started),
            Stage::Scheduled | Stage::Failing(_) => Some(StartPhase::Scheduled),
        }
    }

    pub(super) fn has_http_probe(&self) -> bool {
        let mut checks = self.facts.serving.checks.iter().flatten();
        checks.any(|check| check.path.is_some())
    }

    /// Returns the step that the pod is in, unless it has started or terminates.
    pub(super) fn wake_step(&self) -> Option<WakeStep> {
        match self.facts.stage {
            _ if self.has_started() => return None,
            Stage::Terminating | Stage::Ended => return None,
            Stage::Pending(_) | Stage::Scheduled | Stage::Failing(_) => return Some(WakeStep::Pod),
            Stage::Running => {}
        }

        Some(match self.probe.map(|probe| probe.state) {
            None if self.port_use != PortUse::Unused => WakeStep::Program,
            Some(ProbeState::Unready) if self.facts.serving.checks.is_some() => WakeStep::Program,
            Some(ProbeState::Delayed) => WakeStep::InitialDelay,
            None | Some(ProbeState::Unready | ProbeState::Ready) => WakeStep::Kubelet,
        })
    }

    /// Returns what to probe if the pod runs, but its port is not open yet or the kubelet has not
    /// reported it as ready, or if its thaw is in doubt.
    pub(super) fn probe_target(&self) -> Option<ProbeTarget> {
        let facts = &self.facts;
        if self.awaits_thaw_probe() && facts.is_routable() {
            return self.thaw_probe_target();
        }

        let is_port_awaited = match self.port_use {
            PortUse::Calls | PortUse::Optional => self.probe.is_none(),
            PortUse::Indicator => facts.ready && !self.has_started(),
            PortUse::Unused => return None,
        };
        if !is_port_awaited && self.was_ready() {
            return None;
        }

        // A container is reported as running only after the init containers and its postStart
        // hook.
        let is_running = facts.ready || facts.stage == Stage::Running;
        if !is_running || !facts.can_serve() {
            return None;
        }

        Some(ProbeTarget {
            uid: Uid::clone(&facts.uid),
            total_restarts: facts.total_restarts,
            ip: facts.ip?,
            port: self.port,
            checks: facts.serving.checks.clone(),
        })
    }

    /// Returns the pod's last check without its initial delay, or else only its port.
    fn thaw_probe_target(&self) -> Option<ProbeTarget> {
        let facts = &self.facts;
        let mut check = facts.serving.checks.iter().flatten().next_back().cloned();
        if let Some(check) = &mut check {
            check.initial_delay = Duration::ZERO;
        }

        Some(ProbeTarget {
            uid: Uid::clone(&facts.uid),
            total_restarts: facts.total_restarts,
            ip: facts.ip?,
            port: self.port,
            checks: Some(check.into_iter().collect()),
        })
    }
}

/// The part of a pod's state that the resizer determines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResizeState {
    pub(crate) replacement: Option<Replacement>,
    /// The API server's reason for rejecting the last release; only the leader knows it.
    pub(crate) rejection: Option<String>,
}

/// The stage in the replacement of a thawed pod that does not get its requests back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// The pod serves until another one is ready.
    Starved,
    /// The pod gets no new requests, and is evicted once its connections have ended.
    Draining,
}

impl Replacement {
    /// Describes the pod's state for the status.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Starved => {
                "runs with reduced requests until it is replaced; its node or quota has no room \
                 for more"
            }
            Self::Draining => {
                "replaced, since it did not get its requests back; waits for its connections to end"
            }
        }
    }
}
