//! Writes wake a database while its pod terminates. Kubernetes would run the new pod of a Deployment
//! beside the old one, on the same volume.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::random::Random;

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};

/// Environment variable with the number of wakes of each database, in all copies together.
const WAKES: &str = "SLIMFAAS_AIMED_WAKES";
const WAKES_DEFAULT: usize = 2;
const COPIES_MAX: usize = 5;

/// Duration of the `preStop` hooks, in milliseconds.
const STOP_MILLIS: usize = 5000;

fn total_wakes() -> Result<usize> {
    std::env::var(WAKES)
        .map_or(Ok(WAKES_DEFAULT), |text| text.parse())
        .context(WAKES)
}

pub(super) fn copies() -> Result<usize> {
    Ok((total_wakes()? / WAKES_DEFAULT).clamp(1, COPIES_MAX))
}

pub(super) fn redis_keeps_its_writes(app: &Application<'_>) -> Result<()> {
    app.deploy(&[include_str!("manifests/redis-deployment.yaml")])?;

    let host = app.dns_name("redis");
    wake_during_stops(app, "redis", &["redis-cli", "-h", &host, "incr", "writes"])
}

pub(super) fn postgres_keeps_its_writes(app: &Application<'_>) -> Result<()> {
    app.deploy(&[include_str!("manifests/postgres-deployment.yaml")])?;

    let write = [
        "psql",
        &format!("--host={}", app.dns_name("postgres")),
        "--username=postgres",
        "--quiet",
        "--tuples-only",
        "--command=insert into entries values ('write'); select count(*) from entries",
    ];
    wake_during_stops(app, "postgres", &write)
}

/// Waits until the database's pod terminates or is gone. A wake that overtakes the ReplicaSet
/// controller keeps the old pod, and so would test no start.
fn wait_terminating(app: &Application<'_>) -> Result<()> {
    app.wait_scaled_down(1)?;
    wait("the pod terminates", TIMEOUT, || {
        let pods = app.fixture.list("pods", "")?;
        let is_deleted = |pod: &Value| pod["metadata"]["deletionTimestamp"].is_string();
        Ok(pods.iter().all(is_deleted).then_some(()))
    })
}

/// `command` writes once, and prints the number of writes that the database has.
fn wake_during_stops(app: &Application<'_>, database: &str, command: &[&str]) -> Result<()> {
    let write = || -> Result<usize> {
        let output = app.installation.run_client(command)?;
        output.trim().parse().context(output.clone())
    };
    let first = wait("the Service routes", TIMEOUT, || write().map(Some))?;
    app.form_group(IDLE)?;

    let wakes = total_wakes()?.div_ceil(copies()?);
    let mut random = Random::new(app.copy as u64);
    let mut delay = Duration::ZERO;
    let mut hits = 0;
    for wake in 1..=wakes {
        wait_terminating(app)?;
        std::thread::sleep(delay);
        delay = random.millis(0, STOP_MILLIS);
        if !app.fixture.list("pods", "")?.is_empty() {
            hits += 1;
        }

        let found = write().with_context(|| format!("wake {wake}"))?;
        let expected = first + wake;
        ensure!(
            found == expected,
            "expected {expected} writes, found {found}"
        );
    }

    app.annotate(&["SlimFaas/Paused=Up"])?;
    let deployment = format!("deployment/{database}");
    let starts = wait("the record of starts is read", TIMEOUT, || {
        let read = ["exec", &deployment, "--", "cat", "/data/starts"];
        app.fixture.kubectl(&read).map(Some)
    })?;
    ensure!(
        starts.lines().count() > wakes && starts.lines().all(|start| start == "alone"),
        "expected each pod to start alone on the volume, found {starts:?}"
    );

    app.report(format_args!(
        "{hits} of {wakes} wakes met a terminating pod"
    ));
    app.annotate(&["SlimFaas/Paused-"])
}
