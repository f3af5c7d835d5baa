//! Sleep neither hides nor undoes what owners do: releases, rollbacks, pauses and uninstalling.

use anyhow::{Context, Result, ensure};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::metrics;

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::{FUNCTION, Workload};
use super::helm::{helm, release};

const IDLE: (&str, &str) = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "3");
const EXAMPLE_IMAGE: &str = "image: slimfaas-example:dev";

fn with_gateway(name: &str, test: fn(&Fixture) -> Result<()>) -> Result<()> {
    let Some(fixture) = Fixture::empty(name, ClusterAccess::Shared)? else {
        return Ok(());
    };
    let fixture = fixture.with_chart(1, "ignoreAgent=true")?;
    test(&fixture).with_context(|| fixture.logs())
}

/// Returns the Deployment `web`, whose manifest leaves the replicas to others.
fn web(annotations: &[(&str, &str)]) -> String {
    let workload = Workload {
        name: "web",
        annotations,
        ..Workload::default()
    };
    workload.yaml().replace("  replicas: 0\n", "")
}

fn wait_web(fixture: &Fixture, replicas: u64) -> Result<()> {
    fixture.wait_replicas("deployment", "web", replicas, TIMEOUT)
}

fn call_web(fixture: &Fixture) -> Result<u16> {
    Ok(fixture.call("/function/web/hello/x")?.status)
}

fn annotate_web(fixture: &Fixture, change: &str) -> Result<String> {
    fixture.kubectl(&["annotate", "--overwrite", "deployment/web", change])
}

/// Waits until a new function has gone to sleep, which shows that older ones could have.
fn outlast_the_timeout(fixture: &Fixture) -> Result<()> {
    let control = Workload {
        name: "control",
        replicas: 1,
        annotations: &[FUNCTION, IDLE],
        ..Workload::default()
    };
    fixture.apply(&control.yaml())?;
    fixture.wait_replicas("deployment", "control", 0, TIMEOUT)
}

fn wait_alert_metric(fixture: &Fixture) -> Result<()> {
    wait("the metric shows the failed rollout", TIMEOUT, || {
        let answer = fixture.call("/metrics")?;
        let failed = metrics::sum(&answer.text(), "slimfaas_function_rollout_failed", &[])?;
        Ok((failed == 1).then_some(()))
    })
}

#[test]
fn a_broken_release_of_an_awake_function_fails_and_keeps_the_old_pod() -> Result<()> {
    with_gateway("awake-release", |fixture| {
        // The short timeout arrives with the broken release, so the function is awake until then.
        release(fixture, &web(&[FUNCTION]), &["--wait"])?;
        let broken = web(&[FUNCTION, IDLE]).replace(EXAMPLE_IMAGE, "image: missing:dev");

        let upgrade = release(fixture, &broken, &["--wait", "--timeout=15s"]);
        ensure!(upgrade.is_err(), "the broken release has succeeded");
        fixture.wait_event("Deployment", "web", "RolloutFailed", "")?;
        outlast_the_timeout(fixture)?;
        ensure!(call_web(fixture)? == 200, "the old pod does not serve");

        release(fixture, &web(&[FUNCTION, IDLE]), &[])?;
        wait_web(fixture, 0)
    })
}

#[test]
fn a_broken_release_of_a_sleeping_function_is_reported_without_a_call() -> Result<()> {
    with_gateway("sleeping-release", |fixture| {
        let working = web(&[FUNCTION, IDLE]);
        release(fixture, &working, &[])?;
        wait_web(fixture, 0)?;

        let exits = format!("{EXAMPLE_IMAGE}\n        args: [--no-such-option]");
        release(fixture, &working.replace(EXAMPLE_IMAGE, &exits), &[])?;
        fixture.wait_event("Deployment", "web", "RolloutFailed", "")?;
        wait_alert_metric(fixture)?;
        ensure!(call_web(fixture)? == 200, "the old release does not serve");

        wait("the record has the failure", TIMEOUT, || {
            let records = fixture.kubectl(&["get", "configmap/slimfaas-sleep", "--output=yaml"])?;
            Ok(records.contains(r#""failed":"#).then_some(()))
        })?;
        fixture.delete_pods(&["slimfaas-0"], &[])?;
        wait_alert_metric(fixture)?;

        fixture.kubectl(&["rollout", "undo", "deployment/web"])?;
        wait_web(fixture, 0)?;
        ensure!(call_web(fixture)? == 200, "the old release does not wake");
        Ok(())
    })
}

#[test]
fn the_owner_takes_a_function_back_by_rollback_pause_and_uninstall() -> Result<()> {
    with_gateway("take-back", |fixture| {
        a_rollback_restores_the_replicas(fixture)?;
        a_pause_holds_in_both_states(fixture)?;
        uninstalling_restores_the_replicas(fixture)
    })
}

fn a_rollback_restores_the_replicas(fixture: &Fixture) -> Result<()> {
    release(fixture, &web(&[]), &[])?;
    fixture.kubectl(&["scale", "deployment/web", "--replicas=2"])?;
    let at_start = ("SlimFaas/ReplicasAtStart", "2");
    release(fixture, &web(&[FUNCTION, IDLE, at_start]), &[])?;
    wait_web(fixture, 0)?;

    helm(fixture, &["rollback", "web", "1"])?;
    wait_web(fixture, 2)?;

    helm(fixture, &["rollback", "web", "2"])?;
    wait_web(fixture, 0)
}

fn a_pause_holds_in_both_states(fixture: &Fixture) -> Result<()> {
    annotate_web(fixture, "SlimFaas/Paused=Up")?;
    wait_web(fixture, 2)?;
    fixture.kubectl(&["rollout", "status", "deployment/web", "--timeout=5m"])?;
    outlast_the_timeout(fixture)?;
    ensure!(fixture.replicas("deployment", "web")? == 2, "web sleeps");

    annotate_web(fixture, "SlimFaas/Paused=Stopped")?;
    wait("the pods are gone", TIMEOUT, || {
        Ok(fixture.list("pods", "app=web")?.is_empty().then_some(()))
    })?;
    ensure!(call_web(fixture)? == 503, "a call has woken web");

    annotate_web(fixture, "SlimFaas/Paused-")?;
    wait("a call wakes web", TIMEOUT, || {
        Ok((call_web(fixture)? == 200).then_some(()))
    })?;
    wait_web(fixture, 0)
}

fn uninstalling_restores_the_replicas(fixture: &Fixture) -> Result<()> {
    Renderer::find()?.uninstall(&fixture.namespace)?;
    wait("the gateway is gone", TIMEOUT, || {
        let gateways = fixture.list("pods", "app.kubernetes.io/name=slimfaas")?;
        Ok(gateways.is_empty().then_some(()))
    })?;

    let web = fixture.get("deployment", "web")?;
    let records = fixture.kubectl(&[
        "get",
        "configmaps",
        "slimfaas-sleep",
        "slimfaas-wishes",
        "slimfaas-status",
        "--ignore-not-found",
    ])?;
    ensure!(web["spec"]["replicas"] == 2, "{web}");
    ensure!(records.is_empty(), "{records}");
    Ok(())
}
