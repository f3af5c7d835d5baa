//! Decides how many replicas a function should have, and why. Pure. Times are passed as ages.
//!
//! A function is needed while one of its `reasons` starts replicas. Needed: at least
//! `ReplicasAtStart`, more if its owner asked for more. A reason that only keeps replicas leaves the
//! present ones. Without any reason: `ReplicasMin`. Replicas are only ever added once what the
//! function depends on is ready. Replicas in their grace period (see `changes`) are not removed.

mod reasons;

use std::time::Duration;

use slimfaas_model::keep_up::{KeepUp, KeepUpSetting};
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::freeze::{FrozenPods, MayFreeze, REPORT_GRACE};
use slimfaas_model::scaling::group::{ForcedStop, SleepAbility};
use slimfaas_model::scaling::schedule::{CalendarState, ScheduleOverrides};
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_model::spec::{FunctionSpec, Pause};
pub use slimfaas_registry::decision::{Decision, Reason, ReplicaConflict};
use slimfaas_registry::decision::{ReasonEffect, UpReason};

use crate::demand::{DemandSummary, Needed};
use crate::depends::{self, Blocker, OwnActivity};
use crate::reasons::{Uses, holds_for, remaining};

/// Interval at which frozen functions are checked for an agent that has become silent.
const FROZEN_RECHECK: Duration = Duration::from_secs(60);

/// One function at one moment. Ages are times from an event to this moment, at most a millisecond
/// too short.
#[derive(Clone, Debug)]
pub(crate) struct ScaleInput<'a> {
    pub spec: &'a FunctionSpec,
    pub replicas_requested: u32,
    pub replicas_ready: u32,
    pub workload: WorkloadState,
    /// The uses of the function and of its dependents.
    pub uses: Uses,
    /// The reasons to keep replicas that are not in use, some of which may have expired.
    pub delays: Vec<Reason>,
    /// Time for which work has delayed the stop. Unlike the other ages, it is not changed by a
    /// request for sleep.
    pub work_delay: Duration,
    pub stay_up: Option<StayUp>,
    pub ability: SleepAbility,
    pub forced_stop: Option<ForcedStop>,
    /// The group has to run at this time, since requests could not wake this member.
    pub keeps_group_up: bool,
    /// The shared clock of the function's group, once all members have contributed to it.
    pub group: Option<GroupClock>,
    /// Time since the last wake, or scale-up by another client.
    pub since_start: Option<Duration>,
    /// Time since the gateway first saw the function.
    pub since_seen: Duration,
    pub schedule: ScheduleAges,
    pub keep_up: KeepUp,
    /// A dependency that is not ready.
    pub blocked_by: Option<Blocker>,
    /// One of the function's pods cannot be scheduled.
    pub has_unschedulable_pod: bool,
    /// Recommendation of the demand rule; `None` if the function does not scale by demand.
    pub demand: Option<Needed>,
    /// An external autoscaler that sets the replicas too.
    pub autoscaler: Option<&'a Autoscaler>,
    /// Replicas that the triggers ask for; `None` without triggers.
    pub triggers: Option<u32>,
    /// Freeze state of the pods; `None` if freezing is not enabled.
    pub frozen: Option<FrozenPods>,
    /// A thawed pod does not get its requests back, and has to be replaced.
    pub has_starved_pod: bool,
    /// The previous decision was about the extra replica for such a pod, or for lost ones.
    pub was_replacing: bool,
    /// The highest number of lost pods since that replica was added, or else the present one.
    pub lost_pods_max: u32,
    /// The grace period after a start, or after a scale-up by another client.
    pub grace: Option<GracePeriod>,
    /// Time for which a wake keeps waiting for the function's dependencies.
    pub pending_wake: Option<Duration>,
}

/// The reason why a function does not sleep, however long it is idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StayUp {
    /// It has no Service yet, or its Services cannot be switched to the gateways at the moment.
    SwitchBlocked,
    /// Some of its clients could not wake it.
    Unwakeable,
    /// Removing a replica would do harm.
    Harmful,
}

/// The use of a group, as it applies to one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupClock {
    /// The strongest reason of any member.
    pub reason: Option<UpReason>,
    /// Time since any member was last used.
    pub unused_for: Duration,
}

/// A period in which a function keeps its replicas although it is not in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GracePeriod {
    /// Remaining time; never zero.
    pub left: Duration,
    /// Replicas that another client asked for, which the demand rule and triggers keep too.
    pub replicas: u32,
}

