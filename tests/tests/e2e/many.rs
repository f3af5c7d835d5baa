//! Five hundred functions at zero replicas use little memory and CPU time.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::report;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

const COUNT: usize = 500;

#[test]
fn five_hundred_idle_functions_use_few_resources() -> Result<()> {
    let Some(fixture) = Fixture::install("many", &Install::default())? else {
        return Ok(());
    };
    let empty = usage(&fixture)?;
    let names: Vec<String> = (0..COUNT).map(|number| format!("f{number}")).collect();
    let manifests: String = names
        .iter()
        .map(|name| {
            Workload {
                name,
                annotations: &[FUNCTION],
                ..Workload::default()
            }
            .yaml()
        })
        .collect();
    fixture.apply(&manifests)?;
    let functions = || -> Result<usize> {
        let list: serde_json::Value =
            serde_json::from_slice(&fixture.call("/status-functions")?.body)?;
        Ok(list.as_array().map_or(0, Vec::len))
    };
    wait("all functions are known", TIMEOUT, || {
        Ok((functions()? == COUNT).then_some(()))
    })?;
    // The first intervals may include status updates by the Deployment controller.
    let (rss_mib, cpu) = wait("the gateway is idle", TIMEOUT, || {
        let (before, began) = (usage(&fixture)?, Instant::now());
        std::thread::sleep(Duration::from_secs(10));
        let after = usage(&fixture)?;
        let cpu = (after.cpu - before.cpu).div_duration_f64(began.elapsed()) * 100.0;
        ensure!(cpu < 5.0, "the gateway uses {cpu} % of a CPU");
        Ok(Some((after.rss_mib, cpu)))
    })?;
    report::line(format_args!(
        "RSS {:.1} MiB without functions, {rss_mib:.1} MiB with {COUNT}; {cpu:.2} % of a CPU when idle",
        empty.rss_mib
    ));
    ensure!(
        rss_mib < 76.0,
        "more memory than the manifest requests: {rss_mib} MiB"
    );

    let patch = r#"{"spec":{"template":{"metadata":{"annotations":{"SlimFaas/DefaultVisibility":"Private"}}}}}"#;
    for name in names.iter().step_by(COUNT / 10) {
        fixture.kubectl(&["patch", "deployment", name, "--patch", patch])?;
        wait(&format!("{name} is private"), TIMEOUT, || {
            Ok((fixture.status(name)?["Visibility"] == "Private").then_some(()))
        })?;
    }
    Ok(())
}

struct Usage {
    rss_mib: f64,
    cpu: Duration,
}

/// Returns the resource usage of the gateway's process on this machine, found by the namespace in
/// its environment.
fn usage(fixture: &Fixture) -> Result<Usage> {
    let namespace = format!("SlimFaas__Namespace={}", fixture.namespace);
    let is_ours = |pid: &str| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment
            .split(|byte| *byte == 0)
            .any(|variable| variable == namespace.as_bytes())
    };
    let pids = std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    let mut ours = pids.filter(|pid| pid.bytes().all(|b| b.is_ascii_digit()) && is_ours(pid));
    let pid = ours
        .next()
        .context("the gateway does not run on this machine")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let rss = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .context("no VmRSS")?;
    let rss: f64 = rss.trim().trim_end_matches(" kB").trim().parse()?;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .context("invalid /proc/PID/stat")?
        .split_whitespace()
        .collect();
    let ticks: u64 = fields[11].parse::<u64>()? + fields[12].parse::<u64>()?;
    // `USER_HZ` is 100, whatever the kernel's tick rate.
    Ok(Usage {
        rss_mib: rss / 1024.0,
        cpu: Duration::from_millis(ticks * 10),
    })
}
