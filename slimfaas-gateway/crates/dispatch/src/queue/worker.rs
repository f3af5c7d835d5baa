//! Delivers the queued requests that the log assigns to this node, and reports the outcome to the
//! log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderName, HeaderValue, Request, StatusCode};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::{BodyFile, QueuedBody, RequestPayload};
use slimfaas_model::stats::{STATUS_CLASSES, status_class};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_proxy::budget::body::BodyMemory;
use slimfaas_proxy::headers::{self, ATTEMPT, ELEMENT_ID, PROVENANCE, TRY_NUMBER};
use slimfaas_proxy::queued::{Content, Delivered, Delivery, DeliveryDenied, ResponsePart};
use slimfaas_proxy::slot::{CallAttempt, Slot};
use slimfaas_registry::Registry;
use slimfaas_registry::pod::{POD_END_GRACE, Pod, PodEnd};
use slimfaas_registry::usage::{QueueCounts, StoreStanding};
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_store::bodies::{Bodies, Missing};
use slimfaas_store::state::queue::call::{CallResponse, ResponseContent};
use slimfaas_store::state::queue::command::{Assignment, Command, PodSuccessor, Reply};
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::state::queue::request::AttemptEnd;
use slimfaas_store::status::{MemberStatus, ProblemKind, StoreProblem};
use slimfaas_store::{AssignedRequest, Effect, Effects, Role, Store, StoreError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use super::dead_letter_log::DeadLetterLog;
use super::ended_pods::{self, PodEndTracker};
use super::options;
use super::releases::{ReleaseFacts, ReleaseTracker};
use super::response::Recorder;
use super::stats::AsyncStats;

/// Timeout of one proposal, which is retried until its outcome is known.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait at shutdown to report the last attempts. When all nodes stop, the last ones have no
/// majority.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a proposal is retried.
const PROPOSE_RETRY: Duration = Duration::from_millis(100);

/// Delay before an unsent request is returned to the queue: this node's view may lag behind the
/// leader's. The queue assigns it again at once, so only this delay prevents a busy loop.
const RETURN_AFTER: Duration = Duration::from_millis(50);

/// Time for verifying or fetching a body that does not count towards the function's timeout.
/// Shorter than the grace period of an attempt's lease.
const PREPARE_FREE: Duration = Duration::from_secs(10);

/// Delay before a request is returned to the queue because its body is unavailable, or does not fit
/// the memory.
const WITHOUT_BODY_PAUSE: Duration = Duration::from_secs(1);

/// Minimum time between two updates of the functions' demand; a busy log changes thousands of times
/// a second.
const UPDATE_SPACING: Duration = Duration::from_millis(10);

/// Functions with queued requests are marked as called this often. Peers learn of calls without the
/// log, so the gateway that scales keeps these functions awake even if its own store is
/// unavailable.
const KEEP_AWAKE_EVERY: Duration = Duration::from_secs(1);

/// Parts of a response that may wait for the recorder. A slow disk then slows down the response,
/// instead of filling the memory.
const RESPONSE_PARTS_MAX: usize = 1;

/// Delay after which the end of a pod is proposed once more. During an election, the first proposal
/// may overtake that of the pod's last 202.
const POD_END_REPEAT: Duration = Duration::from_secs(15);

/// Time for which a pod must be missing from a new gateway's view. The first list may come from a
/// cache that lags, and clocks differ.
const MISSING_POD_GRACE: Duration = Duration::from_secs(15);

const LAST_TRY: HeaderName = HeaderName::from_static("slimfaas-last-try");

/// Identifies one attempt to deliver a queued request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AttemptKey {
    id: RequestId,
    attempt: u32,
}

impl AttemptKey {
    fn of(assignment: &Assignment) -> Self {
        Self {
            id: assignment.id,
            attempt: assignment.attempt,
        }
    }
}

/// An attempt of this gateway, until it ends or the log revokes it.
struct RunningAttempt {
    task: AbortHandle,
    /// Holds the pod's slot from a 202 until the completion report or its timeout.
    kept_slot: Option<oneshot::Receiver<Slot>>,
}

impl RunningAttempt {
    fn awaits_report(&self) -> bool {
        self.kept_slot.as_ref().is_some_and(|slot| !slot.is_empty())
    }
}

/// The sources of the changes after which demand and slots must be updated.
struct DemandWatches {
    queues: watch::Receiver<()>,
    role: watch::Receiver<Role>,
    problems: watch::Receiver<Vec<StoreProblem>>,
    functions: watch::Receiver<u64>,
}

impl DemandWatches {
    /// Waits for a change. Fails once the store has stopped.
    async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        tokio::select! {
            biased;
            changed = self.queues.changed() => changed,
            changed = self.role.changed() => changed,
            changed = self.problems.changed() => changed,
            changed = self.functions.changed() => changed,
        }
    }
}

/// The receiving side of a delivery.
struct PendingOutcome {
    assignment: Assignment,
    report: oneshot::Receiver<Delivered>,
    /// The response, if a result or a callback needs it.
    response: Option<mpsc::Receiver<ResponsePart>>,
    /// The function has declared that a 202 is a success.
    accepted_is_success: bool,
    recorder: Recorder,
    stats: Arc<AsyncStats>,
}

