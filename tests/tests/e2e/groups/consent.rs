//! Members that stay up until their owner sets `SlimFaas/SafeToStop`, while the others sleep.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::tools;

use super::application::{Application, IDLE};
use super::shop::POSTGRES;
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::repository;

const REDIS: &str = include_str!("manifests/redis-deployment.yaml");

pub(super) fn a_valkey_cluster_stays_up(app: &Application<'_>) -> Result<()> {
    app.deploy(&[include_str!("manifests/valkey.yaml"), REDIS])?;
    create_cluster(app)?;
    let pods = pod_uids(app, "valkey")?;

    let installed = preview(app, &[])?;
    let from_files = preview(app, &["--file=valkey.yaml", "--file=redis-deployment.yaml"])?;
    ensure!(
        installed == from_files,
        "{installed} differs from {from_files}"
    );
    expect_obstacle(app, "may be a cluster")?;

    // Both members have a claim, so they would stop in the same step.
    app.form_group(IDLE)?;
    wait_stopped(app, "redis")?;
    ensure!(pod_uids(app, "valkey")? == pods, "the cluster was stopped");
    wait_for_reply(app, "valkey", &["get", "order"], "book")?;

    sleeps_with_consent(app, "statefulset/valkey")
}

pub(super) fn a_deployment_with_a_claim_stays_up(app: &Application<'_>) -> Result<()> {
    app.deploy(&[REDIS, POSTGRES])?;
    app.fixture
        .kubectl(&["annotate", "deployment/redis", "SlimFaas/SafeToStop-"])?;
    wait_for_reply(app, "redis", &["set", "order", "book"], "OK")?;
    expect_obstacle(app, "two pods on its volume")?;
    let pod = wait("Redis is ready", TIMEOUT, || {
        app.ready_pod("redis").map(Some)
    })?;

    // Both members have a claim, so they would stop in the same step.
    app.form_group(IDLE)?;
    wait_stopped(app, "postgres")?;
    ensure!(app.ready_pod("redis")?.uid == pod.uid, "Redis was stopped");
    wait_for_reply(app, "redis", &["get", "order"], "book")?;

    sleeps_with_consent(app, "deployment/redis")
}

fn create_cluster(app: &Application<'_>) -> Result<()> {
    let pods = app.ready_pods("valkey")?;
    let nodes: Vec<_> = pods
        .iter()
        .map(|pod| format!("{}:6379", pod.address))
        .collect();

    let mut command = vec!["valkey-cli", "--cluster", "create"];
    command.extend(nodes.iter().map(String::as_str));
    command.push("--cluster-yes");
    app.installation.run_client(&command)?;

    wait_for_reply(app, "valkey", &["set", "order", "book"], "OK")
}

fn wait_for_reply(
    app: &Application<'_>,
    service: &str,
    command: &[&str],
    expected: &str,
) -> Result<()> {
    let host = app.dns_name(service);
    let command = [&["valkey-cli", "-c", "-h", &host], command].concat();
    wait(&format!("{service} replies {expected}"), TIMEOUT, || {
        let reply = app.installation.run_client(&command)?;
        ensure!(reply.trim() == expected, "{reply}");
        Ok(Some(()))
    })
}

fn pod_uids(app: &Application<'_>, member: &str) -> Result<BTreeSet<String>> {
    Ok(app
        .ready_pods(member)?
        .into_iter()
        .map(|pod| pod.uid)
        .collect())
}

fn wait_stopped(app: &Application<'_>, member: &str) -> Result<()> {
    wait(&format!("{member} has no pod"), TIMEOUT, || {
        let pods = app.fixture.list("pods", &format!("app={member}"))?;
        Ok(pods.is_empty().then_some(()))
    })
}

fn sleeps_with_consent(app: &Application<'_>, workload: &str) -> Result<()> {
    app.fixture
        .kubectl(&["annotate", workload, "SlimFaas/SafeToStop=true"])?;
    app.wait_asleep()
}

/// Returns the groups that `slimfaas check --as-group` describes.
pub(super) fn preview(app: &Application<'_>, arguments: &[&str]) -> Result<Value> {
    let output = Command::new(tools::gateway_binary()?)
        .current_dir(repository().join("tests/tests/e2e/groups/manifests"))
        .args(["check", "--as-group", "--output=json"])
        .args(["--namespace", &app.fixture.namespace])
        .args(arguments)
        .output()?;

    let mut report: Value =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    Ok(report["Groups"].take())
}

fn expect_obstacle(app: &Application<'_>, reason: &str) -> Result<()> {
    let groups = preview(app, &[])?;
    ensure!(
        groups[0]["StaysUp"].to_string().contains(reason),
        "{groups}"
    );
    Ok(())
}
