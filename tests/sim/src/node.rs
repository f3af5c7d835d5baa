//! One gateway's process: the production store and the workers of the queue and of jobs, with a
//! runtime and a clock of their own. Dropping it is like `kill -9`: all its tasks, including
//! Raft's, end at once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use slimfaas_config::JobLimits;
use slimfaas_config::jobs::JobsConfiguration;
use slimfaas_dispatch::jobs;
use slimfaas_dispatch::jobs::definitions::Definitions;
use slimfaas_dispatch::jobs::handle::Jobs;
use slimfaas_dispatch::jobs::stats::JobStats;
use slimfaas_dispatch::queue::stats::AsyncStats;
use slimfaas_dispatch::queue::worker::{QueueWorker, QueueWorkerOptions};
use slimfaas_model::net::peer::{DesiredNodes, Peer};
use slimfaas_model::time::duration::millis;
use slimfaas_orchestrator::jobs::JobRunner;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::metrics::Instruments;
use slimfaas_proxy::budget::body::BodyMemory;
use slimfaas_proxy::queued::Delivery;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_store::bodies::{Bodies, BodiesOptions};
use slimfaas_store::budget::StoreBudget;
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::test_util::disk::SimulatedDisk;
use slimfaas_store::{DiskWriter, Effect, Effects, Storage, Store, StoreOptions, StoreWorker};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot, watch};

use crate::disk::{Crash, DiskConditions};
use crate::function::{self, Functions};
use crate::jobs::{Runner, Runs};
use crate::journal::{Event, Journal};
use crate::network::{Content, Packet, Port};
use crate::rng::SharedRng;

/// Time during which an empty list of peers may still be incomplete, as in production.
const BOOTSTRAP_AFTER: Duration = Duration::from_secs(2);

/// Retained log in bytes. It is so small that the leader waits for a follower that lags by a second
/// or two, and that such an absence requires a snapshot.
const LOG_BYTES: u64 = 32 << 10;

/// Target size of a log entry in bytes, which a few requests fill.
const ENTRY_BYTES: usize = 8 << 10;

const JOB_LIMITS: JobLimits = JobLimits {
    waiting_per_job: 20,
    waiting: 20,
    schedules_per_job: 5,
    schedules: 5,
};

pub struct Node {
    pub name: Arc<str>,
    pub at: SocketAddr,
    pub store: Store,
    pub registry: Arc<Registry>,
    pub peers: watch::Sender<Arc<[Peer]>>,
    pub desired: watch::Sender<DesiredNodes>,
    /// The runs of jobs that were reported to it.
    pub runs: watch::Sender<Option<Arc<SeenRuns>>>,
    runtime: Runtime,
    disk: SimulatedDisk,
    port: Arc<Port>,
    journal: Journal,
    began: ProcessStart,
    triggers: Option<Triggers>,
}

/// The start of a process, by its own clock and by the simulation's.
#[derive(Clone, Copy)]
struct ProcessStart {
    instant: Instant,
    simulated_ms: u64,
}

/// The parts of a process.
pub struct Parts {
    pub name: Arc<str>,
    pub at: SocketAddr,
    pub disk: SimulatedDisk,
    pub peers: Vec<Peer>,
    pub desired: DesiredNodes,
    pub rng: SharedRng,
    pub journal: Journal,
    pub functions: Functions,
    pub runs: Runs,
    pub disk_conditions: watch::Receiver<DiskConditions>,
    pub now_ms: u64,
    pub skew_ms: i64,
    /// A planted bug: the worker gets some deliveries twice.
    pub repeats_effects: bool,
}

impl Parts {
    /// Returns the options of a store on the simulated disk, without peers.
    fn store_options(&self, began: ProcessStart) -> StoreOptions {
        let conditions = self.disk_conditions.clone();
        let rng = self.rng.clone();
        let sync_time = Arc::new(move || {
            let now_ms = began.simulated_ms + millis(clock::now() - began.instant);
            conditions.borrow().sync_time(now_ms, &rng)
        });

        StoreOptions {
            writer: DiskWriter::Task(sync_time),
            bootstrap_after: BOOTSTRAP_AFTER,
            budget: StoreBudget {
                log: LOG_BYTES,
                log_max: 2 * LOG_BYTES,
                entry: ENTRY_BYTES,
                ..StoreBudget::largest()
            },
            ..StoreOptions::alone(&self.name, Storage::Backend(self.disk.backend()))
        }
    }
}

/// The stages of a graceful shutdown.
struct Triggers {
    leaving: drain::Trigger,
    end: drain::Trigger,
}

