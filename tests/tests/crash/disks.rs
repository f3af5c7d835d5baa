//! Slow, hanging and full disks. They stop neither synchronous calls nor the other nodes, and need
//! no restart.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::report::line;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;

use super::client;
use super::cluster::NODES;
use super::disk_faults::{DiskFault, SmallDisk};
use super::history::{Call, Event};
use super::load::CLIENTS;
use super::scenario::{SUITE, Scenario};
use super::sink::SYNCHRONOUS;

/// Timeout of each expected state. The simulation checks the exact bounds, which a busy machine may
/// miss.
const TIMEOUT: Duration = Duration::from_secs(45);

#[test]
fn elects_a_leader_with_syncs_of_500_ms() -> Result<()> {
    let mut scenario = start("slow-disks", TIMEOUT)?;
    (0..NODES).try_for_each(|node| inject(&scenario, node, DiskFault::SlowSyncs))?;
    scenario.wait_for_accepted(2 * CLIENTS)?;
    let leader = scenario.cluster.leader()?;
    scenario.kill(leader)?;
    let (began, in_flight) = (Instant::now(), scenario.history.accepted() + CLIENTS);
    eventually("a new leader that stores", TIMEOUT, || {
        Ok((scenario.history.accepted() > in_flight).then_some(()))
    })?;
    line(format_args!(
        "crash/slow-disks: stored again {} ms after the kill",
        began.elapsed().as_millis()
    ));
    ensure!(
        began.elapsed() > Duration::from_secs(1),
        "the syncs were not delayed"
    );
    scenario.cluster.nodes.iter().try_for_each(DiskFault::end)?;
    scenario.restart(leader)?;
    scenario.finish().map(drop)
}

#[test]
fn a_leader_whose_syncs_hang_is_replaced() -> Result<()> {
    let scenario = start("hanging-leader", Duration::from_secs(2))?;
    let leader = scenario.cluster.leader()?;
    inject(&scenario, leader, DiskFault::HangingSyncs)?;
    check_impaired(&scenario, leader, &["disk_stalled"])?;
    DiskFault::end(&scenario.cluster.nodes[leader])?;
    check_recovered(&scenario, leader)?;
    scenario.finish().map(drop)
}

#[test]
fn a_gateway_runs_and_starts_on_a_hanging_disk() -> Result<()> {
    let mut scenario = start("hanging-follower", Duration::from_secs(2))?;
    let follower = (scenario.cluster.leader()? + 1) % NODES;
    inject(&scenario, follower, DiskFault::HangingIo)?;
    check_impaired(&scenario, follower, &["disk_stalled"])?;
    scenario.kill(follower)?;
    scenario.restart(follower)?;
    check_impaired(&scenario, follower, &["opening", "disk_stalled"])?;
    DiskFault::end(&scenario.cluster.nodes[follower])?;
    check_recovered(&scenario, follower)?;
    scenario.finish().map(drop)
}

#[test]
fn a_gateway_runs_and_starts_on_a_full_disk() -> Result<()> {
    let disk = match SmallDisk::mount() {
        Ok(disk) => disk,
        Err(error) => {
            let reason = format!("cannot mount a tmpfs, which needs root: {error:#}");
            skip_or_fail(SUITE, "a_gateway_runs_and_starts_on_a_full_disk", reason);
            return Ok(());
        }
    };
    let mut scenario = Scenario::on_loopback("full-disk")?;
    // Node 0 bootstraps the cluster, so it is the first leader.
    scenario.cluster.nodes[0].dir = disk.store_dir();
    scenario.cluster.start_all()?;
    scenario.load(1024);
    // Few requests, so that the log still grows instead of reusing its pages.
    scenario.wait_for_accepted(50)?;
    scenario.record_fault(0, "disk full");
    disk.fill(0)?;
    check_impaired(&scenario, 0, &["disk_full"])?;
    scenario.kill(0)?;
    scenario.restart(0)?;
    check_impaired(&scenario, 0, &["disk_full"])?;
    disk.free()?;
    check_recovered(&scenario, 0)?;

    scenario.record_fault(0, "less free space than the reserve");
    disk.fill(SmallDisk::RESERVE_BYTES / 4)?;
    wait_for_status(&scenario, 0, 507)?;
    disk.free()?;
    check_recovered(&scenario, 0)?;
    scenario.finish().map(drop)
}

