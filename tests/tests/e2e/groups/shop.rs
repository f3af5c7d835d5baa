//! The shop: Flask, a Celery worker, beat, Redis and PostgreSQL.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::application::{Application, MemberReplicas};
use super::installation::GATEWAY_REPLICAS;
use crate::e2e::cluster::{TIMEOUT, wait};

pub(super) const WEB: &str = include_str!("manifests/web.yaml");
pub(super) const POSTGRES: &str = include_str!("manifests/postgres.yaml");
const REDIS: &str = include_str!("manifests/redis.yaml");
const CELERY: &str = include_str!("manifests/celery.yaml");

/// Ten of these timeouts last much longer than the stop and the worker's own grace period.
const SHOP_IDLE: Duration = Duration::from_secs(8);

pub(super) fn members() -> MemberReplicas {
    ["web", "worker", "beat", "redis", "postgres"]
        .map(|name| (name.to_owned(), 1))
        .into()
}

/// Deploys the shop, and waits until a job of beat has passed through all other members.
pub(super) fn deploy(app: &Application<'_>) -> Result<()> {
    // No gateway holds connections yet, so Celery would start against stores that refuse them.
    app.deploy(&[WEB, POSTGRES, REDIS])?;
    app.wait_serving("/rows")?;
    app.deploy(&[CELERY])?;

    wait("a scheduled job has run", TIMEOUT, || {
        Ok(rows(app)?.contains("tick").then_some(()))
    })
    .with_context(|| celery_logs(app))
}

fn celery_logs(app: &Application<'_>) -> String {
    let logs = [
        "logs",
        "--selector=app in (worker,beat)",
        "--tail=30",
        "--prefix",
    ];
    app.fixture.kubectl(&logs).unwrap_or_default()
}

pub(super) fn rows(app: &Application<'_>) -> Result<BTreeSet<String>> {
    Ok(serde_json::from_str(&app.get("/rows")?)?)
}

pub(super) fn add_row(app: &Application<'_>, name: &str) -> Result<()> {
    app.request("POST", &format!("/rows/{name}"), "").map(drop)
}

/// Submits a job that writes the row `started-NAME` at its start, and `NAME` at its end.
pub(super) fn add_job(app: &Application<'_>, name: &str, duration: Duration) -> Result<()> {
    app.request("POST", &format!("/jobs/{name}/{}", duration.as_secs()), "")
        .map(drop)
}

/// Reads the rows until `is_done` accepts them. The first failed request is an error.
fn read_until(
    app: &Application<'_>,
    what: &str,
    is_done: impl Fn(&BTreeSet<String>) -> bool,
) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done(&rows(app)?) {
        ensure!(Instant::now() < deadline, "timed out waiting for: {what}");
        std::thread::sleep(Duration::from_millis(250));
    }
    Ok(())
}

pub(super) fn finishes_its_job_then_sleeps_and_wakes(app: &Application<'_>) -> Result<()> {
    deploy(app)?;
    add_row(app, "order")?;
    add_job(app, "long", 10 * SHOP_IDLE)?;
    read_until(app, "the job starts", |rows| rows.contains("started-long"))?;
    app.form_group(SHOP_IDLE)?;

    app.wait_scaled_down(1)?;
    app.report("the stop has begun");
    check_stores_outlive_worker(app)?;
    app.wait_asleep()?;

    let found = rows(app)?;
    ensure!(found.contains("order"), "the row is lost: {found:?}");
    ensure!(found.contains("long"), "the job is lost: {found:?}");
    app.check_woken(&members())?;

    add_job(app, "short", Duration::ZERO)?;
    read_until(app, "the worker runs jobs", |rows| rows.contains("short"))?;
    app.wait_asleep()
}

fn check_stores_outlive_worker(app: &Application<'_>) -> Result<()> {
    let store = wait("the broker or the database stops", TIMEOUT, || {
        let replicas = app.replicas()?;
        Ok(["redis", "postgres"]
            .into_iter()
            .find(|store| replicas[*store] == 0))
    })?;

    let workers = app.fixture.list("pods", "app=worker")?;
    let is_running = workers
        .iter()
        .any(|pod| pod["status"]["phase"] == "Running");
    ensure!(!is_running, "{store} stopped before the worker");
    Ok(())
}

/// Also reports the duration of the wake, since no other scenario competes for the CPUs.
pub(super) fn survives_a_gateway_restart_after_a_wake(app: &Application<'_>) -> Result<()> {
    app.wait_asleep()?;
    let began = Instant::now();
    rows(app)?;
    let wake = began.elapsed();

    let client = app.get("/database-client")?;
    app.check_woken(&members())?;
    let web = app.ready_pod("web")?.address;
    restart_gateways_under_load(app)
        .with_context(|| format!("PostgreSQL saw the pool of {web} connect from {client}"))?;

    let by_hand = time_start_by_hand(app)?;
    app.report(format_args!(
        "first answer after {wake:.2?} by a wake, and {by_hand:.2?} by kubectl scale; ratio {:.2}",
        wake.div_duration_f64(by_hand)
    ));
    Ok(())
}

fn restart_gateways_under_load(app: &Application<'_>) -> Result<()> {
    let gateway = &app.installation.gateway;
    gateway.kubectl(&["rollout", "restart", "statefulset/slimfaas"])?;

    std::thread::scope(|scope| {
        let rollout = scope.spawn(|| gateway.wait_ready("slimfaas", GATEWAY_REPLICAS));
        read_until(app, "the gateways restart", |_| rollout.is_finished())?;
        rollout.join().expect("errors are returned")
    })?;

    add_job(app, "restarted", Duration::ZERO)?;
    read_until(app, "the worker runs jobs", |rows| {
        rows.contains("restarted")
    })
}

/// Dissolves the group, and measures from `kubectl scale` of all members to the first answer.
fn time_start_by_hand(app: &Application<'_>) -> Result<Duration> {
    const GATEWAY_SLICES: &str = "endpointslice.kubernetes.io/managed-by=slimfaas";

    app.annotate(&["SlimFaas/Group-"])?;
    wait("the gateways have left the Services", TIMEOUT, || {
        let slices = app.fixture.list("endpointslices", GATEWAY_SLICES)?;
        Ok(slices.is_empty().then_some(()))
    })?;
    app.wait_awake(&members())?;
    wait("the records are removed", TIMEOUT, || {
        let records =
            app.fixture
                .kubectl(&["get", "configmap/slimfaas-sleep", "--ignore-not-found"])?;
        Ok(records.trim().is_empty().then_some(()))
    })?;

    let scale = |replicas| {
        app.fixture
            .kubectl(&["scale", "deployments,statefulsets", "--all", replicas])
    };
    scale("--replicas=0")?;
    app.wait_asleep()?;

    let began = Instant::now();
    scale("--replicas=1")?;
    app.wait_serving("/rows")?;
    Ok(began.elapsed())
}
