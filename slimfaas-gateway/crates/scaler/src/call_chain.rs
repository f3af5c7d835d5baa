//! Finds the calls that count during `OnClick`, which refuses only visitors.
//!
//! A held preview calls a shared backend, which calls a database. Both calls count, because a chain
//! of recent calls leads back to a hold. The same holds for a running Job. The chain is followed
//! anew each time, so a cycle of calls cannot outlast the hold or the Job.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::view::Function;

/// Least time for which a call is recent. It covers the interval at which an open call is renewed.
const RECENT_MIN: Duration = Duration::from_secs(10);

/// Maximum number of Jobs and members that are visited behind one caller, the nearest first.
const VISITED_MAX: usize = 256;

/// The latest call of a function or a Job to a function.
#[derive(Clone)]
pub(crate) struct RecentCall {
    pub(crate) caller: FunctionId,
    pub(crate) target: FunctionId,
    /// The time of the call, or of its last renewal.
    pub(crate) at: Tick,
}

/// Returns the latest call to one of `members` that leads back to a running Job or a hold.
/// `with_group` returns a function with the other members of its group, and nothing for a Job.
pub(crate) fn latest_counted_call(
    members: &[Arc<Function>],
    now: Tick,
    with_group: impl Fn(&FunctionId) -> Vec<Arc<Function>>,
    is_running_job: impl Fn(&FunctionId) -> bool,
) -> Option<RecentCall> {
    let mut calls = Vec::new();
    for member in members {
        calls.extend(recent_calls(member, now));
    }
    calls.sort_by_key(|call| Reverse(call.at));

    // A member's call only continues a chain that has entered the group by another one.
    let mut checked: BTreeSet<_> = members.iter().map(|member| member.id.clone()).collect();
    for call in calls {
        if checked.insert(call.caller.clone())
            && leads_back(&call.caller, now, &with_group, &is_running_job)
        {
            return Some(renew_if_open(call, members, now));
        }
    }
    None
}

/// A gateway records only the start of a request, so any request that goes on may be this call.
fn renew_if_open(mut call: RecentCall, members: &[Arc<Function>], now: Tick) -> RecentCall {
    for member in members {
        let callers = &member.live.recent_callers;
        let called_at = callers.with_times().remove(&call.caller);
        let is_recent = called_at.is_some_and(|at| at.until(now) < recent_period(member));

        if is_recent && member.usage(now).has_requests() {
            callers.note(&call.caller, now);
            call.at = now;
        }
    }
    call
}

/// Returns whether `caller` is a running Job or a held function, or has been called for one.
fn leads_back(
    caller: &FunctionId,
    now: Tick,
    with_group: impl Fn(&FunctionId) -> Vec<Arc<Function>>,
    is_running_job: impl Fn(&FunctionId) -> bool,
) -> bool {
    let mut visited = BTreeSet::from([caller.clone()]);
    let mut pending = VecDeque::from([caller.clone()]);

    while let Some(workload) = pending.pop_front() {
        let members = with_group(&workload);
        let is_origin = match members.first() {
            Some(member) => member.live.planned().calendar.mode == WakeMode::Held,
            None => is_running_job(&workload),
        };
        if is_origin {
            return true;
        }

        visited.extend(members.iter().map(|member| member.id.clone()));
        for call in members.iter().flat_map(|member| recent_calls(member, now)) {
            if visited.len() < VISITED_MAX && visited.insert(call.caller.clone()) {
                pending.push_back(call.caller);
            }
        }
    }
    false
}

/// Returns the calls within a function's inactivity timeout, through gateways or directly.
fn recent_calls(function: &Function, now: Tick) -> Vec<RecentCall> {
    let period = recent_period(function);
    let relayed = function.live.recent_callers.with_times();
    let direct = function.live.direct.latest_callers(&function.pods);

    relayed
        .into_iter()
        .chain(direct)
        .filter(|(_, at)| at.until(now) < period)
        .map(|(caller, at)| RecentCall {
            caller,
            target: function.id.clone(),
            at,
        })
        .collect()
}

fn recent_period(function: &Function) -> Duration {
    function.live.planned().idle_timeout.max(RECENT_MIN)
}
