//! An orderly stop of all nodes, as for an update or when the machines are switched off, and then the loss of a disk.

use std::time::Duration;

use anyhow::{Result, ensure};
use slimfaas_tests::process::Signal;
use slimfaas_tests::report::line;

use super::cluster::NODES;
use super::scenario::Scenario;

const ORDERS: [[usize; NODES]; 6] = [[0, 1, 2], [1, 2, 0], [2, 0, 1], [0, 2, 1], [2, 1, 0], [1, 0, 2]];

/// Between two SIGTERMs: from all at once to one after the other.
const GAPS_MS: [u64; 4] = [400, 0, 50, 2000];

/// For running requests to end, and for the node to leave.
const END: Duration = Duration::from_secs(40);

#[test]
fn all_nodes_are_stopped_and_one_loses_its_disk() -> Result<()> {
    let mut scenario = Scenario::start("orderly-stops")?;
    scenario.load(512);
    let mut round = 0;
    while round < ORDERS.len() || scenario.goes_on()? {
        let order = ORDERS[round % ORDERS.len()];
        let gap = Duration::from_millis(GAPS_MS[round % GAPS_MS.len()]);
        // The last one, the first one, the one between.
        let lost = order[(round + NODES - 1) % NODES];
        std::thread::sleep(Duration::from_secs(1));
        for node in order {
            scenario.disturb(node, "SIGTERM");
            scenario.cluster.signal(node, Signal::TERM)?;
            std::thread::sleep(gap);
        }
        for node in order {
            let (failed, said) = scenario.cluster.nodes[node].wait_for_its_end(END)?;
            ensure!(!failed, "node-{node} does not end well: {said}");
        }
        std::fs::remove_dir_all(&scenario.cluster.nodes[lost].dir)?;
        for node in order.into_iter().filter(|node| *node != lost) {
            scenario.start_again(node)?;
        }
        let leader = scenario.cluster.leader()?;
        scenario.start_again(lost)?;
        scenario.cluster.wait_until_whole()?;
        line(format_args!(
            "crash/orderly-stops: {order:?} {gap:?} apart, node-{lost} lost its disk, node-{leader} led"
        ));
        round += 1;
    }
    scenario.finish().map(drop)
}
