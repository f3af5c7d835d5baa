//! The demand rule on one or more gateways, which exchange their counters every second.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_scaler::demand::{Demand, DemandMemory, needed};

use crate::rng::SharedRng;
use crate::scaling::replicas::{Autoscaler, GatewayCounts, Observation, REPLICAS_MAX};

/// Age in seconds after which a peer's counters are stale and the load is incomplete.
const SILENT: f64 = 6.0;
/// Seconds without calls after which a function sleeps.
const IDLE_TIMEOUT: f64 = 300.0;

/// The conditions under which gateways exchange counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Peers {
    /// Seconds until a message arrives.
    pub delay: usize,
    /// Fraction of the messages that are lost.
    pub lost: f64,
    /// Seconds until the next gateway leads; `None`: the first one always does.
    pub term: Option<f64>,
}

/// Gateways that each evaluate the rule; the leader's result applies.
pub struct Gateways {
    peers: Peers,
    rng: SharedRng,
    /// Counters of all gateways for each of the last seconds.
    counted: VecDeque<Vec<GatewayCounts>>,
    nodes: Vec<Node>,
}

#[derive(Default)]
struct Node {
    memory: DemandMemory,
    /// Last counters received from each gateway, with their time of arrival.
    received: Vec<(f64, GatewayCounts)>,
}

impl Gateways {
    pub fn new(peers: Peers, seed: u64) -> Self {
        Self {
            peers,
            rng: SharedRng::new(seed),
            counted: VecDeque::new(),
            nodes: Vec::new(),
        }
    }
}

impl Autoscaler for Gateways {
    fn interval(&self) -> f64 {
        1.0
    }

    fn decide(&mut self, seen: &Observation<'_>) -> Option<u32> {
        let count = seen.gateways.len();
        self.nodes.resize_with(count, Node::default);
        self.counted.push_back(seen.gateways.to_vec());
        if self.counted.len() > self.peers.delay + 1 {
            self.counted.pop_front();
        }
        let leader = self
            .peers
            .term
            .map_or(0, |term| (seen.now / term) as usize % count);
        let mut answer = 0;
        for (this, node) in self.nodes.iter_mut().enumerate() {
            node.received
                .resize(count, (seen.now, GatewayCounts::default()));
            for (peer, received) in node.received.iter_mut().enumerate() {
                if peer == this {
                    *received = (seen.now, seen.gateways[peer]);
                } else if self.counted.len() > self.peers.delay && !self.rng.chance(self.peers.lost)
                {
                    *received = (seen.now, self.counted[0][peer]);
                }
            }
            let replicas = needed(&demand(seen, &node.received), &mut node.memory).replicas;
            if this == leader {
                // The scaler does not scale down while the load is incomplete.
                let is_incomplete = node.received.iter().any(|(at, _)| seen.now - at > SILENT);
                answer = if is_incomplete {
                    replicas.max(seen.replicas_requested)
                } else {
                    replicas
                };
            }
        }
        // The scaler keeps a function awake until its inactivity timeout.
        Some(answer.max(u32::from(seen.since_call < IDLE_TIMEOUT)))
    }
}

fn demand(seen: &Observation<'_>, received: &[(f64, GatewayCounts)]) -> Demand {
    let counts = || received.iter().map(|(_, counts)| counts);
    Demand {
        at: Duration::from_secs_f64(seen.now),
        arrived: counts().map(|counts| counts.arrived).sum(),
        ended: counts().map(|counts| counts.ended).sum(),
        busy: Duration::from_secs_f64(counts().map(|counts| counts.busy).sum()),
        in_flight: counts().map(|counts| counts.in_flight).sum(),
        waiting: counts().map(|counts| counts.waiting).sum(),
        replicas_requested: seen.replicas_requested,
        replicas_ready: seen.replicas_ready,
        start_up: seen.start_up.map(Duration::from_secs_f64),
        slots_per_replica: seen.setup.limit,
        slots_per_function: None,
        replicas_min: seen.setup.replicas_min,
        replicas_max: REPLICAS_MAX,
        has_peers: received.len() > 1,
    }
}
