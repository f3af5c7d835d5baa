//! Freezing tests that take an hour or change the machine's swap space.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::report;

use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::freezable::{
    NEVER_PAGE_OUT, PAGE_OUT_AT_ONCE, QUIET, Zram, application, deploy, install, is_frozen, memory,
    pod_of, processes, wait_frozen,
};

/// The swap space is smaller than what is to be paged out.
#[test]
#[ignore = "changes the machine's swap space: cargo xtask test --soak"]
fn pods_stay_frozen_when_the_swap_space_is_full() -> Result<()> {
    let _zram = Zram::start("64M")?;
    let Some(fixture) = install("full_swap", &[QUIET, PAGE_OUT_AT_ONCE])? else {
        return Ok(());
    };
    let script = "import os\nfrom wsgiref.simple_server import make_server as make\nheld = os.urandom(200 << 20)\n\
                   def app(_, start):\n start('200 OK', []); return [str(sum(held[::4096])).encode()]\n\
                   make('', 8080, app).serve_forever()";
    let command = ["/usr/bin/python3", "-c", script].map(str::to_owned);
    fixture.apply(&application("large", &command, 1)?.to_string())?;
    wait("the function is ready", TIMEOUT, || {
        Ok((fixture.get("deployment", "large")?["status"]["readyReplicas"] == 1).then_some(()))
    })?;
    fixture.wait_known("large")?;
    let expected = fixture.call("/function/large/")?;
    ensure!(expected.status == 200, "{}", expected.text());
    for _ in 0..3 {
        wait_frozen(&fixture, "large")?;
        wait("memory is paged out", TIMEOUT, || {
            Ok((memory(&fixture, "large")?.1 > 0).then_some(()))
        })?;
        std::thread::sleep(Duration::from_secs(5));
        let (resident, swapped) = memory(&fixture, "large")?;
        report::line(format_args!(
            "200 MiB in 64 MiB of swap space: {resident} KiB stayed, {swapped} KiB are out"
        ));
        ensure!(
            swapped > 0 && resident > 100 * 1024,
            "the swap space should be full"
        );
        ensure!(is_frozen(&fixture, "large")?);
        ensure!(
            fixture.call("/function/large/")?.text() == expected.text(),
            "its memory has changed"
        );
    }
    ensure!(pod_of(&fixture, "large")?["status"]["containerStatuses"][0]["restartCount"] == 0);
    Ok(())
}

/// Runs each kind of probe against a frozen pod for `SLIMFAAS_FREEZE_MINUTES`.
#[test]
#[ignore = "takes an hour: cargo xtask test --soak"]
fn probes_see_a_healthy_pod() -> Result<()> {
    let minutes: u64 =
        std::env::var("SLIMFAAS_FREEZE_MINUTES").map_or(Ok(5), |text| text.parse())?;
    let Some(fixture) = install("probes", &[QUIET, NEVER_PAGE_OUT])? else {
        return Ok(());
    };
    let http = json!({"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 10});
    let tcp = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 10});
    let grpc = json!({"grpc": {"port": 8080}, "periodSeconds": 10});
    let command = ["/usr/bin/slimfaas", "--version"];
    let exec = json!({"exec": {"command": command}, "periodSeconds": 10, "timeoutSeconds": 2});
    let probes = [
        ("http", http),
        ("tcp", tcp),
        ("grpc", grpc),
        ("exec", exec),
        ("none", Value::Null),
    ];
    for (name, probe) in &probes {
        deploy(
            &fixture,
            name,
            &json!({"readinessProbe": probe, "livenessProbe": probe}),
        )?;
        wait_frozen(&fixture, name)?;
    }
    let used = || {
        probes
            .iter()
            .map(|(name, _)| cpu_time(&fixture, name))
            .collect::<Result<Vec<_>>>()
    };
    let before = used()?;
    let end = Instant::now() + Duration::from_secs(minutes * 60);
    while Instant::now() < end {
        std::thread::sleep(Duration::from_secs(5));
        for (name, _) in &probes {
            let pod = pod_of(&fixture, name)?;
            let container = &pod["status"]["containerStatuses"][0];
            ensure!(
                container["restartCount"] == 0 && container["ready"] == true,
                "{name}: {container}"
            );
            ensure!(
                is_frozen(&fixture, name)?,
                "{name} is awake: {}",
                fixture.status(name)?
            );
        }
    }
    for ((name, _), (after, before)) in probes.iter().zip(used()?.into_iter().zip(before)) {
        let used = after.saturating_sub(before);
        report::line(format_args!(
            "{minutes} minutes frozen, probes: {name}; no restart, always ready, {used:?} of CPU time"
        ));
    }
    Ok(())
}

/// CPU time that a pod's processes have used.
fn cpu_time(fixture: &Fixture, name: &str) -> Result<Duration> {
    /// `USER_HZ`, the same on all architectures of interest.
    const TICKS_PER_SECOND: u64 = 100;
    let mut ticks = 0;
    for process in processes(fixture, name)? {
        let stat = std::fs::read_to_string(process.join("stat"))?;
        // The process name, in parentheses, may contain spaces. `utime` and `stime` are fields 14
        // and 15.
        let (_, fields) = stat.rsplit_once(')').context("a name")?;
        ticks += fields
            .split_whitespace()
            .skip(11)
            .take(2)
            .filter_map(|field| field.parse::<u64>().ok())
            .sum::<u64>();
    }
    Ok(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}