/// The [`crate::schedule::ScheduleOutcome`], as durations from or to this moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScheduleAges {
    pub overrides: ScheduleOverrides,
    /// The mode of the function or of its group, including a hold.
    pub calendar: CalendarState,
    pub change_in: Option<Duration>,
}

impl ScheduleAges {
    /// Returns the inactivity timeout that is in force.
    pub(crate) fn idle_timeout(&self, spec: &FunctionSpec) -> Duration {
        self.overrides.idle_timeout.unwrap_or(spec.idle_timeout)
    }
}

/// A number of replicas, while the rules are applied one after another.
struct Target {
    replicas: u32,
    reason: Reason,
    /// Time until the use that it is based on ends; `None`: it has no end.
    lasts: Option<Duration>,
}

impl Target {
    fn indefinite(replicas: u32, reason: Reason) -> Self {
        Self {
            replicas,
            reason,
            lasts: None,
        }
    }

    fn lasting(replicas: u32, reason: Reason, time: Duration) -> Self {
        Self {
            replicas,
            reason,
            lasts: Some(time),
        }
    }

    fn for_reason(replicas: u32, cause: &UpReason, input: &ScaleInput<'_>) -> Self {
        let time = holds_for(cause, input.idle_timeout());
        Self::lasting(replicas, cause.reason.clone(), time)
    }

    /// Enforces a minimum, which becomes the reason if it adds replicas.
    fn raise_to(&mut self, replicas: u32, reason: Reason) {
        if self.replicas < replicas {
            self.replicas = replicas;
            self.reason = reason;
        }
    }
}

/// Decides for one function: starts from the replicas that its use calls for, applies each minimum
/// in turn, and postpones a scale-up that cannot succeed yet.
pub(crate) fn decide(input: &ScaleInput<'_>) -> Decision {
    if let Some(target) = target_by_owner(input) {
        let decision = Decision {
            replicas: target.replicas,
            reason: target.reason,
            may_freeze: MayFreeze::No,
            idle_timeout: input.idle_timeout(),
            ..Decision::default()
        };
        let decision = postpone_if_blocked(input, decision);
        return postpone_until_stopped(input, decision);
    }

    let need = input.need();
    let mut target = target_by_use(input, need.as_ref());
    target.raise_to(input.replicas_in_grace(), Reason::RecentStart);

    apply_stay_up(input, &mut target);

    // A function in use runs, even if it has more replicas than its load needs.
    let may_freeze = match need {
        Some(_) if target.reason == Reason::HarmfulStop => MayFreeze::No,
        _ => input.may_freeze(&target.reason),
    };
    surge_for_lost_pods(input, need.as_ref(), &mut target);
    let has_surge = surge_for_starved_pod(input, may_freeze, &mut target);
    target.replicas = target.replicas.min(input.replicas_max());

    // The decision is revised at the next call or at a deadline.
    let awaits_call = must_notice_call(input, need.as_ref(), &target, may_freeze);
    let next = next_recheck(input, &target, may_freeze);
    let is_needed = target.lasts.is_some() && target.reason != Reason::Frozen;

    let decision = Decision {
        replicas: target.replicas,
        reason: target.reason,
        next,
        awaits_call,
        is_needed,
        may_freeze,
        has_surge,
        idle_timeout: input.idle_timeout(),
        demand: demand_recommendation(input, need.as_ref()),
        ..Decision::default()
    };
    let decision = postpone_if_blocked(input, decision);
    postpone_until_stopped(input, decision)
}

/// Returns the replicas of a workload that its owner has taken out of the gateway's hands.
fn target_by_owner(input: &ScaleInput<'_>) -> Option<Target> {
    let requested = input.replicas_requested;
    if input.workload.is_stopped_by_autoscaler(input.autoscaler) {
        return Some(Target::indefinite(requested, Reason::StoppedByAutoscaler));
    }
    if input.workload.is_stopped_by_owner {
        return Some(Target::indefinite(requested, Reason::StoppedByOwner));
    }

    let is_asleep = requested == 0 || input.workload.sleep.is_some();
    let kept_up = Reason::KeptUp(KeepUpSetting::Pause);
    let (replicas, reason) = match input.spec.pause? {
        Pause::Up if is_asleep => (requested.max(input.floor()), kept_up),
        Pause::Up => (requested, kept_up),
        // A pause is no consent to a loss of data.
        Pause::Stopped if input.stay_up == Some(StayUp::Harmful) => (requested, Reason::Paused),
        Pause::Stopped => (0, Reason::Paused),
    };
    Some(Target::indefinite(replicas, reason))
}

