//! No gateway stops a member, or one of its ready pods, while the group is in use.

use super::{Checked, violated};
use crate::callers::GroupCallers;
use crate::cluster::MemberStop;
use crate::oracle::SleepOracle;
use crate::timeline::Timeline;

pub(crate) fn check(
    stop: &MemberStop,
    callers: &GroupCallers,
    oracle: &SleepOracle,
    time: &mut Timeline,
) -> Checked {
    if oracle.ignores_calls {
        return Ok(());
    }
    let Some(since) = callers.in_use_since() else {
        return Ok(());
    };
    if oracle.excuses_stop(stop, since) {
        time.count("excused: stops during a call");
        return Ok(());
    }

    let member = stop.component;
    violated(
        "in_use",
        format!("{member:?} was stopped during a call that began at {since}"),
    )
}