impl Node {
    /// Starts the process, which opens its store in the next step.
    pub fn start(parts: Parts) -> Self {
        let runtime = runtime(&parts.rng);
        // Read the clock inside the runtime, since each node has its own simulated time.
        let began = ProcessStart {
            instant: runtime.block_on(async { clock::now() }),
            simulated_ms: parts.now_ms,
        };

        let peers = watch::Sender::new(parts.peers.clone().into());
        let desired = watch::Sender::new(parts.desired.clone());
        let port = Arc::new(Port::new(parts.at));
        let options = StoreOptions {
            transport: Arc::<Port>::clone(&port),
            peers: peers.subscribe(),
            desired: desired.subscribe(),
            ..parts.store_options(began)
        };
        let (store, store_worker, effects) = runtime.block_on(async {
            set_wall_clock(began, parts.skew_ms);
            Store::new(options).expect("a simulated disk has no directory to lock")
        });

        let mut node = Self {
            name: Arc::clone(&parts.name),
            at: parts.at,
            store,
            registry: Registry::new("demo"),
            peers,
            desired,
            runs: watch::Sender::new(None),
            runtime,
            disk: parts.disk.clone(),
            port,
            journal: parts.journal.clone(),
            began,
            triggers: None,
        };
        node.spawn_workers(parts, store_worker, effects);
        node
    }

    /// Lets the process run until `now_ms`. Its wall clock is `skew_ms` off.
    pub fn run_until(&self, now_ms: u64, skew_ms: i64) {
        let until = self.instant(now_ms);
        self.runtime.block_on(async {
            set_wall_clock(self.began, skew_ms);
            tokio::time::sleep_until(until).await;
        });
    }

    /// Ends a suspension: the clock jumps, and all timers that were due fire at once.
    pub fn resume(&self, now_ms: u64, skew_ms: i64) {
        let until = self.instant(now_ms);
        self.runtime.block_on(async {
            set_wall_clock(self.began, skew_ms);
            tokio::time::advance(until.saturating_duration_since(clock::now())).await;
        });
    }

    fn instant(&self, now_ms: u64) -> Instant {
        self.began.instant + Duration::from_millis(now_ms - self.began.simulated_ms)
    }

    pub fn take_sent(&self) -> Vec<Packet> {
        self.port.take_sent()
    }

    pub fn receive(&self, packet: Packet) {
        let Content::Call(payload) = packet.content.clone() else {
            self.port.complete(packet);
            return;
        };

        let store = self.store.clone();
        let port = Arc::clone(&self.port);
        self.runtime.spawn(async move {
            let answer = store.serve(payload).await;
            port.send(packet.reply(Content::Answer(answer)));
        });
    }

    /// Proposes, and records the reply under `operation`.
    pub fn propose(&self, operation: u64, command: Command, timeout: Duration) {
        let store = self.store.clone();
        let journal = self.journal.clone();
        let node = Arc::clone(&self.name);
        self.runtime.spawn(async move {
            let reply = store.propose(command, timeout).await;
            journal.note(Event::Replied {
                node,
                operation,
                reply,
            });
        });
    }

    /// Stops the process gracefully; the journal reports its exit.
    pub fn stop(&mut self) {
        let Some(Triggers { leaving, end }) = self.triggers.take() else {
            return;
        };
        self.runtime.spawn(async move {
            leaving.drain(Duration::from_secs(1)).await;
            tokio::time::sleep(Duration::from_millis(300)).await;
            end.drain(Duration::from_secs(5)).await;
        });
    }

    /// Kills the process, and returns its disk.
    pub fn crash(self, crash: Crash, rng: &SharedRng) -> SimulatedDisk {
        let disk = crash.apply(&self.disk, rng);
        drop(self.runtime);
        disk
    }
}

/// 14 November 2023, 22:13:54 UTC: a few seconds before a schedule fires.
pub fn wall_clock_origin() -> DateTime<Utc> {
    DateTime::from_timestamp(1_700_000_034, 0).expect("it is a valid date")
}

/// Sets the simulated wall clock to the simulation's time plus `skew_ms`.
fn set_wall_clock(began: ProcessStart, skew_ms: i64) {
    let at = clock::now();
    let began_ms = i64::try_from(began.simulated_ms).expect("a simulation is short");
    let since = TimeDelta::from_std(at - began.instant).expect("a simulation is short");
    clock::simulate_utc(
        at,
        wall_clock_origin() + TimeDelta::milliseconds(began_ms + skew_ms) + since,
    );
}