impl PendingOutcome {
    /// Waits for the outcome of the attempt, and proposes it to the log.
    async fn propose(self) {
        let pending_outcome = wait_for_outcome(&self.stats, self.report, self.accepted_is_success);

        if let Some(parts) = self.response {
            let proposal = propose_outcome_with_response(
                &self.recorder,
                &self.assignment,
                parts,
                pending_outcome.map(|outcome| outcome.end),
            );
            // Boxed to keep the future of other calls small.
            Box::pin(proposal).await;
        } else {
            let store = &self.recorder.store;
            let outcome = pending_outcome.await;
            let command = outcome.into_command(AttemptKey::of(&self.assignment));
            propose(store, command).await;
        }
    }
}

/// The end of an attempt, with the start of the response's body if that is a failure.
struct EndedAttempt {
    end: AttemptEnd,
    body_start: Vec<u8>,
}

impl EndedAttempt {
    /// Returns the command that ends the attempt of a call without a result or a callback. The
    /// store keeps the body if the call becomes a dead letter.
    fn into_command(self, key: AttemptKey) -> Command {
        let AttemptKey { id, attempt } = key;
        let Self { end, body_start } = self;

        match end.status() {
            Some(status) if !body_start.is_empty() => {
                let response = CallResponse {
                    status,
                    headers: Vec::new(),
                    body: ResponseContent::Inline(body_start.into()),
                };
                Command::Finish {
                    id,
                    attempt,
                    end,
                    response,
                }
            }
            _ => Command::Complete { id, attempt, end },
        }
    }
}

/// The parts of the gateway that a [`QueueWorker`] uses.
pub struct QueueWorkerOptions {
    /// The store whose log assigns the requests.
    pub store: Store,
    /// The files of large request and response bodies.
    pub bodies: Bodies,
    /// Memory budget for storing large responses.
    pub memory: Arc<BodyMemory>,
    /// The functions that receive the requests.
    pub registry: Arc<Registry>,
    /// Wakes the functions that have queued requests.
    pub wake: Arc<dyn Wake>,
    /// The traffic threads, which get the deliveries round-robin.
    pub cores: Vec<mpsc::UnboundedSender<Delivery>>,
    /// Metrics of the attempts.
    pub stats: Arc<AsyncStats>,
}

/// Delivers assigned requests. Runs on Raft's thread; the calls themselves are made on the cores.
pub struct QueueWorker {
    store: Store,
    bodies: Bodies,
    recorder: Recorder,
    registry: Arc<Registry>,
    wake: Arc<dyn Wake>,
    cores: Vec<mpsc::UnboundedSender<Delivery>>,
    stats: Arc<AsyncStats>,
    next_core: usize,
    attempts: JoinSet<AttemptKey>,
    running_attempts: BTreeMap<AttemptKey, RunningAttempt>,
    /// The proposals in progress that configure a queue.
    configuring: BTreeMap<FunctionId, AbortHandle>,
    /// Functions to update even if unchanged, such as those whose proposal has ended.
    stale_functions: BTreeSet<FunctionId>,
    /// Functions that have requests to deliver.
    busy_functions: BTreeSet<FunctionId>,
    proposals: JoinSet<()>,
    /// Registry generation at the last update.
    generation: u64,
    is_leader: bool,
    dead_letter_log: DeadLetterLog,
    releases: ReleaseTracker,
    ended_pods: PodEndTracker,
}

impl QueueWorker {
    /// Creates a worker, which delivers nothing before [`Self::run`].
    pub fn new(options: QueueWorkerOptions) -> Self {
        Self {
            recorder: Recorder {
                store: options.store.clone(),
                bodies: options.bodies.clone(),
                memory: options.memory,
            },
            store: options.store,
            bodies: options.bodies,
            registry: options.registry,
            wake: options.wake,
            cores: options.cores,
            stats: options.stats,
            next_core: 0,
            attempts: JoinSet::new(),
            running_attempts: BTreeMap::new(),
            configuring: BTreeMap::new(),
            stale_functions: BTreeSet::new(),
            busy_functions: BTreeSet::new(),
            proposals: JoinSet::new(),
            generation: 0,
            is_leader: false,
            dead_letter_log: DeadLetterLog::default(),
            releases: ReleaseTracker::default(),
            ended_pods: PodEndTracker::new(clock::unix_millis()),
        }
    }

