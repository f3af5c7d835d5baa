//! A node that comes back under its name and without its disk.

use std::time::{Duration, Instant};

use anyhow::Result;
use slimfaas_tests::process::Signal;
use slimfaas_tests::report::line;

use super::scenario::{Scenario, in_namespaces};

/// Duration of the function's calls, long enough that some are in flight and some queued when the
/// leader is killed.
const SLOW: Duration = Duration::from_millis(500);

#[test]
fn the_leader_loses_its_disk_amid_slow_calls() -> Result<()> {
    let mut scenario = Scenario::start("leader-without-disk")?;
    scenario.sink.set_delay(SLOW);
    scenario.load(512);
    for _ in 0..2 {
        scenario.wait_for_accepted(500)?;
        let leader = scenario.cluster.leader()?;
        scenario.kill(leader)?;
        std::fs::remove_dir_all(&scenario.cluster.nodes[leader].dir)?;
        scenario.restart(leader)?;
        let begin = Instant::now();
        scenario.cluster.wait_until_healthy()?;
        line(format_args!(
            "crash/leader-without-disk: recovered after {} ms",
            begin.elapsed().as_millis()
        ));
    }
    scenario.stop_load();
    scenario.sink.set_delay(Duration::from_millis(20));
    scenario.finish().map(drop)
}

/// Simulates the loss of a Kubernetes node: packets to the pod are dropped, and its replacement has
/// another address.
#[test]
fn the_leader_vanishes_and_comes_back_elsewhere_without_its_disk() -> Result<()> {
    in_namespaces(
        "the_leader_vanishes_and_comes_back_elsewhere_without_its_disk",
        "vanished-leader",
        |scenario, namespaces| {
            for _ in 0..2 {
                scenario.wait_for_accepted(500)?;
                let leader = scenario.cluster.leader()?;
                namespaces.plug(leader, false)?;
                scenario.kill(leader)?;
                std::fs::remove_dir_all(&scenario.cluster.nodes[leader].dir)?;
                std::thread::sleep(scenario.random.millis(100, 4000));
                let addresses = namespaces.move_away(leader)?;
                namespaces.plug(leader, true)?;
                scenario.moved(leader, addresses);
                scenario.restart(leader)?;
                let begin = Instant::now();
                scenario.cluster.wait_until_healthy()?;
                line(format_args!(
                    "crash/vanished-leader: recovered after {} ms",
                    begin.elapsed().as_millis()
                ));
            }
            Ok(())
        },
    )
}

/// Simulates a force-deleted pod: its replacement, with another disk and address, starts while it
/// is still terminating and still leads.
#[test]
fn the_leaders_replacement_starts_before_it_exits() -> Result<()> {
    in_namespaces(
        "the_leaders_replacement_starts_before_it_exits",
        "duplicate-name",
        |scenario, namespaces| {
            scenario.sink.set_delay(SLOW);
            scenario.wait_for_accepted(500)?;
            let leader = scenario.cluster.leader()?;
            scenario.record_fault(leader, "SIGTERM");
            let former = scenario.cluster.take(leader)?;
            let addresses = namespaces.move_to_spare(leader)?;
            former.signal(Signal::TERM)?;
            let node = &mut scenario.cluster.nodes[leader];
            node.prefix = namespaces.prefix(leader);
            node.dir = node.dir.with_extension("second");
            scenario.moved(leader, addresses);
            scenario.restart(leader)?;
            std::thread::sleep(Duration::from_secs(3));
            scenario.record_fault(leader, "kill -9 of the former");
            former.kill()?;
            let begin = Instant::now();
            scenario.cluster.wait_until_healthy()?;
            line(format_args!(
                "crash/duplicate-name: recovered after {} ms",
                begin.elapsed().as_millis()
            ));
            Ok(())
        },
    )
}
