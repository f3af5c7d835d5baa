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

use slimfaas_model::plan::ScaleToZero;
use slimfaas_model::scaling::workload::{GitOpsTool, Rollout};
use slimfaas_platform::clock::Tick;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::Function;

use crate::decide::{Decision, GracePeriod, Reason, ReplicaConflict};
use crate::depends::BlockerKind;

/// Maximum wait of a wake for dependencies, for the old pods, or for its turn.
const WAKE_WAIT_MAX: Duration = Duration::from_secs(600);

/// Number of reverts that make a conflict. One or two may be manual changes or upgrades.
const REVERTS_MIN: u32 = 3;

/// Time after which reverts are forgotten. It exceeds the usual sync intervals of GitOps
/// controllers.
const REVERT_TTL: Duration = Duration::from_secs(15 * 60);

/// Time within which Argo CD heals a stop. A later start is the sync of a commit.
const SELF_HEAL_MAX: Duration = Duration::from_secs(30);

/// Minimum interval between contested scale-ups. It is short, because requests may be waiting.
const SCALE_UP_BACKOFF: Duration = Duration::from_secs(30);

/// Minimum interval between contested scale-downs.
const SCALE_DOWN_BACKOFF: Duration = Duration::from_secs(600);

/// The role of this gateway at the time of a decision.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ScalerRole {
    Leader,
    #[default]
    Follower,
}

/// The recent changes of one function's replica count.
#[derive(Default)]
pub(crate) struct ReplicaChanges {
    intent: Intent,
    start: Option<Start>,
    /// Time at which this gateway last saw a start begin.
    started_at: Option<Tick>,
    /// End of the wait of a wake whose dependencies are not ready.
    wake_deadline: Option<Tick>,
    /// The last change, if a gateway made it.
    by_gateway: Option<GatewayChange>,
    reverts: Option<Reverts>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

impl Direction {
    fn of(from: u32, to: u32) -> Self {
        if to > from { Self::Up } else { Self::Down }
    }
}

#[derive(Clone, Copy)]
struct GatewayChange {
    at: Tick,
    direction: Direction,
}

/// A summary of this gateway's decisions since the last change.
#[derive(Default)]
struct Intent {
    role: ScalerRole,
    up: bool,
    down: bool,
    /// The function was in use, as opposed to started by a minimum or by triggers.
    was_needed: bool,
}

impl Intent {
    /// Returns whether this gateway has decided to scale in `direction`.
    fn includes(&self, direction: Direction) -> bool {
        match direction {
            Direction::Up => self.up,
            Direction::Down => self.down,
        }
    }

    /// Returns whether this gateway is the leader and has not decided to scale in `direction`. This
    /// reveals another writer even if Kubernetes records no field manager.
    fn rules_out(&self, direction: Direction) -> bool {
        self.role == ScalerRole::Leader && !self.includes(direction)
    }
}

#[derive(Clone, Copy)]
struct Start {
    /// Time of readiness or failure; until then, the deadline for it.
    ends: Tick,
    /// Replicas that another client asked for; zero if a gateway did.
    replicas: u32,
}

impl Start {
    fn by_gateway(function: &Function, now: Tick) -> Self {
        Self::begin(function, 0, now)
    }

    fn begin(function: &Function, replicas: u32, now: Tick) -> Self {
        Self {
            ends: now + function.workload.progress_deadline(),
            replicas,
        }
    }
}

/// The number of reverts, and details of the last one.
struct Reverts {
    count: u32,
    at: Tick,
    /// Time of the gateway's change that was reverted.
    reverted: Tick,
    direction: Direction,
    replicas: u32,
    manager: Option<Arc<str>>,
    /// It is a start that a use would explain: a wake by a peer, or a release that is then tried.
    may_be_wake: bool,
}

impl ReplicaChanges {
    /// Starts to follow a function, which may be in the middle of a start.
    pub(crate) fn new(function: &Function, now: Tick) -> Self {
        let mut changes = Self::default();
        if function.replicas_requested > 0 && function.replicas_ready() == 0 {
            changes.start = Some(Start::by_gateway(function, now));

            // The gateway that began this start may have failed before it started the whole group.
            // A member that never sleeps is no sign of a wake: it may be unready because others do.
            let never_sleeps = function.spec.replicas_min > 0
                || function.workload.rollout == Rollout::Failed
                || matches!(
                    function.plan.sleep.scale_to_zero,
                    ScaleToZero::Harmful | ScaleToZero::WhenForced
                );
            if function.replicas_routable() == 0 && !has_failed_pod(function) && !never_sleeps {
                changes.started_at = Some(now);
            }
        }
        changes
    }