    /// Executes the store's `effects` until `shutdown`, and then waits for the running attempts.
    /// `leaving` is signaled earlier: from then on, other nodes get the new deliveries.
    ///
    /// The loop also updates the functions' demand and concurrency limits. A busy log changes
    /// thousands of times a second, so a change only schedules an update, and one update per
    /// `UPDATE_SPACING` covers all changes since the last.
    pub fn run(
        self,
        effects: Effects,
        leaving: drain::Watch,
        shutdown: drain::Watch,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until_shutdown(effects, leaving, shutdown))
    }

    async fn run_until_shutdown(
        mut self,
        mut effects: Effects,
        leaving: drain::Watch,
        mut shutdown: drain::Watch,
    ) {
        let mut demand_watches = DemandWatches {
            queues: self.store.queue_changes(),
            role: self.store.role(),
            problems: self.store.problems(),
            functions: self.registry.changes(),
        };
        // Becomes `None` once signaled, so that its branch runs only once.
        let mut leaving = Some(leaving);

        // The first update covers the requests that were queued before this start.
        let mut earliest_update_at = clock::now() + UPDATE_SPACING;
        let mut is_update_scheduled = true;

        let mut keep_awake_timer = tokio::time::interval(KEEP_AWAKE_EVERY);
        keep_awake_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                // Deliveries take precedence over updates.
                biased;
                () = shutdown.signaled() => break,
                () = signaled_or_pending(&mut leaving) => {
                    leaving = None;
                    self.store.begin_shutdown();
                }
                effect = effects.recv() => match effect {
                    Some(effect) => self.execute(effect),
                    // The store has stopped.
                    None => break,
                },
                Some(result) = self.attempts.join_next() => {
                    // An aborted attempt was removed when it was revoked.
                    if let Ok(key) = result
                        && let Some(running) = self.running_attempts.get(&key)
                        && !running.awaits_report()
                    {
                        self.running_attempts.remove(&key);
                    }
                }
                () = self.dead_letter_log.summarize_when_due() => {}
                // The update proposes a concurrency limit again if its proposal has failed.
                Some(_) = self.proposals.join_next() => {
                    self.collect_finished_proposals();
                    is_update_scheduled = true;
                }
                () = tokio::time::sleep_until(earliest_update_at), if is_update_scheduled => {
                    is_update_scheduled = false;
                    earliest_update_at = clock::now() + UPDATE_SPACING;
                    self.update_demand_and_slots();
                }
                // An idle log causes no updates, but functions with queued requests must still be
                // marked as called, which keeps them awake.
                _ = keep_awake_timer.tick(),
                    if !is_update_scheduled && !self.busy_functions.is_empty() =>
                {
                    self.keep_busy_functions_awake();
                    is_update_scheduled = true;
                }
                // A scheduled update covers further changes, so they need not wake the loop.
                result = demand_watches.changed(), if !is_update_scheduled => match result {
                    Ok(()) => is_update_scheduled = true,
                    Err(_store_stopped) => break,
                },
            }
        }

        self.report_last_attempts().await;

        // The last attempts may have made dead letters, which no other gateway logs.
        while let Ok(effect) = effects.try_recv() {
            if matches!(effect, Effect::LogDeadLetter { .. }) {
                self.execute(effect);
            }
        }
    }

    fn collect_finished_proposals(&mut self) {
        let finished = self
            .configuring
            .extract_if(.., |_, proposal| proposal.is_finished());
        self.stale_functions
            .extend(finished.map(|(function, _)| function));
    }

    async fn report_last_attempts(&mut self) {
        let all_reported = async { while self.attempts.join_next().await.is_some() {} };
        let outcome = tokio::time::timeout(REPORT_TIMEOUT, all_reported).await;

        if outcome.is_err() {
            tracing::warn!(
                "no majority of gateways left to store the outcome of the last attempts; they will \
                 be delivered again"
            );
        }
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Deliver(assigned) => self.deliver(assigned),
            Effect::Postpone(assignment) => self.postpone(AttemptKey::of(&assignment)),
            Effect::Revoke { id, attempt } => {
                if let Some(running) = self.running_attempts.remove(&AttemptKey { id, attempt }) {
                    running.task.abort();
                }
            }
            Effect::RevokeAll => {
                for running in self.running_attempts.values() {
                    running.task.abort();
                }
                self.running_attempts.clear();

                // The state may have been replaced, and may name other bodies now.
                self.bodies.request_repair();
            }
            Effect::ReleaseBody { id, .. } => self.bodies.release(id),
            Effect::LogDeadLetter {
                record,
                span_headers,
            } => {
                self.dead_letter_log.log(&record, &span_headers);
            }
        }
    }

    fn spawn_attempt(
        &mut self,
        key: AttemptKey,
        kept_slot: Option<oneshot::Receiver<Slot>>,
        attempt: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.attempts.spawn(attempt.map(move |()| key));
        self.running_attempts
            .insert(key, RunningAttempt { task, kept_slot });
    }

    /// Returns a request to the queue after a pause, because it does not fit the memory now.
    fn postpone(&mut self, key: AttemptKey) {
        self.stats.count_attempt("unsent");

        let store = self.store.clone();
        self.spawn_attempt(key, None, async move {
            tokio::time::sleep(WITHOUT_BODY_PAUSE).await;
            propose_outcome(&store, key, AttemptEnd::BodyUnavailable).await;
        });
    }

    /// Passes a request to a core, and spawns the task that proposes its outcome.
    fn deliver(&mut self, assigned: AssignedRequest) {
        let key = AttemptKey::of(&assigned.assignment);
        self.record_wait(&assigned.assignment);

        let (report_sender, report) = oneshot::channel();
        let Some((mut delivery, body_file)) = decode(&assigned, report_sender) else {
            let store = self.store.clone();
            let end = AttemptEnd::Failed("the queued request cannot be read".to_owned());
            self.spawn_attempt(key, None, async move {
                propose_outcome(&store, key, end).await;
            });
            return;
        };

        let mut pending_outcome = PendingOutcome {
            accepted_is_success: self.accepted_is_success(&delivery.function),
            assignment: assigned.assignment,
            report,
            response: None,
            recorder: self.recorder.clone(),
            stats: Arc::clone(&self.stats),
        };

        // The response is only needed if the call keeps a result or has a callback.
        if pending_outcome.assignment.receivers > 0 {
            let (sender, receiver) = mpsc::channel(RESPONSE_PARTS_MAX);
            delivery.response = Some(sender);
            pending_outcome.response = Some(receiver);
        }

        let (slot_sender, kept_slot) = oneshot::channel();
        if !pending_outcome.accepted_is_success {
            delivery.accepted = Some(slot_sender);
        }

        self.next_core = (self.next_core + 1) % self.cores.len().max(1);
        let core = self.cores.get(self.next_core).cloned();

        // The store reserves memory for an attempt until its encoded request is dropped. Reading a
        // body file and recording a response use that memory until the attempt ends.
        let reservation = assigned.request;
        match body_file {
            None => {
                // The call is sent before its task is spawned, to keep the order of the log.
                send(core, delivery);

                let records_response = pending_outcome.response.is_some();
                // Without a recording, the reservation is dropped here.
                let response_reservation = records_response.then_some(reservation);
                self.spawn_attempt(key, Some(kept_slot), async move {
                    pending_outcome.propose().await;
                    drop(response_reservation);
                });
            }
            Some(file) => self.spawn_attempt(key, Some(kept_slot), async move {
                deliver_file(core, delivery, file, pending_outcome).await;
                drop(reservation);
            }),
        }
    }

    /// Queues the functions with pending requests for an update, which marks them as called.
    fn keep_busy_functions_awake(&mut self) {
        self.stale_functions.append(&mut self.busy_functions);
    }

    fn record_wait(&self, assignment: &Assignment) {
        if assignment.attempt == 1 {
            let waited_ms = self.store.time_ms().saturating_sub(assignment.enqueued_ms);
            let waited = Duration::from_millis(waited_ms);
            self.stats.wait_duration.record(waited.as_secs_f64(), &[]);
        }
    }

    fn accepted_is_success(&self, id: &FunctionId) -> bool {
        let view = self.registry.view();
        view.function(id)
            .is_some_and(|function| function.spec.async_options.accepted_is_success)
    }

    /// Publishes the demand of each function whose queue or replicas have changed. The leader also
    /// gives their queues the present concurrency limits and policies.
    fn update_demand_and_slots(&mut self) {
        let changed_ids = self.take_changed_functions();
        let view = Arc::clone(&self.registry.view());
        let is_partitioned = self.is_partitioned_from_peers();
        self.registry.set_store_standing(self.standing());

        for id in changed_ids {
            let function = view.function(&id);
            let queue = self.store.queue(&id);

            if let Some(function) = function {
                // The queue of a former function that is still a member delivers nothing, so it
                // must not keep the workload awake.
                let routed_queue = if function.spec.has_routes {
                    queue.as_ref()
                } else {
                    None
                };
                if routed_queue.is_some_and(|queue| queue_counts(queue).pending > 0) {
                    self.busy_functions.insert(id.clone());
                }

                // A partitioned node may still list requests that its peers have delivered.
                let current_queue = if is_partitioned { None } else { routed_queue };
                self.update_demand(function, current_queue);
            }

            self.watch_pods(&id, function, queue.as_ref());
            self.watch_release(&id, function.map(Arc::as_ref), queue.as_ref());
            if self.is_leader {
                self.reconcile_settings(id, function.map(Arc::as_ref), queue.as_ref());
            }
        }
    }

    /// Proposes to end the attempts that await a report from a pod that has ended.
    fn watch_pods(
        &mut self,
        id: &FunctionId,
        function: Option<&Arc<Function>>,
        queue: Option<&FunctionQueue>,
    ) {
        let Some(queue) = queue else {
            self.ended_pods.forget(id);
            return;
        };

        for pod in self.ended_pods.take_missing(&self.registry.view(), queue) {
            let store = self.store.clone();
            let registry = Arc::clone(&self.registry);
            self.proposals
                .spawn(propose_missing_pod(store, registry, id.clone(), pod));
        }

        // The pods of a removed function may go on. They are compared if it returns.
        let Some(function) = function else { return };

        let ended_pods = self.ended_pods.observe(function);
        if queue.running + queue.accepted == 0 {
            return;
        }
        for pod in ended_pods {
            let store = self.store.clone();
            let registry = Arc::clone(&self.registry);
            self.proposals
                .spawn(propose_pod_end(store, registry, id.clone(), pod));
        }
    }

    /// Proposes to refill the retry budget of a function that has a new release. If the proposal
    /// fails, the next probe finds the recovery.
    fn watch_release(
        &mut self,
        id: &FunctionId,
        function: Option<&Function>,
        queue: Option<&FunctionQueue>,
    ) {
        let (Some(function), Some(_)) = (function, queue) else {
            self.releases.forget(id);
            return;
        };

        let facts = ReleaseFacts {
            image: function.image.clone(),
            rollout: function.workload.rollout,
            edits: function.workload.edits,
        };
        if self.releases.observe(id, facts) && self.is_leader {
            let store = self.store.clone();
            let command = Command::Released(id.clone());
            self.proposals
                .spawn(async move { propose_once(&store, command).await });
        }
    }

    /// Proposes the slots and the policy of a function, if its queue has others.
    fn reconcile_settings(
        &mut self,
        id: FunctionId,
        function: Option<&Function>,
        queue: Option<&FunctionQueue>,
    ) {
        // Requests stay queued until the function exists and serves.
        let slots = match function {
            Some(function) if function.takes_queued_calls() => {
                function.spec.queue_concurrency(function.replicas_ready())
            }
            _ => 0,
        };
        let policy = match (function, queue) {
            (Some(function), _) => options::policy(&function.spec),
            (None, Some(queue)) => queue.policy.clone(),
            (None, None) => return,
        };

        let is_current = match queue {
            Some(queue) => queue.slots == slots && queue.policy == policy,
            // The store forgets an empty queue without slots.
            None => slots == 0,
        };
        // The end of a proposal in progress causes another update.
        if is_current || self.configuring.contains_key(&id) {
            return;
        }

        let store = self.store.clone();
        let command = Command::Configure {
            function: id.clone(),
            slots,
            policy,
        };
        let task = self
            .proposals
            .spawn(async move { propose_once(&store, command).await });
        self.configuring.insert(id, task);
    }

    /// Returns the functions that have changed since the last call. A new leader gets all of them.
    fn take_changed_functions(&mut self) -> BTreeSet<FunctionId> {
        let leads = self.store.role().borrow().leads;
        let is_new_leader = leads && !self.is_leader;
        self.is_leader = leads;

        // Each is `None` if anything may have changed.
        let queues = self.store.take_changed_queues();
        let functions = self.registry.changed_since(&mut self.generation);

        let mut changed = std::mem::take(&mut self.stale_functions);
        if !is_new_leader && let (Some(queues), Some(functions)) = (queues, functions) {
            changed.extend(queues);
            changed.extend(functions);
        } else {
            let view = self.registry.view();
            changed.extend(self.store.queues().into_iter().map(|queue| queue.id));
            changed.extend(view.iter().map(|function| function.id.clone()));
        }
        changed
    }

    fn standing(&self) -> StoreStanding {
        let problems = self.store.problems().borrow().clone();
        // With these problems, a leader may not know that it has been replaced.
        let may_be_replaced = problems.iter().any(|problem| {
            matches!(
                problem.kind,
                ProblemKind::DiskStalled | ProblemKind::NoLeader
            )
        });

        if self.is_leader && !may_be_replaced {
            StoreStanding::Leader
        } else if problems.is_empty() {
            StoreStanding::Follower
        } else {
            StoreStanding::Impaired
        }
    }

    /// Returns whether the peers go on without this node, whose queues may then show requests that
    /// were delivered.
    fn is_partitioned_from_peers(&self) -> bool {
        let has_problem = !self.store.problems().borrow().is_empty();
        let has_leader = self.store.role().borrow().leader.is_some();
        if !has_problem || has_leader {
            return false;
        }

        self.store
            .peer_statuses()
            .iter()
            .any(MemberStatus::can_store)
    }

    fn update_demand(&self, function: &Function, queue: Option<&FunctionQueue>) {
        let awaited_pods = queue.iter().flat_map(|queue| queue.awaited_pods.keys());
        function
            .live
            .publish_awaited_pods(awaited_pods.copied().collect());

        let counts = queue.map(queue_counts).unwrap_or_default();
        let pending = counts.pending;
        let previously_pending = function.live.publish_queue(counts).pending;
        if pending > 0 && (previously_pending == 0 || !function.is_serving) {
            self.wake.wake(function, Tick::of(clock::now()));
        } else if pending > 0 {
            self.wake.called(function, Tick::of(clock::now()));
        }
    }
}

