//! Workers that compute on an overloaded node get almost no CPU time, and still count as busy. The
//! first copy of the scenario is no group: it causes the load.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, TimeDelta, Utc};

use super::application::Application;
use super::work::{REDIS, worker};

pub(super) const WORKERS: usize = 20;

/// Together with the workers, these threads must cause [`LOAD_MIN`].
const RIVAL_THREADS: usize = 45;
const LOAD_MIN: f64 = 50.0;

/// The shortest timeout of the reported case. It must outlast the agent's first measurement.
const IDLE: Duration = Duration::from_secs(30);

/// Time in which all workers start, before the load begins.
const START_TIME: Duration = Duration::from_secs(20);
const WORK_TIME: TimeDelta = TimeDelta::seconds(150);

pub(super) fn computing_workers_finish(app: &Application<'_>) -> Result<()> {
    let end = Utc::now() + WORK_TIME;
    if app.copy == 0 {
        return cause_load(app, end);
    }

    // A group without any Service would stay up, whether or not it is busy.
    let replicas = app.deploy(&[REDIS, &computing_pod(1, "10m", end)])?;
    app.form_group(IDLE)?;

    // Nothing calls the group, so a stop would not be undone.
    sleep_until(end);
    app.check_awake(&replicas)?;
    app.wait_asleep()
}

fn cause_load(app: &Application<'_>, end: DateTime<Utc>) -> Result<()> {
    std::thread::sleep(START_TIME);
    app.deploy(&[&computing_pod(RIVAL_THREADS, "1", end)])?;
    sleep_until(end);

    let averages = std::fs::read_to_string("/proc/loadavg")?;
    let load: f64 = averages.split(' ').next().context("no load")?.parse()?;
    app.report(format_args!("the load is {load}"));
    ensure!(load >= LOAD_MIN, "the load is only {load}");
    Ok(())
}

/// Returns a Deployment whose processes compute until `end`, and then leave the pod idle.
fn computing_pod(processes: usize, cpu_request: &str, end: DateTime<Utc>) -> String {
    // Kubernetes turns `$$` into `$`.
    let seconds_left = format!("$$(({} - $$(date +%s)))", end.timestamp());
    let compute = format!("timeout {seconds_left} md5sum /dev/zero & ").repeat(processes);
    let command = format!("sh -c 'trap exit TERM; {compute} sleep infinity & wait'");
    worker(&command).replace("100m", cpu_request)
}

fn sleep_until(end: DateTime<Utc>) {
    std::thread::sleep((end - Utc::now()).to_std().unwrap_or_default());
}
