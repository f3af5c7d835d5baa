//! Jobs and CronJobs in a group, and the two ways out of one.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::process::Scratch;

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::functions::Workload;

/// The suspended CronJobs while the group is up, and while it is not.
const WHILE_UP: &str = "disabled";
const WHILE_ASLEEP: &str = "disabled report";

pub(super) fn jobs_delay_sleep_and_leaving_restores_all(app: &Application<'_>) -> Result<()> {
    let fixture = app.fixture;
    deploy(fixture)?;
    let before = app.replicas()?;
    app.wait_awake(&before)?;

    // The suspension shows that the timeout has ended.
    fixture.kubectl(&["create", "job", "running", "--from=cronjob/report"])?;
    app.form_group(IDLE)?;
    wait_suspended(fixture, WHILE_ASLEEP)?;

    // A release during sleep has no conflict about `spec.suspend`, and does not end the suspension.
    wait("the CronJobs are applied again", TIMEOUT, || {
        apply_cron_jobs(fixture).map(Some)
    })?;
    wait_suspended(fixture, WHILE_ASLEEP)?;
    let member = format!("web.{}", fixture.namespace);
    wait("the Job explains the delay", TIMEOUT, || {
        let why = app.installation.slimfaas(&["why", "--verbose", &member])?;
        ensure!(why.contains("Job"), "{why}");
        Ok(Some(()))
    })?;
    app.check_awake(&before)?;

    fixture.kubectl(&["delete", "job", "running"])?;
    app.wait_asleep()?;

    app.annotate(&["SlimFaas/Paused=Up"])?;
    app.wait_awake(&before)?;
    wait_suspended(fixture, WHILE_UP)?;
    app.annotate(&["SlimFaas/Paused-"])?;
    app.wait_asleep()?;
    wait_suspended(fixture, WHILE_ASLEEP)?;

    app.annotate(&["SlimFaas/Group-"])?;
    app.wait_awake(&before)?;
    wait_suspended(fixture, WHILE_UP)
}

/// Removes the gateways, so no scenario can follow.
pub(super) fn uninstalling_restores_all(app: &Application<'_>) -> Result<()> {
    let before = app.replicas()?;
    app.form_group(IDLE)?;
    app.wait_asleep()?;
    wait_suspended(app.fixture, WHILE_ASLEEP)?;

    // The applications of other scenarios are restored too, but need not start.
    for fixture in &app.installation.served {
        fixture.kubectl(&["create", "quota", "none", "--hard=pods=0"])?;
    }
    Renderer::find()?.uninstall(&app.installation.gateway.namespace)?;

    let after = app.replicas()?;
    ensure!(after == before, "expected {before:?}, found {after:?}");
    wait_suspended(app.fixture, WHILE_UP)
}

fn deploy(fixture: &Fixture) -> Result<()> {
    for (name, replicas) in [("web", 2), ("unused", 0)] {
        let workload = Workload {
            name,
            replicas,
            annotations: &[],
            ..Workload::default()
        };
        fixture.apply(&workload.yaml())?;
    }
    fixture.kubectl(&["expose", "deployment/web"])?;
    apply_cron_jobs(fixture)
}

/// Applies the CronJobs on the server, as Helm 4 does.
fn apply_cron_jobs(fixture: &Fixture) -> Result<()> {
    let mut disabled = cron_job("disabled", &json!({}));
    disabled["spec"]["suspend"] = json!(true);
    let items = [
        disabled,
        cron_job("report", &json!({})),
        cron_job("opted-out", &json!({"SlimFaas/Function": "false"})),
    ];

    let scratch = Scratch::new("cronjobs")?;
    let path = scratch.path().join("list.json");
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    std::fs::write(&path, list.to_string())?;

    let file = format!("--filename={}", path.display());
    fixture.kubectl(&[
        "apply",
        "--server-side",
        "--validate=false",
        "--field-manager=release",
        &file,
    ])?;
    Ok(())
}

/// Returns a CronJob that is due twice on each leap day, and whose Jobs never end.
pub(super) fn cron_job(name: &str, annotations: &Value) -> Value {
    let container =
        json!({"name": "main", "image": "slimfaas-example:dev", "imagePullPolicy": "Never"});
    let template = json!({
        "metadata": {"annotations": annotations},
        "spec": {"restartPolicy": "Never", "containers": [container]},
    });

    json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name},
        "spec": {
            "schedule": "0,30 0 29 2 *", "suspend": false,
            "jobTemplate": {"spec": {"template": template}},
        },
    })
}

fn wait_suspended(fixture: &Fixture, expected: &str) -> Result<()> {
    let names = "--output=jsonpath={.items[?(@.spec.suspend==true)].metadata.name}";
    wait(&format!("only {expected:?} are suspended"), TIMEOUT, || {
        let suspended = fixture.kubectl(&["get", "cronjobs", names])?;
        ensure!(suspended.trim() == expected, "found {suspended:?}");
        Ok(Some(()))
    })
}
