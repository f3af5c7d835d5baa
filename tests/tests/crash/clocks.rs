//! Jumps of each node's wall clock (libfaketime); the machine's clock is not changed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::{TimeDelta, Utc};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1;
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;

use super::cluster::{Cluster, NODES};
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
    let Some(library) = find_library("wall_clocks_jump") else {
        return Ok(());
    };
    let mut scenario = Scenario::on_loopback("clock-jumps")?;
    for number in 0..NODES {
        set(&scenario.cluster, number, "+0")?;
        let file = clock(&scenario.cluster, number);
        let node = &mut scenario.cluster.nodes[number];
        for (name, value) in [
            ("LD_PRELOAD", library.to_owned()),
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
    let Some(library) = find_library(test) else {
        return Ok(None);
    };
    let scratch = Scratch::new("clock")?;
    let file = scratch.path().join("offset");
    write_offset(&file, "+0")?;
    let environment = [
        ("LD_PRELOAD", library),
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
    eventually("the schedule exists", MINUTE, schedules)?;
    let before = runs(&gateway)?;
    write_offset(&file, "+10m")?;
    gateway.restart()?;
    eventually("the schedule fires", 4 * MINUTE, || {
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
    eventually("a dead letter", MINUTE, || Ok((dead()? == 1).then_some(())))?;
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
    eventually("the schedule fires again", 2 * MINUTE, || {
        Ok((runs()? > before).then_some(()))
    })?;
    ensure!(
        dead()? == 1,
        "the dead letter was deleted after a minute instead of a week"
    );
    Ok(())
}

const TOKEN: &str = "clocks-clocks-clocks-clocks-clocks";

/// A function that keeps its results, and the wall clock that all its gateways share.
struct FakeClockSite {
    library: &'static str,
    backend: Backend,
    scratch: Scratch,
}

impl FakeClockSite {
    /// Returns `None` if the test is skipped.
    fn new(test: &str, offset: &str) -> Result<Option<Self>> {
        let Some(library) = find_library(test) else {
            return Ok(None);
        };
        let site = Self {
            library,
            backend: Backend::start(|_| ok("done"))?,
            scratch: Scratch::new("clock")?,
        };

        std::fs::write(site.path("token"), TOKEN)?;
        write_offset(&site.path("offset"), offset)?;
        Ok(Some(site))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn gateway(&self) -> Fixed<'static> {
        let annotations = json!({
            "SlimFaas/ResultTtlSeconds": "600",
            "SlimFaas/ExternalOptions": "Delay:86400",
        });
        Fixed::new()
            .function(
                "f",
                format!("http://{}", self.backend.address),
                &annotations,
            )
            .set("SlimFaas__Store__Directory", self.path("store").display())
            .set("SlimFaas__AdminTokenFile", self.path("token").display())
            .set("LD_PRELOAD", self.library)
            .set("FAKETIME_TIMESTAMP_FILE", self.path("offset").display())
            .set("FAKETIME_CACHE_DURATION", 1)
            .set("FAKETIME_DONT_FAKE_MONOTONIC", 1)
    }

    /// Returns the paths of the delivered calls, sorted.
    fn delivered(&self) -> Vec<String> {
        let requests = self.backend.requests();
        let mut paths: Vec<_> = requests
            .iter()
            .map(|request| request.target().to_owned())
            .collect();
        paths.sort();
        paths.dedup();
        paths
    }
}

fn send(gateway: &Gateway, target: &str, header: &str) -> Result<http1::Answer> {
    let request = format!(
        "GET {target} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n{header}\r\n\r\n"
    );
    http1::request(gateway.address, &request)
}

/// Stores a call with this header, and returns its `Location`.
fn store_call(gateway: &Gateway, path: &str, header: &str) -> Result<String> {
    eventually("the call is stored", MINUTE, || {
        let answer = send(gateway, &format!("/async-function/f{path}"), header)?;
        Ok(answer.header("location").map(str::to_owned))
    })
}

fn until_result(gateway: &Gateway, location: &str) -> Result<()> {
    let result = send(gateway, &format!("{location}/result"), "Prefer: wait=50")?;
    ensure!(result.text() == "done", "{}", result.head);
    Ok(())
}

/// Returns the header for a start this many seconds after the true time.
fn not_before(secs: i64) -> String {
    let time = Utc::now() + TimeDelta::seconds(secs);
    format!("SlimFaas-Not-Before: {}", time.to_rfc3339())
}

#[test]
fn no_call_is_early_after_a_clock_that_was_ahead_is_corrected() -> Result<()> {
    let Some(site) = FakeClockSite::new("no_call_is_early_after_a_clock", "+2h")? else {
        return Ok(());
    };
    let mut gateway = site.gateway().start_ready()?;
    // By the wrong clock, the first call is due before the second.
    store_call(&gateway, "/stored-before", &not_before(2 * 3600 + 15))?;
    let delayed = store_call(&gateway, "/delayed", "SlimFaas-Delay: 16")?;

    write_offset(&site.path("offset"), "+0")?;
    gateway.restart()?;
    store_call(&gateway, "/stored-after", &not_before(3600))?;
    let soon = store_call(&gateway, "/soon", &not_before(2))?;

    until_result(&gateway, &soon)?;
    until_result(&gateway, &delayed)?;
    assert_eq!(site.delivered(), ["/delayed", "/soon"]);

    gateway.wait_for_log("the log time is ahead of this node's wall clock")?;
    let metrics = gateway.get("/metrics")?.text();
    ensure!(
        metrics.contains("slimfaas_store_clock_offset_seconds -7"),
        "{metrics}"
    );
    Ok(())
}

#[test]
fn nothing_is_due_early_when_all_clocks_jump_ahead() -> Result<()> {
    let Some(site) = FakeClockSite::new("nothing_is_due_early", "+0")? else {
        return Ok(());
    };
    let peers = PeerGroup::new(&site.scratch)?;
    let mut gateways = Vec::new();
    for node in 0..3 {
        gateways.push(peers.member(node, site.gateway()).start()?);
    }
    let gateway = &gateways[0];
    gateway.wait_for_metric("slimfaas_store_voters", &[], 3)?;

    let key = "Idempotency-Key: 3f2b8c1e-7a4d-4e9b-b6c5-0d81f3a9e274";
    let keyed = store_call(gateway, "/keyed", key)?;
    until_result(gateway, &keyed)?;
    store_call(gateway, "/delayed", "SlimFaas-Delay: 3600")?;
    store_call(gateway, "/not-before", &not_before(3600))?;

    write_offset(&site.path("offset"), "+40d")?;
    eventually("the log follows the clocks", MINUTE, || {
        let log: String = gateways.iter().map(Gateway::log).collect();
        let follows = log.contains("were set forward") || log.contains("advancing the log time");
        Ok(follows.then_some(()))
    })?;

    // Timers fire in the order of their times, so those that the jump has made due precede this.
    let last = store_call(gateway, "/last", "SlimFaas-Delay: 2")?;
    until_result(gateway, &last)?;
    assert_eq!(site.delivered(), ["/keyed", "/last"]);
    until_result(gateway, &keyed)?;
    assert_eq!(store_call(gateway, "/keyed", key)?, keyed);
    Ok(())
}

/// Returns the path of libfaketime, or reports that the test is skipped.
fn find_library(test: &str) -> Option<&'static str> {
    let library = LIBRARIES.iter().find(|path| Path::new(path).is_file());
    if library.is_none() {
        let reason = "libfaketime is missing: install the package libfaketime";
        skip_or_fail(SUITE, test, reason);
    }
    library.copied()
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
