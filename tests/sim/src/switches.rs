//! Runs the production [`Switch`] of a function's Service against nodes that learn of changes late.
//!
//! kube-proxy may be paused, agents hang, leaders change, and a SYN may need two retransmissions.
//! Calls come at random gaps around the inactivity timeout. The invariant: no connection reaches a
//! pod that stops before it has answered.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_model::switch::{ClosingOutcome, SliceMode, Switch, SwitchInput};

/// Length of a step; all times below count steps.
const STEP: Duration = Duration::from_millis(250);
const IDLE_TIMEOUT: u32 = 4;
const NODES: usize = 2;
/// Maximum lag of a watch that does not stall.
const USUAL_LAG: u32 = 2;
const GATEWAY_STALLS: Stalls = Stalls { one_in: 5, max: 6 };
const PROXY_STALLS: Stalls = Stalls { one_in: 5, max: 20 };
const AGENT_STALLS: Stalls = Stalls {
    one_in: 200,
    max: 80,
};
/// A burst of calls lasts until connections go straight to the pod again.
const BURST: u32 = 56;
/// Equally likely delays of a SYN: none, or those of one or two retransmissions.
const SYN_DELAYS: [u32; 5] = [0, 0, 0, 4, 12];
const CALL_DURATION_MAX: u32 = 24;
const MEAN_TERM: u32 = 1000;
const ELECTION_MAX: u32 = 60;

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
    pub closings: [u64; 3],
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
    until: u32,
}

impl Watcher {
    /// Copies the objects if an update is due, and returns whether it was.
    fn follow(&mut self, now: u32, objects: Objects, stalls: &Stalls, rng: &mut FastRng) -> bool {
        if now < self.until {
            return false;
        }

        let lag = if rng.one_in(stalls.one_in) {
            stalls.max
        } else {
            USUAL_LAG
        };
        self.seen = objects;
        self.until = now + 1 + rng.below(lag);
        true
    }
}

