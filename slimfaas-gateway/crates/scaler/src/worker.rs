//! The scaler's loop: it publishes each decision, and sends the scale request that follows.

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::{Orchestrator, ScaleError, Scaling};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use tokio::task::{JoinError, JoinSet};
use tracing::{debug, error, info, warn};

use crate::agenda::ScaleAgenda;
use crate::attempts::{ScaleAttempts, ScaleStep};
use crate::authority::Authority;
use crate::decide::{Decision, Reason};
use crate::depends::{Blocker, BlockerKind};
use crate::explain;
use crate::input::Moment;
use crate::wake::WakeHandle;

/// Minimum interval between two passes when the first had nothing to do, so that a burst of calls
/// costs one pass. The first call after a quiet millisecond never waits.
const PASS_SPACING: Duration = Duration::from_millis(1);

/// Time for the orchestrator to report a dependency before its absence is logged as a warning.
const UNKNOWN_GRACE: Duration = Duration::from_secs(5);

/// Receives what the scaler does; called on its thread, so it must be quick.
pub trait ScaleObserver: Send + Sync + 'static {
    /// Reports that the orchestrator has accepted a new replica count.
    fn decided(&self, function: &FunctionId, from: u32, to: u32, reason: &Reason);

    /// Reports that the orchestrator refused to scale; the scaler retries later.
    fn refused(&self, _function: &FunctionId, _error: &ScaleError) {}

    /// Reports the number of functions that a pass decided for, and its duration.
    fn passed(&self, _functions: usize, _took: Duration) {}

    /// Reports the decisions of each pass, even on gateways that do not scale. `leads` is true if
    /// this one does.
    fn explained(&self, _decisions: &[(Arc<Function>, Decision)], _leads: bool) {}
}

/// The worker that scales all functions.
pub struct Scaler {
    registry: Arc<Registry>,
    /// Registry generation last applied to the agenda.
    generation: u64,
    orchestrator: Arc<dyn Orchestrator>,
    observer: Arc<dyn ScaleObserver>,
    wake: WakeHandle,
    authority: Authority,
    wall_clock: Box<dyn Fn() -> DateTime<Utc> + Send + Sync>,
    agenda: ScaleAgenda,
    attempts: ScaleAttempts,
    requests: JoinSet<ScaleResult>,
    blocked: BTreeMap<FunctionId, BlockedStart>,
}

/// A start that waits for a dependency, as far as it was logged.
struct BlockedStart {
    blocker: Blocker,
    since: Instant,
    has_warned: bool,
}

/// The end of a scale request.
struct ScaleResult {
    scaling: Scaling,
    reason: Reason,
    result: Result<(), ScaleError>,
}

impl Scaler {
    /// Creates the worker. With `awake_when_never_called`, a function counts as called when it is
    /// first seen.
    pub fn new(
        registry: Arc<Registry>,
        orchestrator: Arc<dyn Orchestrator>,
        observer: Arc<dyn ScaleObserver>,
        authority: Authority,
        wake: WakeHandle,
        awake_when_never_called: bool,
    ) -> Self {
        Self {
            registry,
            generation: 0,
            orchestrator,
            observer,
            wake,
            authority,
            wall_clock: Box::new(clock::utc),
            agenda: ScaleAgenda::new(awake_when_never_called),
            attempts: ScaleAttempts::default(),
            requests: JoinSet::new(),
            blocked: BTreeMap::new(),
        }
    }

    /// Returns the handle that notifies this scaler of calls.
    pub fn wake_handle(&self) -> WakeHandle {
        self.wake.clone()
    }

    /// Scales until `stop` resolves; requests that the orchestrator has not answered by then are
    /// dropped.
    pub async fn run(mut self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let mut changes = self.registry.changes();

        loop {
            // Before the registry is read, so that a change in between causes one more pass.
            changes.mark_unchanged();
            let began = clock::now();
            let running_before = self.requests.len();
            self.pass();
            let was_idle = self.requests.len() == running_before;

            // A finished request may free a function, so it precedes the events that need one.
            tokio::select! {
                biased;
                () = &mut stop => return,
                Some(ended) = self.requests.join_next(), if !self.requests.is_empty() => {
                    if self.finish_request(ended).is_break() {
                        break;
                    }
                    continue;
                }
                _ = changes.changed() => {}
                () = self.wake.notified() => {}
                () = self.authority.changed() => self.agenda.recheck_all(),
                () = clock::until(self.agenda.next_deadline()) => continue,
            }

            if was_idle && clock::now() < began + PASS_SPACING {
                tokio::time::sleep_until(began + PASS_SPACING).await;
            }
        }

        info!("this cluster does not scale; functions keep their replicas");
        stop.await;
    }

