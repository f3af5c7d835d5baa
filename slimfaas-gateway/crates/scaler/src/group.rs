//! Decides for the members of a group together: one clock, one start, and one ordered stop. Pure.
//!
//! Each member has its own reasons to be up, and the strongest one applies to all. Without any, the
//! members stop in the order of `stop_order`. During a start, callers from outside wait for the
//! members that `wake_progress` names.

mod stop_order;
mod wake_progress;

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::keep_up::KeepUpSetting;
use slimfaas_model::scaling::freeze::MayFreeze;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_model::spec::Dependency;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::decision::{
    Blocker, BlockerKind, GroupDecision, ReasonEffect, RequestHold, UpReason,
};

pub(crate) use self::stop_order::{MemberCallers, StopStage};
use self::stop_order::{RunningMember, StopOrder};
pub(crate) use self::wake_progress::{MemberReadiness, WakeProgress};
use crate::decide::{self, Decision, GroupClock, Reason, ScaleInput};
use crate::reasons::{KEEP_RECHECK, holds_for};

/// Interval at which a start is checked for its turn, for a broken member and for its deadline.
pub(crate) const START_RECHECK: Duration = Duration::from_secs(1);

/// Maximum time for which the start of a member with a claim postpones that of others. Its
/// readiness may depend on them.
const HEAD_START_MAX: Duration = Duration::from_secs(30);

/// One member at one moment.
#[derive(Clone)]
pub(crate) struct GroupMember<'a> {
    pub id: &'a FunctionId,
    pub input: ScaleInput<'a>,
    pub stage: StopStage,
    /// A route or a Service leads to the member.
    pub is_callable: bool,
    pub readiness: MemberReadiness,
    /// The member has pods, which may be terminating.
    pub has_pods: bool,
    pub callers: MemberCallers,
}

impl GroupMember<'_> {
    fn is_stopped(&self) -> bool {
        self.input.replicas_requested == 0 && self.input.starts_with_group()
    }

    /// Returns whether callers wait for this member. In an awake group, they do not wait for one
    /// that is at zero without having slept, such as a new function.
    fn is_part_of_wake(&self, is_group_awake: bool) -> bool {
        if is_group_awake && self.input.workload.sleep.is_none() {
            return false;
        }
        self.input.starts_with_group()
    }

    fn has_head_start(&self) -> bool {
        self.stage == StopStage::WithClaim
            && self.is_callable
            && self.input.blocked_by.is_none()
            && self
                .input
                .since_start
                .is_none_or(|age| age < HEAD_START_MAX)
    }

    fn calls_any(&self, members: &[GroupMember<'_>]) -> bool {
        let mut others = members.iter().filter(|other| other.id != self.id);
        others.any(|other| other.callers.observed.contains(&*self.id.name))
    }

    /// Returns whether a member of an unused group stops now, or once its autoscaler is paused.
    fn wants_to_stop(&self, decision: &Decision) -> bool {
        match decision.reason {
            Reason::Autoscaler(_) => self.input.may_pause_autoscaler(),
            _ => decision.replicas == 0,
        }
    }

    fn is_frozen(&self) -> bool {
        self.input
            .frozen
            .as_ref()
            .is_some_and(|pods| pods.frozen > 0)
    }
}

/// The result for a group.
pub(crate) struct GroupOutcome {
    /// The decision for each member, in their order.
    pub decisions: Vec<Decision>,
    /// The effect on the members' dependencies outside of the group.
    pub effect_on_dependencies: Option<ReasonEffect>,
}

/// The reason that keeps a group up, with the member that has it.
struct StrongestReason {
    member: FunctionId,
    cause: UpReason,
}

impl StrongestReason {
    /// Returns the reason as it applies to `member`.
    fn seen_by(&self, member: &FunctionId) -> UpReason {
        let own_reason = &self.cause.reason;

        // These reasons report no use. They are passed on unchanged, so that no member is thawed.
        let is_assumed = matches!(own_reason, Reason::FoundRunning | Reason::NeverCalled);
        let reason = if *member == self.member || is_assumed {
            own_reason.clone()
        } else if own_reason.is_awaited() {
            Reason::MemberWaiting(self.member.clone())
        } else {
            Reason::MemberUp(self.member.clone())
        };
        UpReason {
            reason,
            ..self.cause
        }
    }
}

