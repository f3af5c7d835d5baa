//! Delivers the queued requests that the log assigns to this node, and reports the outcome to the
//! log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::{HeaderName, HeaderValue, Request, request};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{BodyFile, QueuedBody, RequestPayload};
use slimfaas_model::spec::{CONCURRENCY_DEFAULT, ConcurrencyLimits};
use slimfaas_model::stats::{STATUS_CLASSES, status_class};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_proxy::budget::body::BodyMemory;
use slimfaas_proxy::headers::{ELEMENT_ID, TRY_NUMBER};
use slimfaas_proxy::queued::{Content, Delivered, Delivery, ResponsePart};
use slimfaas_registry::Registry;
use slimfaas_registry::usage::QueueCounts;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_store::bodies::{Bodies, Missing};
use slimfaas_store::state::queue::command::{Assignment, Command};
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::state::queue::request::AttemptEnd;
use slimfaas_store::status::MemberStatus;
use slimfaas_store::{AssignedRequest, Effect, Effects, Role, Store, StoreError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::MissedTickBehavior;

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
/// leader's.
const RETURN_AFTER: Duration = Duration::from_millis(50);

/// Time for verifying or fetching a body that does not count towards the function's timeout.
/// Shorter than the grace period of an attempt's lease.
const PREPARE_FREE: Duration = Duration::from_secs(10);

/// Delay before a request is returned to the queue because its body is unavailable, or does not fit
/// the memory.
const WITHOUT_BODY_PAUSE: Duration = Duration::from_secs(1);

/// Minimum time between two updates of the functions' demand; a busy log changes thousands of times
/// a second.
const UPDATE_SPACING: Duration = Duration::from_millis(2);

/// Functions with queued requests are marked as called this often. Peers learn of calls without the
/// log, so the gateway that scales keeps these functions awake even if its own store is
/// unavailable.
const KEEP_AWAKE_EVERY: Duration = Duration::from_secs(1);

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

/// A proposal in progress that changes the concurrency limit of a function's queue.
struct SlotsProposal {
    slots: u32,
    task: AbortHandle,
}

/// The sources of the changes after which demand and slots must be updated.
struct DemandWatches {
    applied: watch::Receiver<Option<u64>>,
    role: watch::Receiver<Role>,
    functions: watch::Receiver<u64>,
}

impl DemandWatches {
    /// Waits for a change. Fails once the store has stopped.
    async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        tokio::select! {
            biased;
            changed = self.applied.changed() => changed,
            changed = self.role.changed() => changed,
            changed = self.functions.changed() => changed,
        }
    }
}

/// A delivery that lacks only its body.
struct PreparedDelivery {
    core: Option<mpsc::UnboundedSender<Delivery>>,
    function: FunctionId,
    head: request::Parts,
    is_internal: bool,
    timeout: Duration,
    response: Option<mpsc::Sender<ResponsePart>>,
    report: oneshot::Sender<Delivered>,
}

impl PreparedDelivery {
    fn send(self, body: Content) {
        let delivery = Delivery {
            function: self.function,
            head: self.head,
            body,
            is_internal: self.is_internal,
            timeout: self.timeout,
            response: self.response,
            report: self.report,
        };

        let is_sent = match self.core {
            Some(core) => core.send(delivery).is_ok(),
            None => false,
        };
        if !is_sent {
            tracing::debug!("shutting down; another node delivers this call");
        }
    }

    /// Verifies or fetches the body file, and then sends the delivery.
    async fn send_file(
        mut self,
        bodies: &Bodies,
        id: RequestId,
        file: BodyFile,
    ) -> Result<(), AttemptEnd> {
        let began = clock::now();
        let body = open(bodies, id, file, self.timeout).await?;

        // The log waits for an attempt a little longer than its timeout, which leaves the function
        // its full time.
        let spent = clock::now().saturating_duration_since(began);
        self.timeout = self
            .timeout
            .saturating_sub(spent.saturating_sub(PREPARE_FREE));

        self.send(body);
        Ok(())
    }
}

