//! A graceful shutdown of all nodes, as for an upgrade, followed by the loss of one disk.

use std::time::Duration;

use anyhow::{Result, ensure};
use slimfaas_tests::process::Signal;
use slimfaas_tests::report::line;

use super::cluster::NODES;
use super::scenario::Scenario;

const ORDERS: [[usize; NODES]; 6] = [
    [0, 1, 2],
    [1, 2, 0],
    [2, 0, 1],
    [0, 2, 1],
    [2, 1, 0],
    [1, 0, 2],
];

/// Delays between two SIGTERMs, in milliseconds.
const GAPS_MS: [u64; 4] = [400, 0, 50, 2000];

/// Timeout for a node to drain and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn all_nodes_are_stopped_and_one_loses_its_disk() -> Result<()> {
    let mut scenario = Scenario::start("orderly-stops")?;
    scenario.load(512);
    let mut round = 0;
    while round < ORDERS.len() || scenario.has_time_left()? {
        let order = ORDERS[round % ORDERS.len()];
        let gap = Duration::from_millis(GAPS_MS[round % GAPS_MS.len()]);
        // The last one, the first one, the one between.
        let lost = order[(round + NODES - 1) % NODES];
        scenario.wait_for_accepted(200)?;
        for node in order {
            scenario.record_fault(node, "SIGTERM");
            scenario.cluster.signal(node, Signal::TERM)?;
            std::thread::sleep(gap);
        }
        for node in order {
            let (failed, output) = scenario.cluster.nodes[node].wait_for_exit(EXIT_TIMEOUT)?;
            ensure!(!failed, "node-{node} exited with an error: {output}");
        }
        std::fs::remove_dir_all(&scenario.cluster.nodes[lost].dir)?;
        for node in order.into_iter().filter(|node| *node != lost) {
            scenario.restart(node)?;
        }
        let leader = scenario.cluster.leader()?;
        scenario.restart(lost)?;
        scenario.cluster.wait_until_healthy()?;
        line(format_args!(
            "crash/orderly-stops: {order:?} {gap:?} apart, node-{lost} lost its disk, node-{leader} led"
        ));
        round += 1;
    }
    scenario.finish().map(drop)
}
