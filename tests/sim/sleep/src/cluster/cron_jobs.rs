//! The CronJob controller. Like the real one, it starts the latest run that was due after
//! `status.lastScheduleTime`, however late that is.

use chrono::{DateTime, TimeDelta, Utc};
use serde_json::{Value, json};
use slimfaas_api_server_model::{ApiServerModel, ObjectKey};
use slimfaas_platform::clock;

use super::controllers::children;
use super::kubelet::{is_ready, ready_status};
use crate::application::{Component, NAMESPACE, NODE, name_of};
use crate::timeline::{Millis, Timeline};

/// The name of a Job that never gets a pod, and never ends.
pub(crate) const STUCK_JOB: &str = "stuck";

const SYNC_PERIOD: Millis = 1_000;

#[derive(Default)]
pub(crate) struct CronJobController {
    /// The CronJob of each daily run that has started.
    pub(crate) daily_runs: Vec<String>,
    next_sync: Millis,
}

impl CronJobController {
    pub(super) fn step(&mut self, api: &mut ApiServerModel, time: &mut Timeline) {
        if time.now < self.next_sync {
            return;
        }
        self.next_sync = time.now + SYNC_PERIOD;

        // A daily Job needs the web tier, and is deleted when it ends.
        for job in api.all("jobs") {
            if name_of(&job) != STUCK_JOB
                && children(api, "pods", Component::Web)
                    .iter()
                    .any(|pod| is_ready(pod))
            {
                api.remove(&ObjectKey::new("jobs", NAMESPACE, name_of(&job)));
                api.remove(&ObjectKey::new("pods", NAMESPACE, name_of(&job)));
            }
        }

        for cron_job in api.all("cronjobs") {
            let Some(due) = due_run(&cron_job) else {
                continue;
            };
            let name = name_of(&cron_job);
            time.note(format_args!("{name} runs for {due}"));
            let patch = json!({"status": {"lastScheduleTime": due.to_rfc3339()}});
            api.merge(&ObjectKey::new("cronjobs", NAMESPACE, name), &patch);

            // A run of the frequent CronJob ends at once.
            if name != Component::Report.name() {
                time.count("daily runs");
                self.daily_runs.push(name.to_owned());
                api.merge(&ObjectKey::new("jobs", NAMESPACE, name), &job_of(&cron_job));
                api.merge(&ObjectKey::new("pods", NAMESPACE, name), &pod_of(&cron_job));
            }
        }
    }
}

/// Returns the scheduled time of the run that the controller would start now. A schedule is either
/// `MINUTE HOUR * * *` or `* * * * *`.
pub(crate) fn due_run(cron_job: &Value) -> Option<DateTime<Utc>> {
    if cron_job["spec"]["suspend"] == true {
        return None;
    }

    let mut fields = cron_job["spec"]["schedule"]
        .as_str()?
        .split(' ')
        .map(str::parse::<i64>);
    let (period, offset) = match (fields.next()?, fields.next()?) {
        (Ok(minute), Ok(hour)) => (TimeDelta::days(1), hour * 3600 + minute * 60),
        _ => (TimeDelta::minutes(1), 0),
    };
    let now = clock::utc().timestamp();
    let due = DateTime::from_timestamp(now - (now - offset) % period.num_seconds(), 0)?;

    let created = cron_job["metadata"]["creationTimestamp"].as_str();
    let last = cron_job["status"]["lastScheduleTime"]
        .as_str()
        .or(created)?;
    let last: DateTime<Utc> = last.parse().expect("a valid time");
    (due > last).then_some(due)
}

fn job_of(cron_job: &Value) -> Value {
    let owner = json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "controller": true,
        "name": name_of(cron_job), "uid": cron_job["metadata"]["uid"],
    });
    let spec = &cron_job["spec"]["jobTemplate"]["spec"];
    json!({"metadata": {"ownerReferences": [owner]}, "spec": spec})
}

/// Returns the running pod of a daily Job. The CronJob, the Job and the pod have one name.
fn pod_of(cron_job: &Value) -> Value {
    let owner = json!({"kind": "Job", "name": name_of(cron_job), "controller": true});
    let mut spec = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"].clone();
    spec["nodeName"] = json!(NODE);

    json!({
        "metadata": {"ownerReferences": [owner]},
        "spec": spec,
        "status": ready_status("198.19.1.1"),
    })
}
