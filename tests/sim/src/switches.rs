//! Runs the production [`Switch`] of a function's Service against nodes that learn of changes late.
//!
//! kube-proxy may be paused, agents hang, leaders change, and a SYN may need two retransmissions.
//! Calls come at random gaps around the inactivity timeout. The invariant: no connection reaches a
//! pod that stops before it has answered. The pod runs on the first node. If the agent of the other
//! one hangs for longer than the leader waits, the invariant excludes that node's connections until
//! its kube-proxy has seen the pod terminate, as `docs/reference/services.md` does.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_model::service::switch::{ClosingOutcome, SliceMode, Switch, SwitchInput};

/// Length of a step; all times below count steps.
const STEP: Duration = Duration::from_millis(250);
const IDLE_TIMEOUT: u32 = 4;
const NODES: usize = 2;
/// The node that runs the pod.
const OWN_NODE: usize = 0;
/// Maximum lag of a watch that does not stall.
const USUAL_LAG: u32 = 2;
const GATEWAY_STALLS: Stalls = Stalls { one_in: 5, max: 6 };
const PROXY_STALLS: Stalls = Stalls { one_in: 5, max: 20 };
const AGENT_STALLS: Stalls = Stalls {
    one_in: 200,
    max: 120,
};
/// A burst of calls lasts until connections go straight to the pod again.
const BURST: u32 = 56;
/// Equally likely delays of a SYN: none, or those of one or two retransmissions.
const SYN_DELAYS: [u32; 5] = [0, 0, 0, 4, 12];
const CALL_DURATION_MAX: u32 = 24;
const MEAN_TERM: u32 = 1000;
const ELECTION_MAX: u32 = 60;
/// Duration of a call that a gateway forwards to the pod.
const FORWARDED_CALL_STEPS: u32 = 2;

/// How often a watch stalls, and for how long at most.
struct Stalls {
    one_in: u32,
    max: u32,
}

/// A defect that the invariant must reveal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SwitchBug {
    /// Agents confirm without redirecting.
    NoRedirect,
    /// The leader takes the confirmations for granted.
    NoConfirmation,
    /// Connections to pods are not counted.
    NoCount,
    /// Gateways forward during a closing.
    NoHold,
}

/// The counts of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct SwitchCounts {
    /// Closings by [`ClosingOutcome`].
    pub closings: [u64; ClosingOutcome::ALL.len()],
    pub calls: u64,
    pub lost: u64,
}

/// The objects in the API server.
#[derive(Clone, Copy)]
struct Objects {
    mode: SliceMode,
    /// Number of the ready pod, if there is one.
    pod: Option<u32>,
}

/// A watcher's copy of the objects, which stays the same until a step.
#[derive(Clone, Copy)]
struct Watcher {
    seen: Objects,
    next_update_at: u32,
}

impl Watcher {
    /// Copies the objects if an update is due, and returns whether it was.
    fn follow(&mut self, now: u32, objects: Objects, stalls: &Stalls, rng: &mut FastRng) -> bool {
        if now < self.next_update_at {
            return false;
        }

        let lag = if rng.one_in(stalls.one_in) {
            stalls.max
        } else {
            USUAL_LAG
        };
        self.seen = objects;
        self.next_update_at = now + 1 + rng.below(lag);
        true
    }
}

struct PodConnection {
    pod: u32,
    /// The node of the caller.
    node: usize,
    arrives_at: u32,
    ends_at: u32,
}

#[derive(Clone, Copy)]
struct AgentReport {
    at: u32,
    mode: SliceMode,
}

/// A linear congruential generator (Knuth's MMIX). Without optimization, `rand` would take most of
/// the time.
struct FastRng(u64);

impl FastRng {
    fn below(&mut self, end: u32) -> u32 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 32) as u32 % end
    }

    fn one_in(&mut self, cases: u32) -> bool {
        self.below(cases) == 0
    }
}

struct SwitchWorld {
    rng: FastRng,
    bug: Option<SwitchBug>,
    now: u32,
    objects: Objects,
    has_replicas: bool,
    /// Time at which the controller acts on the replicas.
    reconciles_at: u32,
    /// Time at which the pod stops although the function was woken again.
    stops_at: u32,
    proxies: [Watcher; NODES],
    agents: [Watcher; NODES],
    reports: [AgentReport; NODES],
    /// The latest pod that was stopped without the confirmation of the other node.
    unconfirmed_pod: Option<u32>,
    gateway: Watcher,
    connections: VecDeque<PodConnection>,
    traffic: Traffic,
    leader: Leader,
    counts: SwitchCounts,
}