/// Keeps the present replicas of a function that must not sleep.
fn apply_stay_up(input: &ScaleInput<'_>, target: &mut Target) {
    let Some(stay_up) = input.stay_up else { return };

    let replicas = if input.is_stranded() {
        input.floor()
    } else {
        0
    };

    if stay_up == StayUp::Harmful {
        target.raise_to(replicas.max(input.replicas_requested), Reason::HarmfulStop);
    } else if target.replicas == 0 {
        target.raise_to(
            replicas.max(input.replicas_without_load()),
            Reason::ServiceObstacle,
        );
    }
}

/// Adds a replica to a needed function whose frozen pods do not come back. Kubernetes still counts
/// them, so the function would be less available than one that starts from zero.
fn surge_for_lost_pods(input: &ScaleInput<'_>, need: Option<&UpReason>, target: &mut Target) {
    let workload = &input.workload;
    // An autoscaler would remove the replica.
    if workload.lost_pods == 0 || !workload.can_surge || input.autoscaler.is_some() {
        return;
    }

    if need.is_some() {
        target.raise_to(input.floor_with_surge(), Reason::Replacement);
    } else if input.has_extra_replica() {
        // The replica goes first, or a sleep would record it as one of the owner's.
        *target = Target::indefinite(input.floor_without_surge(), Reason::Replacement);
    }
}

/// Raises `target` to one replica above the floor, so that a thawed pod that does not get its CPU
/// and memory back can be replaced. Returns whether the workload already requests that replica.
fn surge_for_starved_pod(
    input: &ScaleInput<'_>,
    may_freeze: MayFreeze,
    target: &mut Target,
) -> bool {
    // Pods that may be frozen need no replacement, and an autoscaler would remove the replica.
    let has_to_run = target.replicas > 0 && may_freeze == MayFreeze::No;
    if !input.has_starved_pod || !has_to_run || input.autoscaler.is_some() {
        return false;
    }
    target.raise_to(input.floor_with_surge(), Reason::Replacement);

    // The resizer replaces the pod once all other requested replicas are ready. That is safe only
    // after the workload has been scaled to the target.
    target.replicas == input.replicas_requested
}

/// Returns the replicas that the function's use calls for.
fn target_by_use(input: &ScaleInput<'_>, need: Option<&UpReason>) -> Target {
    if let Some(target) = target_by_autoscaler(input, need) {
        return target;
    }
    if let Some(need) = need {
        return target_when_needed(input, need);
    }

    // Metrics keep a function up, or start it.
    if let Some(replicas) = input.triggers_above_minimum() {
        return Target::indefinite(replicas, Reason::Triggers);
    }

    if input.replicas_requested > 0
        && let Some(delay) = input.reason_not_to_stop()
    {
        let replicas = input.replicas_requested.max(input.replicas_min());
        return Target::for_reason(replicas, &delay, input);
    }

    input
        .target_when_frozen()
        .unwrap_or_else(|| input.target_when_unneeded())
}

/// Keeps the replicas that an external autoscaler has set. Returns `None` if the gateway decides:
/// without an autoscaler, and for the steps from and to zero.
fn target_by_autoscaler(input: &ScaleInput<'_>, need: Option<&UpReason>) -> Option<Target> {
    let autoscaler = input.autoscaler?;
    let requested = input.replicas_requested;
    if requested == 0 {
        return None;
    }

    if autoscaler.decides_zero() || input.replicas_min() > 0 {
        let reason = Reason::Autoscaler(autoscaler.clone());
        return Some(Target::indefinite(requested, reason));
    }
    if let Some(need) = need {
        return Some(Target::for_reason(requested, need, input));
    }

    // Triggers keep the function up, but the autoscaler would revert their number.
    input.triggers_above_minimum()?;
    Some(Target::indefinite(requested, Reason::Triggers))
}

