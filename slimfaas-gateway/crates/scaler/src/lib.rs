//! Decides how many replicas each function needs, and scales it.
//!
//! The worker sleeps until a decision may have changed: the registry changes, a call needs a
//! function that sleeps, or a deadline passes. There is no period, and a pass costs time in
//! proportion to the functions concerned.
//!
//! Start with [`decide`], the rule for one function. Its inputs come from `depends`, `schedule`,
//! `forecast`, `changes`, [`demand`] (fed by `tracker`) and [`triggers`] (fed by [`scraper`]).
//! `plan` selects the functions to decide for, [`Scaler`] acts on the decisions within its
//! [`Authority`], and [`explain`] describes them to operators.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod authority;
mod changes;
pub mod decide;
pub mod demand;
mod depends;
pub mod explain;
mod forecast;
mod plan;
mod schedule;
pub mod scraper;
mod tracker;
pub mod triggers;

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use authority::Authority;
use chrono::{DateTime, Utc};
use parking_lot::Mutex;
pub use plan::dependency_problems;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::{Orchestrator, ScaleError, Scaling};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::Registry;
pub use slimfaas_registry::decision::BlockerKind;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use tokio::sync::Notify;
use tokio::task::{self, JoinError, JoinSet};
use tracing::{debug, error, info, warn};

use crate::decide::{Decision, Reason};
use crate::depends::Blocker;
use crate::plan::{Moment, ScalePlan};

/// Retry interval after a refused scaling; doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Minimum interval between two passes when the first had nothing to do, so that a burst of calls
/// costs one pass. The first call after a quiet millisecond never waits.
const PASS_SPACING: Duration = Duration::from_millis(1);

/// Time for the cluster to report a dependency before its absence is logged as a warning.
const UNKNOWN_GRACE: Duration = Duration::from_secs(5);

/// Receives what the scaler does; called on its thread, so it must be quick.
pub trait ScaleObserver: Send + Sync + 'static {
    /// Reports that the cluster has accepted a new replica count.
    fn decided(&self, function: &FunctionId, from: u32, to: u32, reason: &Reason);

    /// Reports that the cluster refused to scale; the scaler retries later.
    fn refused(&self, _function: &FunctionId, _error: &ScaleError) {}

    /// Reports the number of functions that a pass decided for, and its duration.
    fn passed(&self, _functions: usize, _took: Duration) {}

    /// Reports the decisions of each pass, even on gateways that do not scale. `leads` is true if
    /// this one does.
    fn explained(&self, _decisions: &[(Arc<Function>, Decision)], _leads: bool) {}
}

/// Notifies the scaler that functions are needed. Cheap to clone and to call.
#[derive(Clone, Default)]
pub struct WakeHandle(Arc<WakeInbox>);

#[derive(Default)]
struct WakeInbox {
    notify: Notify,
    /// Called functions, deduplicated by their `ScalerSignal`.
    called: Mutex<Vec<FunctionId>>,
    dependencies_changed: AtomicBool,
}

impl Wake for WakeHandle {
    fn called(&self, function: &Function, at: Tick) {
        function.live.calls.note_call(at);
        // The scaler awaits calls that wake something: this function, a dependency, or one that
        // wakes with any.
        if function.live.calls.scaler.take_call_awaited() {
            self.notify(function);
        }
    }

    fn wake(&self, function: &Function, at: Tick) {
        function.live.calls.note_call(at);
        self.notify(function);
    }
}

impl WakeHandle {
    /// Has the scaler check functions again that wait for a dependency.
    pub fn dependencies_changed(&self) {
        self.0.dependencies_changed.store(true, Ordering::SeqCst);
        self.0.notify.notify_one();
    }

    /// Has the scaler decide for the function, whose counters have changed.
    pub fn notify(&self, function: &Function) {
        // The scaler clears the flag before it reads the counters, so it sees this call either way.
        if function.live.calls.scaler.announce() {
            self.0.called.lock().push(function.id.clone());
            self.0.notify.notify_one();
        }
    }
}

/// The worker that scales all functions.
pub struct Scaler {
    registry: Arc<Registry>,
    /// Registry generation last applied to the plan.
    generation: u64,
    cluster: Arc<dyn Orchestrator>,
    observer: Arc<dyn ScaleObserver>,
    wake: WakeHandle,
    authority: Authority,
    wall_clock: Box<dyn Fn() -> DateTime<Utc> + Send + Sync>,
    plan: ScalePlan,
    attempts: BTreeMap<FunctionId, ScaleAttempt>,
    blocked: BTreeMap<FunctionId, Blocked>,
}

