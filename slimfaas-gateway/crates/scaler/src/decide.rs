//! Decides how many replicas a function should have, and why. Pure. Times are passed as ages.
//!
//! A function is needed while requests wait for it, or if it was used less than its inactivity
//! timeout ago; uses include those of its dependents, transitively, and its schedule. Needed: at
//! least `ReplicasAtStart`, more if its owner asked for more. Not needed: `ReplicasMin`. Replicas
//! are only ever added once what the function depends on is ready. Replicas in their grace period
//! (see `changes`) are not removed.

use std::time::Duration;

use slimfaas_model::autoscaler::Autoscaler;
use slimfaas_model::freeze::{FrozenPods, MayFreeze, REPORT_GRACE};
use slimfaas_model::function::FunctionId;
use slimfaas_model::schedule::ScheduleOverrides;
use slimfaas_model::spec::FunctionSpec;
pub use slimfaas_registry::decision::{Decision, Reason, ReplicaConflict};

use crate::demand::{DemandSummary, Needed};
use crate::depends::{self, Blocker, OwnActivity};
use crate::forecast::ExpectedCall;

/// The end of a request is not reported to the scaler, so a busy function is checked again after
/// its inactivity timeout: it cannot be idle earlier. This bounds the interval for a timeout of
/// zero.
const BUSY_RECHECK_MIN: Duration = Duration::from_secs(1);

/// Interval at which frozen functions are checked for an agent that has become silent.
const FROZEN_RECHECK: Duration = Duration::from_secs(60);

/// One function at one moment. Ages are times from an event to this moment, at most a millisecond
/// too short.
#[derive(Clone, Debug)]
pub(crate) struct ScaleInput<'a> {
    pub spec: &'a FunctionSpec,
    pub replicas_requested: u32,
    pub replicas_ready: u32,
    /// Requests that wait for the function.
    pub waiting: u32,
    /// Requests being answered.
    pub in_flight: u32,
    /// Connections that bypass the gateways are open, or may be.
    pub has_direct_connections: bool,
    /// Without a replica, connections to the function's Services could be lost.
    pub must_stay_up: bool,
    /// Time since the last call; `None` if there was none.
    pub since_call: Option<Duration>,
    /// Time since the gateway first saw the function.
    pub since_seen: Duration,
    /// Time since the last call of any function; zero while one is in flight.
    pub since_any_call: Option<Duration>,
    /// A function that was never called counts as called when it was first seen.
    pub awake_when_never_called: bool,
    pub schedule: ScheduleAges,
    /// Activity of the functions that depend on this one.
    pub dependents: Dependents,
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
    /// The next call, if calls are periodic.
    pub expected_call: Option<ExpectedCall>,
    /// Freeze state of the pods; `None` if freezing is not enabled.
    pub frozen: Option<FrozenPods>,
    /// A thawed pod does not get its requests back, and has to be replaced.
    pub has_starved_pod: bool,
    /// The previous decision was about the extra replica for such a pod.
    pub was_replacing: bool,
    /// The grace period after a start, or after a scale-up by another client.
    pub grace: Option<GracePeriod>,
    /// Time for which a wake keeps waiting for the function's dependencies.
    pub pending_wake: Option<Duration>,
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
    pub since_wake: Option<Duration>,
    pub overrides: ScheduleOverrides,
    pub change_in: Option<Duration>,
}

impl ScheduleAges {
    /// Returns the inactivity timeout that is in force.
    pub(crate) fn idle_timeout(&self, spec: &FunctionSpec) -> Duration {
        self.overrides.idle_timeout.unwrap_or(spec.idle_timeout)
    }
}

/// Activity of the functions that depend, directly or not, on this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dependents {
    /// A dependent that has requests now, or is not up yet though it should be.
    pub waiting: Option<FunctionId>,
    /// The most recently used dependent, with the time since that use.
    pub called: Option<(Duration, FunctionId)>,
}

/// The reason why a function is needed.
struct Need {
    reason: Reason,
    /// Time for which the function stays needed without further calls.
    lasts: Duration,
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

    /// Enforces a minimum, which becomes the reason if it adds replicas.
    fn raise_to(&mut self, replicas: u32, reason: Reason) {
        if self.replicas < replicas {
            self.replicas = replicas;
            self.reason = reason;
        }
    }
}