/// The receiving side of a delivery.
struct PendingOutcome {
    assignment: Assignment,
    report: oneshot::Receiver<Delivered>,
    /// The response, if a result or a callback needs it.
    response: Option<mpsc::Receiver<ResponsePart>>,
    recorder: Recorder,
    stats: Arc<AsyncStats>,
}

impl PendingOutcome {
    /// Waits for the end of the attempt, and proposes it to the log.
    async fn propose(self) {
        let ended = ended(&self.stats, self.report);

        if let Some(parts) = self.response {
            // Boxed to keep the future of other calls small.
            Box::pin(finish(&self.recorder, &self.assignment, parts, ended)).await;
        } else {
            let key = AttemptKey::of(&self.assignment);
            conclude(&self.recorder.store, key, ended.await).await;
        }
    }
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
    running: BTreeMap<AttemptKey, AbortHandle>,
    proposed_slots: BTreeMap<FunctionId, SlotsProposal>,
    /// Functions to update even if unchanged, such as those whose proposal has ended.
    unsettled: BTreeSet<FunctionId>,
    /// Functions that have requests to deliver.
    pending: BTreeSet<FunctionId>,
    proposals: JoinSet<()>,
    /// Registry generation at the last update.
    generation: u64,
    leads: bool,
}

impl QueueWorker {
    /// Creates a worker that distributes deliveries over `cores` round-robin. Large responses are
    /// stored within `memory`.
    pub fn new(
        store: Store,
        bodies: Bodies,
        memory: Arc<BodyMemory>,
        registry: Arc<Registry>,
        wake: Arc<dyn Wake>,
        cores: Vec<mpsc::UnboundedSender<Delivery>>,
        stats: Arc<AsyncStats>,
    ) -> Self {
        Self {
            recorder: Recorder {
                store: store.clone(),
                bodies: bodies.clone(),
                memory,
            },
            store,
            bodies,
            registry,
            wake,
            cores,
            stats,
            next_core: 0,
            attempts: JoinSet::new(),
            running: BTreeMap::new(),
            proposed_slots: BTreeMap::new(),
            unsettled: BTreeSet::new(),
            pending: BTreeSet::new(),
            proposals: JoinSet::new(),
            generation: 0,
            leads: false,
        }
    }