/// Decides for all `members`, and adds the group's clock to their inputs.
pub(crate) fn decide(
    members: &mut [GroupMember<'_>],
    progress: &mut WakeProgress,
    now: Tick,
) -> GroupOutcome {
    let strongest = share_clock(members);
    let mut decisions: Vec<_> = members
        .iter()
        .map(|member| decide::decide(&member.input))
        .collect();

    let effect = strongest.as_ref().map(|strongest| strongest.cause.effect);
    let is_up = match effect {
        Some(ReasonEffect::Start) => true,
        // A reason not to stop does not end a sleep that has begun.
        Some(ReasonEffect::Keep) => !members
            .iter()
            .any(|member| member.is_stopped() || member.is_frozen()),
        None => false,
    };

    let was_awake = progress.is_complete();
    let readiness = members
        .iter()
        .filter(|member| member.is_part_of_wake(was_awake))
        .map(|member| (member.id, member.readiness));
    progress.record_members(readiness);

    let group = if is_up {
        let awaited = progress.advance(now);
        order_start(members, &awaited, &mut decisions);
        describe_start(awaited, strongest)
    } else {
        progress.reset();
        let awaited = order_stop(members, &mut decisions);
        describe_stop(members, &decisions, awaited)
    };
    let effect_on_dependencies = effect_on_dependencies(members, group.phase, effect);

    let group = Arc::new(group);
    for (member, decision) in members.iter().zip(&mut decisions) {
        decision.calls_members = member.calls_any(members);
        decision.group = Some(Arc::clone(&group));
        if progress.holds_callers() {
            decision.hold = RequestHold::NonMembers;
        }
        if group.phase == GroupPhase::Starting {
            decision.recheck_within(Some(START_RECHECK));
        }
        if effect != Some(ReasonEffect::Start) {
            decision.awaits_call = true;
        }
    }

    GroupOutcome {
        decisions,
        effect_on_dependencies,
    }
}

/// Gives each member the strongest reason and the latest use of any, and returns that reason.
fn share_clock(members: &mut [GroupMember<'_>]) -> Option<StrongestReason> {
    // The rejected calls of a paused member are no use of its group.
    let unused_for = members
        .iter()
        .filter(|member| !member.input.is_left_stopped())
        .map(|member| member.input.unused_for())
        .min()?;
    let work_delay = members
        .iter()
        .filter(|member| !member.input.is_left_stopped())
        .map(|member| member.input.work_delay)
        .fold(unused_for, Duration::min);
    for member in &mut *members {
        member.input.work_delay = work_delay;
    }

    let strongest = strongest_reason(members);
    for member in members {
        let reason = strongest
            .as_ref()
            .map(|strongest| strongest.seen_by(member.id));
        member.input.group = Some(GroupClock { reason, unused_for });
    }
    strongest
}

fn strongest_reason(members: &[GroupMember<'_>]) -> Option<StrongestReason> {
    let timeout = members.first()?.input.idle_timeout();
    let candidates = members.iter().filter_map(|member| {
        Some(StrongestReason {
            cause: member.input.reason_for_group()?,
            member: member.id.clone(),
        })
    });

    candidates.max_by_key(|StrongestReason { cause, .. }| {
        // A start follows from a call, which is the better explanation while it lasts.
        let is_origin = cause.reason != Reason::RecentStart;
        let lasts = holds_for(cause, timeout);
        (cause.effect, cause.reason.is_awaited(), is_origin, lasts)
    })
}

/// Postpones the start of members that nothing can call while one with a claim is `awaited`. They
/// connect as soon as they run, so a gateway would relay their pools. Its restart would then fail
/// their jobs, which no caller retries.
fn order_start(members: &[GroupMember<'_>], awaited: &[FunctionId], decisions: &mut [Decision]) {
    let first = members
        .iter()
        .find(|member| member.has_head_start() && awaited.contains(member.id));
    let Some(first) = first else { return };

    for (member, decision) in members.iter().zip(decisions) {
        let may_wait = !member.is_callable && member.callers.declared.is_empty();
        if may_wait && member.is_stopped() && decision.wants_replicas() {
            decision.replicas = 0;
            decision.reason = Reason::BlockedByDependency(Blocker {
                dependency: Dependency::Workload(first.id.name.to_string()),
                kind: BlockerKind::Function,
            });
        }
    }
}

fn describe_start(awaited: Vec<FunctionId>, strongest: Option<StrongestReason>) -> GroupDecision {
    let phase = if awaited.is_empty() {
        GroupPhase::Awake
    } else {
        GroupPhase::Starting
    };
    GroupDecision {
        phase,
        reason: strongest.map(|strongest| strongest.cause.reason),
        awaited,
    }
}

/// Postpones the stop of each member that another one may still need. Returns those that stop now.
fn order_stop(members: &[GroupMember<'_>], decisions: &mut [Decision]) -> Vec<FunctionId> {
    let order = StopOrder::of(running_members(members, decisions));
    // Only a wake resumes an autoscaler.
    let can_wake = members
        .iter()
        .any(|member| !member.input.workload.is_stopped_by_owner);

    let mut awaited = Vec::new();
    for (member, decision) in members.iter().zip(&mut *decisions) {
        let requested = member.input.replicas_requested;
        decision.pauses_autoscaler = can_wake
            && member.input.may_pause_autoscaler()
            && !order.has_staying_caller(&member.id.name);
        if let Some(earlier) = predecessor(&order, member, decision) {
            decision.replicas = requested;
            decision.reason = Reason::StopsAfter(FunctionId::new(&member.id.namespace, earlier));
            decision.recheck_within(Some(KEEP_RECHECK));
        } else if member.wants_to_stop(decision) && (requested > 0 || member.has_pods) {
            awaited.push(member.id.clone());
        }
    }
    awaited
}

/// Describes a group that is not in use.
fn describe_stop(
    members: &[GroupMember<'_>],
    decisions: &[Decision],
    awaited: Vec<FunctionId>,
) -> GroupDecision {
    let awaits_work = decisions.iter().any(|decision| {
        decision.reason.job().is_some() || matches!(decision.reason, Reason::Working(_))
    });
    let is_stop_delayed = awaits_work && !stays_up_after_work(members);

    let has_scheduled_minimum = members
        .iter()
        .any(|member| member.input.keep_up.setting == Some(KeepUpSetting::ScheduledMinimum));

    let mut reason = None;
    let phase = if is_stop_delayed || !awaited.is_empty() {
        GroupPhase::Stopping
    } else if !all_stay_up(decisions) {
        GroupPhase::Asleep
    } else if has_scheduled_minimum {
        reason = Some(Reason::KeptUp(KeepUpSetting::ScheduledMinimum));
        GroupPhase::Awake
    } else {
        GroupPhase::Idle
    };
    GroupDecision {
        phase,
        reason,
        awaited,
    }
}

/// Returns whether no member would stop even if the group's Jobs had ended.
fn stays_up_after_work(members: &[GroupMember<'_>]) -> bool {
    let mut members = members.to_vec();
    let mut decisions = Vec::new();
    for member in &mut members {
        member.input.delays.retain(|delay| delay.job().is_none());
        decisions.push(decide::decide(&member.input));
    }
    order_stop(&members, &mut decisions).is_empty() && all_stay_up(&decisions)
}

/// Returns whether members run, and the gateway has neither stopped nor frozen any.
fn all_stay_up(decisions: &[Decision]) -> bool {
    let mut managed = decisions.iter().filter(|decision| {
        !matches!(
            decision.reason,
            Reason::StoppedByOwner | Reason::StoppedByAutoscaler
        )
    });
    decisions.iter().any(Decision::wants_replicas)
        && managed.all(|decision| decision.wants_replicas() && decision.may_freeze == MayFreeze::No)
}

/// Returns a member whose pods must be gone before `decision` removes replicas of `member`.
fn predecessor<'a>(
    order: &StopOrder<'a>,
    member: &GroupMember<'_>,
    decision: &Decision,
) -> Option<&'a str> {
    if decision.replicas >= member.input.replicas_requested {
        return None;
    }

    // Callers that stay up can use the remaining replicas, and cannot overrule an operator.
    if decision.replicas > 0 || decision.reason == Reason::Paused {
        order.stopping_predecessor(&member.id.name)
    } else {
        order.predecessor(&member.id.name)
    }
}

fn running_members<'a>(
    members: &'a [GroupMember<'_>],
    decisions: &[Decision],
) -> Vec<RunningMember<'a>> {
    let mut running = Vec::new();
    for (member, decision) in members.iter().zip(decisions) {
        if member.has_pods || member.input.replicas_requested > 0 {
            running.push(RunningMember {
                name: &member.id.name,
                stage: member.stage,
                callers: &member.callers,
                wants_to_stop: member.wants_to_stop(decision),
            });
        }
    }
    running
}

/// Returns what a group whose reasons have the `strongest` effect asks of its dependencies. That of a
/// dependent is passed on in a weaker form, or groups that depend on each other would never sleep.
fn effect_on_dependencies(
    members: &[GroupMember<'_>],
    phase: GroupPhase,
    strongest: Option<ReasonEffect>,
) -> Option<ReasonEffect> {
    let is_needed = strongest == Some(ReasonEffect::Start);
    let own = members.iter().filter_map(effect_without_dependents).max();

    match phase {
        GroupPhase::Starting | GroupPhase::Awake if is_needed => own.or(Some(ReasonEffect::Keep)),
        GroupPhase::Starting | GroupPhase::Awake => own,
        GroupPhase::Stopping => Some(ReasonEffect::Keep),
        GroupPhase::Idle | GroupPhase::Asleep => None,
    }
}

fn effect_without_dependents(member: &GroupMember<'_>) -> Option<ReasonEffect> {
    let mut input = member.input.clone();
    let is_own =
        |reason: &Reason| !matches!(reason, Reason::DependentWaiting(_) | Reason::DependentUp(_));
    input.uses = input.uses.only(is_own);
    input.delays.retain(is_own);
    input.reason_for_group().map(|reason| reason.effect)
}
