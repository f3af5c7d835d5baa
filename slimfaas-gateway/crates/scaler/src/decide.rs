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
use slimfaas_registry::decision::Blocker;
pub use slimfaas_registry::decision::{Decision, Reason, ReplicaConflict};

use crate::demand::{DemandSummary, Needed};
use crate::depends::{self, OwnActivity};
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
    pub is_connected: bool,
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
    pub unschedulable: bool,
    /// Recommendation of the demand rule; `None` if the function does not scale by demand.
    pub demand: Option<Needed>,
    /// An external autoscaler that sets the replicas too.
    pub autoscaler: Option<&'a Autoscaler>,
    /// Replicas that the triggers ask for; `None` without triggers.
    pub triggers: Option<u32>,
    /// The next call, if calls are periodic.
    pub expected: Option<ExpectedCall>,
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

/// Activity of the functions that depend, directly or not, on this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dependents {
    /// A dependent that has requests now, or is not up yet though it should be.
    pub waiting: Option<FunctionId>,
    /// The most recently used dependent, with the time since that use.
    pub called: Option<(Duration, FunctionId)>,
}

/// Decides for one function.
pub(crate) fn decide(reading: &ScaleInput<'_>) -> Decision {
    let requested = reading.replicas_requested;
    // An autoscaler with a minimum would raise a lower number at once.
    let autoscaler_min = reading
        .autoscaler
        .map_or(0, |autoscaler| autoscaler.replicas_min);
    let floor = reading.replicas_when_needed().max(autoscaler_min);
    let need = reading.need();
    let needed = need.is_some();
    let demand = reading
        .demand
        .map(|demand| (demand.replicas.max(floor), demand.because));
    let demand = if needed {
        demand
    } else {
        demand.map(|(_, because)| (reading.replicas_when_unneeded().0, because))
    };
    let (wanted, reason, lasts) = by_use(reading, need, demand, floor);
    let kept = reading
        .grace
        .map_or(0, |grace| grace.replicas.min(requested));
    let (wanted, reason) = if wanted < kept {
        (kept, Reason::RecentStart)
    } else {
        (wanted, reason)
    };
    let stays_up = reading.must_stay_up && wanted == 0;
    let (wanted, reason) = if stays_up {
        (1, Reason::ServiceObstacle)
    } else {
        (wanted, reason)
    };
    let grace = reading.grace.map(|grace| grace.left);
    let may_freeze = reading.may_freeze(&reason);
    let is_starved = reading.has_starved_pod
        && may_freeze == MayFreeze::No
        && wanted > 0
        && reading.autoscaler.is_none();
    let (wanted, reason) = match is_starved && wanted <= floor {
        true => (floor.saturating_add(1), Reason::Replacement),
        false => (wanted, reason),
    };
    let (needed_for, frozen_for) = if reason == Reason::Frozen {
        (None, lasts)
    } else {
        (lasts.and(lasts.max(grace)), None)
    };
    let awaits_call = (!needed
        && (wanted < floor || may_freeze == MayFreeze::Yes || reason == Reason::RecentStart))
        || stays_up
        || reason == Reason::ExpectedCall
        || reading.demand.is_some_and(|demand| demand.next.is_none());
    let by_demand = reading.demand.and_then(|demand| demand.next);
    let call_in = match reading.expected {
        Some(ExpectedCall::In(time)) => Some(time),
        Some(ExpectedCall::Now(_)) | None => None,
    };
    let is_reported = reading
        .frozen
        .as_ref()
        .is_some_and(|pods| pods.unreported + pods.awaited == 0);
    let frozen_recheck = (may_freeze != MayFreeze::No).then_some(if is_reported {
        FROZEN_RECHECK
    } else {
        REPORT_GRACE
    });
    let next = [
        lasts,
        grace,
        reading.schedule.change_in,
        by_demand,
        call_in,
        frozen_recheck,
    ]
    .into_iter()
    .flatten()
    .min();
    let decision = Decision {
        replicas: wanted,
        reason,
        next,
        awaits_call,
        needed_for,
        frozen_for,
        may_freeze,
        has_surge: is_starved && wanted == requested,
        idle_timeout: reading.idle_timeout(),
        demand,
        scheduled_min: reading.schedule.overrides.replicas_min,
        ..Decision::default()
    };
    if wanted <= requested {
        decision
    } else {
        unless_blocked(reading, decision)
    }
}

