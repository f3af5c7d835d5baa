//! The demand rule on one or more gateways, which exchange their counters every second.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_scaler::demand::{Demand, DemandMemory, QueueDemand, recommend_replicas};

use crate::rng::SharedRng;
use crate::scaling::replicas::{Autoscaler, CallPath, GatewayCounts, Observation};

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

impl Node {
    fn decide(&mut self, seen: &Observation<'_>) -> u32 {
        let replicas = recommend_replicas(&demand(seen, &self.received), &mut self.memory).replicas;

        // The scaler does not scale down while the load is incomplete.
        let is_incomplete = self.received.iter().any(|(at, _)| seen.now - at > SILENT);
        if is_incomplete {
            replicas.max(seen.replicas_requested)
        } else {
            replicas
        }
    }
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

    /// Gives each gateway its current counters, and those of its peers that arrive in this second.
    fn exchange_counters(&mut self, seen: &Observation<'_>) {
        self.counted.push_back(seen.gateways.to_vec());
        if self.counted.len() > self.peers.delay + 1 {
            self.counted.pop_front();
        }
        let have_arrived = self.counted.len() > self.peers.delay;

        for (this, node) in self.nodes.iter_mut().enumerate() {
            node.received
                .resize(seen.gateways.len(), (seen.now, GatewayCounts::default()));
            for (peer, received) in node.received.iter_mut().enumerate() {
                if peer == this {
                    *received = (seen.now, seen.gateways[peer]);
                } else if have_arrived && !self.rng.chance(self.peers.lost) {
                    *received = (seen.now, self.counted[0][peer]);
                }
            }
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
        self.exchange_counters(seen);

        // Followers decide too, so that they have a history when they take over.
        let decisions: Vec<u32> = self
            .nodes
            .iter_mut()
            .map(|node| node.decide(seen))
            .collect();
        let leader = match self.peers.term {
            Some(term) => (seen.now / term) as usize % count,
            None => 0,
        };

        // The scaler keeps a function awake until its inactivity timeout.
        let minimum = u32::from(seen.seconds_since_call < IDLE_TIMEOUT);
        Some(decisions[leader].max(minimum))
    }
}

/// Sums the gateways' reports into the input of the scaler.
fn demand(observation: &Observation<'_>, reports: &[(f64, GatewayCounts)]) -> Demand {
    let mut total = GatewayCounts::default();
    for (_, counts) in reports {
        total.arrived += counts.arrived;
        total.ended += counts.ended;
        total.busy += counts.busy;
        total.in_flight += counts.in_flight;
        total.waiting += counts.waiting;
    }

    // Each gateway has a copy of the queue, so these counts are never late.
    let mut queue = QueueDemand::default();
    if observation.setup.calls == CallPath::Queued {
        for counts in observation.gateways {
            queue.in_flight += counts.in_flight;
            queue.waiting += counts.waiting;
        }
        total.waiting = queue.waiting;
        total.arrived = total.ended + u64::from(total.in_flight + total.waiting);
    }

    Demand {
        at: Duration::from_secs_f64(observation.now),
        arrived: total.arrived,
        ended: total.ended,
        busy: Duration::from_secs_f64(total.busy),
        in_flight: total.in_flight,
        waiting: total.waiting,
        queue,
        replicas_requested: observation.replicas_requested,
        replicas_ready: observation.replicas_ready,
        start_up: observation.start_up.map(Duration::from_secs_f64),
        slots_per_replica: observation.setup.limit,
        slots_per_function: None,
        replicas_min: observation.setup.replicas_min,
        replicas_max: observation.setup.replicas_max,
        has_peers: reports.len() > 1,
    }
}