    /// Delivers until `end`, then waits for running attempts and reports them. `leaving` comes
    /// first: from then on other nodes get new deliveries.
    pub async fn run(mut self, mut effects: Effects, leaving: drain::Watch, mut end: drain::Watch) {
        let mut watches = DemandWatches {
            applied: self.store.applied(),
            role: self.store.role(),
            functions: self.registry.changes(),
        };
        let mut leaving = Some(leaving);
        let mut updated = clock::now();
        let mut outdated = true;
        let mut keep_awake = tokio::time::interval(KEEP_AWAKE_EVERY);
        keep_awake.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased; // deliveries before updates
                () = end.signaled() => break,
                () = signaled(&mut leaving) => {
                    // Dropped, since the drain waits until no watch is left.
                    leaving = None;
                    outdated = true;
                    self.leave();
                }
                effect = effects.recv() => match effect {
                    Some(effect) => self.act(effect),
                    None => break,
                },
                Some(ended) = self.attempts.join_next() => {
                    // Revoked attempts have been removed already.
                    if let Ok(key) = ended {
                        self.running.remove(&key);
                    }
                }
                Some(_) = self.proposals.join_next() => {
                    self.collect_finished_proposals();
                    outdated = true;
                }
                () = tokio::time::sleep_until(updated + UPDATE_SPACING), if outdated => {
                    outdated = false;
                    updated = clock::now();
                    self.update();
                }
                _ = keep_awake.tick(), if !outdated && !self.pending.is_empty() => {
                    self.unsettled.append(&mut self.pending);
                    outdated = true;
                }
                changed = watches.changed(), if !outdated => match changed {
                    Ok(()) => outdated = true,
                    Err(_stopped) => break,
                },
            }
        }

        self.report_last_attempts().await;
    }

    fn collect_finished_proposals(&mut self) {
        let finished = self
            .proposed_slots
            .extract_if(.., |_, proposal| proposal.task.is_finished());
        self.unsettled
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

    fn act(&mut self, effect: Effect) {
        match effect {
            Effect::Deliver(assigned) => self.deliver(assigned),
            Effect::Postpone(assignment) => self.postpone(AttemptKey::of(&assignment)),
            Effect::Revoke { id, attempt } => {
                if let Some(task) = self.running.remove(&AttemptKey { id, attempt }) {
                    task.abort();
                }
            }
            Effect::RevokeAll => {
                for task in self.running.values() {
                    task.abort();
                }
                self.running.clear();

                // The state may have been replaced, and may name other bodies now.
                self.bodies.request_repair();
            }
            Effect::ReleaseBody { id, .. } => self.bodies.release(id),
        }
    }

    fn spawn_attempt(
        &mut self,
        key: AttemptKey,
        attempt: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.attempts.spawn(attempt.map(move |()| key));
        self.running.insert(key, task);
    }

    /// Returns a request to the queue after a pause, because it does not fit the memory now.
    fn postpone(&mut self, key: AttemptKey) {
        self.stats.count_attempt("unsent");

        let store = self.store.clone();
        self.spawn_attempt(key, async move {
            tokio::time::sleep(WITHOUT_BODY_PAUSE).await;
            conclude(&store, key, AttemptEnd::Returned).await;
        });
    }

    /// Passes a request to a core, and spawns the task that reports its outcome.
    fn deliver(&mut self, assigned: AssignedRequest) {
        let key = AttemptKey::of(&assigned.assignment);
        self.record_wait(&assigned.assignment);

        let Some(decoded) = decode(&assigned) else {
            let store = self.store.clone();
            let end = AttemptEnd::Failed("the queued request cannot be read".to_owned());
            self.spawn_attempt(key, async move { conclude(&store, key, end).await });
            return;
        };
        let (delivery, outcome) = self.prepare(assigned.assignment, decoded.head);

        // The encoded request accounts for the buffers of a body file and of a recorded response,
        // so such attempts keep it until they end.
        match decoded.body {
            QueuedBody::Inline(body) => {
                // Sent before the task is spawned, so that calls begin in the order in which the
                // log assigned them.
                delivery.send(Content::Whole(body));

                let accounted = outcome.response.is_some().then_some(assigned.request);
                self.spawn_attempt(key, async move {
                    outcome.propose().await;
                    drop(accounted);
                });
            }
            QueuedBody::File(file) => self.spawn_attempt(key, async move {
                let Recorder { store, bodies, .. } = &outcome.recorder;
                match delivery.send_file(bodies, key.id, file).await {
                    Ok(()) => outcome.propose().await,
                    Err(end) => conclude(store, key, end).await,
                }
                drop(assigned.request);
            }),
        }
    }

    fn record_wait(&self, assignment: &Assignment) {
        if assignment.try_number == 1 {
            let waited_ms = self.store.time_ms().saturating_sub(assignment.enqueued_ms);
            let waited = Duration::from_millis(waited_ms);
            self.stats.waited.record(waited.as_secs_f64(), &[]);
        }
    }

    /// Chooses the core for a delivery, and creates the channels on which it reports.
    fn prepare(
        &mut self,
        assignment: Assignment,
        head: DecodedHead,
    ) -> (PreparedDelivery, PendingOutcome) {
        self.next_core = (self.next_core + 1) % self.cores.len().max(1);

        let (report_sender, report) = oneshot::channel();
        let (response_sender, response) = if assignment.receivers > 0 {
            let (sender, receiver) = mpsc::channel(1);
            (Some(sender), Some(receiver))
        } else {
            (None, None)
        };

        let delivery = PreparedDelivery {
            core: self.cores.get(self.next_core).cloned(),
            function: assignment.function.clone(),
            head: head.parts,
            is_internal: head.is_internal,
            timeout: Duration::from_millis(assignment.timeout_ms),
            response: response_sender,
            report: report_sender,
        };
        let outcome = PendingOutcome {
            assignment,
            report,
            response,
            recorder: self.recorder.clone(),
            stats: Arc::clone(&self.stats),
        };
        (delivery, outcome)
    }

    /// Proposes that no more requests are assigned to this process.
    fn leave(&mut self) {
        let store = self.store.clone();
        let command = Command::PeerDraining(store.me());
        self.proposals
            .spawn(async move { propose(&store, command).await });
    }

    /// Updates the demand of functions whose queue or replicas have changed, and on the leader
    /// their slots.
    fn update(&mut self) {
        let changed = self.take_changed_functions();
        let view = Arc::clone(&self.registry.view());
        let is_left_behind = self.is_left_behind();

        for id in changed {
            let function = view.function(&id);
            let queue = self.store.queue(&id);

            if let Some(function) = function {
                let unpaused = queue.as_ref().filter(|queue| !queue.paused);
                if unpaused.is_some_and(|queue| queue.pending() > 0) {
                    self.pending.insert(id.clone());
                }

                let demand = if is_left_behind { None } else { unpaused };
                self.update_demand(function, demand);
            }

            let wanted_slots = match function {
                Some(function) if function.is_serving => slots(function),
                _ => 0,
            };
            let current_slots = queue.map_or(0, |queue| queue.slots);
            if self.leads && wanted_slots != current_slots {
                self.propose_slots(id, wanted_slots);
            }
        }
    }

    /// Returns the functions that have changed since the last call. A new leader gets all of them.
    fn take_changed_functions(&mut self) -> BTreeSet<FunctionId> {
        let leads = self.store.role().borrow().leads;
        let is_new_leader = leads && !self.leads;
        self.leads = leads;

        // Each is `None` if anything may have changed.
        let queues = self.store.take_changed_queues();
        let functions = self.registry.changed_since(&mut self.generation);

        let mut changed = std::mem::take(&mut self.unsettled);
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

    /// Returns whether the peers go on without this node, whose queues may then show requests that
    /// were delivered.
    fn is_left_behind(&self) -> bool {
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
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let counts = queue.map_or_else(QueueCounts::default, |queue| QueueCounts {
            pending: narrow(queue.pending()),
            ready: narrow(queue.ready),
            running: narrow(queue.running),
            waiting: narrow(queue.waiting),
        });
        let pending = counts.pending;
        let former = function.live.publish_queue(counts).pending;
        if pending > 0 && (former == 0 || !function.is_serving) {
            self.wake.wake(function, Tick::of(clock::now()));
        } else if pending > 0 {
            self.wake.called(function, Tick::of(clock::now()));
        }
    }

    fn propose_slots(&mut self, function: FunctionId, slots: u32) {
        if let Some(proposal) = self.proposed_slots.get(&function) {
            if proposal.slots == slots {
                return;
            }
            proposal.task.abort();
        }

        let store = self.store.clone();
        let command = Command::Budget {
            function: function.clone(),
            slots,
        };
        let task = self
            .proposals
            .spawn(async move { propose_once(&store, command).await });
        self.proposed_slots
            .insert(function, SlotsProposal { slots, task });
    }
}

/// Records the response of an attempt, and reports both.
async fn finish(
    recorder: &Recorder,
    assignment: &Assignment,
    parts: mpsc::Receiver<ResponsePart>,
    ended: impl Future<Output = AttemptEnd>,
) {
    let recording = recorder.record(&assignment.function, assignment.receivers, parts);
    let (end, recording) = tokio::join!(ended, recording);
    let Some(status) = end.status() else {
        conclude(&recorder.store, AttemptKey::of(assignment), end).await;
        return;
    };

    let (response, files) = recording.finish(status).await;
    let command = Command::Finish {
        id: assignment.id,
        attempt: assignment.attempt,
        end,
        response,
    };
    propose(&recorder.store, command).await;

    // The log releases the files that it does not need.
    for file in files {
        file.keep();
    }
}

/// Opens the body file of an attempt. The error says how the attempt ends without it.
async fn open(
    bodies: &Bodies,
    id: RequestId,
    file: BodyFile,
    timeout: Duration,
) -> Result<Content, AttemptEnd> {
    let failure = match tokio::time::timeout(timeout, bodies.open_file(id, file)).await {
        Ok(Ok(opened)) => {
            return Ok(Content::File {
                file: opened,
                bytes: file.bytes,
            });
        }
        Ok(Err(Missing::Nowhere)) => {
            tracing::error!(
                request = %id,
                "request body lost: no gateway has it; the request failed"
            );
            return Err(AttemptEnd::Failed(Missing::Nowhere.to_string()));
        }
        Ok(Err(failure)) => failure.to_string(),
        Err(_elapsed) => "timed out while fetching it".to_owned(),
    };

    tracing::warn!(request = %id, %failure, "request body unavailable; delivery will be retried");
    tokio::time::sleep(WITHOUT_BODY_PAUSE).await;
    Err(AttemptEnd::Returned)
}

async fn ended(stats: &AsyncStats, reported: oneshot::Receiver<Delivered>) -> AttemptEnd {
    let began = clock::now();
    let reported = reported.await;
    let duration = clock::now().saturating_duration_since(began);
    count(stats, duration, reported.as_ref().ok());

    match reported {
        Ok(Delivered::Response(response)) => response.into(),
        Ok(Delivered::TimedOut) => AttemptEnd::TimedOut,
        Ok(Delivered::Failed(error)) => AttemptEnd::Failed(error),
        Ok(Delivered::Unsent) | Err(_) => {
            tokio::time::sleep(RETURN_AFTER).await;
            AttemptEnd::Returned
        }
    }
}

async fn conclude(store: &Store, key: AttemptKey, end: AttemptEnd) {
    let AttemptKey { id, attempt } = key;
    propose(store, Command::Complete { id, attempt, end }).await;
}

async fn signaled(watch: &mut Option<drain::Watch>) {
    match watch {
        Some(watch) => watch.signaled().await,
        None => std::future::pending().await,
    }
}

/// Counts an attempt by its outcome; without one, the core has shut down before it.
fn count(stats: &AsyncStats, took: Duration, end: Option<&Delivered>) {
    stats.attempted.record(took.as_secs_f64(), &[]);
    stats.count_attempt(match end {
        Some(Delivered::Response(response)) => STATUS_CLASSES[status_class(response.status)],
        Some(Delivered::TimedOut) => "timeout",
        Some(Delivered::Failed(_)) => "failed",
        Some(Delivered::Unsent) | None => "unsent",
    });
}

/// Returns the concurrency limit for a function's asynchronous requests.
fn slots(function: &Function) -> u32 {
    let ConcurrencyLimits {
        per_function,
        per_pod,
        ..
    } = function.spec.concurrency;
    let by_pods = function
        .replicas_ready()
        .saturating_mul(per_pod.unwrap_or(CONCURRENCY_DEFAULT));
    per_function.unwrap_or(CONCURRENCY_DEFAULT).min(by_pods)
}

/// Repeats the proposal until it is stored or the store has stopped.
async fn propose(store: &Store, command: Command) {
    loop {
        match store.propose(command.clone(), PROPOSE_TIMEOUT).await {
            Ok(_) | Err(StoreError::Stopped | StoreError::TooLarge) => return,
            Err(_temporary) => tokio::time::sleep(PROPOSE_RETRY).await,
        }
    }
}

/// Proposes without retrying; [`QueueWorker::update`] proposes again if needed.
async fn propose_once(store: &Store, command: Command) {
    if let Err(error) = store.propose(command, PROPOSE_TIMEOUT).await {
        tracing::debug!(%error, "failed to propose slots; will retry");
        tokio::time::sleep(PROPOSE_RETRY).await;
    }
}

struct DecodedRequest {
    head: DecodedHead,
    body: QueuedBody,
}

struct DecodedHead {
    parts: request::Parts,
    /// The caller that queued the request may use private paths.
    is_internal: bool,
}

/// Returns the request as it is sent, or `None` if the stored one is not valid.
fn decode(assigned: &AssignedRequest) -> Option<DecodedRequest> {
    let stored = RequestPayload::decode(assigned.request.clone()).ok()?;
    let mut request = Request::builder()
        .method(stored.method.as_str())
        .uri(stored.path_and_query)
        .body(())
        .ok()?;

    let headers = request.headers_mut();
    for (name, value) in stored.headers {
        let value = HeaderValue::from_maybe_shared(value).ok()?;
        headers.append(HeaderName::try_from(name).ok()?, value);
    }

    let assignment = &assigned.assignment;
    let id = HeaderValue::try_from(assignment.id.to_string()).ok()?;
    let is_last_try = if assignment.is_last_try {
        "true"
    } else {
        "false"
    };
    headers.insert(ELEMENT_ID, id);
    headers.insert(TRY_NUMBER, HeaderValue::from(assignment.try_number));
    headers.insert(LAST_TRY, HeaderValue::from_static(is_last_try));

    let (parts, ()) = request.into_parts();
    let head = DecodedHead {
        parts,
        is_internal: stored.is_internal,
    };
    Some(DecodedRequest {
        head,
        body: stored.body,
    })
}

#[cfg(test)]
mod tests {
    use slimfaas_model::function::WorkloadKind;
    use slimfaas_registry::FunctionReport;
    use slimfaas_scaler::WakeHandle;
    use slimfaas_store::test_util::bodies::BodiesCluster;
    use slimfaas_store::test_util::cluster::{WAIT, enqueue, function};

    use super::*;

    /// Local calls are what peers learn without a store.
    #[tokio::test]
    async fn queued_requests_count_as_calls_while_the_log_is_idle() {
        let cluster = BodiesCluster::of(&["a"]).await;
        let store = cluster.nodes["a"].store.clone();
        let bodies = cluster.bodies("a").clone();
        store.propose(enqueue(1, "f"), WAIT).await.unwrap();

        let registry = Registry::new("demo");
        registry.put(FunctionReport {
            id: function("f"),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::default(),
            problems: Arc::default(),
            image: None,
            replicas_requested: 0,
            autoscaler: None,
            pods: Vec::new(),
        });
        let live = Arc::clone(&registry.view().function(&function("f")).unwrap().live);
        let wake = Arc::new(WakeHandle::default());
        let stats = Arc::new(AsyncStats::new(
            &slimfaas_platform::metrics::Instruments::default(),
        ));
        let worker = QueueWorker::new(
            store,
            bodies,
            Arc::new(BodyMemory::new(0)),
            registry,
            wake,
            Vec::new(),
            stats,
        );
        let (_effects, effects) = mpsc::unbounded_channel();
        let (_trigger, end) = drain::channel();
        let mut running = JoinSet::new();
        running.spawn(worker.run(effects, end.clone(), end));

        let later = Tick::of(clock::now() + 2 * KEEP_AWAKE_EVERY);
        let called = async {
            while live.calls.last_local_call() < later {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(WAIT, called)
            .await
            .expect("the function is marked as called again");
    }
}