/// The times for which a decision holds. `Decision` documents the fields.
struct Deadlines {
    next: Option<Duration>,
    needed_for: Option<Duration>,
    frozen_for: Option<Duration>,
}

/// Decides for one function: starts from the replicas that its use calls for, applies each minimum
/// in turn, and postpones a scale-up that cannot succeed yet.
pub(crate) fn decide(input: &ScaleInput<'_>) -> Decision {
    let need = input.need();
    let mut target = target_by_use(input, need.as_ref());
    target.raise_to(input.replicas_in_grace(), Reason::RecentStart);

    // The last replica stays if connections to the function's Services would be lost without it.
    let is_up_for_services = input.must_stay_up && target.replicas == 0;
    if is_up_for_services {
        target.raise_to(1, Reason::ServiceObstacle);
    }

    let may_freeze = input.may_freeze(&target.reason);
    let has_surge = surge_for_starved_pod(input, may_freeze, &mut target);

    // The decision is revised at the next call or at a deadline.
    let awaits_call =
        is_up_for_services || must_notice_call(input, need.as_ref(), &target, may_freeze);
    let deadlines = deadlines_of(input, &target, may_freeze);

    let decision = Decision {
        replicas: target.replicas,
        reason: target.reason,
        next: deadlines.next,
        awaits_call,
        needed_for: deadlines.needed_for,
        frozen_for: deadlines.frozen_for,
        may_freeze,
        has_surge,
        idle_timeout: input.idle_timeout(),
        demand: demand_recommendation(input, need.as_ref()),
        scheduled_min: input.schedule.overrides.replicas_min,
        ..Decision::default()
    };
    postpone_if_blocked(input, decision)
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
fn target_by_use(input: &ScaleInput<'_>, need: Option<&Need>) -> Target {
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

    input
        .target_when_frozen()
        .unwrap_or_else(|| input.target_when_unneeded())
}

/// Keeps the replicas that an external autoscaler has set. Returns `None` if the gateway decides:
/// without an autoscaler, and for the steps from and to zero.
fn target_by_autoscaler(input: &ScaleInput<'_>, need: Option<&Need>) -> Option<Target> {
    let autoscaler = input.autoscaler?;
    let requested = input.replicas_requested;
    if requested == 0 {
        return None;
    }

    if autoscaler.decides_zero() || input.replicas_min() > 0 {
        let reason = Reason::Autoscaler(autoscaler.clone());
        return Some(Target::indefinite(requested, reason));
    }
    need.map(|need| Target::lasting(requested, need.reason.clone(), need.lasts))
}

/// Returns the replicas of a needed function that no external autoscaler controls.
fn target_when_needed(input: &ScaleInput<'_>, need: &Need) -> Target {
    let requested = input.replicas_requested;
    let floor = input.floor();
    let by_triggers = input.triggers.unwrap_or(0);

    if input.demand.is_none() {
        // Remove the extra replica that replaced a starved pod. The next rule would keep it.
        if input.was_replacing && requested == input.floor_with_surge() {
            return Target::lasting(floor.max(by_triggers), Reason::Replacement, need.lasts);
        }

        // Replicas above the floor were requested by the owner: they stay while the function is
        // needed.
        if input.triggers.is_none() || requested == 0 {
            return Target::lasting(requested.max(floor), need.reason.clone(), need.lasts);
        }
    }

    target_by_load(input, need)
}

/// Returns the replicas of a needed function that scales by demand or by triggers.
fn target_by_load(input: &ScaleInput<'_>, need: &Need) -> Target {
    let requested = input.replicas_requested;
    let by_triggers = input.triggers.unwrap_or(0);

    // The higher recommendation wins: that of the demand rule, or that of the triggers.
    let mut target = match demand_recommendation(input, Some(need)) {
        Some((replicas, summary)) if replicas > by_triggers => {
            Target::lasting(replicas, Reason::Demand(summary), need.lasts)
        }
        _ => Target::lasting(by_triggers.max(input.floor()), Reason::Triggers, need.lasts),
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
    need: Option<&Need>,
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
    need: Option<&Need>,
    target: &Target,
    may_freeze: MayFreeze,
) -> bool {
    // The forecast needs the time of that call, and a paused demand rule resumes with it.
    let is_demand_paused = input.demand.is_some_and(|demand| demand.next.is_none());
    if target.reason == Reason::ExpectedCall || is_demand_paused {
        return true;
    }
    if need.is_some() {
        return false;
    }

    let would_add_replicas = target.replicas < input.floor();
    let would_thaw = may_freeze == MayFreeze::Yes;
    would_add_replicas || would_thaw || target.reason == Reason::RecentStart
}

/// Computes for how long a decision for `target` holds if no call or other event occurs.
fn deadlines_of(input: &ScaleInput<'_>, target: &Target, may_freeze: MayFreeze) -> Deadlines {
    let next = next_recheck(input, target, may_freeze);
    if target.reason == Reason::Frozen {
        return Deadlines {
            next,
            needed_for: None,
            frozen_for: target.lasts,
        };
    }

    let grace_left = input.grace.map_or(Duration::ZERO, |grace| grace.left);
    Deadlines {
        next,
        needed_for: target.lasts.map(|lasts| lasts.max(grace_left)),
        frozen_for: None,
    }
}

/// Returns the time until any rule may give another result; `None` if only an event can cause that.
fn next_recheck(
    input: &ScaleInput<'_>,
    target: &Target,
    may_freeze: MayFreeze,
) -> Option<Duration> {
    let expected_call_in = match input.expected_call {
        Some(ExpectedCall::In(time)) => Some(time),
        _ => None,
    };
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
        expected_call_in,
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

/// Returns the function's own activity, which keeps its dependencies awake.
pub(crate) fn own_activity(input: &ScaleInput<'_>) -> OwnActivity {
    let busy = input.waiting > 0 || input.in_flight > 0 || input.has_direct_connections;
    let since_used = input.since_own_use();

    let was_used_recently = since_used.is_some_and(|age| age < input.idle_timeout());
    let expects_call = matches!(input.expected_call, Some(ExpectedCall::Now(_)));
    let is_triggered = input.triggers_above_minimum().is_some();
    let wanted = if busy || was_used_recently || expects_call || is_triggered {
        input.replicas_when_needed()
    } else {
        input.replicas_min()
    };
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
        .since_own_use()
        .and_then(|age| remaining(input.idle_timeout(), age));
    decision.recheck_within(unused_in);
    decision.recheck_within(input.pending_wake);

    let call_would_start =
        !input.is_up_with(input.replicas_when_needed()) && !own_activity(input).starting;
    if call_would_start {
        decision.awaits_call = true;
    }
}

/// Returns the rest of a period after `elapsed`, or `None` if it is over.
fn remaining(period: Duration, elapsed: Duration) -> Option<Duration> {
    period.checked_sub(elapsed).filter(|left| !left.is_zero())
}

impl ScaleInput<'_> {
    fn idle_timeout(&self) -> Duration {
        self.schedule.idle_timeout(self.spec)
    }

    fn replicas_min(&self) -> u32 {
        self.schedule
            .overrides
            .replicas_min
            .unwrap_or(self.spec.replicas_min)
    }

    /// Returns the minimum replicas of a needed function: the larger of `ReplicasAtStart` and
    /// `ReplicasMin`, and at least one, since nothing would answer the call otherwise.
    pub(crate) fn replicas_when_needed(&self) -> u32 {
        let at_start = self
            .schedule
            .overrides
            .replicas_at_start
            .unwrap_or(self.spec.replicas_at_start);
        at_start.max(self.replicas_min()).max(1)
    }

    /// Returns [`Self::replicas_when_needed`], or an autoscaler's higher minimum, which it would
    /// restore at once.
    fn floor(&self) -> u32 {
        let autoscaler_min = self
            .autoscaler
            .map_or(0, |autoscaler| autoscaler.replicas_min);
        self.replicas_when_needed().max(autoscaler_min)
    }

    fn floor_with_surge(&self) -> u32 {
        self.floor().saturating_add(1)
    }

    /// Returns the replicas of another client that may not be removed yet.
    fn replicas_in_grace(&self) -> u32 {
        self.grace
            .map_or(0, |grace| grace.replicas.min(self.replicas_requested))
    }

    fn triggers_above_minimum(&self) -> Option<u32> {
        self.triggers
            .filter(|replicas| *replicas > self.replicas_min())
    }

    /// Returns whether this many replicas are requested, and at least one is ready.
    fn is_up_with(&self, replicas: u32) -> bool {
        self.replicas_requested >= replicas && self.replicas_ready > 0
    }

    /// Lists the function's own uses, with the age of each.
    fn own_uses(&self) -> impl Iterator<Item = (Duration, Reason)> {
        let since_any_call = if self.spec.wakes_with_any {
            self.since_any_call
        } else {
            None
        };
        let since_assumed_call = match self.since_call {
            None if self.awake_when_never_called => Some(self.since_seen),
            _ => None,
        };

        let uses = [
            (self.since_call, Reason::Call),
            (self.schedule.since_wake, Reason::Schedule),
            (since_any_call, Reason::AnyCalled),
            (since_assumed_call, Reason::NeverCalled),
        ];
        uses.into_iter()
            .filter_map(|(age, reason)| Some((age?, reason)))
    }

    fn since_own_use(&self) -> Option<Duration> {
        self.own_uses().map(|(age, _)| age).min()
    }

    /// Returns the latest use of the function or of a dependent, with its age.
    fn latest_use(&self) -> Option<(Duration, Reason)> {
        let called = self.dependents.called.clone();
        let by_dependent = called.map(|(age, dependent)| (age, Reason::DependentCalled(dependent)));
        self.own_uses()
            .chain(by_dependent)
            .min_by_key(|(age, _)| *age)
    }

    /// Returns the time since the function or a dependent was last used.
    pub(crate) fn unused_for(&self) -> Duration {
        self.latest_use().map_or(self.since_seen, |(age, _)| age)
    }

    /// Returns the most immediate reason why the function is needed, if there is one.
    fn need(&self) -> Option<Need> {
        let timeout = self.idle_timeout();
        if let Some(reason) = self.needed_now() {
            let lasts = timeout.max(BUSY_RECHECK_MIN);
            return Some(Need { reason, lasts });
        }

        if let Some((age, reason)) = self.latest_use()
            && let Some(lasts) = remaining(timeout, age)
        {
            return Some(Need { reason, lasts });
        }

        if let Some(ExpectedCall::Now(lasts)) = self.expected_call {
            let reason = Reason::ExpectedCall;
            return Some(Need { reason, lasts });
        }

        self.pending_wake.map(|lasts| Need {
            reason: Reason::RecentStart,
            lasts,
        })
    }

    fn needed_now(&self) -> Option<Reason> {
        if self.waiting > 0 {
            return Some(Reason::WaitingRequests);
        }
        if self.in_flight > 0 {
            return Some(Reason::Busy);
        }
        if self.has_direct_connections {
            return Some(Reason::DirectConnections);
        }
        self.dependents
            .waiting
            .clone()
            .map(Reason::DependentWaiting)
    }

    fn may_freeze(&self, reason: &Reason) -> MayFreeze {
        match reason {
            Reason::Frozen | Reason::ReplicasMin | Reason::ServiceObstacle if self.can_freeze() => {
                MayFreeze::Yes
            }
            Reason::FoundRunning | Reason::NeverCalled if self.can_freeze() => MayFreeze::Keep,
            _ => MayFreeze::No,
        }
    }

    fn can_freeze(&self) -> bool {
        let Some(pods) = &self.frozen else {
            return false;
        };
        if pods.obstacle.is_some() {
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

    /// Keeps as many replicas of an unneeded function as a call would start, if they can be frozen.
    fn target_when_frozen(&self) -> Option<Target> {
        let freeze_for = self.spec.freeze_for?;
        let would_stop =
            self.replicas_requested > 0 && self.target_when_unneeded().reason == Reason::Idle;
        if !would_stop || !self.can_freeze() {
            return None;
        }

        let stops_after = self.idle_timeout().saturating_add(freeze_for);
        let left = remaining(stops_after, self.unused_for())?;
        let replicas = self.replicas_requested.min(self.floor());
        Some(Target::lasting(replicas, Reason::Frozen, left))
    }

    fn target_when_unneeded(&self) -> Target {
        let requested = self.replicas_requested;
        let min = self.replicas_min();
        if requested <= min {
            let reason = if min > 0 {
                Reason::ReplicasMin
            } else {
                Reason::Idle
            };
            return Target::indefinite(min, reason);
        }

        // The function may have been called just before this gateway first saw it.
        if self.since_call.is_none()
            && let Some(left) = remaining(self.idle_timeout(), self.since_seen)
        {
            return Target::lasting(requested, Reason::FoundRunning, left);
        }

        match self.grace {
            Some(grace) => Target::lasting(requested, Reason::RecentStart, grace.left),
            None => Target::indefinite(min, Reason::Idle),
        }
    }
}

#[cfg(test)]
mod tests;
