//! Neither a wake nor a removal starts a run that a CronJob has missed during sleep.

use slimfaas_platform::clock;

use super::{Checked, violated};
use crate::application::Component;
use crate::cluster::{ClusterClient, ComponentWrite, cron_jobs};
use crate::oracle::SleepOracle;
use crate::timeline::Timeline;

pub(crate) fn check(write: &ComponentWrite, oracle: &SleepOracle, time: &Timeline) -> Checked {
    let is_by_gateway = matches!(write.client, ClusterClient::Gateway { .. });
    if !is_by_gateway || write.component != Component::Report || write.replicas_before() > 0 {
        return Ok(());
    }
    let Some(due) = cron_jobs::due_run(&write.after) else {
        return Ok(());
    };

    let age = (clock::utc() - due).num_milliseconds().unsigned_abs();
    if oracle.excuses_late_run(time.now.saturating_sub(age), time.now) {
        return Ok(());
    }
    violated(
        "missed_runs",
        format!("the run of {due} starts {age} ms late"),
    )
}
