//! The client reaches a gateway by the kubeconfig, and checks its installation.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use slimfaas_tests::{http1, tools};

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

#[test]
fn commands_need_no_port_forward() -> Result<()> {
    let Some(fixture) = Fixture::empty("commands", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let fixture = fixture.with_gateway(&Install::default())?;
    let annotations = &[
        FUNCTION,
        ("SlimFaas/DefaultVisibility", "Private"),
        ("SlimFaas/ReplicaMin", "1"),
    ];
    fixture.apply(
        &Workload {
            name: "orders",
            annotations,
            ..Workload::default()
        }
        .yaml(),
    )?;
    let shows = |arguments: &str, succeeds: bool, expected: &str| {
        wait(expected, TIMEOUT, || {
            let output = Command::new(tools::client_binary()?)
                .args(arguments.split(' '))
                .args(["-n", &fixture.namespace])
                .output()?;
            ensure!(
                output.status.success() == succeeds
                    && String::from_utf8_lossy(&output.stdout).contains(expected),
                "{output:?}"
            );
            Ok(Some(()))
        })
    };
    shows("status", true, "Check SlimFaas/ReplicaMin")?;
    fixture.wait_replicas("deployment", "orders", 0, TIMEOUT)?;
    wait("logs says that the function is asleep", TIMEOUT, || {
        let output = Command::new(tools::client_binary()?)
            .args(["logs", "orders", "-n", &fixture.namespace])
            .output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(error.contains("is asleep and has no log"), "{output:?}");
        Ok(Some(()))
    })?;
    shows("wake orders --no-wait", true, "waking")?;
    fixture.wait_replicas("deployment", "orders", 1, TIMEOUT)?;
    shows("why orders --verbose", true, "Scaled from 0 to 1")?;
    shows("logs orders", true, "")?;
    shows("report -o json", true, r#""Nodes": ["#)?;
    shows("queue pause orders", true, "paused")?;
    shows("check -ojson", false, "SlimFaas/ReplicaMin")?;
    let other = Command::new(tools::client_binary()?)
        .args(["check", "-n", "kube-public"])
        .output()?;
    ensure!(
        String::from_utf8_lossy(&other.stderr).contains("found no gateway"),
        "{other:?}"
    );
    for (arguments, expected) in [
        ("status -n kube-public", &*fixture.namespace),
        ("check -n absent", "does not exist"),
    ] {
        let output = Command::new(tools::client_binary()?)
            .args(arguments.split(' '))
            .output()?;
        ensure!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(expected),
            "{output:?}"
        );
    }
    wake_before_apply(&fixture)?;
    replace_admin_token(&fixture)?;
    fixture.kubectl(&[
        "patch",
        "role/slimfaas",
        "--type=json",
        r#"--patch=[{"op": "remove", "path": "/rules/1"}]"#,
    ])?;
    shows(
        "check -ojson",
        false,
        "resources: [deployments/scale], verbs: [patch]",
    )
}

/// Checks that deleting the Secret revokes the token that the gateway has created, for a new one.
fn replace_admin_token(fixture: &Fixture) -> Result<()> {
    let former = admin_token(fixture)?;
    ensure!(is_accepted(fixture, &former)?, "the token is rejected");

    fixture.kubectl(&["delete", "secret/slimfaas-admin"])?;

    wait("the gateway accepts a new token", TIMEOUT, || {
        Ok(is_accepted(fixture, &admin_token(fixture)?)?.then_some(()))
    })?;
    ensure!(!is_accepted(fixture, &former)?, "the former token is valid");
    Ok(())
}

fn admin_token(fixture: &Fixture) -> Result<String> {
    let output = "--output=go-template={{.data.token | base64decode}}";
    fixture.kubectl(&["get", "secret/slimfaas-admin", output])
}

fn is_accepted(fixture: &Fixture, token: &str) -> Result<bool> {
    let request = format!(
        "GET /status-function/orders/history HTTP/1.1\r\nhost: e2e\r\n\
         authorization: Bearer {token}\r\n\r\n"
    );
    Ok(http1::request(fixture.address, &request)?.status == 200)
}

/// Checks that `wake` says once that it waits for an unknown name, and succeeds when it appears.
fn wake_before_apply(fixture: &Fixture) -> Result<()> {
    const NOTE: &str = "Waiting up to";

    let mut wake = Command::new(tools::client_binary()?)
        .args(["wake", "late", "--no-wait", "-n", &fixture.namespace])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;

    let stderr = wake.stderr.take().context("stderr is piped")?;
    let mut printed = Vec::new();
    for line in BufReader::new(stderr).lines() {
        let line = line?;
        if line.starts_with(NOTE) {
            // The command is stopped meanwhile, so that a slow cluster does not exceed its wait.
            kill_process(Pid::from_child(&wake), Signal::STOP)?;
            let deployed = deploy_late(fixture);
            kill_process(Pid::from_child(&wake), Signal::CONT)?;
            deployed?;
        }
        printed.push(line);
    }

    let status = wake.wait()?;
    let notes = printed.iter().filter(|line| line.starts_with(NOTE)).count();
    ensure!(status.success() && notes == 1, "{status}: {printed:?}");
    Ok(())
}

/// Deploys the function `late`, and waits until the gateway has found it.
fn deploy_late(fixture: &Fixture) -> Result<()> {
    let workload = Workload {
        name: "late",
        annotations: &[FUNCTION],
        ..Workload::default()
    };
    fixture.apply(&workload.yaml())?;

    wait("the gateway finds the function", TIMEOUT, || {
        let output = Command::new(tools::client_binary()?)
            .args(["why", "late", "-n", &fixture.namespace])
            .output()?;
        Ok(output.status.success().then_some(()))
    })
}