/// Proposes to fail the attempts that await a report from a pod that has left the view.
async fn propose_pod_end(store: Store, registry: Arc<Registry>, function: FunctionId, pod: Pod) {
    for delay in [POD_END_GRACE, POD_END_REPEAT] {
        tokio::time::sleep(delay).await;

        // An orphaned pod returns when its workload adopts it.
        let Some(end) = registry.view().pod_end(&function, &pod) else {
            return;
        };
        if store
            .queue(&function)
            .is_some_and(|queue| queue.accepted > 0)
        {
            let command = Command::PodEnded {
                function: function.clone(),
                pod: pod.instance.id,
                reason: end.to_string(),
                successor: successor(&end),
            };
            propose(&store, command).await;
        }
    }
}

fn successor(end: &PodEnd) -> Option<PodSuccessor> {
    match end {
        PodEnd::Exited { next, .. } => Some(PodSuccessor {
            pod: next.id,
            since_ms: next.since_ms?,
        }),
        PodEnd::Removed { .. } => None,
    }
}

/// Proposes to fail the attempts that await a report from a pod that was gone at this gateway's start.
async fn propose_missing_pod(
    store: Store,
    registry: Arc<Registry>,
    function: FunctionId,
    pod: u64,
) {
    tokio::time::sleep(MISSING_POD_GRACE).await;
    if !ended_pods::is_missing(&registry.view(), &function, pod) {
        return;
    }

    let command = Command::PodEnded {
        function,
        pod,
        reason: "the pod ended while no gateway was running".to_owned(),
        successor: None,
    };
    propose(&store, command).await;
}

