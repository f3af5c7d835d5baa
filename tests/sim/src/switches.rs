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
/// Maximum lag of a watch.
const WATCH_LAG: u32 = 6;
/// Maximum pause of kube-proxy, and of an agent.
const PROXY_PAUSE: u32 = 20;
const AGENT_PAUSE: u32 = 80;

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
    /// Connections to pods: their pod, and the times of their arrival and their response.
    connections: VecDeque<(u32, u32, u32)>,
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
    let objects = Objects {
        mode: SliceMode::Standby,
        pod: Some(0),
    };
    let watcher = Watcher {
        seen: objects,
        until: 0,
    };
    let mut world = SwitchWorld {
        rng: FastRng(seed),
        bug,
        now: 0,
        objects,
        has_replicas: true,
        reconciles_at: 0,
        stops_at: 0,
        proxies: [watcher; NODES],
        agents: [watcher; NODES],
        reports: [AgentReport {
            at: 0,
            mode: objects.mode,
        }; NODES],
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
    };
    while world.counts.closings[ClosingOutcome::Done as usize] < switches && world.counts.lost == 0
    {
        world.now += 1;
        world.reconcile();
        world.watch();
        world.call();
        world.serve();
        world.lead();
    }
    world.counts
}

impl SwitchWorld {
    fn reconcile(&mut self) {
        if self.now == self.stops_at {
            self.objects.pod = None;
        } else if self.now >= self.reconciles_at && self.has_replicas != self.objects.pod.is_some()
        {
            self.objects.pod = self.has_replicas.then_some(self.now);
        }
    }

    fn scale(&mut self, has_replicas: bool) {
        if self.now < self.reconciles_at && !self.has_replicas && self.rng.one_in(2) {
            self.stops_at = self.reconciles_at;
        }
        (self.has_replicas, self.reconciles_at) = (has_replicas, self.now + 1 + self.rng.below(8));
    }

    fn watch(&mut self) {
        let (now, objects, rng) = (self.now, self.objects, &mut self.rng);
        let mut follow = |watcher: &mut Watcher, pause: u32, rarity: u32| {
            let is_due = now >= watcher.until;
            if is_due {
                let lag = if rng.one_in(rarity) { pause } else { 2 };
                *watcher = Watcher {
                    seen: objects,
                    until: now + 1 + rng.below(lag),
                };
            }
            is_due
        };
        follow(&mut self.gateway, WATCH_LAG, 5);
        for node in 0..NODES {
            follow(&mut self.proxies[node], PROXY_PAUSE, 5);
            if follow(&mut self.agents[node], AGENT_PAUSE, 200) {
                self.reports[node] = AgentReport {
                    at: now,
                    mode: objects.mode,
                };
                if node == 0 && self.bug != Some(SwitchBug::NoCount) {
                    self.used_at = self.used_at.max(self.counted_at);
                }
            }
        }
    }

    fn call(&mut self) {
        if self.now < self.next_call {
            return;
        }
        // A burst lasts until connections go straight to the pod again.
        if self.now >= self.burst_until + 2 * IDLE_TIMEOUT && self.rng.one_in(4) {
            self.burst_until = self.now + 56;
        }
        let gap = if self.now < self.burst_until {
            IDLE_TIMEOUT - 1
        } else {
            16 * IDLE_TIMEOUT
        };
        (self.next_call, self.counts.calls) =
            (self.now + 1 + self.rng.below(gap), self.counts.calls + 1);
        let node = self.rng.below(NODES as u32) as usize;
        let is_redirected = self.agents[node].seen.mode != SliceMode::Standby
            && self.bug != Some(SwitchBug::NoRedirect);
        let Objects { mode, pod } = self.proxies[node].seen;
        let is_direct = !is_redirected && (mode == SliceMode::Standby || self.rng.one_in(2));
        match pod.filter(|_| is_direct) {
            Some(pod) => {
                let arrival = self.now + [0, 0, 0, 4, 12][self.rng.below(5) as usize];
                self.connections
                    .push_back((pod, arrival, arrival + 1 + self.rng.below(24)));
            }
            None => self.waiting += 1,
        }
    }

    fn serve(&mut self) {
        let (now, pod) = (self.now, self.objects.pod);
        self.connections.retain(|(.., end)| *end > now);
        for (to, ..) in self
            .connections
            .iter()
            .filter(|(_, arrival, _)| *arrival <= now)
        {
            self.counted_at = now;
            self.counts.lost += u64::from(pod != Some(*to));
        }
        if self.waiting == 0 {
            return;
        }
        self.used_at = now;
        if !self.has_replicas {
            self.scale(true);
        }
        let holds = matches!(self.gateway.seen.mode, SliceMode::Closing(_))
            && self.bug != Some(SwitchBug::NoHold);
        // A gateway tries again if a pod refuses the connection.
        if let Some(to) = self
            .gateway
            .seen
            .pod
            .filter(|to| !holds && self.objects.pod == Some(*to))
        {
            self.waiting = 0;
            self.connections.push_back((to, now, now + 2));
        }
    }

    fn lead(&mut self) {
        if self.rng.one_in(1000) {
            (self.switch, self.stop, self.leads_from) =
                (None, None, self.now + 1 + self.rng.below(60));
        }
        if self.now < self.leads_from {
            return;
        }
        let is_needed = self.now < self.used_at + IDLE_TIMEOUT;
        if !is_needed && self.has_replicas && self.objects.pod.is_some() && self.stop.is_none() {
            self.stop = Some(self.now.into());
        }
        let confirmed = |report: &AgentReport| {
            (Some(report.mode) == self.stop.map(SliceMode::Closing)).then_some(report.at)
        };
        let reported_at = self.reports.iter().map(confirmed).min().flatten();
        let input = SwitchInput {
            now: STEP * self.now,
            has_replicas: self.has_replicas,
            has_ready_pod: self.objects.pod.is_some(),
            stop: self.stop,
            used_at: STEP * if is_needed { self.now } else { self.used_at },
            reported_at: if self.bug == Some(SwitchBug::NoConfirmation) {
                Some(self.now)
            } else {
                reported_at
            }
            .map(|at| STEP * at),
        };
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
