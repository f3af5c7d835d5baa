//! A schedule and a person stop and start groups that cannot sleep on demand.
//!
//! As in `mesh`, the member `web` stands in for a policy: it denies the client pod by its address,
//! and would answer it through a gateway.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::application::{Application, IDLE, MemberReplicas};
use super::mesh::{call, deploy_denying_server, expect_finding, finish_start, unwrapped};
use super::savings;
use crate::e2e::cluster::{TIMEOUT, wait};

const ABILITY: &str = "only by schedule and by hand";

type LimitSetup = fn(&Application<'_>) -> Result<()>;

/// The limit of each copy of the scenario, with the words by which `why` and the preview name it.
pub(super) const LIMITS: [(&str, LimitSetup); 5] = [
    ("Istio's ambient mode", |app| {
        super::mesh::label_namespace(app, "istio.io/dataplane-mode=ambient")
    }),
    ("Linkerd sidecar", |app| {
        app.annotate(&["linkerd.io/inject=enabled"])
    }),
    ("targets its pods directly", |app| {
        let annotations = json!({"alb.ingress.kubernetes.io/target-type": "ip"});
        patch_service(app, &json!({"metadata": {"annotations": annotations}}))
    }),
    ("UDP", |app| {
        let ports = json!([
            {"name": "http", "port": 80, "targetPort": 8000},
            {"name": "statsd", "port": 8125, "protocol": "UDP"},
        ]);
        patch_service(app, &json!({"spec": {"ports": ports}}))
    }),
    ("keeps callers from the gateways", |app| {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "closed"},
            "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": {}}]}]},
        });
        app.fixture.apply(&policy.to_string())
    }),
];

pub(super) fn schedules_work_without_a_relay(app: &Application<'_>) -> Result<()> {
    let (cause, set_up) = LIMITS[app.copy];
    let replicas = deploy(app)?;
    set_up(app)?;

    stop_and_start(app, &replicas, cause)?;

    let groups = super::consent::preview(app, &[])?;
    ensure!(groups[0]["Ability"] == "Scheduled", "{groups}");
    expect_finding(app, cause)
}

pub(super) fn schedules_work_without_agents(app: &Application<'_>) -> Result<()> {
    let replicas = deploy(app)?;
    stop_and_start(app, &replicas, "no node agent reports")?;

    // A hold keeps the group running, so that only its `Off` period can end the alert.
    app.installation
        .slimfaas(&["wake", app.name, "--for=1h", "--no-wait"])?;
    wait_restored(app, &replicas)?;
    for (mode, is_alerted) in [("OnDemand", true), ("Off", false)] {
        set_mode(app, mode)?;
        wait("the alert's metric follows the schedule", TIMEOUT, || {
            let metrics = app.installation.metrics()?;
            let is_set = metrics.contains("slimfaas_function_awaits_agent{");
            Ok((is_set == is_alerted).then_some(()))
        })?;
    }
    app.check_awake(&replicas)
}

fn deploy(app: &Application<'_>) -> Result<MemberReplicas> {
    deploy_denying_server(app)?;
    app.fixture
        .kubectl(&["scale", "deployment/plain", "--replicas=2"])?;
    app.deploy(&[include_str!("manifests/notes.yaml")])
}

fn stop_and_start(app: &Application<'_>, replicas: &MemberReplicas, cause: &str) -> Result<()> {
    let data_pod = pod_ids(app, "app=notes")?;
    app.form_group(IDLE)?;
    wait("why names the ability and its limit", TIMEOUT, || {
        let why = unwrapped(&app.installation.slimfaas(&["why", "--verbose", app.name])?);
        ensure!(why.contains(ABILITY) && why.contains(cause), "{why}");
        Ok(Some(()))
    })?;
    wait("the report advises an Off period", TIMEOUT, || {
        let causes = savings::report(app)?["KeptAwakeBy"].take();
        let remedy = causes[0]["Remedy"].to_string();
        ensure!(remedy.contains("the mode Off"), "{causes}");
        Ok(Some(()))
    })?;
    app.check_awake(replicas)?;

    set_mode(app, "Off")?;
    wait_stopped(app, &data_pod)?;
    set_mode(app, "Awake")?;
    wait_restored(app, replicas)?;

    set_mode(app, "Off")?;
    wait_stopped(app, &data_pod)?;
    app.installation
        .slimfaas(&["wake", app.name, "--for=1h", "--no-wait"])?;
    wait_restored(app, replicas)?;

    // The start shows that the gateway has read the new schedule, which a hold would hide.
    app.installation
        .slimfaas(&["sleep", app.name, "--no-wait"])?;
    wait_stopped(app, &data_pod)?;
    set_mode(app, "OnDemand")?;
    wait_restored(app, replicas)?;

    // Without `Off`, only the request can stop the group. It also ends a hold.
    app.installation
        .slimfaas(&["wake", app.name, "--for=1h", "--no-wait"])?;
    app.installation
        .slimfaas(&["sleep", app.name, "--no-wait"])?;
    wait_stopped(app, &data_pod)
}

fn set_mode(app: &Application<'_>, mode: &str) -> Result<()> {
    let schedule = json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]});
    app.annotate(&[&format!("SlimFaas/Schedule={schedule}")])
}

fn wait_stopped(app: &Application<'_>, data_pod: &[Value]) -> Result<()> {
    wait("only the pod with data is left", TIMEOUT, || {
        Ok((pod_ids(app, "")? == data_pod).then_some(()))
    })?;
    expect_no_answer(app)
}

fn wait_restored(app: &Application<'_>, replicas: &MemberReplicas) -> Result<()> {
    finish_start(app)?;
    expect_no_answer(app)?;
    app.wait_awake(replicas)
}

fn expect_no_answer(app: &Application<'_>) -> Result<()> {
    let status = call(app, app.fixture.service_address("web", 80)?)?;
    ensure!(
        status == "closed" || status == "403",
        "the denied client got {status}"
    );
    Ok(())
}

fn pod_ids(app: &Application<'_>, selector: &str) -> Result<Vec<Value>> {
    let pods = app.fixture.list("pods", selector)?;
    let ids = pods.iter().map(|pod| pod["metadata"]["uid"].clone());
    Ok(ids.collect())
}

fn patch_service(app: &Application<'_>, patch: &Value) -> Result<()> {
    let patch = format!("--patch={patch}");
    app.fixture
        .kubectl(&["patch", "service/web", "--type=merge", &patch])?;
    Ok(())
}