/// A scale request to the cluster.
struct ScaleAttempt {
    to: u32,
    state: AttemptState,
}

enum AttemptState {
    /// The request is in flight, after this many refusals.
    Running(task::Id, u32),
    /// The request was refused this many times in a row, and is not retried before the instant.
    Refused(u32, Instant),
    /// The request was accepted, and is not repeated before the instant, whatever the registry
    /// shows.
    Accepted(Instant),
}

struct Blocked {
    by: Blocker,
    since: Instant,
    warned: bool,
}

/// The action that follows from a decision.
enum ScaleStep {
    /// No request is sent; the function is checked again at the instant, if there is one.
    Wait(Option<Instant>),
    Start {
        failures: u32,
    },
}

/// The result of a scale request.
struct Scaled {
    function: FunctionId,
    from: u32,
    to: u32,
    reason: Reason,
    result: Result<(), ScaleError>,
}

impl Scaler {
    /// Creates the worker. With `awake_when_never_called`, a function counts as called when it is
    /// first seen.
    pub fn new(
        registry: Arc<Registry>,
        cluster: Arc<dyn Orchestrator>,
        observer: Arc<dyn ScaleObserver>,
        authority: Authority,
        wake: WakeHandle,
        awake_when_never_called: bool,
    ) -> Self {
        Self {
            registry,
            generation: 0,
            cluster,
            observer,
            wake,
            authority,
            wall_clock: Box::new(clock::utc),
            plan: ScalePlan::new(awake_when_never_called),
            attempts: BTreeMap::new(),
            blocked: BTreeMap::new(),
        }
    }

    /// Returns the handle that notifies this scaler of calls.
    pub fn wake_handle(&self) -> WakeHandle {
        self.wake.clone()
    }

    /// Scales until `stop` resolves; requests that the cluster has not answered by then are
    /// dropped.
    pub async fn run(mut self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let mut changes = self.registry.changes();
        let wake = self.wake.clone();
        let mut authority = self.authority.clone();
        let mut scaling: JoinSet<Scaled> = JoinSet::new();
        loop {
            // Before the registry is read, so that a change in between causes one more pass.
            changes.mark_unchanged();
            let began = clock::now();
            let started = self.pass(&mut scaling);
            // In this order: stopping first; then what frees a function before what asks for one.
            tokio::select! {
                biased;
                () = &mut stop => return,
                Some(scaled) = scaling.join_next_with_id(), if !scaling.is_empty() => {
                    if self.settle(scaled).is_break() {
                        info!("this cluster does not scale; functions keep their replicas");
                        return stop.await;
                    }
                    continue;
                }
                _ = changes.changed() => {}
                () = wake.0.notify.notified() => {}
                () = authority.changed() => self.plan.recheck_all(),
                () = clock::until(self.plan.next_deadline()) => continue,
            }
            if started == 0 && clock::now() < began + PASS_SPACING {
                tokio::time::sleep_until(began + PASS_SPACING).await;
            }
        }
    }

    /// Decides for every function whose decision may have changed, and starts the scale requests
    /// that follow; returns their number.
    fn pass(&mut self, scaling: &mut JoinSet<Scaled>) -> usize {
        let mut started = 0;
        loop {
            let now = clock::now();
            self.follow_table(Tick::of(now));
            self.take_calls();
            let mut decisions = self.plan.decide(
                Moment {
                    at: now,
                    utc: (self.wall_clock)(),
                },
                &*self.cluster,
            );
            for (function, decision) in &mut decisions {
                self.plan
                    .decided(function, decision, self.authority.leads(), Tick::of(now));
                let is_blocked = matches!(decision.reason, Reason::BlockedByDependency(_));
                function
                    .live
                    .start
                    .set_blocked(is_blocked || decision.holds_requests, now);
                self.registry
                    .hold_requests(&function.id, decision.holds_requests);
                function.live.publish_decision(decision.clone());
                let next = decision.next.and_then(|after| now.checked_add(after));
                self.log_blocked(&function.id, decision, now);
                let retry = match self.next_step(
                    &function.id,
                    function.replicas_requested,
                    decision,
                    now,
                ) {
                    ScaleStep::Wait(until) => until,
                    ScaleStep::Start { failures } => {
                        self.start(function, decision, failures, scaling);
                        started += 1;
                        None
                    }
                };
                self.plan
                    .set_deadline(&function.id, [next, retry].into_iter().flatten().min());
            }
            self.observer.explained(&decisions, self.authority.leads());
            self.observer
                .passed(decisions.len(), clock::now().duration_since(now));
            if !self.plan.await_calls(&decisions) {
                return started;
            }
        }
    }