/// Starts a cluster under load, whose disks can be impaired.
fn start(name: &'static str, client_timeout: Duration) -> Result<Scenario> {
    let mut scenario = Scenario::on_loopback(name)?;
    DiskFault::prepare(&mut scenario.cluster)?;
    scenario.cluster.start_all()?;
    scenario.client_timeout = client_timeout;
    scenario.load(512);
    scenario.wait_for_accepted(100)?;
    Ok(scenario)
}

fn inject(scenario: &Scenario, node: usize, fault: DiskFault) -> Result<()> {
    scenario.record_fault(node, &format!("{fault:?}"));
    fault.inject(&scenario.cluster.nodes[node])
}

/// Checks that a node reports one of `problems` and keeps serving, while its peers store and
/// deliver without it.
fn check_impaired(scenario: &Scenario, node: usize, problems: &[&str]) -> Result<()> {
    let until = |what: &str, reached: &dyn Fn() -> Result<bool>| {
        let checked = eventually(what, TIMEOUT, || {
            for path in ["/health", "/metrics", &format!("/function/f/{SYNCHRONOUS}")] {
                let status = get(scenario, node, path)?;
                ensure!(
                    status == 200,
                    "{path} of the impaired node responded with {status}"
                );
            }
            Ok(reached()?.then_some(()))
        });
        checked
            .with_context(|| format!("node-{node} is impaired: {:?}", scenario.cluster.metrics()))
    };
    until("the problem, and exactly one leader", &|| {
        let metrics = scenario.cluster.metrics()?;
        let is_reported = metrics[node]
            .problems
            .iter()
            .any(|kind| problems.contains(&kind.as_str()));
        Ok(is_reported
            && !metrics[node].leads
            && metrics.iter().filter(|metrics| metrics.leads).count() == 1)
    })?;
    for other in 0..NODES {
        until("only the peers are ready", &|| {
            Ok((get(scenario, other, "/ready")? == 200) == (other != node))
        })?;
    }
    let enough = scenario.history.accepted() + 100;
    until("the peers store requests", &|| {
        Ok(scenario.history.accepted() >= enough)
    })?;
    let ids = |call: Call, status: u16| -> BTreeSet<String> {
        let events = scenario.history.events().into_iter();
        events
            .filter(|event| event.call == call && event.status == Some(status))
            .map(|event| event.id)
            .collect()
    };
    let accepted = ids(Call::Enqueue, 202);
    until("the peers deliver all requests", &|| {
        Ok(accepted.is_subset(&ids(Call::Deliver, 200)))
    })
}

/// Checks that a node's process becomes ready and stores requests again, with the files that it
/// had.
fn check_recovered(scenario: &Scenario, node: usize) -> Result<()> {
    scenario.record_note(node, "disk healed");
    scenario.cluster.wait_until_healthy()?;
    eventually("the node is ready", TIMEOUT, || {
        Ok((get(scenario, node, "/ready")? == 200).then_some(()))
    })?;
    ensure!(
        !scenario.cluster.nodes[node]
            .dir
            .join("log.redb.corrupt")
            .exists(),
        "the fault was taken for corruption"
    );
    wait_for_status(scenario, node, 202)
}

/// Waits until a node responds to an asynchronous call with this status.
fn wait_for_status(scenario: &Scenario, node: usize, status: u16) -> Result<()> {
    let (since, name) = (scenario.history.now(), &scenario.cluster.nodes[node].name);
    let is_match = |event: &Event| {
        event.at > since && event.status == Some(status) && event.note.as_ref() == Some(name)
    };
    eventually(&format!("a {status} from {name}"), TIMEOUT, || {
        Ok(scenario.history.events().iter().any(is_match).then_some(()))
    })
}

fn get(scenario: &Scenario, node: usize, path: &str) -> Result<u16> {
    let answer = client::get(scenario.cluster.nodes[node].addresses.address, path);
    Ok(answer
        .with_context(|| format!("node-{node} did not respond to {path}"))?
        .status)
}