/// Returns the replicas that the function's use calls for, why, and for how long. A needed function
/// has at least `floor`.
fn by_use(
    reading: &ScaleInput<'_>,
    need: Option<Need>,
    demand: Option<(u32, DemandSummary)>,
    floor: u32,
) -> (u32, Reason, Option<Duration>) {
    let requested = reading.replicas_requested;
    match (need, reading.autoscaler.filter(|_| requested > 0), demand) {
        (_, Some(autoscaler), _) if autoscaler.decides_zero() || reading.replicas_min() > 0 => {
            (requested, Reason::Autoscaler(autoscaler.clone()), None)
        }
        (Some(need), Some(_), _) => (requested, need.reason, Some(need.lasts)),
        (Some(need), None, None)
            if reading.was_replacing && requested == floor.saturating_add(1) =>
        {
            (
                floor.max(reading.triggers.unwrap_or(0)),
                Reason::Replacement,
                Some(need.lasts),
            )
        }
        (Some(need), None, None) if reading.triggers.is_none() || requested == 0 => {
            // Replicas above the floor were requested by the owner: they stay while the function is
            // needed.
            (requested.max(floor), need.reason, Some(need.lasts))
        }
        (Some(need), None, demand) => {
            let by_triggers = reading.triggers.unwrap_or(0);
            let (wanted, reason) = match demand {
                Some((wanted, because)) if wanted > by_triggers => {
                    (wanted, Reason::Demand(because))
                }
                _ => (by_triggers.max(floor), Reason::Triggers),
            };
            let is_change = requested > 0 && wanted != requested;
            (
                wanted,
                if is_change { reason } else { need.reason },
                Some(need.lasts),
            )
        }
        // Metrics keep a function up, or start it.
        (None, ..)
            if reading
                .triggers
                .is_some_and(|wanted| wanted > reading.replicas_min()) =>
        {
            (reading.triggers.unwrap_or(0), Reason::Triggers, None)
        }
        (None, ..) => reading
            .frozen_replicas(floor)
            .unwrap_or_else(|| reading.replicas_when_unneeded()),
    }
}

/// Postpones a scale-up while a dependency is not ready or a pod cannot be scheduled.
fn unless_blocked(reading: &ScaleInput<'_>, decision: Decision) -> Decision {
    let requested = reading.replicas_requested;
    if let Some(blocker) = &reading.blocked_by {
        let next = [decision.next, depends::recheck_interval(blocker)]
            .into_iter()
            .flatten()
            .min();
        let reason = Reason::BlockedByDependency(blocker.clone());
        return Decision {
            replicas: requested,
            reason,
            next,
            ..decision
        };
    }
    if reading.unschedulable && requested > 0 {
        return Decision {
            replicas: requested,
            reason: Reason::Unschedulable,
            ..decision
        };
    }
    decision
}

/// Returns the function's own activity, which keeps its dependencies awake.
pub(crate) fn own(reading: &ScaleInput<'_>) -> OwnActivity {
    let busy = reading.waiting > 0 || reading.in_flight > 0 || reading.is_connected;
    let since_used = reading.uses().filter_map(|(age, _)| age).min();
    let is_expected = matches!(reading.expected, Some(ExpectedCall::Now(_)));
    let is_wanted = reading
        .triggers
        .is_some_and(|wanted| wanted > reading.replicas_min());
    let used = busy
        || is_expected
        || is_wanted
        || since_used.is_some_and(|age| age < reading.idle_timeout());
    let wanted = if used {
        reading.replicas_when_needed()
    } else {
        reading.replicas_min()
    };
    let starting =
        wanted > 0 && (reading.replicas_requested < wanted || reading.replicas_ready == 0);
    let is_slow =
        reading.pending_wake.is_some() || (reading.grace.is_some() && reading.replicas_ready == 0);
    OwnActivity {
        busy,
        starting: starting || is_slow,
        since_used,
    }
}

/// Returns whether a call would make the function start, or need its dependencies for a start that
/// goes on.
pub(crate) fn would_start(reading: &ScaleInput<'_>) -> bool {
    let is_up =
        reading.replicas_requested >= reading.replicas_when_needed() && reading.replicas_ready > 0;
    !is_up && !own(reading).starting
}

/// Returns the time until the function's own activity stops keeping its dependencies awake; `None`:
/// it does not.
pub(crate) fn unused_in(reading: &ScaleInput<'_>) -> Option<Duration> {
    let since_used = reading.uses().filter_map(|(age, _)| age).min()?;
    reading
        .idle_timeout()
        .checked_sub(since_used)
        .filter(|left| !left.is_zero())
}