/// Records the response of an attempt while it arrives, and proposes the attempt's outcome together
/// with that response.
async fn propose_outcome_with_response(
    recorder: &Recorder,
    assignment: &Assignment,
    parts: mpsc::Receiver<ResponsePart>,
    pending_outcome: impl Future<Output = AttemptEnd>,
) {
    let pending_recording = recorder.record(assignment, parts);
    let (outcome, recording) = tokio::join!(pending_outcome, pending_recording);
    let Some(status) = outcome.status() else {
        // The attempt has no complete response, so the partial recording is discarded.
        propose_outcome(&recorder.store, AttemptKey::of(assignment), outcome).await;
        return;
    };

    let (response, files) = recording.finish(status).await;
    let command = Command::Finish {
        id: assignment.id,
        attempt: assignment.attempt,
        end: outcome,
        response,
    };
    propose(&recorder.store, command).await;

    // The log now owns the body files, and releases those that it does not need.
    for file in files {
        file.keep();
    }
}

/// Passes a delivery to a core. Without one it is dropped unsent, which returns it to the queue.
fn send(core: Option<mpsc::UnboundedSender<Delivery>>, delivery: Delivery) {
    let is_sent = core.is_some_and(|core| core.send(delivery).is_ok());
    if !is_sent {
        tracing::debug!("shutting down; another node delivers this call");
    }
}

