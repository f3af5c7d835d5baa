//! Follows the changes of a function's replica count, to protect starts and to detect other
//! writers. Pure.
//!
//! A start, or a scale-up by another client, begins a grace period: the inactivity timeout, counted
//! from readiness. A client that keeps reverting the gateway's changes is a conflict, in which the
//! gateway backs off.
//!
//! Every gateway recognizes a client by its field manager. Kubernetes does not always record one
//! for the scale subresource; then only the leader can tell, from its own decisions.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::autoscaler::Autoscaler;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::Function;

use crate::decide::{Decision, GracePeriod, Reason, ReplicaConflict};
use crate::depends::BlockerKind;

/// Maximum wait for readiness, or for dependencies: the default progress deadline of a Deployment.
const START_MAX: Duration = Duration::from_secs(600);

/// Number of reverts that make a conflict. One or two may be manual changes or upgrades.
const REVERTS_MIN: u32 = 3;

/// Time after which reverts are forgotten. It exceeds the usual sync intervals of GitOps
/// controllers.
const REVERT_TTL: Duration = Duration::from_secs(15 * 60);

/// Minimum interval between contested scale-ups. It is short, because requests may be waiting.
const SCALE_UP_BACKOFF: Duration = Duration::from_secs(30);

/// Minimum interval between contested scale-downs.
const SCALE_DOWN_BACKOFF: Duration = Duration::from_secs(600);

/// The recent changes of one function's replica count.
#[derive(Default)]
pub(crate) struct ReplicaChanges {
    intent: Intent,
    start: Option<Start>,
    /// End of the wait of a wake whose dependencies are not ready.
    wake_until: Option<Tick>,
    /// Time of the last change and whether it added replicas, if a gateway made it.
    by_gateway: Option<(Tick, bool)>,
    reverts: Option<Reverts>,
}

/// A summary of this gateway's decisions since the last change.
#[derive(Default)]
struct Intent {
    leads: bool,
    up: bool,
    down: bool,
    /// The function was in use, as opposed to started by a minimum or by triggers.
    was_needed: bool,
}

#[derive(Clone, Copy)]
struct Start {
    /// Time of readiness or failure; until then, the deadline for it.
    ends: Tick,
    /// Replicas that another client asked for; zero if a gateway did.
    replicas: u32,
}

/// The number of reverts, and details of the last one.
struct Reverts {
    count: u32,
    at: Tick,
    /// Time of the gateway's change that was reverted.
    reverted: Tick,
    is_up: bool,
    replicas: u32,
    manager: Option<Arc<str>>,
    /// It may be a wake by a peer whose call this gateway has not learned of yet.
    may_be_wake: bool,
}

impl ReplicaChanges {
    /// Starts to follow a function, which may be in the middle of a start.
    pub(crate) fn new(function: &Function, now: Tick) -> Self {
        let is_starting = function.replicas_requested > 0 && function.replicas_ready() == 0;
        Self {
            start: is_starting.then_some(Start {
                ends: now + START_MAX,
                replicas: 0,
            }),
            ..Self::default()
        }
    }

    /// Records that the requested replicas are no longer `from`. `manager` names the writer if it
    /// is another client.
    pub(crate) fn scaled(
        &mut self,
        from: u32,
        function: &Function,
        manager: Option<Arc<str>>,
        now: Tick,
    ) {
        let (to, intent) = (
            function.replicas_requested,
            std::mem::take(&mut self.intent),
        );
        let is_up = to > from;
        let was_intended = if is_up { intent.up } else { intent.down };
        let decides = |autoscaler: &Autoscaler| autoscaler.decides_zero() || from.min(to) > 0;
        let is_foreign = (manager.is_some() || (intent.leads && !was_intended))
            && !function.autoscaler.as_deref().is_some_and(decides);
        let is_wake = from == 0 && (intent.was_needed || !was_intended);
        self.wake_until = None;
        if is_wake || (is_up && is_foreign) {
            self.start = Some(Start {
                ends: now + START_MAX,
                replicas: if is_foreign { to } else { 0 },
            });
        } else if to == 0 {
            self.start = None;
        }
        let former = std::mem::replace(&mut self.by_gateway, (!is_foreign).then_some((now, is_up)));
        if let Some(reverts) = &mut self.reverts {
            reverts.may_be_wake = false;
        }
        if let Some((reverted, was_up)) = former
            && is_foreign
            && was_up != is_up
            && reverted.until(now) < REVERT_TTL
        {
            let count = self
                .reverts
                .as_ref()
                .map_or(1, |reverts| reverts.count.saturating_add(1));
            let may_be_wake = from == 0 && manager.is_none();
            self.reverts = Some(Reverts {
                count,
                at: now,
                reverted,
                is_up,
                replicas: to,
                manager,
                may_be_wake,
            });
        }
    }

