//! Runs the scaler's decisions on an idle group until nothing changes, for `slimfaas check`.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::keep_up::KeepUp;
use slimfaas_model::plan::ScaleToZero;
use slimfaas_model::scaling::group::{ForcedStop, SleepAbility};
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::view::Function;

use crate::decide::{Reason, ScheduleAges};
use crate::group::{self, GroupMember, WakeProgress};
use crate::input::{Moment, TrackedFunction, group_member};
use crate::reasons::Uses;

/// The risk of a member for which [`may_have_outbound_work`] holds, and its remedy.
pub const OUTBOUND_WORK_ADVICE: &str = "work that arrives over an outbound connection, as from a \
    tunnel or an outside broker, neither wakes the group nor keeps it awake; if there is such work, \
    set SlimFaas/Function: \"false\" on the pod template";

/// Returns whether a member sleeps although no client can call it.
pub fn may_have_outbound_work(member: &Function) -> bool {
    let sleep = member.plan.sleep;
    let stops =
        sleep.ability() == SleepAbility::OnDemand && sleep.scale_to_zero != ScaleToZero::Harmful;
    stops && !sleep.has_service && !member.spec.has_routes && member.kind.operator_row().is_none()
}

/// The effect of a group's sleep on one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberFate {
    /// The member is scaled to zero.
    Stops {
        /// Its place in the order, from 1. The members of one step stop together.
        step: usize,
    },
    /// The member keeps replicas, for this reason.
    StaysUp(Reason),
}

/// The state that an idle group reaches.
pub struct StopPreview {
    /// The fate of each member, in their order.
    pub fates: Vec<MemberFate>,
    /// A member keeps the whole group awake, with its CronJobs.
    pub stays_awake: bool,
    /// The ways in which the stop can begin and end.
    pub ability: SleepAbility,
}

/// Predicts the stop of the members of one group, if all run and none is used.
pub fn preview_stop(functions: &[Arc<Function>]) -> StopPreview {
    let now = Moment {
        at: clock::now(),
        utc: clock::utc(),
    };
    let mut members: Vec<_> = functions
        .iter()
        .map(|function| idle_member(function, functions, now))
        .collect();
    let mut fates = vec![MemberFate::Stops { step: 1 }; members.len()];

    let mut ability = SleepAbility::OnDemand;
    for function in functions.iter().filter(|member| !member.is_kept_stopped()) {
        ability = ability.min(function.plan.sleep.ability());
    }

    let mut step = 0;
    loop {
        step += 1;
        let outcome = group::decide(&mut members, &mut WakeProgress::default(), Tick::of(now.at));
        let stays_awake = outcome
            .decisions
            .iter()
            .filter_map(|decision| decision.group.as_ref())
            .any(|group| group.phase.is_up());

        let mut has_changed = false;
        for ((member, fate), decision) in members.iter_mut().zip(&mut fates).zip(outcome.decisions)
        {
            let requested = &mut member.input.replicas_requested;
            if decision.replicas < *requested {
                *requested = decision.replicas;
                *fate = MemberFate::Stops { step };
                has_changed = true;
            }
            if decision.wants_replicas() {
                *fate = MemberFate::StaysUp(decision.reason);
            }
        }
        if !has_changed {
            return StopPreview {
                fates,
                stays_awake,
                ability,
            };
        }
    }
}

/// Describes a member whose rollout, inactivity timeout and frozen time are over.
fn idle_member<'a>(
    function: &'a Arc<Function>,
    members: &[Arc<Function>],
    now: Moment,
) -> GroupMember<'a> {
    let tick = Tick::of(now.at);
    let mut tracked = TrackedFunction::new(function, tick);
    let mut input = tracked.input(function, &function.usage(tick), now);

    let is_stopped_by_owner = function.workload.is_stopped_by_owner;
    input.workload = WorkloadState {
        is_stopped_by_owner,
        ..WorkloadState::default()
    };
    if !is_stopped_by_owner {
        input.replicas_requested = function.spec.replicas_min.max(1);
    }

    if function.workload.has_pausable_autoscaler {
        input.autoscaler = None;
    }

    input.schedule = ScheduleAges::default();
    input.keep_up = KeepUp::unscheduled(&function.spec);
    input.uses = Uses::default();
    if let Some(setting) = input.keep_up.as_use() {
        input.uses.add_ongoing(Reason::KeptUp(setting));
    }
    input.delays.clear();
    input.triggers = None;
    input.frozen = None;
    input.grace = None;
    input.end_timeout(Duration::ZERO);
    input.force_stop(ForcedStop::Schedule);
    group_member(function, input, members)
}
