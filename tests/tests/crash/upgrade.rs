//! A rolling upgrade under load, from gateways that have only the first cluster version.
//!
//! While that is also the latest one, the tests of the store cover the change of rules, with a
//! version that no binary has.

use std::time::Duration;

use anyhow::{Result, ensure};
use slimfaas_tests::process::Signal;
use slimfaas_tests::wait::eventually;

use super::cluster::NODES;
use super::scenario::{PROGRESS_TIMEOUT, Scenario};

/// Environment variable with the binary of a former commit. Without it, this build is held at
/// version 1.
const FORMER_BINARY: &str = "SLIMFAAS_FORMER_BIN";

/// The latest cluster version of this build.
const VERSION_MAX: u64 = 1;

#[test]
fn rolling_upgrade_reaches_the_latest_version_and_loses_nothing() -> Result<()> {
    let mut scenario = Scenario::on_loopback("upgrade")?;
    for node in &mut scenario.cluster.nodes {
        node.binary = std::env::var_os(FORMER_BINARY).map(Into::into);
        node.environment.push((
            "SlimFaas__Store__MaxClusterVersion".to_owned(),
            "1".to_owned(),
        ));
    }
    scenario.cluster.start_all()?;
    scenario.load(512);
    for number in (0..NODES).rev() {
        scenario.wait_for_accepted(300)?;
        ensure!(
            scenario
                .cluster
                .metrics()?
                .iter()
                .all(|node| node.version == 1),
            "the version was raised too early"
        );
        scenario.record_fault(number, "SIGTERM");
        scenario.cluster.signal(number, Signal::TERM)?;
        let node = &mut scenario.cluster.nodes[number];
        node.wait_for_exit(Duration::from_secs(90))?;
        node.binary = None;
        // The option must not raise the version beyond the rules that this build has.
        node.environment = vec![(
            "SlimFaas__Store__MaxClusterVersion".to_owned(),
            (VERSION_MAX + 1).to_string(),
        )];
        scenario.restart(number)?;
        scenario.cluster.wait_until_healthy()?;
    }
    eventually("the latest cluster version", PROGRESS_TIMEOUT, || {
        Ok(scenario
            .cluster
            .metrics()?
            .iter()
            .all(|node| node.version == VERSION_MAX)
            .then_some(()))
    })?;
    scenario.wait_for_accepted(300)?;
    for node in scenario.cluster.metrics()? {
        ensure!(
            node.version == VERSION_MAX,
            "the version was raised too far"
        );
    }
    scenario.finish().map(drop)
}
