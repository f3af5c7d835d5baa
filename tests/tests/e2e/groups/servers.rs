//! Applications with several tiers, replicas, ports or names. No first request is repeated.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};

pub(super) fn grpc_tiers_start(app: &Application<'_>) -> Result<()> {
    app.deploy(&[include_str!("manifests/tiers.yaml")])?;
    app.wait_serving("/")
}

/// The tiers keep their channels open.
pub(super) fn grpc_tiers_sleep_and_wake_together(app: &Application<'_>) -> Result<()> {
    // Much longer than the stop of a tier, unless 40 other pods start meanwhile.
    const TIERS_IDLE: Duration = Duration::from_secs(30);

    let replicas = app.replicas()?;
    app.wait_serving("/")?;
    app.form_group(TIERS_IDLE)?;

    // With a clock for each tier, the last would stop four timeouts after the first.
    app.wait_scaled_down(1)?;
    let first_stop = Instant::now();
    app.wait_scaled_down(replicas.len())?;
    let spread = first_stop.elapsed();
    app.report(format_args!("all tiers reached zero within {spread:.1?}"));
    ensure!(spread < 3 * TIERS_IDLE, "the tiers have separate timeouts");

    app.wait_asleep()?;
    grpc_tiers_answer_the_first_request(app)
}

/// Each call between the tiers has a deadline of 3 s.
fn grpc_tiers_answer_the_first_request(app: &Application<'_>) -> Result<()> {
    for _ in 0..20 {
        let trace = app.get("/")?;
        ensure!(trace == "checkout cart catalog currency", "{trace}");
    }

    let one_each = app.replicas()?.into_keys().map(|tier| (tier, 1)).collect();
    app.check_woken(&one_each)
}

pub(super) fn etcd_wakes_with_three_members(app: &Application<'_>) -> Result<()> {
    // Keys and values are in Base64.
    const PUT: &str = r#"{"key": "a2V5", "value": "a2VwdA=="}"#;
    const RANGE: &str = r#"{"key": "a2V5"}"#;

    let replicas = app.deploy(&[include_str!("manifests/etcd.yaml")])?;
    wait("etcd stores a key", TIMEOUT, || {
        app.request("POST", "/v3/kv/put", PUT).map(Some)
    })?;
    app.form_group(IDLE)?;
    app.wait_asleep()?;

    // A linearizable read needs a quorum.
    let found = app.request("POST", "/v3/kv/range", RANGE)?;
    ensure!(found.contains("a2VwdA=="), "the key is lost: {found}");
    wait("three members are ready", TIMEOUT, || {
        app.get("/version")?;
        app.check_awake(&replicas).map(Some)
    })?;

    // Peers that connected through a gateway during the start are still members.
    app.wait_asleep()
}

pub(super) fn gitea_wakes_by_ssh_and_http(app: &Application<'_>) -> Result<()> {
    let host = app.dns_name("gitea");
    app.deploy(&[include_str!("manifests/gitea.yaml")])?;
    app.wait_serving("/api/healthz")?;
    wait("the Service routes", TIMEOUT, || {
        app.installation
            .run_client(&["curl", "--fail", &host])
            .map(Some)
    })?;
    app.installation
        .run_client(&["sh", "git-client.sh", "register", &host])?;
    app.form_group(IDLE)?;

    app.wait_asleep()?;
    app.installation
        .run_client(&["sh", "git-client.sh", "push", &host])?;

    app.wait_asleep()?;
    let note = app.get("/ada/notes/raw/branch/main/note.txt")?;
    ensure!(note.trim() == "pushed by SSH", "{note}");
    Ok(())
}

pub(super) fn mongodb_sleeps(app: &Application<'_>) -> Result<()> {
    app.deploy(&[include_str!("manifests/mongodb.yaml")])?;
    wait("the replica set is initiated", TIMEOUT, || {
        run_mongo_client(app, "initiate").map(Some)
    })?;
    run_mongo_client(app, "insert")?;

    app.form_group(IDLE)?;
    app.wait_asleep()
}

/// The driver gives up after 30 s, which MongoDB's start exceeds while 40 other pods start.
pub(super) fn mongodb_wakes_by_the_name_of_its_pod(app: &Application<'_>) -> Result<()> {
    let documents = run_mongo_client(app, "insert")?;
    ensure!(
        documents.trim() == "2",
        "expected 2 documents, found {documents}"
    );
    app.wait_asleep()
}

fn run_mongo_client(app: &Application<'_>, action: &str) -> Result<String> {
    let host = app.dns_name("mongo-0.mongo");
    app.installation
        .run_client(&["python-groups", "mongo_client.py", action, &host])
}