#[derive(Default)]
struct Traffic {
    /// Time of the latest use that the first node's kernel has counted.
    counted_at: u32,
    /// Time of the latest use that the leader knows.
    used_at: u32,
    /// Number of calls that the gateway holds.
    waiting_calls: u32,
    next_call_at: u32,
    burst_until: u32,
}

/// State that is lost when the leader changes.
#[derive(Default)]
struct Leader {
    /// End of the election; there is no leader before it.
    elected_at: u32,
    switch: Option<Switch>,
    /// ID of the pending request to stop the function, which is the time of that request.
    stop_request: Option<u64>,
}

/// Simulates until `switches` closings have stopped a pod, or a call is lost.
pub fn run(seed: u64, switches: u64, bug: Option<SwitchBug>) -> SwitchCounts {
    let mut world = SwitchWorld::new(seed, bug);
    while world.counts.closings[ClosingOutcome::Done as usize] < switches && world.counts.lost == 0
    {
        world.now += 1;
        world.reconcile();
        world.watch();
        world.call();
        world.serve_connections();
        world.forward_waiting_calls();
        world.step_leader();
    }
    world.counts
}

impl SwitchWorld {
    /// Starts with one running pod, which all components have already seen.
    fn new(seed: u64, bug: Option<SwitchBug>) -> Self {
        let objects = Objects {
            mode: SliceMode::Standby,
            pod: Some(0),
        };
        let watcher = Watcher {
            seen: objects,
            next_update_at: 0,
        };
        let report = AgentReport {
            at: 0,
            mode: objects.mode,
        };

        Self {
            rng: FastRng(seed),
            bug,
            now: 0,
            counts: SwitchCounts::default(),

            // The API server and the workload controller.
            objects,
            has_replicas: true,
            reconciles_at: 0,
            stops_at: 0,

            // The components that watch the API server.
            proxies: [watcher; NODES],
            agents: [watcher; NODES],
            reports: [report; NODES],
            unconfirmed_pod: None,
            gateway: watcher,
            leader: Leader::default(),

            connections: VecDeque::new(),
            traffic: Traffic {
                next_call_at: 1,
                ..Traffic::default()
            },
        }
    }

    fn has_bug(&self, bug: SwitchBug) -> bool {
        self.bug == Some(bug)
    }

    fn reconcile(&mut self) {
        if self.now == self.stops_at {
            self.objects.pod = None;
        } else if self.now >= self.reconciles_at && self.has_replicas != self.objects.pod.is_some()
        {
            self.objects.pod = self.has_replicas.then_some(self.now);
        }
    }

    fn scale_to(&mut self, replicas: u32) {
        // The controller may still act on a scale-down that is being reverted.
        let is_stopping = self.now < self.reconciles_at && !self.has_replicas;
        if is_stopping && self.rng.one_in(2) {
            self.stops_at = self.reconciles_at;
        }

        self.has_replicas = replicas > 0;
        self.reconciles_at = self.now + 1 + self.rng.below(8);
    }

    fn watch(&mut self) {
        let Self { now, objects, .. } = *self;
        self.gateway
            .follow(now, objects, &GATEWAY_STALLS, &mut self.rng);

        for node in 0..NODES {
            self.proxies[node].follow(now, objects, &PROXY_STALLS, &mut self.rng);
            let is_updated = self.agents[node].follow(now, objects, &AGENT_STALLS, &mut self.rng);
            if is_updated {
                self.receive_report(node);
            }
        }
    }

    fn receive_report(&mut self, node: usize) {
        self.reports[node] = AgentReport {
            at: self.now,
            mode: self.objects.mode,
        };
        if node == OWN_NODE && !self.has_bug(SwitchBug::NoCount) {
            self.traffic.used_at = self.traffic.used_at.max(self.traffic.counted_at);
        }
    }

    fn call(&mut self) {
        if self.now < self.traffic.next_call_at {
            return;
        }
        self.counts.calls += 1;
        self.schedule_next_call();

        let node = self.rng.below(NODES as u32) as usize;
        let Some(pod) = self.route(node) else {
            self.traffic.waiting_calls += 1;
            return;
        };
        let arrives_at = self.now + SYN_DELAYS[self.rng.below(SYN_DELAYS.len() as u32) as usize];
        self.connections.push_back(PodConnection {
            pod,
            node,
            arrives_at,
            ends_at: arrives_at + 1 + self.rng.below(CALL_DURATION_MAX),
        });
    }

    fn schedule_next_call(&mut self) {
        if self.now >= self.traffic.burst_until + 2 * IDLE_TIMEOUT && self.rng.one_in(4) {
            self.traffic.burst_until = self.now + BURST;
        }

        let gap = if self.now < self.traffic.burst_until {
            IDLE_TIMEOUT - 1
        } else {
            16 * IDLE_TIMEOUT
        };
        self.traffic.next_call_at = self.now + 1 + self.rng.below(gap);
    }

