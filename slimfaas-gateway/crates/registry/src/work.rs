//! Tells the calls of work from those of visitors, whom alone `OnClick` refuses.
//!
//! A held preview calls a shared backend, which calls a database. Both calls are work, because a
//! chain of recent calls leads back to a hold. The same holds for a running Job. The chain is
//! followed anew each time, so a cycle of calls cannot outlast the hold or the Job.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_platform::clock::Tick;

use crate::view::Function;

/// Least time for which a call is recent. It covers the interval at which an open call is renewed.
const RECENT_MIN: Duration = Duration::from_secs(10);

/// Maximum number of workloads that one search visits, the nearest first.
const VISITED_MAX: usize = 128;

/// Returns whether `caller` is a running Job or a held function, or has been called by such work.
/// `with_group` returns a function with the other members of its group, and nothing for a Job.
pub fn is_at_work(
    caller: &FunctionId,
    now: Tick,
    with_group: impl Fn(&FunctionId) -> Vec<Arc<Function>>,
    is_running_job: impl Fn(&FunctionId) -> bool,
) -> bool {
    let mut visited = BTreeSet::from([caller.clone()]);
    let mut pending = VecDeque::from([caller.clone()]);

    while let Some(workload) = pending.pop_front() {
        let members = with_group(&workload);
        let mode = members
            .first()
            .map(|member| member.live.planned().calendar.mode);
        match mode {
            Some(WakeMode::Held) => return true,
            None if is_running_job(&workload) => return true,
            _ => {}
        }

        for call in members.iter().flat_map(|member| recent_calls(member, now)) {
            if visited.len() < VISITED_MAX && visited.insert(call.caller.clone()) {
                pending.push_back(call.caller);
            }
        }
    }
    false
}

/// The latest call of one workload to another.
#[derive(Clone, Debug)]
pub struct RecentCall {
    /// The calling function or Job.
    pub caller: FunctionId,
    /// The time of the call, or of its last renewal.
    pub at: Tick,
}

/// Returns the calls within a function's inactivity timeout that may be work: those that a gateway
/// has taken for work, and all that node agents report.
pub fn recent_calls(function: &Function, now: Tick) -> Vec<RecentCall> {
    let live = &function.live;
    let period = recent_period(function);

    let relayed = live.working_callers.with_times();
    let direct = live.direct.latest_callers(&function.pods);
    relayed
        .into_iter()
        .chain(direct)
        .filter(|(_, at)| at.until(now) < period)
        .map(|(caller, at)| RecentCall { caller, at })
        .collect()
}

/// Renews the recent calls that gateways have taken for work, since they may still be open.
pub fn renew_relayed_calls(function: &Function, now: Tick) {
    let callers = &function.live.working_callers;
    for (caller, at) in callers.with_times() {
        if at.until(now) < recent_period(function) {
            callers.note(&caller, now);
        }
    }
}

fn recent_period(function: &Function) -> Duration {
    function.live.planned().idle_timeout.max(RECENT_MIN)
}
