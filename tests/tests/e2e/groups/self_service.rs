//! A developer with the role `edit` in one namespace wakes a group that its schedule has turned off.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;

use super::application::{Application, IDLE};
use super::installation::GATEWAY_REPLICAS;
use super::site::{Site, is_asleep};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::functions::{FUNCTION, Workload};

const ALWAYS_OFF: &str = r#"SlimFaas/Schedule={"TimeZoneID":"UTC","Periods":[{"Mode":"Off"}]}"#;

pub(super) fn a_developer_wakes_a_group_that_is_off(app: &Application<'_>) -> Result<()> {
    app.fixture.kubectl(&[
        "create",
        "rolebinding",
        "developer",
        "--clusterrole=edit",
        "--user=developer",
    ])?;
    app.fixture.apply(&Site::FIRST.yaml(app))?;
    Site::FIRST.wake_whole(app)?;

    app.annotate(&[ALWAYS_OFF])?;
    app.form_group(IDLE)?;
    poll_until_off(app)?;
    ensure_why_says(app, "Off by its schedule")?;
    other_namespaces_are_closed(app)?;
    invalid_wishes_block_nothing(app)?;

    as_developer(app, &["wake", app.name, "--for=3h"])?;
    Site::FIRST.wake_whole(app)?;
    as_developer(app, &["sleep", app.name])?;

    as_developer(app, &["wake", "web"])?;
    ensure_why_says(app, "Held awake")
}

pub(super) fn a_hold_outlasts_the_gateways_and_expires(app: &Application<'_>) -> Result<()> {
    let before = generation_of_web(app)?;

    let gateway = &app.installation.gateway;
    gateway.delete_pods(&["slimfaas-0", "slimfaas-1"], &["--now"])?;
    gateway.wait_ready("slimfaas", GATEWAY_REPLICAS)?;
    // The status is from the new gateways once they have answered a wish.
    let patch = r#"--patch={"data": {"0": "again"}}"#;
    app.fixture
        .kubectl(&["patch", "configmap/slimfaas-wishes", patch])?;
    wait("a new gateway leads", TIMEOUT, || {
        let status = app.fixture.get("configmap", "slimfaas-status")?;
        Ok(status.to_string().contains("again: rejected").then_some(()))
    })?;
    ensure_why_says(app, "Held awake")?;
    ensure!(
        generation_of_web(app)? == before,
        "web was scaled during the hold"
    );

    as_developer(app, &["wake", app.name, "--for=2s", "--no-wait"])?;
    poll_until_off(app)
}

fn generation_of_web(app: &Application<'_>) -> Result<Value> {
    Ok(app.fixture.get("deployment", "web")?["metadata"]["generation"].take())
}

fn other_namespaces_are_closed(app: &Application<'_>) -> Result<()> {
    let other = &app.installation.gateway;
    let function = Workload {
        name: "foreign",
        annotations: &[FUNCTION],
        ..Workload::default()
    };
    other.apply(&function.yaml())?;
    wait("an administrator sees the function", TIMEOUT, || {
        app.installation.slimfaas(&["why", "foreign"]).map(Some)
    })?;

    // Each of these falls back to the status of the developer's own namespace.
    let qualified = format!("foreign.{}", other.namespace);
    for arguments in [
        ["why", "foreign"],
        ["why", &qualified],
        ["wake", &qualified],
    ] {
        let error = as_developer(app, &arguments)
            .err()
            .context("another namespace is open")?;
        ensure!(
            error
                .to_string()
                .contains("does not exist in the namespace"),
            "{error}"
        );
    }
    Ok(())
}

/// Adds more garbage than the gateway reads, ahead of any real wish.
fn invalid_wishes_block_nothing(app: &Application<'_>) -> Result<()> {
    let garbage: Value = (0..200).map(|id| (id.to_string(), "[")).collect();
    let patch = json!({"data": garbage}).to_string();
    app.fixture
        .kubectl(&["patch", "configmap/slimfaas-wishes", "--patch", &patch])?;
    ensure_why_says(app, "Off by its schedule")
}

/// Sends requests as a forgotten browser tab does, until the group sleeps and they are rejected.
fn poll_until_off(app: &Application<'_>) -> Result<()> {
    wait("the group is off in spite of requests", TIMEOUT, || {
        let error = app.get("/hello/x").err().context("the group answers")?;
        ensure!(error.to_string().contains("scheduled-off"), "{error}");
        Ok(is_asleep(app)?.then_some(()))
    })
}

fn ensure_why_says(app: &Application<'_>, expected: &str) -> Result<()> {
    wait("the status follows", TIMEOUT, || {
        let why = as_developer(app, &["why", app.name, "--output=json"])?;
        ensure!(why.contains(expected), "{why}");
        Ok(Some(()))
    })
}

/// Runs `slimfaas` in the application's namespace, and returns its standard output.
fn as_developer(app: &Application<'_>, arguments: &[&str]) -> Result<String> {
    let own_config = app
        .fixture
        .kubectl(&["config", "view", "--flatten", "--output=json"])?;
    let mut config: Value = own_config.parse()?;
    config["users"][0]["user"]["as"] = json!("developer");

    let dir = Scratch::new("developer")?;
    let file = dir.path().join("kubeconfig");
    std::fs::write(&file, config.to_string())?;

    let output = Command::new(tools::client_binary()?)
        .args(arguments)
        .args(["--namespace", &app.fixture.namespace])
        .env("KUBECONFIG", file)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "slimfaas {arguments:?}: {stderr}");
    Ok(String::from_utf8(output.stdout)?)
}