/// Returns the replicas of a needed function that no external autoscaler controls.
fn target_when_needed(input: &ScaleInput<'_>, need: &UpReason) -> Target {
    let requested = input.replicas_requested;
    let floor = input.floor();
    let by_triggers = input.triggers.unwrap_or(0);

    if input.demand.is_none() {
        // Remove the extra replica that replaced a pod. The next rule would keep it.
        if input.has_extra_replica() {
            let replicas = input.floor_without_surge().max(by_triggers);
            let lasts = holds_for(need, input.idle_timeout());
            return Target::lasting(replicas, Reason::Replacement, lasts);
        }

        // Replicas above the floor were requested by the owner: they stay while the function is
        // needed.
        if input.triggers.is_none() || requested == 0 {
            return Target::for_reason(requested.max(floor), need, input);
        }
    }

    target_by_load(input, need)
}

/// Returns the replicas of a needed function that scales by demand or by triggers.
fn target_by_load(input: &ScaleInput<'_>, need: &UpReason) -> Target {
    let requested = input.replicas_requested;
    let by_triggers = input.triggers.unwrap_or(0);
    let lasts = holds_for(need, input.idle_timeout());

    // The higher recommendation wins: that of the demand rule, or that of the triggers.
    let mut target = match demand_recommendation(input, Some(need)) {
        Some((replicas, summary)) if replicas > by_triggers => {
            Target::lasting(replicas, Reason::Demand(summary), lasts)
        }
        _ => Target::lasting(by_triggers.max(input.floor()), Reason::Triggers, lasts),
    };

    // Demand and triggers are reported only if they resize a running function. A start from zero
    // must keep its reason, because followers act only on reasons such as waiting requests.
    if requested == 0 || target.replicas == requested {
        target.reason = need.reason.clone();
    }
    target
}

/// Returns the demand rule's replicas within the function's other rules, with its measurements.
fn demand_recommendation(
    input: &ScaleInput<'_>,
    need: Option<&UpReason>,
) -> Option<(u32, DemandSummary)> {
    let demand = input.demand?;
    let replicas = match need {
        Some(_) => demand.replicas.max(input.floor()),
        None => input.target_when_unneeded().replicas,
    };
    Some((replicas, demand.because))
}

/// Returns whether the scaler must learn of the next call at once.
fn must_notice_call(
    input: &ScaleInput<'_>,
    need: Option<&UpReason>,
    target: &Target,
    may_freeze: MayFreeze,
) -> bool {
    // A paused demand rule resumes with that call.
    let is_demand_paused = input.demand.is_some_and(|demand| demand.next.is_none());
    if is_demand_paused {
        return true;
    }
    if need.is_some() {
        return false;
    }

    let would_add_replicas = target.replicas < input.floor();
    let would_thaw = may_freeze == MayFreeze::Yes;
    let would_change_reason = matches!(
        target.reason,
        Reason::RecentStart | Reason::ServiceObstacle | Reason::HarmfulStop
    );
    would_add_replicas || would_thaw || would_change_reason
}

/// Returns the time until any rule may give another result; `None` if only an event can cause that.
fn next_recheck(
    input: &ScaleInput<'_>,
    target: &Target,
    may_freeze: MayFreeze,
) -> Option<Duration> {
    let freeze_recheck_in = if may_freeze == MayFreeze::No {
        None
    } else {
        Some(input.freeze_recheck_interval())
    };

    let delays = [
        target.lasts,
        input.grace.map(|grace| grace.left),
        input.schedule.change_in,
        input.demand.and_then(|demand| demand.next),
        freeze_recheck_in,
    ];
    delays.into_iter().flatten().min()
}

/// Postpones a scale-up while a dependency is not ready or a pod cannot be scheduled.
fn postpone_if_blocked(input: &ScaleInput<'_>, mut decision: Decision) -> Decision {
    let requested = input.replicas_requested;
    if decision.replicas <= requested {
        return decision;
    }

    if let Some(blocker) = &input.blocked_by {
        decision.replicas = requested;
        decision.reason = Reason::BlockedByDependency(blocker.clone());
        decision.recheck_within(depends::recheck_interval(blocker));
    } else if input.has_unschedulable_pod && requested > 0 {
        decision.replicas = requested;
        decision.reason = Reason::Unschedulable;
    }
    decision
}

/// Postpones a start while pods of the last stop could still write to its volumes.
fn postpone_until_stopped(input: &ScaleInput<'_>, mut decision: Decision) -> Decision {
    if input.workload.awaits_stop && decision.replicas > 0 {
        decision.replicas = 0;
        decision.reason = Reason::StartsAfterStop;
    }
    decision
}

