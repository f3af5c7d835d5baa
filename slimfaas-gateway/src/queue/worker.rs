//! Delivers the queued requests that the log assigns to this node, and reports the outcome to the
//! log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Request, request};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{BodyFile, QueuedBody, RequestPayload};
use slimfaas_model::spec::{CONCURRENCY_DEFAULT, ConcurrencyLimits};
use slimfaas_model::stats::{STATUS_CLASSES, status_class};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_proxy::budget::body::BodyMemory;
use slimfaas_proxy::deliver::{Content, Delivered, Delivery, ResponsePart};
use slimfaas_proxy::headers::{ELEMENT_ID, TRY_NUMBER};
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_store::bodies::{Bodies, Missing, StoredBody};
use slimfaas_store::state::queue::command::{Assignment, Command};
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::state::queue::request::AttemptEnd;
use slimfaas_store::status::MemberStatus;
use slimfaas_store::{AssignedRequest, Effect, Effects, Store, StoreError};
use tokio::sync::{mpsc, oneshot};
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
    attempts: JoinSet<(RequestId, u32)>,
    running: BTreeMap<(RequestId, u32), AbortHandle>,
    /// Numbers of slots being proposed.
    asked: BTreeMap<FunctionId, (u32, AbortHandle)>,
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
            asked: BTreeMap::new(),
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
        let (mut applied, mut role, mut views) = (
            self.store.applied(),
            self.store.role(),
            self.registry.changes(),
        );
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
                Some(ended) = self.attempts.join_next(), if !self.attempts.is_empty() => {
                    // Revoked attempts have been removed already.
                    ended.ok().and_then(|attempt| self.running.remove(&attempt));
                }
                Some(_ended) = self.proposals.join_next(), if !self.proposals.is_empty() => {
                    let ended = self.asked.extract_if(.., |_, (_, proposal)| proposal.is_finished());
                    self.unsettled.extend(ended.map(|(function, _)| function));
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
                changed = applied.changed(), if !outdated => if changed.is_ok() { outdated = true } else { break },
                changed = role.changed(), if !outdated => if changed.is_ok() { outdated = true } else { break },
                changed = views.changed(), if !outdated => if changed.is_ok() { outdated = true } else { break },
            }
        }
        let reported = async { while self.attempts.join_next().await.is_some() {} };
        if tokio::time::timeout(REPORT_TIMEOUT, reported)
            .await
            .is_err()
        {
            tracing::warn!(
                "no majority of gateways left to store the outcome of the last attempts; they will be delivered again"
            );
        }
    }

    fn act(&mut self, effect: Effect) {
        match effect {
            Effect::Deliver(delivery) => self.deliver(delivery),
            Effect::Postpone(assignment) => {
                let (store, id, attempt) = (self.store.clone(), assignment.id, assignment.attempt);
                self.stats.count_attempt("unsent");
                let task = self.attempts.spawn(async move {
                    tokio::time::sleep(WITHOUT_BODY_PAUSE).await;
                    conclude(&store, id, attempt, AttemptEnd::Returned).await
                });
                self.running.insert((id, attempt), task);
            }
            Effect::Revoke { id, attempt } => {
                if let Some(attempt) = self.running.remove(&(id, attempt)) {
                    attempt.abort();
                }
            }
            Effect::RevokeAll => {
                std::mem::take(&mut self.running)
                    .values()
                    .for_each(AbortHandle::abort);
                // The state may be another one now.
                self.bodies.request_repair();
            }
            Effect::ReleaseBody { id, .. } => self.bodies.release(id),
        }
    }

    fn deliver(
        &mut self,
        AssignedRequest {
            assignment,
            request,
        }: AssignedRequest,
    ) {
        let (id, attempt) = (assignment.id, assignment.attempt);
        self.next_core = (self.next_core + 1) % self.cores.len().max(1);
        let core = self.cores.get(self.next_core);
        let timeout = Duration::from_millis(assignment.timeout_ms);
        let stored = RequestPayload::decode(request.clone()).ok();
        let is_internal = stored.as_ref().is_some_and(|stored| stored.is_internal);
        let call = stored.and_then(|stored| head_and_body(stored, &assignment));
        if assignment.try_number == 1 {
            let waited = self.store.time_ms().saturating_sub(assignment.enqueued_ms);
            self.stats
                .waited
                .record(Duration::from_millis(waited).as_secs_f64(), &[]);
        }
        let store = self.store.clone();
        let Some((head, body)) = call else {
            // No retry could help.
            let end = AttemptEnd::Failed("the queued request cannot be read".to_owned());
            let task = self
                .attempts
                .spawn(async move { conclude(&store, id, attempt, end).await });
            return drop(self.running.insert((id, attempt), task));
        };
        let (report, reported) = oneshot::channel();
        let (response, parts) = (assignment.receivers > 0).then(|| mpsc::channel(1)).unzip();
        let (core, function) = (core.cloned(), assignment.function.clone());
        let send = move |body, timeout| {
            let call = Delivery {
                function,
                head,
                body,
                is_internal,
                timeout,
                response,
                report,
            };
            if core.is_none_or(|core| core.send(call).is_err()) {
                tracing::debug!("shutting down; another node delivers this call");
            }
        };
        let unsent = match body {
            // Sent before the task is spawned, so that calls begin in the order in which the log
            // assigned them.
            QueuedBody::Inline(body) => {
                send(Content::Whole(body), timeout);
                None
            }
            QueuedBody::File(file) => Some(Box::new((file, send))),
        };
        // The request accounts for the buffers of its file and its response.
        let accounted = (unsent.is_some() || parts.is_some()).then_some(request);
        let (recorder, stats) = (self.recorder.clone(), Arc::clone(&self.stats));
        let task = self.attempts.spawn(async move {
            let _accounted = accounted;
            if let Some((file, send)) = unsent.map(|unsent| *unsent) {
                match Box::pin(open(&recorder.bodies, id, file, timeout)).await {
                    Ok((content, timeout)) => send(content, timeout),
                    Err(end) => return conclude(&store, id, attempt, end).await,
                }
            }
            match parts {
                None => conclude(&store, id, attempt, ended(&stats, reported).await).await,
                // Boxed to keep the future of other calls small.
                Some(parts) => {
                    Box::pin(finish(
                        &recorder,
                        &assignment,
                        parts,
                        ended(&stats, reported),
                    ))
                    .await
                }
            }
        });
        self.running.insert((id, attempt), task);
    }

    /// Proposes that no more requests are assigned to this process.
    fn leave(&mut self) {
        let (store, me) = (self.store.clone(), self.store.me());
        self.proposals
            .spawn(async move { propose(&store, Command::PeerDraining(me)).await });
    }

    /// Updates the demand of functions whose queue or replicas have changed, and on the leader
    /// their slots.
    fn update(&mut self) {
        let leads = self.store.role().borrow().leads;
        let leads_anew = leads && !self.leads;
        self.leads = leads;
        let queues = self.store.take_changed_queues();
        let functions = self.registry.changed_since(&mut self.generation);
        let view = Arc::clone(&self.registry.view());
        let mut changed = std::mem::take(&mut self.unsettled);
        match (queues, functions) {
            (Some(queues), Some(functions)) if !leads_anew => {
                changed.extend(queues.into_iter().chain(functions))
            }
            _ => {
                changed.extend(self.store.queues().into_iter().map(|queue| queue.id));
                changed.extend(view.iter().map(|function| function.id.clone()));
            }
        }
        let is_current = !self.is_left_behind();
        for id in changed {
            let (function, queue) = (view.function(&id), self.store.queue(&id));
            if let Some(function) = function {
                let queue = queue.as_ref().filter(|queue| !queue.paused);
                self.pending.extend(
                    queue
                        .filter(|queue| queue.pending() > 0)
                        .map(|queue| queue.id.clone()),
                );
                self.update_demand(function, queue.filter(|_| is_current));
            }
            let wanted = function
                .filter(|function| function.is_serving)
                .map_or(0, |function| slots(function));
            if leads && wanted != queue.map_or(0, |queue| queue.slots) {
                self.propose_slots(id, wanted);
            }
        }
    }

    /// Returns whether the peers go on without this node, whose queues may then show requests that
    /// were delivered.
    fn is_left_behind(&self) -> bool {
        let has_problem = !self.store.problems().borrow().is_empty();
        let has_leader = self.store.role().borrow().leader.is_some();
        has_problem
            && !has_leader
            && self
                .store
                .peer_statuses()
                .iter()
                .any(MemberStatus::can_store)
    }

    fn update_demand(&self, function: &Function, queue: Option<&FunctionQueue>) {
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let counts = &function.live.queue;
        counts.ready.store(
            narrow(queue.map_or(0, |queue| queue.ready)),
            Ordering::Relaxed,
        );
        counts.running.store(
            narrow(queue.map_or(0, |queue| queue.running)),
            Ordering::Relaxed,
        );
        counts.waiting.store(
            narrow(queue.map_or(0, |queue| queue.waiting)),
            Ordering::Relaxed,
        );
        let pending = narrow(queue.map_or(0, FunctionQueue::pending));
        let former = function.live.queued.swap(pending, Ordering::SeqCst);
        if pending > 0 && (former == 0 || !function.is_serving) {
            self.wake.wake(function, Tick::of(clock::now()));
        } else if pending > 0 {
            self.wake.called(function, Tick::of(clock::now()));
        }
    }

    fn propose_slots(&mut self, function: FunctionId, slots: u32) {
        if let Some((asked, proposal)) = self.asked.get(&function) {
            if *asked == slots {
                return;
            }
            proposal.abort();
        }
        let (store, of) = (self.store.clone(), function.clone());
        let proposal = self.proposals.spawn(async move {
            propose_once(
                &store,
                Command::Budget {
                    function: of,
                    slots,
                },
            )
            .await;
        });
        self.asked.insert(function, (slots, proposal));
    }
}

