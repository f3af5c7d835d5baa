//! No gateway stops a busy member within an hour of the group's last use. After that hour, even a
//! member that spins for ever is stopped.

use super::{Checked, violated};
use crate::callers::GroupCallers;
use crate::cluster::MemberStop;
use crate::oracle::SleepOracle;
use crate::timeline::{Millis, Timeline};

const NAME: &str = "busy";

pub(crate) const HOUR: Millis = 3_600_000;

pub(crate) fn check(
    stop: &MemberStop,
    callers: &GroupCallers,
    oracle: &SleepOracle,
    time: &mut Timeline,
) -> Checked {
    let mut busy_pods = callers.busy_pods.iter();
    let Some(pod) = busy_pods.find(|pod| pod.component == stop.component) else {
        return Ok(());
    };
    if stop.sent_at >= callers.last_use + HOUR {
        time.count("stops after an hour of work");
        return Ok(());
    }
    if oracle.excuses_stop_of_work(stop, pod.since) {
        time.count("excused: stops during work");
        return Ok(());
    }
    violated(
        NAME,
        format!("{} was stopped, but is busy since {}", pod.name, pod.since),
    )
}

/// Checks that no busy pod is left.
pub(crate) fn check_ended(callers: &GroupCallers) -> Checked {
    match callers.busy_pods.first() {
        Some(pod) => violated(NAME, format!("{} still spins after the hour", pod.name)),
        None => Ok(()),
    }
}