/// Verifies or fetches the body file of a delivery, sends the delivery, and proposes its outcome.
async fn deliver_file(
    core: Option<mpsc::UnboundedSender<Delivery>>,
    mut delivery: Delivery,
    file: BodyFile,
    outcome: PendingOutcome,
) {
    let key = AttemptKey::of(&outcome.assignment);
    let Recorder { store, bodies, .. } = &outcome.recorder;

    let began = clock::now();
    delivery.body = match open_body(bodies, key.id, file, delivery.timeout).await {
        Ok(body) => body,
        Err(end) => return propose_outcome(store, key, end).await,
    };

    // The log waits for an attempt a little longer than its timeout, which leaves the function its
    // full time.
    let overrun = clock::now().saturating_duration_since(began + PREPARE_FREE);
    delivery.timeout = delivery.timeout.saturating_sub(overrun);

    send(core, delivery);
    outcome.propose().await;
}

/// Opens the body file of an attempt. The error is the attempt's outcome without the file.
async fn open_body(
    bodies: &Bodies,
    id: RequestId,
    file: BodyFile,
    timeout: Duration,
) -> Result<Content, AttemptEnd> {
    match tokio::time::timeout(timeout, bodies.open_file(id, file)).await {
        Ok(Ok(handle)) => Ok(Content::File {
            file: handle,
            bytes: file.bytes,
        }),
        Ok(Err(Missing::Nowhere)) => {
            tracing::error!(
                request = %id,
                "request body lost: no gateway has it; the request failed"
            );
            Err(AttemptEnd::Failed(Missing::Nowhere.to_string()))
        }
        Ok(Err(failure)) => Err(requeue_without_body(id, &failure.to_string()).await),
        Err(_elapsed) => Err(requeue_without_body(id, "timed out while fetching it").await),
    }
}

/// Returns the outcome that requeues a request, after a pause in which its body may become
/// available.
async fn requeue_without_body(id: RequestId, failure: &str) -> AttemptEnd {
    tracing::warn!(request = %id, %failure, "request body unavailable; delivery will be retried");
    tokio::time::sleep(WITHOUT_BODY_PAUSE).await;
    AttemptEnd::BodyUnavailable
}

/// Waits for the core's report on an attempt, and counts it.
async fn wait_for_outcome(
    stats: &AsyncStats,
    receiver: oneshot::Receiver<Delivered>,
    accepted_is_success: bool,
) -> EndedAttempt {
    let began = clock::now();
    let report = receiver.await;
    let duration = clock::now().saturating_duration_since(began);
    count(stats, duration, report.as_ref().ok());

    let mut body_start = Vec::new();
    let end = match report {
        Ok(delivered) if accepted_is_success && delivered.is_accepted() => {
            AttemptEnd::AcceptedAsSuccess
        }
        Ok(Delivered::AcceptedBy(pod)) => AttemptEnd::AcceptedBy(pod),
        Ok(Delivered::Response(mut response)) => {
            body_start = std::mem::take(&mut response.body_start);
            response.into()
        }
        Ok(Delivered::TimedOut) => AttemptEnd::TimedOut,
        Ok(Delivered::Failed(error)) => AttemptEnd::Failed(error),
        Ok(Delivered::Denied(DeliveryDenied::RulesUnknown)) => AttemptEnd::Undecided,
        Ok(Delivered::Denied(reason)) => AttemptEnd::Denied(reason.to_string()),
        Ok(Delivered::Unsent) | Err(_) => {
            tokio::time::sleep(RETURN_AFTER).await;
            AttemptEnd::Returned
        }
    };
    EndedAttempt { end, body_start }
}