/// Records the response of an attempt, and reports both.
async fn finish(
    recorder: &Recorder,
    Assignment {
        id,
        attempt,
        function,
        receivers,
        ..
    }: &Assignment,
    parts: mpsc::Receiver<ResponsePart>,
    ended: impl Future<Output = AttemptEnd>,
) -> (RequestId, u32) {
    let (id, attempt) = (*id, *attempt);
    let (end, recording) = tokio::join!(ended, recorder.record(function, *receivers, parts));
    let Some(status) = end.status() else {
        return conclude(&recorder.store, id, attempt, end).await;
    };
    let (response, files) = recording.finish(status).await;
    propose(
        &recorder.store,
        Command::Finish {
            id,
            attempt,
            end,
            response,
        },
    )
    .await;
    // The log releases those that it does not need.
    files.into_iter().for_each(StoredBody::keep);
    (id, attempt)
}

/// The body of an attempt, and what is left of its time.
async fn open(
    bodies: &Bodies,
    id: RequestId,
    file: BodyFile,
    timeout: Duration,
) -> Result<(Content, Duration), AttemptEnd> {
    let began = clock::now();
    let failure = match tokio::time::timeout(timeout, bodies.open_file(id, file)).await {
        Ok(Ok(opened)) => {
            // The log waits for an attempt a little longer than its timeout, which leaves the
            // function its full time.
            let late = clock::now()
                .saturating_duration_since(began)
                .saturating_sub(PREPARE_FREE);
            return Ok((
                Content::File {
                    file: opened,
                    bytes: file.bytes,
                },
                timeout.saturating_sub(late),
            ));
        }
        Ok(Err(Missing::Nowhere)) => {
            tracing::error!(request = %id, "request body lost: no gateway has it; the request failed");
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
    count(
        stats,
        clock::now().saturating_duration_since(began),
        reported.as_ref().ok(),
    );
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

async fn conclude(store: &Store, id: RequestId, attempt: u32, end: AttemptEnd) -> (RequestId, u32) {
    propose(store, Command::Complete { id, attempt, end }).await;
    (id, attempt)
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

/// The request as it is sent; `None` if the stored one is not valid.
fn head_and_body(
    stored: RequestPayload,
    assignment: &Assignment,
) -> Option<(request::Parts, QueuedBody)> {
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
    headers.insert(
        ELEMENT_ID,
        HeaderValue::try_from(assignment.id.to_string()).ok()?,
    );
    headers.insert(TRY_NUMBER, HeaderValue::from(assignment.try_number));
    headers.insert(
        LAST_TRY,
        HeaderValue::from_static(if assignment.is_last_try {
            "true"
        } else {
            "false"
        }),
    );
    Some((request.into_parts().0, stored.body))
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
        let (store, bodies) = (
            cluster.nodes["a"].store.clone(),
            cluster.bodies("a").clone(),
        );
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
        let ((_effects, effects), (_trigger, end)) = (mpsc::unbounded_channel(), drain::channel());
        let mut running = JoinSet::new();
        running.spawn(worker.run(effects, end.clone(), end));
        let later = Tick::of(clock::now() + 2 * KEEP_AWAKE_EVERY);
        let called = async {
            while live.last_local_call() < later {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(WAIT, called)
            .await
            .expect("the function is marked as called again");
    }
}
