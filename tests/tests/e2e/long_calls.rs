//! Queued calls of mixed length use all replicas, and a scale-down aborts none of them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::{metrics, report};

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

/// Environment variable with the duration of the longest call.
const LONGEST_SECONDS: &str = "SLIMFAAS_LONGEST_CALL_SECONDS";
/// Outlasts the stabilization window of 30 s and the pods' grace period.
const LONGEST_SECONDS_DEFAULT: u64 = 60;
/// From this duration on, the start of pods hardly matters, and the makespan is asserted.
const LONG_FORM_SECONDS: u64 = 300;

const REPLICAS_MAX: usize = 4;
const MAKESPAN_RATIO_MAX: f64 = 1.25;

#[test]
fn queued_calls_use_all_replicas_and_outlast_a_scale_down() -> Result<()> {
    let install = Install {
        replicas: 3,
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("long-calls", &install)? else {
        return Ok(());
    };
    let longest = std::env::var(LONGEST_SECONDS)
        .map_or(Ok(LONGEST_SECONDS_DEFAULT), |seconds| seconds.parse())
        .context(LONGEST_SECONDS)?;
    deploy_worker(&fixture, longest)?;

    let calls = call_seconds(longest);
    let began = Instant::now();
    for seconds in &calls {
        let answer = fixture.call(&format!("/async-function/fibonacci/slow?ms={seconds}000"))?;
        ensure!(answer.status == 202, "{}", answer.head);
    }

    let ideal = ideal_makespan(&calls);
    let progress = watch_queue(&fixture, calls.len() as u64, 2 * ideal + TIMEOUT)
        .with_context(|| fixture.gateway_logs())?;
    let makespan = began.elapsed();
    let ratio = makespan.as_secs_f64() / ideal.as_secs_f64();
    report::line(format_args!(
        "{} calls of 1 to {longest} s took {makespan:.0?}, {ratio:.2} times the minimum",
        calls.len()
    ));

    ensure!(
        progress.failed_attempts == 0 && progress.most_pods == REPLICAS_MAX && progress.has_shrunk,
        "{progress:?}\n{}",
        fixture.gateway_logs()
    );
    if longest >= LONG_FORM_SECONDS {
        ensure!(ratio <= MAKESPAN_RATIO_MAX, "{ratio:.2}");
    }
    Ok(())
}

fn deploy_worker(fixture: &Fixture, longest_seconds: u64) -> Result<()> {
    let scale = json!({"ReplicaMax": REPLICAS_MAX}).to_string();
    let configuration = json!({"DefaultAsync": {"HttpTimeout": 6 * longest_seconds}}).to_string();
    let annotations = [
        FUNCTION,
        ("SlimFaas/Scale", scale.as_str()),
        ("SlimFaas/NumberParallelRequestPerPod", "1"),
        ("SlimFaas/Configuration", configuration.as_str()),
    ];
    let workload = Workload {
        annotations: &annotations,
        ..Workload::default()
    };

    fixture.apply(&workload.yaml())?;
    fixture.wait_known("fibonacci")?;
    // The Service chooses a gateway for each connection, and all must accept calls.
    wait("the gateways store calls", TIMEOUT, || {
        for _ in 0..10 {
            let text = fixture.call("/metrics")?.text();
            let is_known = fixture.call("/status-function/fibonacci")?.status == 200;
            if !is_known || metrics::sum(&text, "slimfaas_store_voters", &[])? != 3 {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })
}

/// Returns the durations of the calls. The longest is the last, so it ends beside idle replicas.
fn call_seconds(longest: u64) -> Vec<u64> {
    let rounds = if longest >= LONG_FORM_SECONDS { 10 } else { 2 };
    let mut calls = Vec::new();
    for seconds in [longest / 10, longest / 15, longest / 30, 1] {
        calls.extend(std::iter::repeat_n(seconds.max(1), rounds));
    }
    calls.push(longest);
    calls
}

/// Returns the time in which [`REPLICAS_MAX`] running replicas serve the calls in their order.
fn ideal_makespan(calls: &[u64]) -> Duration {
    let mut busy_until = [0; REPLICAS_MAX];
    for seconds in calls {
        busy_until.sort_unstable();
        busy_until[0] += seconds;
    }
    Duration::from_secs(busy_until.into_iter().max().unwrap_or(0))
}

#[derive(Debug, Default)]
struct QueueProgress {
    most_pods: usize,
    /// Pods were gone while a call was still running.
    has_shrunk: bool,
    failed_attempts: u64,
}

/// Follows the function until all `calls` have succeeded.
fn watch_queue(fixture: &Fixture, calls: u64, timeout: Duration) -> Result<QueueProgress> {
    let mut progress = QueueProgress::default();
    let outcome = wait("all calls succeed", timeout, || {
        std::thread::sleep(Duration::from_secs(1));
        let pods = fixture.list("pods", "app=fibonacci")?.len();
        let text = fixture.call("/metrics")?.text();
        progress.failed_attempts =
            metrics::sum(&text, "slimfaas_async_failed_attempts_total", &[])?;
        if metrics::sum(&text, "slimfaas_async_succeeded_total", &[])? == calls {
            return Ok(Some(()));
        }

        progress.has_shrunk |= pods < progress.most_pods;
        progress.most_pods = progress.most_pods.max(pods);
        Ok(None)
    });
    outcome.with_context(|| format!("{progress:?}"))?;
    Ok(progress)
}