    /// Ends a start once its replicas are ready or one has failed.
    pub(crate) fn follow_pods(&mut self, function: &Function, now: Tick) {
        let Some(start) = &mut self.start else { return };
        let awaited = start
            .replicas
            .max(function.spec.replicas_to_be_ready())
            .min(function.replicas_requested);
        let has_failed = function
            .pods
            .iter()
            .any(|pod| matches!(pod.state, PodState::Failed(_)));
        if has_failed || function.replicas_ready() >= awaited {
            start.ends = start.ends.min(now);
        }
    }

    /// Records the age of the last use. A use after a scale-down explains the start that followed
    /// it.
    pub(crate) fn used(&mut self, age: Duration, now: Tick) {
        if let Some(reverts) = &mut self.reverts
            && reverts.may_be_wake
            && age <= reverts.reverted.until(now)
        {
            self.by_gateway = Some((reverts.at, true));
            self.reverts = None;
        }
    }

    /// Records a decision for a function with `requested` replicas, and adds the conflict to it if
    /// there is one.
    pub(crate) fn decided(
        &mut self,
        requested: u32,
        decision: &mut Decision,
        leads: bool,
        now: Tick,
    ) {
        let (up, down) = (decision.replicas > requested, decision.replicas < requested);
        let is_needed = decision.needed_for.is_some();
        self.intent.leads = leads;
        self.intent.up |= up;
        self.intent.down |= down;
        self.intent.was_needed |= up && is_needed;
        let is_blocked = matches!(&decision.reason, Reason::BlockedByDependency(by) if by.kind != BlockerKind::Unknown);
        if is_blocked && is_needed && requested == 0 && self.pending_wake(now).is_none() {
            self.wake_until = Some(now + START_MAX);
        }
        let Some(reverts) = &self.reverts else { return };
        // After a scale-up, the next round begins only when its grace period has ended.
        let grace = if reverts.is_up {
            decision.idle_timeout
        } else {
            Duration::ZERO
        };
        let Some(expires_in) = time_left(reverts.at + grace + REVERT_TTL, now) else {
            self.reverts = None;
            return;
        };
        decision.next = Some(
            decision
                .next
                .map_or(expires_in, |next| next.min(expires_in)),
        );
        let (undoes, interval) = if reverts.is_up {
            (down, SCALE_DOWN_BACKOFF)
        } else {
            (up, SCALE_UP_BACKOFF)
        };
        decision.conflict = (reverts.count >= REVERTS_MIN).then(|| ReplicaConflict {
            manager: reverts.manager.clone(),
            replicas: reverts.replicas,
            backoff: time_left(reverts.reverted + interval, now).filter(|_| undoes),
        });
    }

    /// Returns the time until the deadline of a start that is in progress.
    pub(crate) fn starting(&self, now: Tick) -> Option<Duration> {
        time_left(self.start?.ends, now)
    }

    /// Returns the current grace period of a function with this inactivity timeout.
    pub(crate) fn grace(&self, idle_timeout: Duration, now: Tick) -> Option<GracePeriod> {
        let Start { ends, replicas } = self.start?;
        Some(GracePeriod {
            left: time_left(ends + idle_timeout, now)?,
            replicas,
        })
    }

    /// Returns the time for which a wake keeps waiting for the function's dependencies.
    pub(crate) fn pending_wake(&self, now: Tick) -> Option<Duration> {
        time_left(self.wake_until?, now)
    }
}

fn time_left(until: Tick, now: Tick) -> Option<Duration> {
    (now < until).then(|| now.until(until))
}
