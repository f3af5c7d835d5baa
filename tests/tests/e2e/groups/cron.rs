//! The CronJobs of a sleeping group, under the real CronJob controller.

use anyhow::{Result, ensure};
use chrono::{DateTime, TimeDelta, Timelike, Utc};
use serde_json::json;

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::functions::Workload;

pub(super) const OFF: &str =
    r#"SlimFaas/Schedule={"TimeZoneID": "UTC", "Periods": [{"Mode": "Off"}]}"#;
const ON_CLICK: &str =
    r#"SlimFaas/Schedule={"TimeZoneID": "UTC", "Periods": [{"Mode": "OnClick"}]}"#;

pub(super) fn daily_jobs_run_on_time_and_missed_runs_are_skipped(
    app: &Application<'_>,
) -> Result<()> {
    let web = Workload {
        name: "web",
        replicas: 1,
        annotations: &[],
        ..Workload::default()
    };
    app.fixture.apply(&web.yaml())?;
    app.fixture.kubectl(&["expose", "deployment/web"])?;
    let replicas = app.replicas()?;
    app.wait_awake(&replicas)?;

    // Both CronJobs miss a run during `Off`. They get their times once they are suspended.
    app.form_group(IDLE)?;
    app.annotate(&[OFF])?;
    for name in ["daily", "hourly"] {
        create(app, name, "0 0 29 2 *")?;
        wait_suspension(app, name, true)?;
    }
    let due = next_minute();
    for (name, format) in [("daily", "%M %H * * *"), ("hourly", "%M * * * *")] {
        let patch = json!({"spec": {"schedule": due.format(format).to_string()}});
        app.fixture
            .kubectl(&["patch", "cronjob", name, &format!("--patch={patch}")])?;
    }
    app.wait_asleep()?;
    let member = format!("web.{}", app.fixture.namespace);
    wait("the history names the skipped runs", TIMEOUT, || {
        let why = app.installation.slimfaas(&["why", "--verbose", &member])?;
        ensure!(
            why.contains("CronJob daily") && why.contains("CronJob hourly"),
            "{why}"
        );
        Ok(Some(()))
    })?;

    // The end of `Off` resumes only the daily one.
    app.annotate(&[ON_CLICK])?;
    wait_suspension(app, "daily", false)?;
    wait_suspension(app, "hourly", true)?;

    // Outside of `OnClick`, a daily Job wakes the group without a connection, and an awake group
    // runs its frequent CronJobs too.
    app.annotate(&["SlimFaas/Schedule-"])?;
    create(
        app,
        "nightly",
        &next_minute().format("%M %H * * *").to_string(),
    )?;
    app.wait_awake(&replicas)?;
    wait_suspension(app, "hourly", false)?;
    app.fixture.kubectl(&["delete", "cronjob", "nightly"])?;

    // No Job ends by itself, so a missed run that had started would prevent this sleep.
    app.wait_asleep()?;
    let jobs = app.fixture.list("jobs", "")?;
    ensure!(jobs.is_empty(), "{jobs:?}");
    Ok(())
}

/// Returns the first full minute that leaves kubectl time to write a schedule.
pub(super) fn next_minute() -> DateTime<Utc> {
    let time = Utc::now() + TimeDelta::seconds(80);
    time - TimeDelta::seconds(time.second().into())
}

/// Creates a CronJob whose Jobs never end.
fn create(app: &Application<'_>, name: &str, schedule: &str) -> Result<()> {
    let mut cron_job = super::batch::cron_job(name, &json!({}));
    cron_job["spec"]["schedule"] = json!(schedule);
    cron_job["spec"]["timeZone"] = json!("UTC");
    app.fixture.apply(&cron_job.to_string())?;
    Ok(())
}

fn wait_suspension(app: &Application<'_>, name: &str, expected: bool) -> Result<()> {
    wait(&format!("{name} has suspend: {expected}"), TIMEOUT, || {
        let cron_job = app.fixture.get("cronjob", name)?;
        Ok((cron_job["spec"]["suspend"] == expected).then_some(()))
    })
}
