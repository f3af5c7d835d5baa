//! Cold starts do not wait for the kubelet's readiness probe, and report their phases in
//! `Server-Timing`.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::report;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

/// Overrides how many cold starts are measured.
const COUNT: &str = "SLIMFAAS_E2E_COLD_STARTS";
const COUNT_DEFAULT: usize = 8;

/// Period of the kubelet's readiness probe, in seconds. A request that waited for the next probe
/// would time out.
const PROBE_PERIOD: u32 = 600;
/// Startup delay of the slow function, in milliseconds.
const SLOW_START_MS: u32 = 1500;

#[test]
fn cold_starts_do_not_wait_for_the_readiness_probe() -> Result<()> {
    let Some(fixture) = Fixture::install("cold_starts", &Install::default())? else {
        return Ok(());
    };
    let count = std::env::var(COUNT)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(COUNT_DEFAULT);
    let idle = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "1");
    let annotations = [FUNCTION, idle];
    let function = Workload {
        annotations: &annotations,
        probe_period: Some(PROBE_PERIOD),
        ..Workload::default()
    };
    fixture.apply(&function.yaml())?;
    fixture.apply(
        &Workload {
            name: "slow-starter",
            start_delay: SLOW_START_MS,
            ..function
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    fixture.wait_known("slow-starter")?;
    report::line("a function that listens at once");
    let early = measure(&fixture, "fibonacci", count)?;
    report::line(format_args!(
        "answered before Kubernetes called the pod ready: {early} of {count}"
    ));
    report::line(format_args!(
        "a function that listens {SLOW_START_MS} ms after its container starts"
    ));
    let slow = (count / 4).max(2);
    let early = measure(&fixture, "slow-starter", slow)?;
    report::line(format_args!(
        "answered before Kubernetes called the pod ready: {early} of {slow}"
    ));
    // The kubelet's first probe fails. Some pods become ready early all the same, because the
    // kubelet also probes whenever it updates a pod's status (`UpdatePodStatus` of its prober).
    ensure!(
        early > 0,
        "{early} of {slow} were answered before Kubernetes called the pod ready"
    );
    Ok(())
}

/// Runs `count` cold starts in sequence. Returns how many were answered before Kubernetes marked
/// the pod Ready.
fn measure(fixture: &Fixture, name: &str, count: usize) -> Result<usize> {
    let selector = format!("app={name}");
    let mut rows: Vec<Vec<(String, f64)>> = Vec::new();
    let mut before_ready = 0;
    for _ in 0..count {
        wait("no pod is left", TIMEOUT, || {
            Ok(fixture.list("pods", &selector)?.is_empty().then_some(()))
        })?;
        let began = Instant::now();
        let answer = fixture.call(&format!("/function/{name}/hello/x"))?;
        let took = began.elapsed();
        let pods = fixture.list("pods", &selector)?;
        assert_eq!(answer.status, 200);
        let is_ready = pods.iter().any(|pod| {
            let conditions = pod["status"]["conditions"].as_array();
            conditions
                .into_iter()
                .flatten()
                .any(|c| c["type"] == "Ready" && c["status"] == "True")
        });
        before_ready += usize::from(!is_ready);
        let mut row = server_timing(
            answer
                .header("server-timing")
                .context("a cold start has a Server-Timing header")?,
        );
        row.push(("total".to_owned(), took.as_secs_f64() * 1000.0));
        rows.push(row);
    }
    print_table(&rows);
    Ok(before_ready)
}

/// Names and milliseconds of a `Server-Timing` header.
fn server_timing(header: &str) -> Vec<(String, f64)> {
    let parts = header
        .split(',')
        .filter_map(|part| part.trim().split_once(";dur="));
    parts
        .filter_map(|(name, ms)| Some((name.to_owned(), ms.parse().ok()?)))
        .collect()
}

fn quantile(rows: &[Vec<(String, f64)>], part: &str, q: f64) -> f64 {
    let mut values: Vec<f64> = rows
        .iter()
        .flatten()
        .filter(|(name, _)| name == part)
        .map(|(_, value)| *value)
        .collect();
    values.sort_by(f64::total_cmp);
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "few rows"
    )]
    let index = ((values.len() as f64 * q).ceil() as usize).clamp(1, values.len().max(1)) - 1;
    values.get(index).copied().unwrap_or(f64::NAN)
}

fn print_table(rows: &[Vec<(String, f64)>]) {
    report::line(format_args!("{} cold starts, milliseconds", rows.len()));
    report::line(format_args!(
        "{:<10} {:>9} {:>9} {:>9}",
        "part", "p50", "p99", "max"
    ));
    for part in [
        "decision",
        "scale",
        "scheduled",
        "started",
        "listening",
        "forwarded",
        "gateway",
        "total",
    ] {
        let of = |q| quantile(rows, part, q);
        report::line(format_args!(
            "{part:<10} {:>9.2} {:>9.2} {:>9.2}",
            of(0.5),
            of(0.99),
            of(1.0)
        ));
    }
}
