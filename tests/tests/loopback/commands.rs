//! The commands for daily work, which find a local gateway by its directory.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

use super::client;
use super::gateway::Gateway;

const LIMIT: Duration = Duration::from_secs(60);

const MANIFEST: &str = r#"
functions:
  shop:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/DependsOn: slow
      SlimFaas/ExternalOptions: Delay:3600
      SlimFaas/Configuration: '{"DefaultAsync": {"TimeoutRetries": []}}'
  slow:
    command: [sh, -c, 'echo starting; exec "$0" example-function --start-delay-ms 1000', "${SLIMFAAS_EXE}"]
    annotations: {SlimFaas/Function: "true", SlimFaas/DefaultVisibility: Private}
jobs:
  report:
    command: ["${SLIMFAAS_EXE}", example-job]
    annotations: {SlimFaas/Job: "true"}
"#;

/// Returns the standard output of a command, or its standard error as the error.
pub(super) fn run(gateway: &Gateway, arguments: &str) -> Result<String> {
    let mut command = Command::new(tools::gateway_binary()?);
    let output = command
        .env_clear()
        .args(arguments.split(' ').map(|it| it.replace('_', " ")))
        .current_dir(gateway.directory())
        .output()?;
    ensure!(
        output.status.success(),
        "{arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

pub(super) fn wait_for(gateway: &Gateway, arguments: &str, expected: &str) -> Result<()> {
    let shown = eventually(expected, LIMIT, || {
        Ok(run(gateway, arguments)
            .is_ok_and(|it| it.contains(expected))
            .then_some(()))
    });
    shown.with_context(|| format!("{:?}", run(gateway, arguments)))
}

#[test]
fn commands_show_and_wake_functions() -> Result<()> {
    let mut gateway = Gateway::local_manifest(MANIFEST, &[])?;
    let status = run(&gateway, "status")?;
    ensure!(
        status.starts_with("NAME")
            && status
                .lines()
                .nth(2)
                .is_some_and(|it| it.starts_with("slow   Asleep")),
        "{status}"
    );
    ensure!(gateway.get("/function/shop/")?.status == 200);
    let start = &serde_json::from_str::<Value>(&run(&gateway, "why shop -o json")?)?["ColdStart"];
    let waited = start["Parts"][1]["Milliseconds"]
        .as_f64()
        .filter(|_| start["Parts"][1]["Name"] == "dependencies");
    let foreign = start["Milliseconds"]
        .as_f64()
        .zip(start["OwnMilliseconds"].as_f64())
        .map(|(all, own)| all - own);
    ensure!(waited >= Some(1000.0) && foreign >= waited, "{start}");
    run(&gateway, "wake slow")?;
    wait_for(&gateway, "logs slow", "starting")?;
    wait_for(&gateway, "dashboard", "#token=")?;
    ensure!(
        run(&gateway, "why shpo")
            .is_err_and(|error| error.to_string().contains("\"shpo\" does not exist"))
    );
    ensure!(
        run(&gateway, "why Shop")
            .is_err_and(|error| error.to_string().contains("mean shop.default?"))
    );
    gateway.terminate()?;
    ensure!(
        run(&gateway, "status").is_err_and(|error| error.to_string().contains("slimfaas local up"))
    );

    std::fs::write(gateway.directory().join("slimfaas.local.yaml"), "typo: 1")?;
    ensure!(
        run(&gateway, "status").is_err_and(|error| error.to_string().contains("local validate"))
    );
    Ok(())
}

/// The presubmit also runs this test against the build without Kubernetes.
#[test]
fn cluster_options_are_offered_only_with_kubernetes_support() -> Result<()> {
    let mut gateway = Gateway::local_manifest(MANIFEST, &[])?;
    gateway.terminate()?;
    let has_kubernetes = !run(&gateway, "--help")?.contains("no Kubernetes support");

    let help = run(&gateway, "status --help")?;
    assert_eq!(help.contains("--namespace"), has_kubernetes, "{help}");
    assert_eq!(help.contains("--context"), has_kubernetes, "{help}");

    let error = run(&gateway, "status").err().context("a gateway answers")?;
    let advice = error.to_string();
    assert_eq!(advice.contains("--namespace"), has_kubernetes, "{advice}");
    Ok(())
}

#[test]
fn commands_show_the_preceding_action() -> Result<()> {
    // With this interval, no periodic reading hides a stale one.
    let options = [("SlimFaas__StatusStream__StateIntervalMilliseconds", "60000")];
    let gateway = Gateway::local_manifest(MANIFEST, &options)?;
    let shows = |arguments: &str, expected: &str| {
        let output = run(&gateway, arguments)?;
        ensure!(output.contains(expected), "{arguments}: {output}");
        Ok(())
    };

    // An open dashboard keeps the last reading alive.
    let mut dashboard = client::Connection::open(gateway.address)?;
    dashboard.send("GET /status-functions-stream HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
    ensure!(client::status_of(&dashboard.head()?)? == 200);

    shows("status", "shop   Asleep")?;
    ensure!(gateway.get("/function/shop/")?.status == 200);
    shows("status", "shop   Awake")?;

    shows("sleep shop --timeout 60", "Just fell asleep")?;
    wait_for(
        &gateway,
        "why shop --verbose",
        "an operator asked it to sleep",
    )?;
    shows("status", "shop   Asleep")?;

    run(&gateway, "queue pause shop")?;
    let call = "POST /async-function/shop/status/500 HTTP/1.1\r\nhost: h\r\n\r\n";
    for ready in 1..=2 {
        ensure!(client::request(gateway.address, call)?.status == 202);
        shows("queue -o json", &format!(r#""Ready": {ready}"#))?;
    }

    run(&gateway, "queue resume shop")?;
    wait_for(&gateway, "status", "2 dead letters")?;
    run(&gateway, "queue delete shop --all")?;
    let status = run(&gateway, "status")?;
    ensure!(!status.contains("dead letter"), "{status}");

    let delayed = "POST /async-function/shop/ HTTP/1.1\r\nhost: h\r\nslimfaas-delay: 3600\r\n\r\n";
    ensure!(client::request(gateway.address, delayed)?.status == 202);
    let status = run(&gateway, "status")?;
    let column = status.find("DELAYED").context("no such column")?;
    let row = status.lines().find(|line| line.starts_with("shop"));
    ensure!(
        row.is_some_and(|row| row[column..].starts_with("1 ")),
        "{status}"
    );
    Ok(())
}

#[test]
fn commands_operate_queues() -> Result<()> {
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    let enqueue = || {
        let answer = client::request(
            gateway.address,
            "POST /async-function/shop/status/500 HTTP/1.1\r\nhost: h\r\ncontent-length: 0\r\n\r\n",
        )?;
        answer
            .header("slimfaas-element-id")
            .map(str::to_owned)
            .context("not accepted")
    };
    run(&gateway, "queue pause shop")?;
    let (cancelled, _purged) = (enqueue()?, enqueue()?);
    wait_for(&gateway, "queue -o json", r#""Ready": 2"#)?;
    run(&gateway, &format!("queue cancel shop {cancelled}"))?;
    ensure!(
        run(&gateway, "queue purge shop").is_err(),
        "it needs a confirmation"
    );
    ensure!(run(&gateway, "queue purge shop --yes")? == "deleted 1\n");
    let (dead, other) = (enqueue()?, enqueue()?);
    run(&gateway, "queue resume shop")?;
    wait_for(&gateway, "queue dead-letters shop", &dead)?;
    wait_for(&gateway, "queue dead-letters shop", &other)?;
    let shown = run(&gateway, &format!("queue show shop {dead}"))?;
    ensure!(
        shown
            .lines()
            .last()
            .is_some_and(|it| it.starts_with("1 ") && it.contains(" 500 ")),
        "{shown}"
    );
    run(&gateway, "queue pause shop")?;
    ensure!(
        run(&gateway, "queue delete shop").is_err() && run(&gateway, "queue delete shop ").is_err(),
        "it needs an id or --all"
    );
    run(&gateway, &format!("queue replay shop {dead}"))?;
    ensure!(run(&gateway, "queue delete shop --all")? == "deleted 1\n");
    wait_for(&gateway, &format!("queue show shop {dead}"), "Ready")
}

#[test]
fn commands_operate_jobs() -> Result<()> {
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    wait_for(&gateway, "job", "report")?;
    let id = run(&gateway, "job run report -- monday")?;
    wait_for(
        &gateway,
        &format!("job logs report {} --follow", id.trim()),
        "monday",
    )?;
    wait_for(
        &gateway,
        "job runs report",
        &format!("{}   Succeeded", id.trim()),
    )?;
    let id = run(
        &gateway,
        "job schedule report 0_4_*_*_* --time-zone Europe/Paris -- night",
    )?;
    wait_for(&gateway, "job schedules report", "0 4 * * *   Europe/Paris")?;
    run(&gateway, &format!("job unschedule report {}", id.trim()))?;
    wait_for(&gateway, "job schedules report -o json", "[]")
}
