//! Scaling between one and many replicas fails no request, and leaves an autoscaler's replica count
//! alone.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::report;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};
use super::load::Load;

/// Environment variable with the number of scale-downs from 5 replicas to 1 under load.
const ROUNDS: &str = "SLIMFAAS_SCALING_ROUNDS";
const PER_SECOND: u32 = 100;

#[test]
fn demand_adds_replicas_unless_an_autoscaler_decides() -> Result<()> {
    let Some(fixture) = Fixture::install("demand", &Install::default())? else {
        return Ok(());
    };
    // Three quarters of 100 requests a second take 20 ms: more than one of them at a time.
    let annotations = [
        FUNCTION,
        ("SlimFaas/Scale", r#"{"ReplicaMax": 4}"#),
        ("SlimFaas/NumberParallelRequestPerPod", "1"),
        ("SlimFaas/LimitSynchronousCalls", "true"),
    ];
    fixture.apply(
        &Workload {
            replicas: 1,
            annotations: &annotations,
            pre_stop: true,
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    ready(&fixture, "fibonacci", 1)?;
    let load = Load::new(fixture.address, "/function/fibonacci", PER_SECOND).with_clients(200);
    let outcome = std::thread::scope(|scope| {
        let clients = load.start(scope);
        let checked = check_demand(&fixture);
        let outcome = load.stop(clients);
        checked?;
        outcome
    })?;
    ensure!(outcome.failures.is_empty(), "{:#?}", outcome.failures);
    report::line(format_args!(
        "{} requests while replicas were added, slowest {:?}",
        outcome.requests, outcome.slowest
    ));
    Ok(())
}

fn check_demand(fixture: &Fixture) -> Result<()> {
    wait("two replicas", TIMEOUT, || {
        Ok((fixture.status("fibonacci")?["NumberReady"].as_u64() >= Some(2)).then_some(()))
    })?;
    // The autoscaler has no metrics and changes nothing, so any change comes from the gateway.
    let autoscaler = json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "fibonacci"},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "fibonacci"},
            "minReplicas": 1, "maxReplicas": 9,
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}}}],
        },
    });
    fixture.apply(&autoscaler.to_string())?;
    wait("the gateway sees the autoscaler", TIMEOUT, || {
        let status = fixture.status("fibonacci")?;
        Ok((status["ScaledBy"] == "the HorizontalPodAutoscaler fibonacci").then_some(()))
    })?;
    fixture.kubectl(&["scale", "deployment/fibonacci", "--replicas=1"])?;
    fixture.wait_replicas("deployment", "fibonacci", 1, TIMEOUT)?;
    wait("the gateway recommends more replicas", TIMEOUT, || {
        let status = fixture.status("fibonacci")?;
        Ok(
            (status["NumberRequested"] == 1 && status["WantedReplicas"].as_u64() > Some(1))
                .then_some(()),
        )
    })?;
    std::thread::sleep(Duration::from_secs(5));
    ensure!(
        fixture.replicas("deployment", "fibonacci")? == 1,
        "{}",
        fixture.status("fibonacci")?
    );
    Ok(())
}

#[test]
fn pods_that_are_scaled_down_fail_no_request() -> Result<()> {
    let Some(fixture) = Fixture::install("steps", &Install::default())? else {
        return Ok(());
    };
    let rounds = std::env::var(ROUNDS)
        .map_or(Ok(4), |rounds| rounds.parse())
        .context(ROUNDS)?;
    // The other function scales on this function's metric.
    let dial = [FUNCTION, ("SlimFaas/ReplicasMin", "1")];
    fixture.apply(
        &Workload {
            name: "dial",
            replicas: 1,
            annotations: &dial,
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("dial")?;
    ready(&fixture, "dial", 1)?;
    let pods = fixture.list("pods", "app=dial")?;
    let address = pods
        .first()
        .and_then(|pod| pod["status"]["podIP"].as_str())
        .context("the pod has no address")?;
    let at_once = json!({"StabilizationWindowSeconds": 0, "Policies": [{"Type": "Pods", "Value": 4, "PeriodSeconds": 1}]});
    let scale = json!({
        "ReplicaMax": 5, "ScrapeIntervalMilliseconds": 1000,
        "Sources": [{"Name": "dial", "Url": format!("http://{address}:8080/metrics")}],
        "Triggers": [{"Source": "dial", "MetricName": "load", "Query": "example_load", "Threshold": 1}],
        "Behavior": {"ScaleUp": at_once, "ScaleDown": at_once},
    });
    let annotations = [FUNCTION, ("SlimFaas/Scale", &*scale.to_string())];
    fixture.apply(
        &Workload {
            replicas: 1,
            annotations: &annotations,
            pre_stop: true,
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    ready(&fixture, "fibonacci", 1)?;
    let load = Load::new(fixture.address, "/function/fibonacci", PER_SECOND);
    let outcome = std::thread::scope(|scope| {
        let clients = load.start(scope);
        let stepped =
            (0..rounds).try_for_each(|_: u32| step(&fixture, 5).and_then(|()| step(&fixture, 1)));
        let outcome = load.stop(clients);
        stepped?;
        outcome
    })?;
    report::line(format_args!(
        "{} pods ended under {} requests: {} failed, slowest {:?}",
        rounds * 4,
        outcome.requests,
        outcome.failures.len(),
        outcome.slowest
    ));
    ensure!(
        outcome.failures.is_empty(),
        "{:#?}",
        outcome.failures.iter().take(10).collect::<Vec<_>>()
    );
    Ok(())
}

fn step(fixture: &Fixture, replicas: u32) -> Result<()> {
    let answer = fixture.call(&format!("/function/dial/load?value={replicas}"))?;
    ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
    ready(fixture, "fibonacci", replicas)
}

fn ready(fixture: &Fixture, name: &str, replicas: u32) -> Result<()> {
    wait(&format!("{replicas} replicas of {name}"), TIMEOUT, || {
        Ok((fixture.status(name)?["NumberReady"] == replicas).then_some(()))
    })
}