    /// Records a change of the requested replicas, and whether a gateway or a foreign client made
    /// it. `foreign_manager` names the writer if Kubernetes reports another client.
    pub(crate) fn record_scaling(
        &mut self,
        old_replicas: u32,
        function: &Function,
        foreign_manager: Option<Arc<str>>,
        now: Tick,
    ) {
        let new_replicas = function.replicas_requested;
        let direction = Direction::of(old_replicas, new_replicas);

        // The intent covers the decisions since the previous change, so this change resets it.
        let intent = std::mem::take(&mut self.intent);
        let is_other_writer = foreign_manager.is_some() || intent.rules_out(direction);
        // Changes by the function's autoscaler are expected.
        let is_foreign = is_other_writer && !is_autoscaled(function, old_replicas);

        // The orchestrator has taken back a start that came before the old pods were gone.
        let is_starting = self.start.is_some_and(|start| now < start.ends);
        let awaits_old_pods = function.workload.awaits_stop && function.workload.sleep.is_some();
        if is_starting && awaits_old_pods && intent.rules_out(direction) {
            self.wake_deadline = Some(now + WAKE_WAIT_MAX);
            self.start = None;
            return;
        }

        // Any other change ends the wait of a wake for its dependencies.
        self.wake_deadline = None;

        // Wakes and foreign scale-ups begin a grace period. A start that this gateway did not
        // intend is a wake by a peer.
        let is_wake = old_replicas == 0 && (intent.was_needed || !intent.includes(direction));
        if is_foreign && direction == Direction::Up {
            self.start = Some(Start::begin(function, new_replicas, now));
            self.started_at = Some(now);
        } else if is_wake {
            self.start = Some(Start::by_gateway(function, now));
            self.started_at = Some(now);
        } else if new_replicas == 0 {
            self.start = None;
            self.started_at = None;
        }

        // `record_use` may reclassify a revert as a wake only if it is the latest change.
        if let Some(reverts) = &mut self.reverts {
            reverts.may_be_wake = false;
        }

        if is_foreign {
            self.record_foreign_change(old_replicas, function, foreign_manager, now);
        } else {
            self.by_gateway = Some(GatewayChange { at: now, direction });
        }
    }

    /// Counts a change by another client as a revert if it undoes a recent one of a gateway.
    fn record_foreign_change(
        &mut self,
        from: u32,
        function: &Function,
        manager: Option<Arc<str>>,
        now: Tick,
    ) {
        let Some(previous) = self.by_gateway.take() else {
            return;
        };

        let window = match function.workload.gitops {
            Some(GitOpsTool::ArgoCd) if from == 0 => SELF_HEAL_MAX,
            _ => REVERT_TTL,
        };
        let to = function.replicas_requested;
        let direction = Direction::of(from, to);
        if direction == previous.direction || previous.at.until(now) >= window {
            return;
        }

        let count = self.reverts.as_ref().map_or(0, |reverts| reverts.count);
        self.reverts = Some(Reverts {
            count: count.saturating_add(1),
            at: now,
            reverted: previous.at,
            direction,
            replicas: to,
            may_be_wake: from == 0,
            manager,
        });
    }

    /// Ends a start once its replicas are ready or one has failed.
    pub(crate) fn record_pods(&mut self, function: &Function, now: Tick) {
        let Some(start) = &mut self.start else { return };

        let requested = function.replicas_requested;
        let awaited = if function.spec.restores_replicas() {
            requested
        } else {
            start
                .replicas
                .max(function.spec.replicas_to_be_ready())
                .min(requested)
        };
        // The start outlasts the gateway's probes, since a closing follows only the pods that
        // Kubernetes has added to their Services.
        if has_failed_pod(function) || function.replicas_started() >= awaited {
            start.ends = start.ends.min(now);
        }
    }