    /// Returns the pod that a connection from `node` goes to, or `None` for the gateway.
    fn route(&mut self, node: usize) -> Option<u32> {
        let should_redirect = self.agents[node].seen.mode != SliceMode::Standby;
        if should_redirect && !self.has_bug(SwitchBug::NoRedirect) {
            return None;
        }

        // Outside of standby, kube-proxy chooses between the pod and the gateway.
        let Objects { mode, pod } = self.proxies[node].seen;
        if mode == SliceMode::Standby || self.rng.one_in(2) {
            pod
        } else {
            None
        }
    }

    fn serve_connections(&mut self) {
        self.connections
            .retain(|connection| connection.ends_at > self.now);
        for connection in &self.connections {
            if connection.arrives_at > self.now {
                continue;
            }
            self.traffic.counted_at = self.now;

            let is_excluded =
                connection.node != OWN_NODE && self.unconfirmed_pod == Some(connection.pod);
            if self.objects.pod != Some(connection.pod) && !is_excluded {
                self.counts.lost += 1;
            }
        }
    }

    /// Wakes the function for the calls that wait at the gateway, and forwards them once it has a
    /// pod.
    fn forward_waiting_calls(&mut self) {
        if self.traffic.waiting_calls == 0 {
            return;
        }

        self.traffic.used_at = self.now;
        if !self.has_replicas {
            self.scale_to(1);
        }

        // The gateway holds calls while the slice is closing, since the pod may be about to stop.
        let is_closing = matches!(self.gateway.seen.mode, SliceMode::Closing(_));
        if is_closing && !self.has_bug(SwitchBug::NoHold) {
            return;
        }

        // If the gateway's view is stale, the pod refuses the connection and the calls keep
        // waiting.
        if let Some(pod) = self.gateway.seen.pod
            && self.objects.pod == Some(pod)
        {
            self.traffic.waiting_calls = 0;
            self.connections.push_back(PodConnection {
                pod,
                node: OWN_NODE,
                arrives_at: self.now,
                ends_at: self.now + FORWARDED_CALL_STEPS,
            });
        }
    }

    /// Simulates one step of the leader, which requests a stop of an idle function and advances the
    /// switch.
    fn step_leader(&mut self) {
        // A new leader starts without the state of the previous one.
        if self.rng.one_in(MEAN_TERM) {
            self.leader = Leader {
                elected_at: self.now + 1 + self.rng.below(ELECTION_MAX),
                ..Leader::default()
            };
        }
        if self.now < self.leader.elected_at {
            return;
        }

        let is_in_use = self.now < self.traffic.used_at + IDLE_TIMEOUT;
        let is_running = self.has_replicas && self.objects.pod.is_some();
        if is_running && !is_in_use {
            // Keep a pending request; a new one is identified by the current step.
            self.leader.stop_request.get_or_insert(self.now.into());
        }

        // Until its idle timeout has passed, the function counts as being in use.
        let used_at = if is_in_use {
            self.now
        } else {
            self.traffic.used_at
        };
        self.step_switch(SwitchInput {
            now: STEP * self.now,
            has_replicas: self.has_replicas,
            has_ready_pod: self.objects.pod.is_some(),
            holds_callers: false,
            stop: self.leader.stop_request,
            used_at: STEP * used_at,
            reported_at: self.confirmed_at(OWN_NODE).map(|at| STEP * at),
            is_confirmed_everywhere: (0..NODES).all(|node| self.confirmed_at(node).is_some()),
        });
    }

    /// Returns the time of a node's latest report, if it confirms the current closing.
    fn confirmed_at(&self, node: usize) -> Option<u32> {
        if self.has_bug(SwitchBug::NoConfirmation) {
            return Some(self.now);
        }

        let closing = SliceMode::Closing(self.leader.stop_request?);
        let report = self.reports[node];
        (report.mode == closing).then_some(report.at)
    }

    fn step_switch(&mut self, input: SwitchInput) {
        let switch = self
            .leader
            .switch
            .get_or_insert(Switch::resume(self.objects.mode, input.now));
        let outcome = switch.step(&input);
        self.objects.mode = switch.mode();

        if let Some(outcome) = outcome {
            self.counts.closings[outcome as usize] += 1;
            self.leader.stop_request = None;
            if outcome == ClosingOutcome::Unconfirmed {
                self.unconfirmed_pod = self.objects.pod;
            }
            if outcome.permits_stop() {
                self.scale_to(0);
            }
        }
    }
}