    /// Decides for every function whose decision may have changed, and acts on the decisions.
    fn pass(&mut self) {
        loop {
            let now = clock::now();
            self.follow_registry(Tick::of(now));
            self.read_inbox();

            let moment = Moment {
                at: now,
                utc: (self.wall_clock)(),
            };
            let mut decisions = self.agenda.decide(moment, &*self.orchestrator);
            for (function, decision) in &mut decisions {
                let role = self.authority.role();
                self.agenda
                    .record_decision(function, decision, role, Tick::of(now));
                self.publish(function, decision, now);
                self.log_blocked(&function.id, decision, now);
                self.act(function, decision, now);
            }

            self.observer.explained(&decisions, self.authority.leads());
            let took = clock::now().duration_since(now);
            self.observer.passed(decisions.len(), took);

            let may_have_missed_call = self.agenda.await_calls(&decisions);
            if !may_have_missed_call {
                return;
            }
        }
    }

    /// Applies the registry's changes to the agenda, and logs new dependency cycles.
    fn follow_registry(&mut self, now: Tick) {
        let changed = self.registry.changed_since(&mut self.generation);
        let view = self.registry.view();
        let changed = changed.unwrap_or_else(|| {
            let present = view.iter().map(|function| function.id.clone());
            present.chain(self.agenda.ids().cloned()).collect()
        });

        let mut with_new_dependencies = Vec::new();
        for id in changed {
            let Some(function) = view.function(&id) else {
                self.agenda.remove(&id);
                self.blocked.remove(&id);
                self.attempts.forget(&id);
                continue;
            };
            let dependencies_changed = self.agenda.put(function, now, &*self.orchestrator);
            if dependencies_changed {
                with_new_dependencies.push(id);
            }
        }

        for cycle in self.agenda.cycles(with_new_dependencies.iter()) {
            warn!("found a dependency {cycle}");
        }
    }

    fn read_inbox(&mut self) {
        if self.wake.take_dependencies_changed() {
            for id in self.blocked.keys() {
                self.agenda.recheck(id);
            }
            self.agenda.recheck_frozen();
        }

        let called = self.wake.take_called();
        let view = self.registry.view();
        for function in called.iter().filter_map(|id| view.function(id)) {
            function.live.calls.scaler.acknowledge();
            self.agenda.called(&function.id);
        }
    }

    /// Makes a decision visible to requests and to other workers.
    fn publish(&self, function: &Function, decision: &Decision, now: Instant) {
        let waits_for_dependency = decision.holds_requests || decision.reason.blocker().is_some();
        function.live.start.set_blocked(waits_for_dependency, now);

        self.registry
            .hold_requests(&function.id, decision.holds_requests);
        function.live.publish_decision(decision.clone());
    }

    /// Sends the scale request that a decision calls for, and schedules the next decision.
    fn act(&mut self, function: &Function, decision: &Decision, now: Instant) {
        if decision.replicas == function.replicas_requested {
            self.attempts.record_satisfied(&function.id, now);
        }

        let retry_at = match self.next_step(function, decision, now) {
            ScaleStep::Wait => None,
            ScaleStep::WaitUntil(instant) => Some(instant),
            ScaleStep::SendRequest => {
                self.send_request(function, decision);
                None
            }
        };

        let expires_at = decision.next.and_then(|after| now.checked_add(after));
        let deadline = [expires_at, retry_at].into_iter().flatten().min();
        self.agenda.set_deadline(&function.id, deadline);
    }

    fn next_step(&self, function: &Function, decision: &Decision, now: Instant) -> ScaleStep {
        let from = function.replicas_requested;
        if decision.replicas == from || !self.authority.allows(from, decision) {
            return ScaleStep::Wait;
        }
        if let Some(conflict) = &decision.conflict
            && let Some(backoff) = conflict.backoff
        {
            return ScaleStep::WaitUntil(now + backoff);
        }

        self.attempts
            .next_step(&function.id, decision.replicas, now)
    }

