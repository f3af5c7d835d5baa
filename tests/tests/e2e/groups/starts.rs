//! A wake succeeds whenever a start by hand does. No first request is repeated.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use slimfaas_tests::wait::Wait;

use super::application::{Application, IDLE};
use super::shop::POSTGRES;
use crate::e2e::cluster::{TIMEOUT, wait};

/// Environment variable that adds a start by hand, for comparison with the wake.
const BY_HAND: &str = "SLIMFAAS_STARTS_BY_HAND";

/// The servers of `peer.sh` have no data.
const SAFE_TO_STOP: &str = "SlimFaas/SafeToStop=true";

/// The driver gives up on a held connection after 5 s, so the web tier exits twice during the delay
/// of PostgreSQL's probe.
pub(super) fn hikari_sleeps(app: &Application<'_>) -> Result<()> {
    const PROBE: &str = "startupProbe:\n";
    const DELAY: &str = "            initialDelaySeconds: 20\n";

    ensure!(POSTGRES.contains(PROBE), "PostgreSQL has no startup probe");
    app.deploy(&[&POSTGRES.replace(PROBE, &format!("{PROBE}{DELAY}"))])?;
    app.deploy(&[include_str!("manifests/hikari.yaml")])?;

    time_start_by_hand(app, || count_entries(app))?;
    app.form_group(IDLE)?;
    app.wait_asleep()
}

pub(super) fn hikari_answers_the_first_request(app: &Application<'_>) -> Result<()> {
    time_wake(app, || count_entries(app))
}

pub(super) fn a_pod_may_ask_its_own_service(app: &Application<'_>) -> Result<()> {
    app.deploy(&[include_str!("manifests/peer.yaml")])?;
    time_start_by_hand(app, || ping(app, "redis"))?;

    app.annotate(&[SAFE_TO_STOP])?;
    app.form_group(IDLE)?;
    app.wait_asleep()?;
    time_wake(app, || ping(app, "redis"))
}

pub(super) fn circular_callers_sleep(app: &Application<'_>) -> Result<()> {
    app.deploy(&[include_str!("manifests/circular.yaml")])?;
    app.annotate(&[SAFE_TO_STOP])?;
    app.form_group(IDLE)?;
    app.wait_asleep()
}

/// A connection that the gateway held would outlast the first request, which has the same timeout.
pub(super) fn circular_waits_are_refused(app: &Application<'_>) -> Result<()> {
    time_wake(app, || {
        std::thread::scope(|scope| {
            let last_ordinal = scope.spawn(|| ping(app, "ring-1.ring"));
            ping(app, "dependent")?;
            last_ordinal.join().expect("errors are returned")
        })
    })
}

pub(super) fn a_failed_release_wakes_and_keeps_what_it_calls(app: &Application<'_>) -> Result<()> {
    let programs = &app.installation.programs;
    programs.apply(app.fixture, include_str!("manifests/stuck.yaml"))?;
    wait("all pods run", TIMEOUT, || {
        app.fixture
            .kubectl(&["exec", "deployment/stuck", "--", "true"])?;
        app.ready_pod("needed")?;
        app.ready_pod("unrelated").map(Some)
    })?;
    app.annotate(&[SAFE_TO_STOP])?;
    app.form_group(IDLE)?;
    wait_without_pods(app, "app!=stuck")?;

    let answer = app.fixture.kubectl(&[
        "exec",
        "deployment/stuck",
        "--",
        "redis-cli",
        "-h",
        "needed",
        "ping",
    ])?;
    ensure!(answer.trim() == "PONG", "{answer}");

    // Otherwise each attempt of a crash loop would wake the group again.
    wait_without_pods(app, "app=unrelated")?;
    ensure!(
        app.fixture.replicas("deployment", "needed")? == 1,
        "the called member was stopped again"
    );
    Ok(())
}

fn wait_without_pods(app: &Application<'_>, selector: &str) -> Result<()> {
    wait(&format!("no pod has {selector}"), TIMEOUT, || {
        Ok(app.fixture.list("pods", selector)?.is_empty().then_some(()))
    })
}

/// Stops all workloads, starts them together, and repeats `request` until it succeeds.
fn time_start_by_hand(app: &Application<'_>, request: impl Fn() -> Result<()>) -> Result<()> {
    const PAUSE: Duration = Duration::from_millis(250);

    if std::env::var_os(BY_HAND).is_none() {
        return Ok(());
    }

    let scale = |replicas| {
        app.fixture
            .kubectl(&["scale", "deployments,statefulsets", "--all", replicas])
    };
    scale("--replicas=0")?;
    wait_without_pods(app, "app")?;

    let started = Instant::now();
    scale("--replicas=1")?;
    Wait::new("the application answers", TIMEOUT)
        .pausing(PAUSE..=PAUSE)
        .retrying_errors()
        .for_value(|| request().map(Some))?;
    app.report(format_args!(
        "a start by hand took {:.1?}",
        started.elapsed()
    ));
    Ok(())
}

fn time_wake(app: &Application<'_>, request: impl FnOnce() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    request()?;
    app.report(format_args!("a wake took {:.1?}", started.elapsed()));
    Ok(())
}

fn count_entries(app: &Application<'_>) -> Result<()> {
    let answer = app.get("/")?;
    ensure!(answer == "0 entries", "{answer}");
    Ok(())
}

fn ping(app: &Application<'_>, name: &str) -> Result<()> {
    let host = app.dns_name(name);
    let answer = app
        .installation
        .run_client(&["redis-cli", "-h", &host, "ping"])?;
    ensure!(answer.trim() == "PONG", "{name}: {answer}");
    Ok(())
}