pub(crate) fn runtime(rng: &SharedRng) -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    // Makes `select!` depend on the seed.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(
        &rng.within(0..=u64::MAX).to_be_bytes(),
    ));
    #[cfg(not(tokio_unstable))]
    let _ = rng;
    builder
        .build()
        .expect("a runtime without I/O needs nothing of the system")
}

// The workers. The order in which they are spawned is part of a seed's trace.
impl Node {
    fn spawn_workers(&mut self, parts: Parts, store_worker: StoreWorker, effects: Effects) {
        let (leaving, is_leaving) = drain::channel();
        let (end, is_end) = drain::channel();
        self.triggers = Some(Triggers { leaving, end });

        let copies = if parts.repeats_effects { 2 } else { 1 };
        let tapped = self.tap(effects, copies);
        let jobs_worker = self.jobs_worker(&parts.runs);
        self.runtime.spawn(jobs_worker.run(is_end.clone()));

        let (deliver, deliveries) = mpsc::unbounded_channel();
        let (stop_store, queue_ended) = oneshot::channel();
        let queue_worker = self.queue_worker(deliver);
        self.runtime.spawn(async move {
            queue_worker.run(tapped, is_leaving, is_end).await;
            // The store has already ended if it failed.
            let _ = stop_store.send(());
        });

        let functions = function::serve(deliveries, parts.name, parts.journal, parts.functions);
        self.runtime.spawn(functions);
        self.spawn_store(store_worker, queue_ended);
    }

    /// Runs the store until `stop`, and then reports the exit of the process.
    fn spawn_store(&self, worker: StoreWorker, stop: oneshot::Receiver<()>) {
        let node = Arc::clone(&self.name);
        let journal = self.journal.clone();
        self.runtime.spawn(async move {
            worker.run(Box::pin(async { drop(stop.await) })).await;
            journal.note(Event::Ended { node });
        });
    }

    fn queue_worker(&self, deliver: mpsc::UnboundedSender<Delivery>) -> QueueWorker {
        QueueWorker::new(QueueWorkerOptions {
            store: self.store.clone(),
            bodies: self.bodies(),
            memory: Arc::new(BodyMemory::new(0)),
            registry: Arc::clone(&self.registry),
            wake: Arc::new(NeverSleeps),
            cores: vec![deliver],
            stats: Arc::new(AsyncStats::new(&Instruments::default())),
        })
    }

    fn jobs_worker(&self, runs: &Runs) -> jobs::worker::JobsWorker {
        let runner = Arc::new(runs.runner(self.runs.subscribe()));
        let handle = Jobs {
            store: self.store.clone(),
            definitions: Definitions::new(JobsConfiguration::default(), runner.jobs(), "demo"),
            runner: Arc::<Runner>::clone(&runner),
            registry: Arc::clone(&self.registry),
            orchestrator: runner,
            limits: JOB_LIMITS,
            spec_bytes: u64::MAX,
            stats: Arc::new(JobStats::new(&Instruments::default())),
            tracer: None,
        };
        jobs::worker::JobsWorker::new(handle, Arc::new(NeverSleeps))
    }

    /// No simulated body is large enough for a file, so the directory is never created.
    fn bodies(&self) -> Bodies {
        let options = BodiesOptions {
            name: Arc::clone(&self.name),
            dir: "unused".into(),
            quota: 0,
            store: self.store.clone(),
            client: None,
            peers: watch::Sender::new(Arc::from([])).subscribe(),
        };
        let (bodies, _worker) = Bodies::new(options);
        bodies
    }

    /// Records the effects on their way to the worker, which gets `copies` of each.
    fn tap(&self, effects: Effects, copies: usize) -> Effects {
        let (forward, tapped) = mpsc::unbounded_channel();
        let node = Arc::clone(&self.name);
        let relay = relay_effects(effects, forward, copies, node, self.journal.clone());
        self.runtime.spawn(relay);
        tapped
    }
}

async fn relay_effects(
    mut effects: Effects,
    forward: mpsc::UnboundedSender<Effect>,
    copies: usize,
    node: Arc<str>,
    journal: Journal,
) {
    while let Some(effect) = effects.recv().await {
        for _ in 0..copies {
            if let Effect::Deliver(delivery) = &effect {
                journal.note(Event::Assigned {
                    node: Arc::clone(&node),
                    assignment: delivery.assignment.clone(),
                });
            }
            if forward.send(effect.clone()).is_err() {
                return;
            }
        }
    }
}

/// Simulated functions have as many replicas as the scenario sets.
struct NeverSleeps;

impl Wake for NeverSleeps {
    fn called(&self, _function: &Function, _at: Tick) {}

    fn wake(&self, _function: &Function, _at: Tick) {}
}
