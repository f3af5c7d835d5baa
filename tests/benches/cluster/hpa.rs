//! Compares scaling on demand with a HorizontalPodAutoscaler on CPU utilization.
//! `docs/reference/benchmarks.md` has the results.

use anyhow::Result;
use chrono::{DateTime, Utc};
use slimfaas_tests::report;

use super::autoscalers::{
    CONCURRENCY_LIMIT, Change, LIMIT_CALLS, Phase, SCALE, calls, changes, deploy, example, install,
    runtime, summary,
};
use super::cluster::{TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::FUNCTION;

const STEP: &[Phase] = &[(5, 30), (100, 150)];
const BURSTS: &[Phase] = &[(5, 30), (100, 30), (5, 60), (100, 30), (5, 30)];

/// Runs both load profiles, which takes about 14 minutes.
pub(super) fn compare() -> Result<()> {
    compare_with_hpa("step", STEP)?;
    compare_with_hpa("bursts", BURSTS)
}

fn compare_with_hpa(load: &str, phases: &[Phase]) -> Result<()> {
    let Some(fixture) = install(&format!("hpa-{load}"))? else {
        return Ok(());
    };
    report::line(
        "| load | scaled by | calls that waited over 1 s | refused | 99th percentile \
         | pod-seconds | changes |",
    );

    let minimum = ("SlimFaas/ReplicasMin", "1");
    let by_demand = [FUNCTION, CONCURRENCY_LIMIT, LIMIT_CALLS, minimum, SCALE];
    deploy(&fixture, "demand", &by_demand)?;
    measure(&fixture, "demand", phases, &format!("{load} | SlimFaas"))?;

    let unscaled = [FUNCTION, CONCURRENCY_LIMIT, LIMIT_CALLS, minimum];
    deploy(&fixture, "cpu", &unscaled)?;
    add_hpa(&fixture, "cpu")?;
    measure(&fixture, "cpu", phases, &format!("{load} | HPA"))
}

fn add_hpa(fixture: &Fixture, name: &str) -> Result<()> {
    fixture.apply(&example(fixture, "fibonacci1", name)?)?;
    wait("the autoscaler measures", TIMEOUT, || {
        let metrics = &fixture.get("horizontalpodautoscaler", name)?["status"]["currentMetrics"];
        Ok(metrics[0]["resource"]["current"]["averageUtilization"].as_u64())
    })?;
    Ok(())
}

/// Sends the load to the function `name`, prints a row that starts with `title`, and deletes the
/// function.
fn measure(fixture: &Fixture, name: &str, phases: &[Phase], title: &str) -> Result<()> {
    let start = Utc::now();
    let calls = runtime()?.block_on(calls(fixture.address, name, phases));
    let end = Utc::now();

    let changes = changes(fixture, name)?;
    let (late, p99, failed) = summary(&calls);
    report::line(format_args!(
        "| {title} | {late:.1} % | {} of {} | {p99:.1} s | {:.0} | {} |",
        failed.len(),
        calls.len(),
        pod_seconds(&changes, start, end),
        changes.len()
    ));
    for change in &changes {
        change.show(start);
    }
    if let Some(failure) = failed.first() {
        report::line(failure);
    }

    fixture.kubectl(&["delete", "deployment,hpa", name, "--ignore-not-found"])?;
    Ok(())
}

/// Integrates the requested replicas over time, in pod-seconds.
fn pod_seconds(changes: &[Change], start: DateTime<Utc>, end: DateTime<Utc>) -> f64 {
    let mut sum = 0.0;
    let mut since = start;
    let mut replicas = 1;
    for change in changes {
        let until = change.at.max(start);
        sum += (until - since).as_seconds_f64() * replicas as f64;
        since = until;
        replicas = change.to;
    }
    sum + (end - since).as_seconds_f64() * replicas as f64
}
