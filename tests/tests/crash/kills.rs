//! Kills with SIGKILL: any node, the leader, or all nodes at once.

use std::time::Duration;

use anyhow::{Result, ensure};
use slimfaas_tests::report::line;

use super::cluster::NODES;
use super::scenario::Scenario;
use super::verdict::outages;

const BODY: usize = 512;
const LEADER_KILLS: usize = 20;

#[test]
fn nothing_is_redelivered_without_faults() -> Result<()> {
    let mut scenario = Scenario::start("no-faults")?;
    scenario.client_timeout = Duration::from_secs(60);
    scenario.load(BODY);
    scenario.wait_for_accepted(2000)?;
    let summary = scenario.finish()?;
    ensure!(
        summary.unknown == 0 && summary.refused.is_empty(),
        "not everything was accepted"
    );
    ensure!(summary.retries > 0, "no first attempt failed");
    ensure!(
        summary.repeats == 0,
        "{} calls were repeated for no reason",
        summary.repeats
    );
    Ok(())
}

#[test]
fn random_nodes_are_killed_again_and_again() -> Result<()> {
    let mut scenario = Scenario::start("random-kills")?;
    scenario.load(BODY);
    while scenario.has_time_left()? {
        let node = scenario.random.below(NODES);
        scenario.kill(node)?;
        std::thread::sleep(scenario.random.millis(50, 1500));
        scenario.restart(node)?;
        // The next kill waits until this node is back: the quorum is two of three.
        scenario.cluster.wait_until_healthy()?;
        std::thread::sleep(scenario.random.millis(0, 500));
    }
    scenario.finish().map(drop)
}

#[test]
fn accepts_requests_after_each_leader_kill() -> Result<()> {
    let mut scenario = Scenario::start("leader-kills")?;
    scenario.load(BODY);
    let mut kills = Vec::new();
    for _ in 0..LEADER_KILLS {
        scenario.wait_for_accepted(100)?;
        let leader = scenario.cluster.leader()?;
        kills.push(scenario.kill(leader)?);
        // More requests than can have been in flight, so the two survivors must elect a leader.
        scenario.wait_for_accepted(100)?;
        scenario.restart(leader)?;
        scenario.cluster.wait_until_healthy()?;
    }
    let history = std::sync::Arc::clone(&scenario.history);
    scenario.finish()?;
    let outages = outages(&history.events(), &kills, 10_000_000);
    let millis = |index: usize| outages[index] / 1000;
    let (median, max) = (millis(LEADER_KILLS / 2), millis(LEADER_KILLS - 1));
    line("time without an accepted call after kill -9 of the leader, in ms:");
    line("| kills | min | p50 | p90 | max |\n|---|---|---|---|---|");
    line(format_args!(
        "| {LEADER_KILLS} | {} | {median} | {} | {max} |",
        millis(0),
        millis(LEADER_KILLS * 9 / 10)
    ));
    Ok(())
}

#[test]
fn all_nodes_are_killed_at_once() -> Result<()> {
    let mut scenario = Scenario::start("power-cut")?;
    scenario.load(BODY);
    while scenario.has_time_left()? {
        std::thread::sleep(scenario.random.millis(1000, 3000));
        for node in 0..NODES {
            scenario.kill(node)?;
        }
        for node in 0..NODES {
            scenario.restart(node)?;
        }
        scenario.cluster.wait_until_healthy()?;
    }
    scenario.finish().map(drop)
}
