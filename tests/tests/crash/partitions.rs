//! Network partitions: symmetric, asymmetric, partial and complete.

use std::time::{Duration, Instant};

use anyhow::Result;
use slimfaas_tests::report::line;

use super::cluster::NODES;
use super::namespaces::Namespaces;
use super::scenario::in_namespaces;

/// The links of one node that a partition cuts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Partition {
    /// The node is cut off from both peers; clients still reach it.
    Isolated,
    /// The node can send to its peers, but not receive from them.
    Inbound,
    /// The node can receive from its peers, but not send to them.
    Outbound,
    /// The node is cut off from one peer; the third node reaches both.
    OneLink,
    /// The node is cut off from everything, including clients and the function.
    Unplugged,
}

pub(super) const PARTITIONS: &[Partition] = &[
    Partition::Isolated,
    Partition::Inbound,
    Partition::Outbound,
    Partition::OneLink,
    Partition::Unplugged,
];

impl Partition {
    pub(super) fn inject(self, namespaces: &Namespaces, node: usize) -> Result<()> {
        let others = || (1..NODES).map(|step| (node + step) % NODES);
        match self {
            Self::Isolated => others().try_for_each(|other| both(namespaces, node, other)),
            Self::Inbound => others().try_for_each(|other| namespaces.drop_packets(node, other)),
            Self::Outbound => others().try_for_each(|other| namespaces.drop_packets(other, node)),
            Self::OneLink => both(namespaces, node, (node + 1) % NODES),
            Self::Unplugged => namespaces.plug(node, false),
        }
    }
}

fn both(namespaces: &Namespaces, one: usize, other: usize) -> Result<()> {
    namespaces.drop_packets(one, other)?;
    namespaces.drop_packets(other, one)
}

#[test]
fn links_between_nodes_fail_in_every_way() -> Result<()> {
    in_namespaces(
        "links_between_nodes_fail_in_every_way",
        "partitions",
        |scenario, namespaces| {
            // Each cut once at the leader and once elsewhere, however short the scenario.
            let mut rounds: Vec<(Partition, bool)> = PARTITIONS
                .iter()
                .flat_map(|cut| [(*cut, true), (*cut, false)])
                .collect();
            while !rounds.is_empty() || scenario.has_time_left()? {
                let next = scenario.random.below(rounds.len().max(1));
                let (cut, of_leader) = match rounds.is_empty() {
                    false => rounds.swap_remove(next),
                    true => (
                        PARTITIONS[scenario.random.below(PARTITIONS.len())],
                        scenario.random.below(2) == 0,
                    ),
                };
                let leader = scenario.cluster.leader()?;
                let node = if of_leader {
                    leader
                } else {
                    (leader + 1 + scenario.random.below(NODES - 1)) % NODES
                };
                let role = if of_leader { "leader" } else { "follower" };
                scenario.record_fault(node, &format!("{cut:?}, {role}"));
                cut.inject(namespaces, node)?;
                // Only the longer partitions outlast the peers' failure detection.
                std::thread::sleep(scenario.random.millis(500, 5000));
                namespaces.heal()?;
                namespaces.plug(node, true)?;
                scenario.record_note(node, "healed");
                let begin = Instant::now();
                scenario.cluster.wait_until_healthy()?;
                let took = begin.elapsed().as_millis();
                line(format_args!(
                    "crash/partitions: {cut:?} of a {role}: recovered {took} ms after the cut"
                ));
                std::thread::sleep(Duration::from_millis(300));
            }
            Ok(())
        },
    )
}