struct PodConnection {
    pod: u32,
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
    gateway: Watcher,
    connections: VecDeque<PodConnection>,
    /// The latest use that the first node's kernel has counted, and the latest that the leader
    /// knows.
    counted_at: u32,
    used_at: u32,
    waiting: u32,
    next_call: u32,
    burst_until: u32,
    /// The leader's state, and the time from which there is a leader.
    switch: Option<Switch>,
    leads_from: u32,
    stop: Option<u64>,
    counts: SwitchCounts,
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
            until: 0,
        };
        let report = AgentReport {
            at: 0,
            mode: objects.mode,
        };

        Self {
            rng: FastRng(seed),
            bug,
            now: 0,
            objects,
            has_replicas: true,
            reconciles_at: 0,
            stops_at: 0,
            proxies: [watcher; NODES],
            agents: [watcher; NODES],
            reports: [report; NODES],
            gateway: watcher,
            connections: VecDeque::new(),
            counted_at: 0,
            used_at: 0,
            waiting: 0,
            next_call: 1,
            burst_until: 0,
            switch: None,
            leads_from: 0,
            stop: None,
            counts: SwitchCounts::default(),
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

    fn scale(&mut self, has_replicas: bool) {
        // The controller may still act on a scale-down that is being reverted.
        let is_stopping = self.now < self.reconciles_at && !self.has_replicas;
        if is_stopping && self.rng.one_in(2) {
            self.stops_at = self.reconciles_at;
        }

        self.has_replicas = has_replicas;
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
        if node == 0 && !self.has_bug(SwitchBug::NoCount) {
            self.used_at = self.used_at.max(self.counted_at);
        }
    }

    fn call(&mut self) {
        if self.now < self.next_call {
            return;
        }
        self.counts.calls += 1;
        self.schedule_next_call();

        let Some(pod) = self.route() else {
            self.waiting += 1;
            return;
        };
        let arrives_at = self.now + SYN_DELAYS[self.rng.below(SYN_DELAYS.len() as u32) as usize];
        self.connections.push_back(PodConnection {
            pod,
            arrives_at,
            ends_at: arrives_at + 1 + self.rng.below(CALL_DURATION_MAX),
        });
    }

    fn schedule_next_call(&mut self) {
        if self.now >= self.burst_until + 2 * IDLE_TIMEOUT && self.rng.one_in(4) {
            self.burst_until = self.now + BURST;
        }

        let gap = if self.now < self.burst_until {
            IDLE_TIMEOUT - 1
        } else {
            16 * IDLE_TIMEOUT
        };
        self.next_call = self.now + 1 + self.rng.below(gap);
    }

    /// Returns the pod that a connection from a random node goes to, or `None` for the gateway.
    fn route(&mut self) -> Option<u32> {
        let node = self.rng.below(NODES as u32) as usize;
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
            self.counted_at = self.now;
            if self.objects.pod != Some(connection.pod) {
                self.counts.lost += 1;
            }
        }
    }

    /// Wakes the function for the calls that wait at the gateway, and forwards them once it has a
    /// pod.
    fn forward_waiting_calls(&mut self) {
        if self.waiting == 0 {
            return;
        }

        self.used_at = self.now;
        if !self.has_replicas {
            self.scale(true);
        }

        // The gateway holds calls while the slice is closing, since the pod may be about to stop.
        let is_closing = matches!(self.gateway.seen.mode, SliceMode::Closing(_));
        if is_closing && !self.has_bug(SwitchBug::NoHold) {
            return;
        }

        // A gateway tries again if a pod refuses the connection.
        if let Some(pod) = self.gateway.seen.pod
            && self.objects.pod == Some(pod)
        {
            self.waiting = 0;
            self.connections.push_back(PodConnection {
                pod,
                arrives_at: self.now,
                ends_at: self.now + 2,
            });
        }
    }

    /// Simulates one step of the leader, which requests a stop of an idle function and advances the
    /// switch.
    fn step_leader(&mut self) {
        // A new leader starts without the state of the previous one.
        if self.rng.one_in(MEAN_TERM) {
            self.switch = None;
            self.stop = None;
            self.leads_from = self.now + 1 + self.rng.below(ELECTION_MAX);
        }
        if self.now < self.leads_from {
            return;
        }

        let is_needed = self.now < self.used_at + IDLE_TIMEOUT;
        let is_running = self.has_replicas && self.objects.pod.is_some();
        if is_running && !is_needed {
            self.stop.get_or_insert(self.now.into());
        }

        // Until its idle timeout has passed, the function counts as being in use.
        let used_at = if is_needed { self.now } else { self.used_at };
        self.step_switch(SwitchInput {
            now: STEP * self.now,
            has_replicas: self.has_replicas,
            has_ready_pod: self.objects.pod.is_some(),
            stop: self.stop,
            used_at: STEP * used_at,
            reported_at: self.confirmed_at().map(|at| STEP * at),
        });
    }

    /// Returns the time of the oldest report, if all agents have confirmed the current closing.
    fn confirmed_at(&self) -> Option<u32> {
        if self.has_bug(SwitchBug::NoConfirmation) {
            return Some(self.now);
        }

        let closing = SliceMode::Closing(self.stop?);
        if self.reports.iter().any(|report| report.mode != closing) {
            return None;
        }
        self.reports.iter().map(|report| report.at).min()
    }

    fn step_switch(&mut self, input: SwitchInput) {
        let switch = self
            .switch
            .get_or_insert(Switch::resume(self.objects.mode, input.now));
        let outcome = switch.step(&input);
        self.objects.mode = switch.mode();

        if let Some(outcome) = outcome {
            self.counts.closings[outcome as usize] += 1;
            self.stop = None;
            if outcome == ClosingOutcome::Done {
                self.scale(false);
            }
        }
    }
}