async fn propose_outcome(store: &Store, key: AttemptKey, end: AttemptEnd) {
    let AttemptKey { id, attempt } = key;
    propose(store, Command::Complete { id, attempt, end }).await;
}

/// Waits for the drain signal, or forever once the watch has been dropped.
async fn signaled_or_pending(watch: &mut Option<drain::Watch>) {
    match watch {
        Some(watch) => watch.signaled().await,
        None => std::future::pending().await,
    }
}

/// Counts an attempt by its outcome; without one, the core has shut down before it.
fn count(stats: &AsyncStats, took: Duration, end: Option<&Delivered>) {
    stats.attempt_duration.record(took.as_secs_f64(), &[]);
    stats.count_attempt(match end {
        Some(Delivered::Response(response)) => STATUS_CLASSES[status_class(response.status)],
        Some(Delivered::AcceptedBy(_)) => {
            STATUS_CLASSES[status_class(StatusCode::ACCEPTED.as_u16())]
        }
        Some(Delivered::TimedOut) => "timeout",
        Some(Delivered::Failed(_)) => "failed",
        Some(Delivered::Denied(_)) => "denied",
        Some(Delivered::Unsent) | None => "unsent",
    });
}

/// Counts the requests of a queue for the scaler. A paused queue must not keep its function awake,
/// but a scale-down still waits for the requests that replicas are working on.
fn queue_counts(queue: &FunctionQueue) -> QueueCounts {
    let in_progress = QueueCounts {
        running: saturating_u32(queue.running),
        accepted: saturating_u32(queue.accepted),
        ..QueueCounts::default()
    };
    if queue.paused {
        return in_progress;
    }

    QueueCounts {
        pending: saturating_u32(queue.active()),
        ready: saturating_u32(queue.ready - queue.awaiting_room),
        deliverable: saturating_u32(queue.deliverable()),
        waiting: saturating_u32(queue.waiting),
        ..in_progress
    }
}

