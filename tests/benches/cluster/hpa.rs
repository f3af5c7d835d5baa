//! Compares scaling on demand with a HorizontalPodAutoscaler on CPU utilization. `docs/scaling.md`
//! has the results.

use anyhow::Result;
use chrono::{DateTime, Utc};
use slimfaas_tests::report;

use super::autoscalers::{
    CONCURRENCY_LIMIT, Change, LIMIT_CALLS, Phase, SCALE, calls, changes, deploy, example, install,
    runtime, summary,
};
use super::cluster::{TIMEOUT, wait};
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
        "| load | scaled by | calls that waited over 1 s | refused | 99th percentile | pod-seconds | changes |",
    );
    let by_demand: &[_] = &[
        FUNCTION,
        CONCURRENCY_LIMIT,
        LIMIT_CALLS,
        ("SlimFaas/ReplicasMin", "1"),
        SCALE,
    ];
    for (name, scaled_by, annotations) in [
        ("demand", "SlimFaas", by_demand),
        ("cpu", "HPA", &by_demand[..4]),
    ] {
        deploy(&fixture, name, annotations)?;
        if scaled_by == "HPA" {
            fixture.apply(&example(&fixture, "fibonacci1", name)?)?;
            wait("the autoscaler measures", TIMEOUT, || {
                let metrics =
                    &fixture.get("horizontalpodautoscaler", name)?["status"]["currentMetrics"];
                Ok(metrics[0]["resource"]["current"]["averageUtilization"]
                    .is_u64()
                    .then_some(()))
            })?;
        }
        let start = Utc::now();
        let calls = runtime()?.block_on(calls(fixture.address, name, phases));
        let end = Utc::now();
        let changes = changes(&fixture, name)?;
        let (late, p99, failed) = summary(&calls);
        report::line(format_args!(
            "| {load} | {scaled_by} | {late:.1} % | {} of {} | {p99:.1} s | {:.0} | {} |",
            failed.len(),
            calls.len(),
            pod_seconds(&changes, start, end),
            changes.len()
        ));
        changes.iter().for_each(|change| change.show(start));
        failed.first().into_iter().for_each(report::line);
        fixture.kubectl(&["delete", "deployment,hpa", name, "--ignore-not-found"])?;
    }
    Ok(())
}

/// Integrates the requested replicas over time, in pod-seconds.
fn pod_seconds(changes: &[Change], start: DateTime<Utc>, end: DateTime<Utc>) -> f64 {
    let (mut sum, mut since, mut replicas) = (0.0, start, 1);
    for change in changes {
        sum += (change.at.max(start) - since).as_seconds_f64() * replicas as f64;
        (since, replicas) = (change.at.max(start), change.to);
    }
    sum + (end - since).as_seconds_f64() * replicas as f64
}