struct Need {
    reason: Reason,
    /// Time for which the function stays needed without further calls.
    lasts: Duration,
}

impl ScaleInput<'_> {
    pub(crate) fn idle_timeout(&self) -> Duration {
        self.schedule
            .overrides
            .idle_timeout
            .unwrap_or(self.spec.idle_timeout)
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

    /// Lists the function's own uses, with the age of each.
    fn uses(&self) -> impl Iterator<Item = (Option<Duration>, Reason)> {
        let never_called = self.awake_when_never_called && self.since_call.is_none();
        [
            (self.since_call, Reason::Call),
            (self.schedule.since_wake, Reason::Schedule),
            (
                self.since_any_call.filter(|_| self.spec.wakes_with_any),
                Reason::AnyCalled,
            ),
            (never_called.then_some(self.since_seen), Reason::NeverCalled),
        ]
        .into_iter()
    }

    fn need(&self) -> Option<Need> {
        let timeout = self.idle_timeout();
        if let Some(reason) = self.needed_now() {
            return Some(Need {
                reason,
                lasts: timeout.max(BUSY_RECHECK_MIN),
            });
        }
        let dependent = self.dependents.called.as_ref();
        let dependent = dependent
            .map(|(age, function)| (Some(*age), Reason::DependentCalled(function.clone())));
        let uses = self
            .uses()
            .chain(dependent)
            .filter_map(|(age, reason)| Some((age?, reason)));
        if let Some((age, reason)) = uses
            .filter(|(age, _)| *age < timeout)
            .min_by_key(|(age, _)| *age)
        {
            return Some(Need {
                reason,
                lasts: timeout - age,
            });
        }
        match self.expected {
            Some(ExpectedCall::Now(lasts)) => Some(Need {
                reason: Reason::ExpectedCall,
                lasts,
            }),
            Some(ExpectedCall::In(_)) | None => self.pending_wake.map(|lasts| Need {
                reason: Reason::RecentStart,
                lasts,
            }),
        }
    }

    fn needed_now(&self) -> Option<Reason> {
        if self.waiting > 0 {
            return Some(Reason::WaitingRequests);
        }
        if self.in_flight > 0 {
            return Some(Reason::Busy);
        }
        if self.is_connected {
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
        let is_awaited = || self.unused_for() < self.idle_timeout().saturating_add(REPORT_GRACE);
        let can =
            |pods: &FrozenPods| pods.obstacle.is_none() && (pods.unreported == 0 || is_awaited());
        self.frozen.as_ref().is_some_and(can)
    }

    /// Returns the time since the function or a dependent was last used.
    pub(crate) fn unused_for(&self) -> Duration {
        let uses = self
            .uses()
            .filter_map(|(age, _)| age)
            .chain(self.dependents.called.as_ref().map(|(age, _)| *age));
        uses.min().unwrap_or(self.since_seen)
    }

    /// Keeps as many replicas of an unneeded function as a call would start, if they can be frozen.
    fn frozen_replicas(&self, floor: u32) -> Option<(u32, Reason, Option<Duration>)> {
        let freeze_for = self.spec.freeze_for?;
        if !self.can_freeze()
            || self.replicas_when_unneeded().1 != Reason::Idle
            || self.replicas_requested == 0
        {
            return None;
        }
        let left = self
            .idle_timeout()
            .saturating_add(freeze_for)
            .checked_sub(self.unused_for());
        let left = left.filter(|left| !left.is_zero())?;
        Some((
            self.replicas_requested.min(floor),
            Reason::Frozen,
            Some(left),
        ))
    }

    /// Replicas of a function that is not needed, why, and for how long.
    fn replicas_when_unneeded(&self) -> (u32, Reason, Option<Duration>) {
        let min = self.replicas_min();
        let found = self
            .idle_timeout()
            .checked_sub(self.since_seen)
            .filter(|left| !left.is_zero());
        match (found, self.grace) {
            (Some(left), _) if self.since_call.is_none() && self.replicas_requested > min => {
                (self.replicas_requested, Reason::FoundRunning, Some(left))
            }
            (_, Some(grace)) if self.replicas_requested > min => (
                self.replicas_requested,
                Reason::RecentStart,
                Some(grace.left),
            ),
            _ if min > 0 && self.replicas_requested <= min => (min, Reason::ReplicasMin, None),
            _ => (min, Reason::Idle, None),
        }
    }
}

#[cfg(test)]
mod tests;