    fn send_request(&mut self, function: &Function, decision: &Decision) {
        let from = function.replicas_requested;
        let to = decision.replicas;
        let reason = decision.reason.clone();
        debug!(function = %function.id, from, to, %reason, "scaling");

        let scaling = Scaling {
            function: function.id.clone(),
            from,
            to,
            reason: explain::because(&reason, &function.spec),
        };
        let orchestrator = Arc::clone(&self.orchestrator);
        let task = self.requests.spawn(async move {
            let result = orchestrator.scale(&scaling).await;
            ScaleResult {
                scaling,
                reason,
                result,
            }
        });

        self.attempts.record_start(&function.id, to, task.id());
    }

    /// Handles the end of a scale request. Breaks if the orchestrator never scales.
    fn finish_request(&mut self, ended: Result<ScaleResult, JoinError>) -> ControlFlow<()> {
        match ended {
            Ok(scaled) => {
                self.record_result(&scaled)?;
                self.decide_again(&scaled.scaling.function);
            }
            Err(panic) => self.record_panic(&panic),
        }
        ControlFlow::Continue(())
    }

    fn record_result(&mut self, scaled: &ScaleResult) -> ControlFlow<()> {
        let Scaling { from, to, .. } = scaled.scaling;
        let function = &scaled.scaling.function;
        let reason = &scaled.reason;

        match &scaled.result {
            Ok(()) => {
                info!(%function, from, to, %reason, "scaled");
                self.observer.decided(function, from, to, reason);
                self.attempts.record_acceptance(function, to);
            }
            Err(error @ ScaleError::Unsupported) => {
                self.observer.refused(function, error);
                return ControlFlow::Break(());
            }
            Err(error) if error.is_superseded() => {
                debug!(%function, from, to, %error, "dropped a superseded scaling decision");
                // The request is repeated only if the decision is still the same after a pause.
                self.attempts.record_acceptance(function, to);
            }
            Err(error) => {
                self.observer.refused(function, error);
                let retry_in = self.attempts.record_refusal(function, to);
                warn!(
                    %function, from, to, %reason, %error, retry_in_secs = retry_in.as_secs(),
                    "failed to scale; check that the workload exists and that the gateway may \
                     change its scale"
                );
            }
        }
        ControlFlow::Continue(())
    }

    fn record_panic(&mut self, panic: &JoinError) {
        let Some((function, to)) = self.attempts.find_running(panic.id()) else {
            return;
        };

        let retry_in = self.attempts.record_refusal(&function, to);
        error!(
            %function, to, error = %panic, retry_in_secs = retry_in.as_secs(),
            "scaling panicked; please report it"
        );
        self.decide_again(&function);
    }

    /// Schedules a decision after a scale request, unless the function was removed meanwhile.
    fn decide_again(&mut self, function: &FunctionId) {
        if self.agenda.contains(function) {
            self.agenda.recheck(function);
        } else {
            self.attempts.forget(function);
        }
    }

    /// Logs the beginning of a block, and a dependency that turns out not to exist.
    fn log_blocked(&mut self, function: &FunctionId, decision: &Decision, now: Instant) {
        let Some(blocker) = decision.reason.blocker() else {
            self.blocked.remove(function);
            return;
        };

        if let Some(blocked) = self.blocked.get_mut(function)
            && blocked.blocker == *blocker
        {
            blocked.warn_once_if_missing(function, now);
            return;
        }

        info!(
            %function, dependency = %blocker,
            "not started yet: waiting for a dependency to be ready"
        );
        let blocked = BlockedStart {
            blocker: blocker.clone(),
            since: now,
            has_warned: false,
        };
        self.blocked.insert(function.clone(), blocked);
    }
}

impl BlockedStart {
    fn warn_once_if_missing(&mut self, function: &FunctionId, now: Instant) {
        let is_missing =
            self.blocker.kind == BlockerKind::Unknown && now >= self.since + UNKNOWN_GRACE;
        if is_missing && !self.has_warned {
            self.has_warned = true;
            warn!(
                %function, dependency = %self.blocker,
                "not started: it depends on a workload that does not exist; check the name"
            );
        }
    }
}

#[cfg(test)]
mod tests;