/// Returns the function's own activity, which keeps its dependencies awake.
pub(crate) fn own_activity(input: &ScaleInput<'_>) -> OwnActivity {
    if input.is_left_stopped() {
        return OwnActivity::default();
    }

    let uses = input.own_uses();
    let busy = uses.is_ongoing();
    let since_used = uses.since_latest();

    let was_used_recently = since_used.is_some_and(|age| age < input.idle_timeout());
    let is_triggered = input.triggers_above_minimum().is_some();
    let wanted = if busy || was_used_recently || is_triggered || input.is_stranded() {
        input.replicas_when_needed()
    } else {
        input.replicas_min()
    };

    // A scale-up by triggers waits for the dependencies too, and no call may come to wake them.
    let by_triggers = input.triggers.unwrap_or(0).min(input.replicas_max());
    let wanted = wanted.max(by_triggers);
    let lacks_replicas = wanted > 0 && !input.is_up_with(wanted);

    // A slow start goes on after the use that caused it has expired.
    let awaits_readiness = input.grace.is_some() && input.replicas_ready == 0;
    let awaits_dependencies = input.pending_wake.is_some();

    OwnActivity {
        busy,
        starting: lacks_replicas || awaits_readiness || awaits_dependencies,
        since_used,
    }
}

/// Extends the decision for a function with dependencies, so that it is renewed whenever its
/// [`own_activity`] changes. The function itself may stay up for its dependents meanwhile.
pub(crate) fn recheck_on_own_activity(input: &ScaleInput<'_>, decision: &mut Decision) {
    let unused_in = input
        .own_uses()
        .since_latest()
        .and_then(|age| remaining(input.idle_timeout(), age));
    decision.recheck_within(unused_in);
    decision.recheck_within(input.pending_wake);

    let call_would_start =
        !input.is_up_with(input.replicas_when_needed()) && !own_activity(input).starting;
    if call_would_start {
        decision.awaits_call = true;
    }
}

