//! The scaler's loop: it publishes each decision, and sends the scale request that follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::pacer::NamespacePacer;
use slimfaas_orchestrator::{Orchestrator, ScaleError, Scaling};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::decision::RequestHold;
use slimfaas_registry::view::Function;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tracing::{debug, error, info, warn};

use crate::agenda::ScaleAgenda;
use crate::attempts::{ScaleAttempts, ScaleStep};
use crate::decide::{Decision, Reason};
use crate::depends::{Blocker, BlockerKind};
use crate::explain;
use crate::input::Moment;
use crate::leadership::Leadership;
use crate::scale_down::{CordonPeers, ScaleDown};
use crate::wake::WakeHandle;

/// Minimum interval between two passes when the first had nothing to do, so that a burst of calls
/// costs one pass. The first call after a quiet millisecond never waits.
const PASS_SPACING: Duration = Duration::from_millis(1);

/// Maximum rounds of decisions in one pass. Groups that depend on each other in a cycle may change
/// each other's decisions without end.
const ROUNDS_MAX: usize = 16;

/// Delay of the decisions that are still due after these rounds.
const UNSETTLED_DELAY: Duration = Duration::from_millis(250);

/// Time for the orchestrator to report a dependency before its absence is logged as a warning.
const UNKNOWN_GRACE: Duration = Duration::from_secs(5);

/// Receives what the scaler does; called on its thread, so it must be quick.
pub trait ScaleObserver: Send + Sync + 'static {
    /// Reports a scale request as it is sent. The registry may show its effect before it is answered.
    fn requested(&self, _function: &FunctionId, _from: u32, _to: u32, _reason: &Reason) {}

    /// Reports that the orchestrator has accepted a new replica count.
    fn decided(&self, function: &FunctionId, from: u32, to: u32, reason: &Reason);

    /// Reports that a request has failed or was superseded.
    fn abandoned(&self, _function: &FunctionId) {}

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
    leadership: Leadership,
    wall_clock: Box<dyn Fn() -> DateTime<Utc> + Send + Sync>,
    agenda: ScaleAgenda,
    pacer: NamespacePacer,
    attempts: ScaleAttempts,
    requests: JoinSet<ScaleResult>,
    peers: Option<Arc<dyn CordonPeers>>,
    /// The replicas that are wanted by now, for each scale-down that may be waiting for calls.
    scale_downs: BTreeMap<FunctionId, watch::Sender<u32>>,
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

/// The earliest start of the pass that follows an event.
#[derive(PartialEq, Eq)]
enum NextPass {
    Immediate,
    /// The event may be part of a burst, so [`PASS_SPACING`] applies.
    Debounced,
}

/// The orchestrator has a fixed list of functions, and rejects every scale request.
struct ScalingUnsupported;

impl Scaler {
    /// Creates the worker. With `awake_when_never_called`, a function counts as called when it is
    /// first seen.
    pub fn new(
        registry: Arc<Registry>,
        orchestrator: Arc<dyn Orchestrator>,
        observer: Arc<dyn ScaleObserver>,
        leadership: Leadership,
        wake: WakeHandle,
        awake_when_never_called: bool,
    ) -> Self {
        let pacer = NamespacePacer::new(registry.view().own_namespace());
        Self {
            registry,
            pacer,
            generation: 0,
            orchestrator,
            observer,
            wake,
            leadership,
            wall_clock: Box::new(clock::utc),
            agenda: ScaleAgenda::new(awake_when_never_called),
            attempts: ScaleAttempts::default(),
            requests: JoinSet::new(),
            peers: None,
            scale_downs: BTreeMap::new(),
            blocked: BTreeMap::new(),
        }
    }

    /// Lets scale-downs wait for the calls of other gateways too.
    pub fn set_peers(&mut self, peers: Arc<dyn CordonPeers>) {
        self.peers = Some(peers);
    }