    fn follow_table(&mut self, now: Tick) {
        let changed = self.registry.changed_since(&mut self.generation);
        let view = self.registry.view();
        let changed = changed.unwrap_or_else(|| {
            let present = view.iter().map(|function| function.id.clone());
            present.chain(self.plan.ids().cloned()).collect()
        });
        let mut new_dependencies = Vec::new();
        for id in changed {
            match view.function(&id) {
                Some(function) => {
                    if self.plan.put(function, now, &*self.cluster) {
                        new_dependencies.push(id);
                    }
                }
                None => {
                    self.plan.remove(&id);
                    self.blocked.remove(&id);
                    if self
                        .attempts
                        .get(&id)
                        .is_some_and(|attempt| !attempt.is_running())
                    {
                        self.attempts.remove(&id);
                    }
                }
            }
        }
        for cycle in self.plan.cycles(new_dependencies.iter()) {
            warn!("found a dependency {cycle}");
        }
    }

    fn take_calls(&mut self) {
        if self
            .wake
            .0
            .dependencies_changed
            .swap(false, Ordering::SeqCst)
        {
            self.blocked.keys().for_each(|id| self.plan.recheck(id));
            self.plan.recheck_frozen();
        }
        let called = std::mem::take(&mut *self.wake.0.called.lock());
        let view = self.registry.view();
        for function in called.iter().filter_map(|id| view.function(id)) {
            function.live.calls.scaler.acknowledge();
            self.plan.called(&function.id);
        }
    }

    fn next_step(
        &mut self,
        function: &FunctionId,
        from: u32,
        decision: &Decision,
        now: Instant,
    ) -> ScaleStep {
        let attempt = self.attempts.get(function);
        if decision.replicas == from {
            // A refused request is no longer wanted, so it must not delay the next one.
            if attempt.is_some_and(|attempt| attempt.is_over(now)) {
                self.attempts.remove(function);
            }
            return ScaleStep::Wait(None);
        }
        if !self.authority.allows(from, decision) {
            return ScaleStep::Wait(None);
        }
        if let Some(backoff) = decision
            .conflict
            .as_ref()
            .and_then(|conflict| conflict.backoff)
        {
            return ScaleStep::Wait(Some(now + backoff));
        }
        match attempt.map(|attempt| (&attempt.state, attempt.to)) {
            Some((AttemptState::Running(..), _)) => ScaleStep::Wait(None),
            Some((AttemptState::Refused(_, until), _)) if now < *until => {
                ScaleStep::Wait(Some(*until))
            }
            Some((AttemptState::Accepted(until), to))
                if to == decision.replicas && now < *until =>
            {
                ScaleStep::Wait(Some(*until))
            }
            Some((AttemptState::Refused(failures, _), _)) => ScaleStep::Start {
                failures: *failures,
            },
            Some((AttemptState::Accepted(_), _)) | None => ScaleStep::Start { failures: 0 },
        }
    }

    fn start(
        &mut self,
        function: &Function,
        decision: &Decision,
        failures: u32,
        scaling: &mut JoinSet<Scaled>,
    ) {
        let (from, to, reason) = (
            function.replicas_requested,
            decision.replicas,
            decision.reason.clone(),
        );
        let because = explain::because(&reason, &function.spec);
        let function = &function.id;
        debug!(%function, from, to, %reason, "scaling");
        let cluster = Arc::clone(&self.cluster);
        let asked = Scaling {
            function: function.clone(),
            from,
            to,
            reason: because,
        };
        let task = scaling.spawn(async move {
            let result = cluster.scale(&asked).await;
            Scaled {
                function: asked.function,
                from,
                to,
                reason,
                result,
            }
        });
        self.attempts.insert(
            function.clone(),
            ScaleAttempt {
                to,
                state: AttemptState::Running(task.id(), failures),
            },
        );
    }