impl ScaleInput<'_> {
    pub(crate) fn idle_timeout(&self) -> Duration {
        self.schedule.idle_timeout(self.spec)
    }

    pub(crate) fn replicas_min(&self) -> u32 {
        self.keep_up.replicas.min(self.replicas_max())
    }

    /// An operator's resource is either running or stopped, whatever its annotations ask for.
    fn replicas_max(&self) -> u32 {
        if self.workload.operated.is_some() {
            1
        } else {
            u32::MAX
        }
    }

    /// Returns whether a member could stop with its unused group once its autoscaler is paused.
    pub(crate) fn may_pause_autoscaler(&self) -> bool {
        self.workload.has_pausable_autoscaler
            && self.stay_up.is_none()
            && self.replicas_min() == 0
            && !self.delays_in_force().any(|delay| delay.reason.is_work())
    }

    /// Returns the minimum replicas of a needed function: the larger of `ReplicasAtStart` and
    /// `ReplicasMin`, and at least one, since nothing would answer the call otherwise.
    pub(crate) fn replicas_when_needed(&self) -> u32 {
        let at_start = self
            .schedule
            .overrides
            .replicas_at_start
            .or(self.replicas_to_restore())
            .unwrap_or(self.spec.replicas_at_start);
        at_start
            .max(self.replicas_min())
            .clamp(1, self.replicas_max())
    }

    fn restores_replicas(&self) -> bool {
        self.spec.restores_replicas() && self.autoscaler.is_none()
    }

    fn replicas_to_restore(&self) -> Option<u32> {
        if !self.restores_replicas() {
            return None;
        }
        self.workload.sleep.map(|sleep| sleep.replicas)
    }

    /// Returns the present replicas, without those that the gateway has added for load.
    fn replicas_without_load(&self) -> u32 {
        if self.spec.scale.is_some() && self.autoscaler.is_none() {
            self.replicas_requested.min(self.floor())
        } else {
            self.replicas_requested
        }
    }

    /// Returns whether a gateway has to undo its stop, since no connection could end that sleep.
    pub(crate) fn is_stranded(&self) -> bool {
        let must_run = match self.stay_up {
            Some(StayUp::Unwakeable) => true,
            Some(StayUp::Harmful) => self.spec.wakes_on_service,
            _ => false,
        };
        must_run && self.workload.sleep.is_some()
    }

    /// Returns whether no call starts the function.
    pub(crate) fn is_left_stopped(&self) -> bool {
        self.workload.is_stopped_by_owner || self.spec.pause == Some(Pause::Stopped)
    }

    /// Returns whether a wake of the function's group starts it. KEDA would stop it again.
    pub(crate) fn starts_with_group(&self) -> bool {
        !self.is_left_stopped() && !self.autoscaler.is_some_and(Autoscaler::decides_zero)
    }

    /// Overrules each reason to stay up when idle, except for the protection of data.
    pub(crate) fn force_stop(&mut self, cause: ForcedStop) {
        self.forced_stop = Some(cause);
        self.keeps_group_up = false;
        self.stay_up.take_if(|reason| *reason != StayUp::Harmful);
    }

    /// Makes the inactivity timeout of all earlier uses end `ago`, as `slimfaas sleep` asks.
    pub(crate) fn end_timeout(&mut self, ago: Duration) {
        let expired = self.idle_timeout().saturating_add(ago);
        let others = self.since_start.iter_mut().chain([&mut self.since_seen]);
        for age in self.uses.ages_mut().chain(others) {
            if *age >= ago {
                *age = expired.max(*age);
            }
        }
    }

    /// Drops all use by programs, for an `Off` period that began `ago`. A release, or a scale-up by
    /// hand, during that period still counts.
    pub(crate) fn ignore_use(&mut self, ago: Duration) {
        self.uses = self
            .uses
            .only(|reason| matches!(reason, Reason::Rollout | Reason::KeptUp(_)));
        self.delays
            .retain(|reason| *reason != Reason::UnknownConnections);
        self.triggers = None;

        // KEDA may start its own workload, but not the group.
        if self.autoscaler.is_some_and(Autoscaler::decides_zero)
            || self.workload.has_pausable_autoscaler
        {
            self.since_start = None;
            self.grace = None;
        }

        self.end_timeout(ago);
    }

    /// Returns [`Self::replicas_when_needed`], or an autoscaler's higher minimum, which it would
    /// restore at once.
    fn floor(&self) -> u32 {
        let autoscaler_min = self
            .autoscaler
            .map_or(0, |autoscaler| autoscaler.replicas_min);
        self.replicas_when_needed()
            .max(autoscaler_min)
            .min(self.replicas_max())
    }

    /// Returns the replicas to which a replacement adds one. Lost pods may exceed the floor.
    fn floor_without_surge(&self) -> u32 {
        self.floor().max(self.lost_pods_max)
    }

    fn floor_with_surge(&self) -> u32 {
        self.floor_without_surge().saturating_add(1)
    }

    fn has_extra_replica(&self) -> bool {
        self.was_replacing && self.replicas_requested == self.floor_with_surge()
    }

    /// Returns the replicas of another client that may not be removed yet.
    fn replicas_in_grace(&self) -> u32 {
        self.grace
            .map_or(0, |grace| grace.replicas.min(self.replicas_requested))
    }

    pub(crate) fn triggers_above_minimum(&self) -> Option<u32> {
        self.triggers
            .filter(|replicas| *replicas > self.replicas_min())
    }

    /// Returns whether this many replicas are requested, and at least one is ready. Any number that
    /// an autoscaler has set is enough, since the gateway adds none to it.
    fn is_up_with(&self, replicas: u32) -> bool {
        let replicas = if self.autoscaler.is_some() {
            1
        } else {
            replicas
        };
        self.replicas_requested >= replicas && self.replicas_ready > 0
    }

    /// Returns the uses without those of dependents.
    fn own_uses(&self) -> Uses {
        self.uses.only(|reason| {
            !matches!(
                reason,
                Reason::DependentWaiting(_) | Reason::DependentCalled(_)
            )
        })
    }

    /// Returns the time since the function, its group or a dependent was last used.
    pub(crate) fn unused_for(&self) -> Duration {
        match &self.group {
            Some(group) => group.unused_for,
            None => self.uses.since_latest().unwrap_or(self.since_seen),
        }
    }

    /// Returns whether the function is not in use, and has not been for `time`.
    pub(crate) fn is_quiet_for(&self, time: Duration) -> bool {
        if self.is_left_stopped() {
            return true;
        }
        !self.uses.is_ongoing() && self.unused_for() >= time
    }

    /// Returns whether more than a schedule asks for the function, or its wake has already begun.
    pub(crate) fn is_in_demand(&self) -> bool {
        let unscheduled = self
            .uses
            .only(|reason| !matches!(reason, Reason::KeptUp(_)));

        let deadline = self.workload.progress_deadline();
        !unscheduled.in_force(self.idle_timeout()).is_empty()
            || self.keep_up.setting >= Some(KeepUpSetting::Hold)
            || self.triggers_above_minimum().is_some()
            || self.since_start.is_some_and(|age| age < deadline)
    }

    /// Returns the reason why the function or its group is needed, if there is one.
    pub(crate) fn need(&self) -> Option<UpReason> {
        let own = self.needs().into_iter().next();
        if self.uses.is_ongoing() || !self.starts_with_group() {
            return own;
        }
        self.reason_of_group(ReasonEffect::Start).or(own)
    }

    fn reason_of_group(&self, effect: ReasonEffect) -> Option<UpReason> {
        let reason = self.group.as_ref()?.reason.clone();
        reason.filter(|reason| reason.effect == effect)
    }

    /// Returns why an unneeded function keeps running for now. A Job comes last, since it delays
    /// the stop only once the group is no longer up.
    fn reason_not_to_stop(&self) -> Option<UpReason> {
        let (jobs, others): (Vec<_>, Vec<_>) = self
            .delays_in_force()
            .partition(|delay| delay.reason.job().is_some());

        let of_group = self.reason_of_group(ReasonEffect::Keep);
        others.into_iter().chain(of_group).chain(jobs).next()
    }

    fn may_freeze(&self, reason: &Reason) -> MayFreeze {
        match reason {
            // The obstacle keeps the other members running, and they may call this one.
            Reason::ServiceObstacle if self.reason_of_group(ReasonEffect::Keep).is_some() => {
                MayFreeze::No
            }
            Reason::Frozen
            | Reason::KeptUp(KeepUpSetting::Minimum | KeepUpSetting::ScheduledMinimum)
            | Reason::ServiceObstacle
            | Reason::HarmfulStop
                if self.can_freeze() =>
            {
                MayFreeze::Yes
            }
            Reason::FoundRunning | Reason::NeverCalled if self.can_freeze() => MayFreeze::Keep,
            _ => MayFreeze::No,
        }
    }

    pub(crate) fn can_freeze(&self) -> bool {
        let Some(pods) = &self.frozen else {
            return false;
        };
        // A function at zero replicas wakes sooner than one that must replace a pod.
        if pods.obstacle.is_some() || self.workload.lost_pods > 0 {
            return false;
        }

        // Agents get a moment after the inactivity timeout to report the remaining pods.
        let report_deadline = self.idle_timeout().saturating_add(REPORT_GRACE);
        pods.unreported == 0 || self.unused_for() < report_deadline
    }

    fn freeze_recheck_interval(&self) -> Duration {
        match &self.frozen {
            Some(pods) if pods.unreported + pods.in_grace_period == 0 => FROZEN_RECHECK,
            _ => REPORT_GRACE,
        }
    }

    /// Returns the time for which an unneeded function is frozen instead of stopped.
    pub(crate) fn time_frozen(&self) -> Option<Duration> {
        // The kernel thaws a pod for any connection.
        if self.schedule.calendar.mode.is_off() {
            return None;
        }

        let freeze_for = self.spec.freeze_for?;
        let would_stop =
            self.replicas_requested > 0 && self.target_when_unneeded().reason == Reason::Idle;
        if !would_stop || !self.can_freeze() {
            return None;
        }

        let stops_after = self.idle_timeout().saturating_add(freeze_for);
        remaining(stops_after, self.unused_for())
    }

    /// Keeps as many replicas of an unneeded function as a call would start, if they can be frozen.
    fn target_when_frozen(&self) -> Option<Target> {
        let left = self.time_frozen()?;
        let replicas = if self.restores_replicas() {
            self.replicas_requested
        } else {
            self.replicas_requested.min(self.floor())
        };
        Some(Target::lasting(replicas, Reason::Frozen, left))
    }

    fn target_when_unneeded(&self) -> Target {
        let requested = self.replicas_requested;
        let min = self.replicas_min();
        if requested <= min {
            let reason = self.keep_up.setting.map_or(Reason::Idle, Reason::KeptUp);
            return Target::indefinite(min, reason);
        }

        match self.reason_of_new_replicas() {
            Some(cause) => Target::for_reason(requested, &cause, self),
            None => Target::indefinite(min, Reason::Idle),
        }
    }
}

#[cfg(test)]
mod tests;
