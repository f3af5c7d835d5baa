//! A daily job runs once on each day outside of `Off`, and its group wakes for it.

use super::{Checked, violated};
use crate::application::name_of;
use crate::cluster::SimulatedCluster;

const NAME: &str = "daily_runs";

/// Checks that exactly the `expected` runs have started so far, and that all have ended.
pub(crate) fn check(cluster: &SimulatedCluster, expected: &[&str]) -> Checked {
    let runs = &cluster.cron_jobs.daily_runs;
    if runs != expected {
        return violated(NAME, format!("expected {expected:?}, found {runs:?}"));
    }

    match cluster.api.all("jobs").first() {
        Some(job) => violated(NAME, format!("{} still waits for its group", name_of(job))),
        None => Ok(()),
    }
}