    /// Records the age of the last use. A use after a scale-down explains the start that followed
    /// it.
    pub(crate) fn record_use(&mut self, age: Duration, now: Tick) {
        if let Some(reverts) = &mut self.reverts
            && reverts.may_be_wake
            && age <= reverts.reverted.until(now)
        {
            self.by_gateway = Some(GatewayChange {
                at: reverts.at,
                direction: Direction::Up,
            });
            self.reverts = None;
        }
    }

    /// Records a decision for a function with `current_replicas`. The intent accumulates until
    /// the replica count changes, to tell whether a gateway or another client has changed it.
    pub(crate) fn record_decision(
        &mut self,
        current_replicas: u32,
        decision: &Decision,
        role: ScalerRole,
        now: Tick,
    ) {
        self.intent.role = role;
        if decision.replicas > current_replicas {
            self.intent.up = true;
            self.intent.was_needed |= decision.is_needed;
        } else if decision.replicas < current_replicas {
            self.intent.down = true;
        }

        // A member waits only once in each wake of its group. The wait keeps the group needed, so
        // two blocked members would otherwise renew each other's for ever.
        let has_expired = self.pending_wake(now).is_none();
        if has_expired && (decision.group.is_none() || !decision.is_needed) {
            self.wake_deadline = None;
        }

        // A wake outlasts the inactivity timeout while it waits for a dependency that exists,
        // for the old pods, or for its turn.
        let blocker = decision.reason.blocker();
        let awaits_dependency = blocker.is_some_and(|blocker| blocker.kind != BlockerKind::Unknown);
        let is_wake = decision.is_needed && current_replicas == 0;
        let is_postponed = awaits_dependency
            || matches!(
                decision.reason,
                Reason::StartsAfterStop | Reason::AwaitsTurn
            );
        if is_wake && is_postponed && self.wake_deadline.is_none() {
            self.wake_deadline = Some(now + WAKE_WAIT_MAX);
        }
    }

    /// Adds the conflict to a decision if there is one, and forgets reverts that have expired.
    pub(crate) fn add_conflict(&mut self, requested: u32, decision: &mut Decision, now: Tick) {
        let Some(reverts) = &self.reverts else { return };

        // After a scale-up, the next round begins only when its grace period has ended.
        let grace = match reverts.direction {
            Direction::Up => decision.idle_timeout,
            Direction::Down => Duration::ZERO,
        };
        let Some(expires_in) = time_left(reverts.at + grace + REVERT_TTL, now) else {
            self.reverts = None;
            return;
        };
        decision.recheck_within(Some(expires_in));

        if reverts.count >= REVERTS_MIN {
            decision.conflict = Some(ReplicaConflict {
                manager: reverts.manager.clone(),
                replicas: reverts.replicas,
                backoff: reverts.backoff(requested, decision.replicas, now),
            });
        }
    }

    /// Returns the time since the last wake, or scale-up by another client.
    pub(crate) fn since_start(&self, now: Tick) -> Option<Duration> {
        self.started_at.map(|at| at.until(now))
    }

    /// Ends the grace period early.
    pub(crate) fn end_grace(&mut self) {
        self.start = None;
        self.wake_deadline = None;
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
        time_left(self.wake_deadline?, now)
    }
}

impl Reverts {
    /// Returns the wait before a change, if it would undo the last revert.
    fn backoff(&self, from: u32, to: u32, now: Tick) -> Option<Duration> {
        let interval = match self.direction {
            Direction::Up if to < from => SCALE_DOWN_BACKOFF,
            Direction::Down if to > from => SCALE_UP_BACKOFF,
            _ => return None,
        };
        time_left(self.reverted + interval, now)
    }
}

/// Returns whether the function's autoscaler is responsible for the change `from` other replicas.
fn is_autoscaled(function: &Function, from: u32) -> bool {
    let Some(autoscaler) = &function.autoscaler else {
        return false;
    };
    let involves_zero = from == 0 || function.replicas_requested == 0;
    !involves_zero || autoscaler.decides_zero()
}

fn has_failed_pod(function: &Function) -> bool {
    function
        .pods
        .iter()
        .any(|pod| matches!(pod.state, PodState::Failed(_)))
}

fn time_left(until: Tick, now: Tick) -> Option<Duration> {
    if until <= now {
        return None;
    }
    Some(now.until(until))
}
