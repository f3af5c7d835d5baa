//! An API server outage of one minute does not affect traffic.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use slimfaas_tests::report;

use super::cluster::TIMEOUT;
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};
use super::load::Load;

/// Environment variable with the API server's process ID, set for clusters of
/// `cargo xtask cluster`.
const PROCESS: &str = "SLIMFAAS_APISERVER_PID";
const OUTAGE: Duration = Duration::from_secs(60);

#[test]
fn traffic_goes_on_without_the_api_server_and_scaling_catches_up() -> Result<()> {
    let install = Install {
        replicas: 2,
        is_exclusive: true,
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("outage", &install)? else {
        return Ok(());
    };
    let Some(process) = std::env::var(PROCESS)
        .ok()
        .and_then(|pid| Pid::from_raw(pid.parse().ok()?))
    else {
        slimfaas_tests::require::skip_or_fail(
            "e2e",
            "outage",
            format_args!("{PROCESS} is not set"),
        );
        return Ok(());
    };
    let min = ("SlimFaas/ReplicasMin", "1");
    let idle = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "20");
    fixture.apply(
        &Workload {
            replicas: 1,
            annotations: &[FUNCTION, min],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Workload {
            name: "idle",
            annotations: &[FUNCTION, idle],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Workload {
            name: "asleep",
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("asleep")?;
    assert_eq!(fixture.call("/function/fibonacci/hello/x")?.status, 200);
    assert_eq!(fixture.call("/function/idle/hello/x")?.status, 200);

    let load = Load::new(fixture.address, "/function/fibonacci", 50);
    let outcome = std::thread::scope(|scope| {
        let clients = load.start(scope);
        // SIGSTOP leaves connections open and silent, which is harder to handle than refused
        // connections.
        let stopped = Stopped::new(process)?;
        let woken = scope.spawn(|| fixture.call("/function/asleep/hello/x"));
        std::thread::sleep(OUTAGE);
        drop(stopped);
        let outcome = load.stop(clients)?;
        // Scaling that was due during the outage happens now.
        let woken = woken
            .join()
            .map_err(|_panic| anyhow::anyhow!("the call panicked"))??;
        assert_eq!(woken.status, 200, "{}", woken.head);
        anyhow::Ok(outcome)
    })?;
    report::line(format_args!(
        "API server stopped for {OUTAGE:?}: {} requests, slowest {:?}",
        outcome.requests, outcome.slowest
    ));
    ensure!(outcome.failures.is_empty(), "{:#?}", outcome.failures);
    fixture
        .wait_replicas("deployment", "idle", 0, TIMEOUT)
        .context("the scale-down that was due")
}

/// A process that is stopped until this is dropped.
struct Stopped(Pid);

impl Stopped {
    fn new(process: Pid) -> Result<Self> {
        kill_process(process, Signal::STOP).context("cannot stop the API server")?;
        Ok(Self(process))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _continued = kill_process(self.0, Signal::CONT);
    }
}