fn saturating_u32(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Repeats the proposal until it has nothing more to do, or the store has stopped.
async fn propose(store: &Store, command: Command) {
    loop {
        match store.propose(command.clone(), PROPOSE_TIMEOUT).await {
            Ok(Reply::Changed { more: true, .. }) => {}
            Ok(_) | Err(StoreError::Stopped | StoreError::TooLarge) => return,
            Err(_temporary) => tokio::time::sleep(PROPOSE_RETRY).await,
        }
    }
}

/// Proposes without retrying; the worker's next update proposes again if needed.
async fn propose_once(store: &Store, command: Command) {
    if let Err(error) = store.propose(command, PROPOSE_TIMEOUT).await {
        tracing::debug!(%error, "failed to propose a change of a queue");
        tokio::time::sleep(PROPOSE_RETRY).await;
    }
}

/// Rebuilds the HTTP request from its stored form, and adds the headers that identify the attempt.
/// Also returns the body file that [`deliver_file`] must add. Returns `None` if the stored form is
/// invalid.
fn decode(
    assigned: &AssignedRequest,
    report: oneshot::Sender<Delivered>,
) -> Option<(Delivery, Option<BodyFile>)> {
    let payload = RequestPayload::decode(assigned.request.clone()).ok()?;
    let mut request = Request::builder()
        .method(payload.method.as_str())
        .uri(payload.path_and_query)
        .body(())
        .ok()?;

    let headers = request.headers_mut();
    let mut provenance = Bytes::new();
    for (name, value) in payload.headers {
        if name == PROVENANCE {
            provenance = value;
            continue;
        }

        let value = HeaderValue::from_maybe_shared(value).ok()?;
        let name = HeaderName::try_from(name).ok()?;
        headers.append(name, value);
    }

    let assignment = &assigned.assignment;
    let id = HeaderValue::try_from(assignment.id.to_string()).ok()?;
    let last_try_value = if assignment.is_last_try {
        "true"
    } else {
        "false"
    };
    headers::set_received_at(headers, assignment.id.unix_millis());
    headers.insert(ELEMENT_ID, id);
    headers.insert(ATTEMPT, HeaderValue::from(assignment.attempt));
    headers.insert(TRY_NUMBER, HeaderValue::from(assignment.try_number));
    headers.insert(LAST_TRY, HeaderValue::from_static(last_try_value));

    let (head, ()) = request.into_parts();
    let (inline, file) = match payload.body {
        QueuedBody::Inline(bytes) => (bytes, None),
        QueuedBody::File(file) => (Bytes::new(), Some(file)),
    };
    let delivery = Delivery {
        function: assignment.function.clone(),
        head,
        body: Content::Whole(inline),
        is_internal: payload.is_internal,
        provenance,
        attempt: match assignment.attempt {
            1 => CallAttempt::First,
            _ => CallAttempt::Retry { after: None },
        },
        is_last_try: assignment.is_last_try,
        timeout: Duration::from_millis(assignment.timeout_ms),
        response: None,
        accepted: None,
        report,
    };
    Some((delivery, file))
}

#[cfg(test)]
mod tests {
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_registry::FunctionReport;
    use slimfaas_registry::live::Live;
    use slimfaas_scaler::WakeHandle;
    use slimfaas_store::test_util::bodies::BodiesCluster;
    use slimfaas_store::test_util::cluster::{WAIT, enqueue, function, id};

    use super::*;

    /// A worker beside a store, for the function `f`. It makes no attempts.
    struct TestWorker {
        registry: Arc<Registry>,
        live: Arc<Live>,
        _running: JoinSet<()>,
        _effects: mpsc::UnboundedSender<Effect>,
        _trigger: drain::Trigger,
    }

    impl TestWorker {
        fn start(cluster: &BodiesCluster, pods: Vec<Pod>) -> Self {
            let registry = Registry::new("demo");
            registry.put(FunctionReport {
                pods,
                ..FunctionReport::deployment(function("f"))
            });
            let live = Arc::clone(&registry.view().function(&function("f")).unwrap().live);
            let wake = Arc::new(WakeHandle::default());
            let stats = Arc::new(AsyncStats::new(
                &slimfaas_platform::metrics::Instruments::default(),
            ));
            let worker = QueueWorker::new(QueueWorkerOptions {
                store: cluster.nodes["a"].store.clone(),
                bodies: cluster.bodies("a").clone(),
                memory: Arc::new(BodyMemory::new(0)),
                registry: Arc::clone(&registry),
                wake,
                cores: Vec::new(),
                stats,
            });

            let (effect_sender, effects) = mpsc::unbounded_channel();
            let (trigger, end) = drain::channel();
            let mut running = JoinSet::new();
            running.spawn(worker.run(effects, end.clone(), end));
            Self {
                registry,
                live,
                _running: running,
                _effects: effect_sender,
                _trigger: trigger,
            }
        }
    }

    async fn until(what: &str, is_done: impl Fn() -> bool) {
        let done = async {
            while !is_done() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(WAIT, done).await.expect(what);
    }

    /// Returns a store in which each of these pod instances has answered one call with 202.
    async fn with_accepted_calls(instances: &[u64]) -> BodiesCluster {
        let cluster = BodiesCluster::of(&["a"]).await;
        let store = &cluster.nodes["a"].store;
        let configure = Command::Configure {
            function: function("f"),
            slots: 10,
            policy: options::policy(&FunctionSpec::default()),
        };
        store.propose(configure, WAIT).await.unwrap();

        for &instance in instances {
            store.propose(enqueue(instance, "f"), WAIT).await.unwrap();
            let is_running = || store.queue(&function("f")).unwrap().running == 1;
            until("the attempt starts", is_running).await;

            let accepted = Command::Complete {
                id: id(instance),
                attempt: 1,
                end: AttemptEnd::AcceptedBy(instance),
            };
            store.propose(accepted, WAIT).await.unwrap();
        }
        cluster
    }

    /// Local calls are what peers learn without a store.
    #[tokio::test]
    async fn queued_requests_count_as_calls_while_the_log_is_idle() {
        let cluster = BodiesCluster::of(&["a"]).await;
        let store = &cluster.nodes["a"].store;
        store.propose(enqueue(1, "f"), WAIT).await.unwrap();

        let worker = TestWorker::start(&cluster, Vec::new());

        let later = Tick::of(clock::now() + 2 * KEEP_AWAKE_EVERY);
        let is_called = || worker.live.calls.last_local_call() >= later;
        until("the function is marked as called again", is_called).await;
    }

    #[tokio::test]
    async fn a_new_worker_publishes_the_pods_that_owe_a_report() {
        let cluster = with_accepted_calls(&[7]).await;

        let worker = TestWorker::start(&cluster, Vec::new());
        until("the pod is awaited", || worker.live.awaits_report_from(7)).await;

        let store = &cluster.nodes["a"].store;
        store.propose(Command::Delete(id(7)), WAIT).await.unwrap();
        until("the pod is idle", || !worker.live.awaits_report_from(7)).await;
    }

    #[tokio::test]
    async fn publishes_whether_its_store_leads() {
        let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
        let store = &cluster.nodes["a"].store;
        let worker = TestWorker::start(&cluster, Vec::new());
        let standing = || worker.registry.store_standing();
        until("it leads", || standing() == StoreStanding::Leader).await;

        store.stand_aside();

        until("it follows", || standing() == StoreStanding::Follower).await;
    }

    #[tokio::test]
    async fn an_unsent_request_is_returned_after_a_pause() {
        let stats = AsyncStats::new(&slimfaas_platform::metrics::Instruments::default());
        let (report, receiver) = oneshot::channel();
        report.send(Delivered::Unsent).unwrap();

        let began = clock::now();
        let attempt = wait_for_outcome(&stats, receiver, false).await;

        assert_eq!(attempt.end, AttemptEnd::Returned);
        assert!(clock::now() >= began + RETURN_AFTER);
    }

    #[test]
    fn a_paused_queue_counts_only_the_requests_in_progress() {
        let queue = FunctionQueue {
            paused: true,
            ready: 5,
            accepted: 2,
            ..FunctionQueue::default()
        };

        let expected = QueueCounts {
            accepted: 2,
            ..QueueCounts::default()
        };
        assert_eq!(queue_counts(&queue), expected);
    }
}
