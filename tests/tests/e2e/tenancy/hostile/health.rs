//! The state of the gateway and the agents during an attack.

use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::Result;
use serde_json::Value;
use slimfaas_tests::report;

use super::{TenancyVerdict, TenancyViolation};
use crate::e2e::pods::{PodInfo, pod_processes};
use crate::e2e::tenancy::ClusterWide;

/// Checks that the gateway renews its Lease before each term ends, until `is_over`.
pub(super) fn follow_lease(
    installation: &ClusterWide,
    verdict: &TenancyVerdict,
    is_over: &dyn Fn() -> bool,
) {
    let mut known = Value::Null;
    let mut renewed = Instant::now();
    let mut longest = Duration::ZERO;
    while !is_over() {
        thread::sleep(Duration::from_millis(500));
        let age = renewed.elapsed();
        let lease = installation.gateway.get("lease", "slimfaas");
        if let Ok(mut lease) = lease
            && lease["spec"] != known
        {
            known = lease["spec"].take();
            renewed = Instant::now();
            continue;
        }

        longest = longest.max(age);
        if age.as_secs() >= known["leaseDurationSeconds"].as_u64().unwrap_or(0) {
            let detail = format_args!("not renewed for {age:.0?}: {known}");
            verdict.record(TenancyViolation::LostLease, detail);
        }
    }
    report::line(format_args!("the Lease was at most {longest:.1?} old"));
}

/// Checks that no pod has restarted, and that the gateway has never stepped down, which it does
/// before its Lease ends. Prints the peak memory of each pod.
pub(super) fn check_pods(installation: &ClusterWide, verdict: &TenancyVerdict) -> Result<()> {
    let mut pods = installation.agents.pods()?;
    pods.push(installation.gateway.get("pod", "slimfaas-0")?);
    for pod in pods {
        let name = &pod["metadata"]["name"];
        let container = &pod["status"]["containerStatuses"][0];
        if container["restartCount"] != 0 || container["state"]["running"].is_null() {
            let end = &container["lastState"]["terminated"];
            let detail = format_args!("{name}: {}, exit code {}", end["reason"], end["exitCode"]);
            verdict.record(TenancyViolation::Restart, detail);
        } else if let Some(kib) = peak_memory_kib(installation, &pod) {
            report::line(format_args!("{name} used at most {} MiB", kib / 1024));
        }
    }

    // The log is missing only while the gateway restarts.
    let log = installation.gateway.kubectl(&["logs", "slimfaas-0"]);
    let log = log.unwrap_or_default();
    let changes = log
        .lines()
        .filter(|line| line.contains("leadership changed"));
    for line in changes.skip(1) {
        verdict.record(TenancyViolation::LostLease, line);
    }
    Ok(())
}

fn peak_memory_kib(installation: &ClusterWide, pod: &Value) -> Option<u64> {
    let cgroup = PodInfo::of(pod)?.cgroup(&installation.agents.cgroup).ok()?;
    let peaks = pod_processes(&cgroup).into_iter().filter_map(|(_, id)| {
        let status = fs::read_to_string(format!("/proc/{id}/status")).ok()?;
        let (_, peak) = status.split_once("VmHWM:")?;
        peak.split_whitespace().next()?.parse().ok()
    });
    peaks.max()
}
