//! Ordinary disruptions of pods under load: no request fails.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::report;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};
use super::load::{CLIENTS, Load};

const PER_SECOND: u32 = 200;
/// Duration of undisturbed load before and after each disruption.
const CALM: Duration = Duration::from_secs(2);

#[test]
fn rollouts_scaling_and_restarts_fail_no_request() -> Result<()> {
    let Some(fixture) = Fixture::install(
        "disruptions",
        &Install {
            replicas: 2,
            ..Install::default()
        },
    )?
    else {
        return Ok(());
    };
    let min = ("SlimFaas/ReplicasMin", "1");
    let function = Workload {
        replicas: 2,
        annotations: &[FUNCTION, min],
        pre_stop: true,
        ..Workload::default()
    };
    fixture.apply(&function.yaml())?;
    fixture.wait_known("fibonacci")?;
    ready(&fixture, 2)?;

    undisturbed(&fixture, "a rolling update of the function", || {
        fixture.kubectl(&["rollout", "restart", "deployment/fibonacci"])?;
        fixture
            .kubectl(&[
                "rollout",
                "status",
                "deployment/fibonacci",
                "--timeout=120s",
            ])
            .map(drop)
    })?;
    undisturbed(
        &fixture,
        "scaling to 1, to 5, down to 1 and back to 2",
        || {
            for replicas in [1, 5, 1, 2] {
                fixture.kubectl(&[
                    "scale",
                    "deployment/fibonacci",
                    &format!("--replicas={replicas}"),
                ])?;
                ready(&fixture, replicas)?;
                std::thread::sleep(CALM);
            }
            Ok(())
        },
    )?;
    undisturbed(&fixture, "a pod of the function is deleted", || {
        let pods = fixture.list("pods", "app=fibonacci")?;
        let name = pods
            .first()
            .and_then(|pod| pod["metadata"]["name"].as_str())
            .context("no pod")?;
        fixture.kubectl(&["delete", "pod", name, "--wait=true"])?;
        ready(&fixture, 2)
    })?;
    undisturbed(&fixture, "a rolling restart of the gateway", || {
        fixture.kubectl(&["rollout", "restart", "statefulset/slimfaas"])?;
        fixture
            .kubectl(&[
                "rollout",
                "status",
                "statefulset/slimfaas",
                "--timeout=120s",
            ])
            .map(drop)
    })?;

    // When a pod crashes, only its in-flight requests may fail.
    let killed = under_load(&fixture, || {
        let crash = fixture.call("/function/fibonacci/crash")?;
        assert_eq!(crash.status, 503, "{}", crash.text());
        ready(&fixture, 2)
    })?;
    report::line(format_args!(
        "a pod is killed: {} requests, failed: {:#?}",
        killed.requests, killed.failures
    ));
    // Each client has at most one request in flight.
    ensure!(
        killed.failures.len() <= CLIENTS as usize,
        "{:#?}",
        killed.failures
    );
    Ok(())
}

fn ready(fixture: &Fixture, replicas: u64) -> Result<()> {
    wait(
        &format!("{replicas} ready pods of fibonacci"),
        TIMEOUT,
        || {
            Ok(
                (fixture.get("deployment", "fibonacci")?["status"]["readyReplicas"] == replicas)
                    .then_some(()),
            )
        },
    )?;
    wait(&format!("the gateway sees {replicas}"), TIMEOUT, || {
        Ok((fixture.status("fibonacci")?["NumberReady"] == replicas).then_some(()))
    })
}

fn under_load(
    fixture: &Fixture,
    disrupt: impl FnOnce() -> Result<()>,
) -> Result<super::load::Outcome> {
    let load = Load::new(fixture.address, "/function/fibonacci", PER_SECOND);
    std::thread::scope(|scope| {
        let clients = load.start(scope);
        std::thread::sleep(CALM);
        let disrupted = disrupt();
        std::thread::sleep(CALM);
        let outcome = load.stop(clients);
        disrupted?;
        outcome
    })
}

fn undisturbed(fixture: &Fixture, what: &str, disrupt: impl FnOnce() -> Result<()>) -> Result<()> {
    let outcome = under_load(fixture, disrupt).with_context(|| what.to_owned())?;
    report::line(format_args!(
        "{what}: {} requests, {} failed, slowest {:?}",
        outcome.requests,
        outcome.failures.len(),
        outcome.slowest
    ));
    let few: Vec<&String> = outcome.failures.iter().take(10).collect();
    ensure!(
        outcome.failures.is_empty(),
        "{what}: {} of {} failed: {few:#?}",
        outcome.failures.len(),
        outcome.requests
    );
    Ok(())
}
