//! Replica counts with other writers, slow starts and sleeping dependencies.

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use slimfaas_tests::metrics;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

const SOON_IDLE: (&str, &str) = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "2");
const ALWAYS_UP: (&str, &str) = ("SlimFaas/MinIdleReplicas", "1");

#[test]
fn scaling_respects_other_writers_slow_starts_and_dependencies() -> Result<()> {
    let Some(fixture) = Fixture::install("replicas", &Install::default())? else {
        return Ok(());
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let cases = [
            scope.spawn(|| check_conflict(&fixture, "raised", SOON_IDLE, 1)),
            scope.spawn(|| check_conflict(&fixture, "lowered", ALWAYS_UP, 0)),
            scope.spawn(|| check_slow_start(&fixture)),
            scope.spawn(|| check_sleeping_dependency(&fixture)),
        ];
        let results = cases.map(|case| {
            case.join()
                .unwrap_or_else(|_panic| Err(anyhow!("a case panicked")))
        });
        results
            .into_iter()
            .filter_map(Result::err)
            .map(|error| format!("{error:#}"))
            .collect()
    });
    ensure!(
        failures.is_empty(),
        "{failures:#?}\n{}",
        fixture.gateway_logs()
    );
    Ok(())
}

/// Resets the replicas whenever they differ, as a GitOps controller does, until the conflict is
/// reported.
fn check_conflict(
    fixture: &Fixture,
    name: &str,
    annotation: (&str, &str),
    replicas: u64,
) -> Result<()> {
    fixture.apply(
        &Workload {
            name,
            annotations: &[FUNCTION, annotation],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known(name)?;
    let (patch, label) = (
        json!({"spec": {"replicas": replicas}}).to_string(),
        format!("function=\"{name}\""),
    );
    wait(&format!("the conflict of {name}"), TIMEOUT * 2, || {
        if fixture.replicas("deployment", name)? != replicas {
            fixture.kubectl(&[
                "patch",
                "deployment",
                name,
                "--field-manager=gitops",
                "--patch",
                &patch,
            ])?;
        }
        let text = fixture.call("/metrics")?.text();
        Ok(
            (metrics::sum(&text, "slimfaas_function_replica_conflict", &[&label])? == 1)
                .then_some(()),
        )
    })?;
    let note = format!("(field manager gitops) keeps resetting its replicas to {replicas}");
    fixture.wait_event("Deployment", name, "NeedsAttention", &note)
}

/// Wakes a function whose dependency starts more slowly than both time out.
fn check_slow_start(fixture: &Fixture) -> Result<()> {
    let slow = Workload {
        name: "slow",
        annotations: &[FUNCTION, SOON_IDLE],
        start_delay: 8000,
        ..Workload::default()
    };
    let annotations = &[FUNCTION, SOON_IDLE, ("SlimFaas/DependsOn", "slow")];
    fixture.apply(
        &(slow.yaml()
            + &Workload {
                name: "front",
                annotations,
                ..Workload::default()
            }
            .yaml()),
    )?;
    wait("slow starts", TIMEOUT, || {
        fixture.call("/wake-function/front")?;
        Ok((fixture.replicas("deployment", "slow")? == 1).then_some(()))
    })?;
    fixture.wait_event("Deployment", "front", "ScaledUp", "from 0 to 1")?;
    fixture.wait_replicas("deployment", "slow", 0, TIMEOUT)
}

/// Calls a running function while its dependency sleeps; the function responds with the
/// dependency's status.
fn check_sleeping_dependency(fixture: &Fixture) -> Result<()> {
    let db = Workload {
        kind: "StatefulSet",
        name: "db",
        annotations: &[FUNCTION, SOON_IDLE],
        ..Workload::default()
    };
    let annotations = &[FUNCTION, ALWAYS_UP, ("SlimFaas/DependsOn", "db")];
    fixture.apply(
        &(db.yaml()
            + &Workload {
                name: "shop",
                annotations,
                ..Workload::default()
            }
            .yaml()),
    )?;
    wait("shop runs and db sleeps", TIMEOUT, || {
        Ok((fixture.status("shop")?["NumberReady"] == 1
            && fixture.list("pods", "app=db")?.is_empty())
        .then_some(()))
    })?;
    let status = fixture
        .call(&format!(
            "/function/shop/call?url=http://{}/status-function/db",
            fixture.address
        ))?
        .text();
    ensure!(
        status.contains(r#""NumberReady":1"#),
        "shop was called before db was ready: {status}"
    );
    Ok(())
}
