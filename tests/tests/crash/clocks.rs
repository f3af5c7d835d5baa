//! Jumps of each node's wall clock (libfaketime); the machine's clock is not changed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::require::skip_or_fail;

use super::cluster::{Cluster, NODES, poll};
use super::scenario::{SUITE, Scenario};

/// Paths of Debian's `libfaketime` on the supported architectures.
const LIBRARIES: &[&str] = &[
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];

/// Offsets from the true time, as libfaketime reads them.
const JUMPS: &[&str] = &["+1h", "-1h", "+0", "+30d", "-2m", "+5m"];

#[test]
fn wall_clocks_jump() -> Result<()> {
    let Some(library) = LIBRARIES.iter().find(|path| Path::new(path).is_file()) else {
        skip_or_fail(
            SUITE,
            "wall_clocks_jump",
            "libfaketime is missing: install the package libfaketime",
        );
        return Ok(());
    };
    let mut scenario = Scenario::on_loopback("clock-jumps")?;
    for number in 0..NODES {
        set(&scenario.cluster, number, "+0")?;
        let file = clock(&scenario.cluster, number);
        let node = &mut scenario.cluster.nodes[number];
        for (name, value) in [
            ("LD_PRELOAD", (*library).to_owned()),
            ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
            // How soon a jump is noticed, in seconds.
            ("FAKETIME_CACHE_DURATION", "1".to_owned()),
            // A computer's monotonic clock does not jump.
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ] {
            node.environment.push((name.to_owned(), value));
        }
    }
    scenario.cluster.start_all()?;
    scenario.load(512);
    let mut count = 0;
    while scenario.has_time_left()? || count < JUMPS.len() {
        // The leader's clock is the one that stamps what is stored.
        let leader = scenario.cluster.leader()?;
        let node = if count % 2 == 0 {
            leader
        } else {
            scenario.random.below(NODES)
        };
        let jump = JUMPS[count % JUMPS.len()];
        scenario.record_fault(node, &format!("clock {jump}"));
        set(&scenario.cluster, node, jump)?;
        count += 1;
        std::thread::sleep(Duration::from_millis(2500));
    }
    for node in 0..NODES {
        scenario.record_fault(node, "clock +0");
        set(&scenario.cluster, node, "+0")?;
    }
    scenario.finish().map(drop)
}

/// A function and a job that runs every minute.
const MANIFEST: &str = r#"schemaVersion: 1
name: clocks
functions:
  fun:
    command: ["${SLIMFAAS_EXE}", example-function]
    environment: { FUNCTION_NAME: fun }
    annotations: { SlimFaas/Function: "true" }
jobs:
  tick:
    command: [/bin/true]
    ttlSecondsAfterFinished: 3600
    annotations:
      SlimFaas/Job: "true"
      SlimFaas/DefaultVisibility: Public
      SlimFaas/Schedules: '[{"Schedule": "* * * * *"}]'
"#;

const MINUTE: Duration = Duration::from_secs(60);

/// Starts a gateway for [`MANIFEST`], and returns it with the file of its clock's offset. `None`:
/// the test is skipped.
fn local_gateway(test: &str) -> Result<Option<(Gateway, Scratch, PathBuf)>> {
    let Some(library) = LIBRARIES.iter().find(|path| Path::new(path).is_file()) else {
        skip_or_fail(
            SUITE,
            test,
            "libfaketime is missing: install the package libfaketime",
        );
        return Ok(None);
    };
    let scratch = Scratch::new("clock")?;
    let file = scratch.path().join("offset");
    write_offset(&file, "+0")?;
    let environment = [
        ("LD_PRELOAD", *library),
        (
            "FAKETIME_TIMESTAMP_FILE",
            file.to_str().context("a path in UTF-8")?,
        ),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    Ok(Some((
        Gateway::local_manifest(MANIFEST, &environment)?,
        scratch,
        file,
    )))
}

fn runs(gateway: &Gateway) -> Result<usize> {
    let rows: Value = serde_json::from_slice(&gateway.get("/job/tick")?.body)?;
    Ok(rows.as_array().context("a list of runs")?.len())
}

#[test]
fn local_schedules_do_not_pause_after_a_break() -> Result<()> {
    let Some((mut gateway, _scratch, file)) = local_gateway("local_schedules")? else {
        return Ok(());
    };
    let schedules = || {
        Ok(gateway
            .get("/jobs/status")?
            .text()
            .contains("* * * * *")
            .then_some(()))
    };
    poll("the schedule exists", MINUTE, schedules)?;
    let before = runs(&gateway)?;
    write_offset(&file, "+10m")?;
    gateway.restart()?;
    poll("the schedule fires", 4 * MINUTE, || {
        Ok(runs(&gateway).is_ok_and(|runs| runs > before).then_some(()))
    })?;
    ensure!(
        !gateway.log().contains("schedules are paused"),
        "{}",
        gateway.log()
    );
    Ok(())
}

#[test]
fn a_clock_that_was_a_month_ahead_for_a_minute_changes_nothing() -> Result<()> {
    let Some((gateway, _scratch, file)) = local_gateway("a_clock_that_was_a_month_ahead")? else {
        return Ok(());
    };
    let runs = || runs(&gateway);
    // A 404 is not retried.
    ensure!(http1::post(gateway.address, "/async-function/fun/status/404", b"")?.status == 202);
    let dead = || gateway.metric("slimfaas_function_dead_letters", &[]);
    poll("a dead letter", MINUTE, || Ok((dead()? == 1).then_some(())))?;
    write_offset(&file, "+30d")?;
    std::thread::sleep(MINUTE);
    ensure!(
        dead()? == 1,
        "the dead letter was deleted after a minute instead of a week"
    );
    write_offset(&file, "+0")?;
    std::thread::sleep(Duration::from_secs(2));
    let before = runs()?;
    // A schedule that had followed the jump would not fire for a month.
    poll("the schedule fires again", 2 * MINUTE, || {
        Ok((runs()? > before).then_some(()))
    })?;
    ensure!(
        dead()? == 1,
        "the dead letter was deleted after a minute instead of a week"
    );
    Ok(())
}

fn clock(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.nodes[node].dir.with_extension("clock")
}

fn set(cluster: &Cluster, node: usize, offset: &str) -> Result<()> {
    write_offset(&clock(cluster, node), offset)
}

fn write_offset(file: &Path, offset: &str) -> Result<()> {
    // Renamed, so that no process reads a partial file.
    let new = file.with_extension("new");
    std::fs::write(&new, format!("{offset}\n"))?;
    Ok(std::fs::rename(&new, file)?)
}