    /// Scales until `stop` resolves; requests that the orchestrator has not answered by then are
    /// dropped.
    pub fn run(self, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(stop))
    }

    /// Runs a pass of scaling decisions after each event, until `stop` resolves.
    async fn run_until(mut self, mut stop: BoxFuture<'static, ()>) {
        let mut changes = self.registry.changes();

        loop {
            // This precedes the pass, so that a change during the pass causes another one.
            changes.mark_unchanged();
            let debounce_until = clock::now() + PASS_SPACING;
            let scale_requests_before = self.requests.len();
            self.run_pass();
            let has_requested_scaling = self.requests.len() > scale_requests_before;

            let next_pass = tokio::select! {
                biased; // a stream of events must not delay the shutdown
                () = &mut stop => return,
                result = self.handle_next_event(&mut changes) => result,
            };
            let Ok(next_pass) = next_pass else {
                info!("this cluster does not scale; functions keep their replicas");
                // A worker must not end before it is asked to.
                return stop.await;
            };

            // The events after a scale request may be steps of a cold start, which must not wait.
            let should_debounce = next_pass == NextPass::Debounced && !has_requested_scaling;
            if should_debounce && clock::now() < debounce_until {
                tokio::time::sleep_until(debounce_until).await;
            }
        }
    }

    /// Waits for an event that may change a decision, and records it. Cancel safe.
    async fn handle_next_event(
        &mut self,
        changes: &mut watch::Receiver<u64>,
    ) -> Result<NextPass, ScalingUnsupported> {
        // Followers run this too, so their cordons end if the leader fails.
        let next_cordon_expiry = self.registry.expire_cordons(clock::now());

        // Results come first: a function gets no new scale request while its last one is pending.
        tokio::select! {
            biased;
            Some(task_result) = self.requests.join_next() => {
                match task_result {
                    Ok(outcome) => self.record_result(&outcome)?,
                    Err(panic) => self.record_panic(&panic),
                }
                Ok(NextPass::Immediate)
            }
            _ = changes.changed() => Ok(NextPass::Debounced),
            () = self.wake.notified() => Ok(NextPass::Debounced),
            () = self.leadership.changed() => {
                self.agenda.recheck_all();
                Ok(NextPass::Debounced)
            }
            () = clock::until(self.agenda.next_deadline()) => Ok(NextPass::Immediate),
            () = clock::until(next_cordon_expiry) => Ok(NextPass::Immediate),
        }
    }

    /// Decides for every function whose decision may have changed, and acts on the decisions.
    fn run_pass(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let now = clock::now();
            self.apply_registry_changes(Tick::of(now));
            self.read_inbox();
            let decisions = self.decide_and_act(now);

            self.observer
                .explained(&decisions, self.leadership.is_leader());
            let elapsed = clock::now().duration_since(now);
            self.observer.passed(decisions.len(), elapsed);

            // A call between the decision and a new subscription sends no notification, so the
            // counters must be read once more after subscribing.
            let must_decide_again = self.agenda.await_calls(&decisions);
            if !must_decide_again {
                return;
            }
        }
        self.agenda.postpone_due(clock::now() + UNSETTLED_DELAY);
    }

    fn decide_and_act(&mut self, now: Instant) -> Vec<(Arc<Function>, Decision)> {
        let moment = Moment {
            at: now,
            utc: (self.wall_clock)(),
        };

        let mut decisions = self.decide_by_namespace(moment);
        for (function, decision) in &mut decisions {
            let role = self.leadership.role();
            self.agenda
                .record_decision(function, decision, role, Tick::of(now));
            if function.spec.run_mode.is_dry() {
                self.rehearse(function, decision, now);
            } else {
                self.publish(function, decision, now);
            }
            self.log_blocked(&function.id, decision, now);
            self.act(function, decision, now);
        }
        decisions
    }

    /// Carries out the decision of a dry run on the agenda alone, which then plans as if a stop or
    /// a start had taken no time. Replaces `function` with the real one, and `decision` with one
    /// that leaves it alone.
    fn rehearse(&mut self, function: &mut Arc<Function>, decision: &mut Decision, now: Instant) {
        let before = Arc::clone(function);
        if let Some(real) = self.registry.view().function(&before.id) {
            *function = Arc::clone(real);
        }
        *decision = std::mem::take(decision).without_effects(function.replicas_requested);
        self.publish(function, decision, now);

        let after = function.assumed();
        if after.replicas_requested != before.replicas_requested
            || after.autoscaler != before.autoscaler
        {
            self.agenda.put(&after, Tick::of(now), &*self.orchestrator);
        }
    }

    /// Decides for the functions that are due, and postpones those of a namespace that has used up
    /// its time. No group and no dependency spans namespaces.
    fn decide_by_namespace(&mut self, now: Moment) -> Vec<(Arc<Function>, Decision)> {
        let due = self.agenda.take_due(now.at);

        let mut decisions = Vec::new();
        for ids in due.chunk_by(|one, other| one.namespace == other.namespace) {
            let namespace = &ids[0].namespace;
            let delay = self.pacer.delay(namespace, now.at);
            if delay.is_zero() {
                let started_at = clock::now();
                decisions.extend(self.agenda.decide_for(ids, now, &*self.orchestrator));
                self.pacer.charge(namespace, started_at, clock::now());
            } else {
                for id in ids {
                    self.agenda.set_deadline(id, Some(now.at + delay));
                }
            }
        }
        decisions
    }

    /// Applies the registry's changes to the agenda, and logs new dependency cycles.
    fn apply_registry_changes(&mut self, now: Tick) {
        let recorded_changes = self.registry.changed_since(&mut self.generation);
        let view = self.registry.view();
        let changed_ids = recorded_changes.unwrap_or_else(|| {
            // The change history is too short, so any function may have changed or been removed.
            let current_ids = view.iter().map(|function| function.id.clone());
            current_ids.chain(self.agenda.ids().cloned()).collect()
        });

        let mut ids_with_new_dependencies = Vec::new();
        for id in changed_ids {
            let Some(function) = view.function(&id) else {
                // The function was removed.
                self.agenda.remove(&id);
                self.blocked.remove(&id);
                self.scale_downs.remove(&id);
                self.attempts.forget(&id);
                continue;
            };
            let function = function.assumed();
            let dependencies_changed = self.agenda.put(&function, now, &*self.orchestrator);
            if dependencies_changed {
                ids_with_new_dependencies.push(id);
            }
        }

        for cycle in self.agenda.cycles(ids_with_new_dependencies.iter()) {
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
        let waits_for_dependency =
            decision.hold != RequestHold::None || decision.reason.blocker().is_some();
        function.live.start.set_blocked(waits_for_dependency, now);

        self.registry.hold_requests(&function.id, decision.hold);
        function.live.publish_decision(decision.clone());
    }

    /// Sends the scale request that a decision calls for, and schedules the next decision.
    fn act(&mut self, function: &Function, decision: &Decision, now: Instant) {
        if decision.replicas == function.replicas_requested {
            self.attempts.record_satisfied(&function.id, now);
        }

        if let Some(wanted) = self.scale_downs.get(&function.id) {
            let from = function.replicas_requested;
            let may_scale = self.leadership.allows(from, decision);
            wanted.send_replace(if may_scale { decision.replicas } else { from });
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
        if decision.replicas == from || !self.leadership.allows(from, decision) {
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
        self.observer.requested(&function.id, from, to, &reason);

        let mut scaling = Scaling {
            function: function.id.clone(),
            from,
            to,
            reason: explain::because(&reason, &function.spec),
            victims: BTreeSet::new(),
        };
        let scale_down = if to < from {
            Some(self.begin_scale_down(&function.id, to))
        } else {
            None
        };

        let orchestrator = Arc::clone(&self.orchestrator);
        let task = self.requests.spawn(async move {
            let result = match scale_down {
                Some(scale_down) => scale_down.run(&mut scaling).await,
                None => orchestrator.scale(&scaling).await,
            };
            ScaleResult {
                scaling,
                reason,
                result,
            }
        });

        self.attempts.record_start(&function.id, to, task.id());
    }

    fn begin_scale_down(&mut self, function: &FunctionId, to: u32) -> ScaleDown {
        let (sender, wanted) = watch::channel(to);
        self.scale_downs.insert(function.clone(), sender);

        ScaleDown {
            registry: Arc::clone(&self.registry),
            orchestrator: Arc::clone(&self.orchestrator),
            peers: self.peers.clone(),
            wanted,
        }
    }

    /// Reports the orchestrator's response, and sets the backoff of the function's next request.
    /// Fails only if the orchestrator does not support scaling at all.
    fn record_result(&mut self, outcome: &ScaleResult) -> Result<(), ScalingUnsupported> {
        let Scaling { from, to, .. } = outcome.scaling;
        let function = &outcome.scaling.function;
        let reason = &outcome.reason;

        if outcome.result.is_err() {
            self.observer.abandoned(function);
        }

        match &outcome.result {
            Ok(()) => {
                info!(%function, from, to, %reason, "scaled");
                self.observer.decided(function, from, to, reason);
                self.attempts.record_settled(function, to);
            }
            Err(error @ ScaleError::Unsupported) => {
                self.observer.refused(function, error);
                return Err(ScalingUnsupported);
            }
            Err(error @ ScaleError::PeerUnreachable(_)) => {
                self.observer.refused(function, error);
                warn!(%function, from, to, %error, "failed to scale down; check that gateway");
                // The backoff of a refusal would delay a scale-up too.
                self.attempts.record_settled(function, to);
            }
            Err(error) if error.is_superseded() => {
                debug!(%function, from, to, %error, "dropped a superseded scaling decision");
                self.attempts.record_settled(function, to);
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

        self.decide_again(function);
        Ok(())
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
        self.scale_downs.remove(function);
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
