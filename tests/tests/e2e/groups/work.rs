//! Running work delays a stop, and idle servers do not. All programs have their default settings.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use slimfaas_tests::tools;

use super::application::Application;
use super::shop::POSTGRES;
use crate::e2e::cluster::{TIMEOUT, wait};

pub(super) const REDIS: &str = include_str!("manifests/redis.yaml");

/// Five of these timeouts last longer than a stop and the 25 s that Sidekiq then gives its jobs.
const WORK_IDLE: Duration = Duration::from_secs(12);

/// The commands of a job system.
pub(super) struct JobSystem {
    worker: &'static str,
    submit: &'static str,
}

pub(super) const JOB_SYSTEMS: [JobSystem; 3] = [
    JobSystem {
        worker: "sidekiq --require ./computing.rb",
        submit: "ruby computing.rb",
    },
    JobSystem {
        worker: "python-groups -m celery --app=computing worker",
        submit: "python-groups computing.py celery",
    },
    JobSystem {
        worker: "python-groups -m huey.bin.huey_consumer computing.huey",
        submit: "python-groups computing.py huey",
    },
];

pub(super) fn a_job_of_five_timeouts_finishes_once(app: &Application<'_>) -> Result<()> {
    tools::find("sidekiq")?;
    let system = &JOB_SYSTEMS[app.copy];
    app.deploy(&[REDIS])?;
    wait("the broker's Service works", TIMEOUT, || log(app).map(Some))?;
    app.deploy(&[&worker(system.worker)])?;
    check_job_finishes(app, system)
}

/// The probe starts an interpreter, which takes far more CPU time than a busy pod needs.
pub(super) fn an_exec_probe_is_no_work(app: &Application<'_>) -> Result<()> {
    const PROBE: &str = "livenessProbe: {periodSeconds: 5, timeoutSeconds: 60, exec: {command: \
        [python-groups, -m, celery, --app=computing, inspect, ping, --timeout=30]}}";

    let [_, celery, _] = &JOB_SYSTEMS;
    app.deploy(&[REDIS])?;
    wait("the broker's Service works", TIMEOUT, || log(app).map(Some))?;
    app.deploy(&[&format!("{}          {PROBE}\n", worker(celery.worker))])?;
    check_job_finishes(app, celery)
}

fn check_job_finishes(app: &Application<'_>, system: &JobSystem) -> Result<()> {
    shell(app, "deployment/worker", system.submit)?;
    wait("the job starts", TIMEOUT, || {
        Ok((log(app)? == "started").then_some(()))
    })?;

    check_work_finishes(app, "because worker needs more than 0.1 CPU")
}

pub(super) fn a_process_left_by_exec_finishes(app: &Application<'_>) -> Result<()> {
    // The process uses no CPU, and is orphaned by a subshell.
    const COMMAND: &str = "redis-cli rpush log started; \
        (nohup sh -c 'redis-cli blpop finish 0 && redis-cli rpush log finished' >/dev/null 2>&1 &)";

    if !Path::new("/sys/kernel/btf/vmlinux").try_exists()? {
        app.report("kubectl exec is not tried, since this kernel has no BTF");
        return Ok(());
    }

    app.deploy(&[REDIS])?;
    shell(app, "redis-0", COMMAND)?;

    check_work_finishes(app, "because redis runs a process that `kubectl exec`")
}

pub(super) fn idle_servers_delay_no_stop(app: &Application<'_>) -> Result<()> {
    const PROMETHEUS: &str =
        "prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/tmp/metrics";

    tools::find("prometheus")?;
    app.deploy(&[POSTGRES, REDIS, &worker(PROMETHEUS)])?;
    let members = app.deploy(&[include_str!("manifests/hikari.yaml")])?;

    // The agents measure all servers several times before the stop is due.
    app.annotate(&["SlimFaas/SafeToStop=true"])?;
    app.form_group(3 * WORK_IDLE)?;
    wait("the group is known", TIMEOUT, || why(app).map(Some))?;
    app.check_awake(&members)?;

    let mut delayed = None;
    wait("all members are at zero", TIMEOUT, || {
        let why = why(app)?;
        if why.contains("Stays up for at most") {
            delayed = Some(why);
        }
        Ok((app.replicas()?.values().sum::<u64>() == 0).then_some(()))
    })?;
    ensure!(delayed.is_none(), "an idle server was busy: {delayed:?}");
    app.wait_asleep()
}

/// Leaves work that has started alone for five timeouts, and then lets it end.
fn check_work_finishes(app: &Application<'_>, explanation: &str) -> Result<()> {
    let members = app.replicas()?;
    app.form_group(WORK_IDLE)?;
    wait("why names the work and its limit", TIMEOUT, || {
        let why = why(app)?;
        ensure!(why.contains(explanation), "{why}");
        ensure!(why.contains("Stays up for at most"), "{why}");
        Ok(Some(()))
    })?;

    std::thread::sleep(5 * WORK_IDLE);
    app.check_awake(&members)?;

    shell(app, "redis-0", "redis-cli rpush finish now")?;
    app.wait_asleep()?;

    let log = log(app)?;
    ensure!(log == "started finished", "the job has logged {log:?}");
    Ok(())
}

pub(super) fn worker(command: &str) -> String {
    include_str!("manifests/worker.yaml").replace("${COMMAND}", command)
}

fn shell(app: &Application<'_>, pod: &str, script: &str) -> Result<String> {
    app.fixture
        .kubectl(&["exec", pod, "--", "sh", "-c", script])
}

/// Reads the starts and ends of jobs from outside, which wakes the group.
fn log(app: &Application<'_>) -> Result<String> {
    let host = app.dns_name("redis");
    let command = ["redis-cli", "-h", &host, "lrange", "log", "0", "-1"];
    Ok(single_line(&app.installation.run_client(&command)?))
}

fn why(app: &Application<'_>) -> Result<String> {
    let group = format!("group/{}.{}", app.name, app.fixture.namespace);
    Ok(single_line(&app.installation.slimfaas(&[
        "why",
        "--verbose",
        &group,
    ])?))
}

fn single_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