    /// Records the end of a scale request. Break: the cluster never scales.
    fn settle(&mut self, ended: Result<(task::Id, Scaled), JoinError>) -> ControlFlow<()> {
        let scaled = match ended {
            Ok((_, scaled)) => scaled,
            Err(panicked) => {
                self.settle_panicked(&panicked);
                return ControlFlow::Continue(());
            }
        };
        let Scaled {
            function,
            from,
            to,
            reason,
            result,
        } = scaled;
        self.plan.recheck(&function);
        match result {
            Ok(()) => {
                info!(%function, from, to, %reason, "scaled");
                self.observer.decided(&function, from, to, &reason);
                self.set_attempt(
                    &function,
                    to,
                    AttemptState::Accepted(clock::now() + BACKOFF_MIN),
                );
            }
            Err(refusal @ ScaleError::Unsupported) => {
                self.observer.refused(&function, &refusal);
                return ControlFlow::Break(());
            }
            Err(
                ScaleError::ReplicasChanged
                | ScaleError::NotLeader
                | ScaleError::FunctionRemoved
                | ScaleError::CalledMeanwhile
                | ScaleError::CannotSwitchServices,
            ) => {
                debug!(%function, from, to, "replicas were changed meanwhile; not scaled");
                // Repeated only if the registry does not show the change by then.
                self.set_attempt(
                    &function,
                    to,
                    AttemptState::Accepted(clock::now() + BACKOFF_MIN),
                );
            }
            Err(refusal) => {
                self.observer.refused(&function, &refusal);
                let retry_in = self.back_off(&function, to);
                warn!(
                    %function, from, to, %reason, error = %refusal, retry_in_secs = retry_in.as_secs(),
                    "failed to scale; check that the workload exists and that the gateway may change its scale"
                );
            }
        }
        ControlFlow::Continue(())
    }

    fn settle_panicked(&mut self, panicked: &JoinError) {
        let ran = |attempt: &ScaleAttempt| matches!(attempt.state, AttemptState::Running(id, _) if id == panicked.id());
        let found = self.attempts.iter().find(|(_, attempt)| ran(attempt));
        let Some((function, to)) = found.map(|(function, attempt)| (function.clone(), attempt.to))
        else {
            return;
        };
        self.plan.recheck(&function);
        let retry_in = self.back_off(&function, to);
        error!(%function, to, error = %panicked, retry_in_secs = retry_in.as_secs(), "scaling panicked; please report it");
    }

    fn back_off(&mut self, function: &FunctionId, to: u32) -> Duration {
        let failures = match self.attempts.get(function).map(|attempt| &attempt.state) {
            Some(AttemptState::Running(_, failures) | AttemptState::Refused(failures, _)) => {
                *failures
            }
            Some(AttemptState::Accepted(_)) | None => 0,
        };
        let wait = BACKOFF_MIN
            .saturating_mul(2_u32.saturating_pow(failures))
            .min(BACKOFF_MAX);
        self.set_attempt(
            function,
            to,
            AttemptState::Refused(failures.saturating_add(1), clock::now() + wait),
        );
        wait
    }

    fn set_attempt(&mut self, function: &FunctionId, to: u32, state: AttemptState) {
        if self.plan.contains(function) {
            self.attempts
                .insert(function.clone(), ScaleAttempt { to, state });
        } else {
            self.attempts.remove(function);
        }
    }

    /// Logs the beginning of a block, and a dependency that turns out not to exist.
    fn log_blocked(&mut self, function: &FunctionId, decision: &Decision, now: Instant) {
        let Reason::BlockedByDependency(by) = &decision.reason else {
            if !self.blocked.is_empty() {
                self.blocked.remove(function);
            }
            return;
        };
        match self.blocked.get_mut(function) {
            Some(blocked) if blocked.by == *by => {
                let overdue =
                    by.kind == BlockerKind::Unknown && now >= blocked.since + UNKNOWN_GRACE;
                if overdue && !blocked.warned {
                    blocked.warned = true;
                    warn!(%function, dependency = %by, "not started: it depends on a workload that does not exist; check the name");
                }
            }
            _ => {
                info!(%function, dependency = %by, "not started yet: waiting for a dependency to be ready");
                self.blocked.insert(
                    function.clone(),
                    Blocked {
                        by: by.clone(),
                        since: now,
                        warned: false,
                    },
                );
            }
        }
    }
}

impl ScaleAttempt {
    fn is_running(&self) -> bool {
        matches!(self.state, AttemptState::Running(..))
    }

    fn is_over(&self, now: Instant) -> bool {
        match self.state {
            AttemptState::Running(..) => false,
            AttemptState::Refused(..) => true,
            AttemptState::Accepted(until) => until <= now,
        }
    }
}

#[cfg(test)]
mod tests;
