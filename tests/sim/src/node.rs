//! One gateway's process: the production store and the workers of the queue and of jobs, with a
//! runtime and a clock of their own. Dropping it is like `kill -9`: all its tasks, including
//! Raft's, end at once.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use slimfaas_config::JobLimits;
use slimfaas_config::jobs::JobsConfiguration;
use slimfaas_gateway::jobs;
use slimfaas_gateway::jobs::definitions::Definitions;
use slimfaas_gateway::jobs::handle::Jobs;
use slimfaas_gateway::jobs::stats::JobStats;
use slimfaas_gateway::queue::stats::AsyncStats;
use slimfaas_gateway::queue::worker::QueueWorker;
use slimfaas_model::peer::{DesiredNodes, Peer};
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
use crate::network::{Calls, Content, Outbox, Packet, Port};
use crate::rng::SharedRng;

/// Time during which an empty list of peers may still be incomplete, as in production.
const BOOTSTRAP_AFTER: Duration = Duration::from_secs(2);

/// Retained log in bytes. It is so small that the leader waits for a follower that lags by a second
/// or two, and that such an absence requires a snapshot.
const LOG_BYTES: u64 = 32 << 10;

/// Target size of a log entry in bytes, which a few requests fill.
const ENTRY_BYTES: usize = 8 << 10;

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
    outbox: Outbox,
    calls: Arc<Mutex<Calls>>,
    journal: Journal,
    /// Start of the process, by its own clock and by the simulation's.
    began: (Instant, u64),
    triggers: Option<Triggers>,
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

/// The stages of a graceful shutdown.
struct Triggers {
    leaving: drain::Trigger,
    end: drain::Trigger,
}

impl Node {
    /// Starts the process, which opens its store in the next step.
    pub fn start(parts: Parts) -> Self {
        let Parts {
            name,
            at,
            disk,
            peers,
            desired,
            rng,
            journal,
            functions,
            runs,
            disk_conditions,
            now_ms,
            skew_ms,
            repeats_effects,
        } = parts;
        let runtime = runtime(&rng);
        let (peers, desired) = (
            watch::Sender::new(peers.into()),
            watch::Sender::new(desired),
        );
        let (outbox, calls) = (Outbox::default(), Arc::<Mutex<Calls>>::default());
        let port = Port {
            at,
            outbox: Arc::clone(&outbox),
            calls: Arc::clone(&calls),
        };
        let began = (runtime.block_on(async { clock::now() }), now_ms);
        let latency = move || {
            let elapsed_ms =
                u64::try_from((clock::now() - began.0).as_millis()).expect("a simulation is short");
            disk_conditions
                .borrow()
                .sync_time(now_ms + elapsed_ms, &rng)
        };
        let options = StoreOptions {
            writer: DiskWriter::Task(Arc::new(latency)),
            transport: Arc::new(port),
            peers: peers.subscribe(),
            desired: desired.subscribe(),
            bootstrap_after: BOOTSTRAP_AFTER,
            budget: StoreBudget {
                log: LOG_BYTES,
                log_max: 2 * LOG_BYTES,
                entry: ENTRY_BYTES,
                ..StoreBudget::largest()
            },
            ..StoreOptions::alone(&name, Storage::Backend(disk.backend()))
        };
        let (store, running, effects) = runtime.block_on(async {
            show_wall_clock(began, skew_ms);
            Store::new(options).expect("a simulated disk has no directory to lock")
        });
        let registry = Registry::new("demo");
        let (store_of, table_of) = (store.clone(), Arc::clone(&registry));
        let shown = watch::Sender::new(None);
        let runner = Arc::new(runs.runner(shown.subscribe()));
        let process = Process {
            store: store_of,
            registry: table_of,
            runner,
            name: Arc::clone(&name),
            repeats_effects,
        };
        let triggers = process.spawn(&runtime, running, effects, &journal, functions);
        let triggers = Some(triggers);
        Self {
            name,
            at,
            store,
            registry,
            peers,
            desired,
            runs: shown,
            runtime,
            disk,
            outbox,
            calls,
            journal,
            began,
            triggers,
        }
    }

    /// Lets the process run until `now_ms`. Its wall clock is `skew_ms` off.
    pub fn run_until(&self, now_ms: u64, skew_ms: i64) {
        let until = self.instant(now_ms);
        self.runtime.block_on(async {
            show_wall_clock(self.began, skew_ms);
            tokio::time::sleep_until(until).await;
        });
    }

    /// Ends a suspension: the clock jumps, and all timers that were due fire at once.
    pub fn resume(&self, now_ms: u64, skew_ms: i64) {
        let until = self.instant(now_ms);
        self.runtime.block_on(async {
            show_wall_clock(self.began, skew_ms);
            tokio::time::advance(until.saturating_duration_since(clock::now())).await;
        });
    }

    fn instant(&self, now_ms: u64) -> Instant {
        self.began.0 + Duration::from_millis(now_ms - self.began.1)
    }

    pub fn take_sent(&self) -> Vec<Packet> {
        std::mem::take(
            &mut *self
                .outbox
                .lock()
                .expect("one thread, which does not panic here"),
        )
    }

    pub fn receive(&self, packet: Packet) {
        match packet.content {
            Content::Call(payload) => {
                let (store, outbox) = (self.store.clone(), Arc::clone(&self.outbox));
                let (from, to, call) = (packet.to, packet.from, packet.call);
                self.runtime.spawn(async move {
                    let answer = store.serve(payload).await;
                    let packet = Packet {
                        from,
                        to,
                        call,
                        content: Content::Answer(answer),
                    };
                    outbox
                        .lock()
                        .expect("one thread, which does not panic here")
                        .push(packet);
                });
            }
            answer => self
                .calls
                .lock()
                .expect("one thread, which does not panic here")
                .answer(packet.call, answer),
        }
    }

    /// Proposes, and records the reply under `operation`.
    pub fn propose(&self, operation: u64, command: Command, timeout: Duration) {
        let (store, journal, node) = (
            self.store.clone(),
            self.journal.clone(),
            Arc::clone(&self.name),
        );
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
fn show_wall_clock((began, began_ms): (Instant, u64), skew_ms: i64) {
    let at = clock::now();
    let began_ms = i64::try_from(began_ms).expect("a simulation is short");
    let since = TimeDelta::from_std(at - began).expect("a simulation is short");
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

struct Process {
    store: Store,
    registry: Arc<Registry>,
    runner: Arc<Runner>,
    name: Arc<str>,
    repeats_effects: bool,
}

impl Process {
    fn spawn(
        self,
        runtime: &Runtime,
        running: StoreWorker,
        effects: Effects,
        journal: &Journal,
        functions: Functions,
    ) -> Triggers {
        let (core, deliveries) = mpsc::unbounded_channel::<Delivery>();
        let (leaving, is_leaving) = drain::channel();
        let (end, is_end) = drain::channel();
        let (stop, stopped) = oneshot::channel();
        let tapped = self.tap(runtime, effects, journal.clone());
        let bodies = self.bodies();
        runtime.spawn(self.jobs_worker().run(is_end.clone()));
        let worker = QueueWorker::new(
            self.store,
            bodies,
            Arc::new(BodyMemory::new(0)),
            self.registry,
            Arc::new(NeverSleeps),
            vec![core],
            Arc::new(AsyncStats::new(&Instruments::default())),
        );
        runtime.spawn(async move {
            worker.run(tapped, is_leaving, is_end).await;
            let _store_failed = stop.send(()).is_err();
        });
        runtime.spawn(function::serve(
            deliveries,
            Arc::clone(&self.name),
            journal.clone(),
            functions,
        ));
        let (node, journal) = (self.name, journal.clone());
        runtime.spawn(async move {
            running.run(async { drop(stopped.await) }).await;
            journal.note(Event::Ended { node });
        });
        Triggers { leaving, end }
    }

    fn jobs_worker(&self) -> jobs::worker::JobsWorker {
        let runner: Arc<dyn JobRunner> = Arc::<Runner>::clone(&self.runner);
        let limits = JobLimits {
            request_bytes: 1000,
            waiting_per_job: 20,
            waiting: 20,
            schedules_per_job: 5,
            schedules: 5,
        };
        let definitions = Definitions::new(JobsConfiguration::default(), runner.jobs(), "demo");
        let (store, spec_bytes) = (self.store.clone(), u64::MAX);
        let stats = Arc::new(JobStats::new(&Instruments::default()));
        let (registry, cluster) = (
            Arc::clone(&self.registry),
            Arc::<Runner>::clone(&self.runner),
        );
        let handle = Jobs {
            store,
            definitions,
            runner,
            registry,
            cluster,
            limits,
            spec_bytes,
            stats,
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
        Bodies::new(options).0
    }

    /// Records the effects on their way to the worker.
    fn tap(&self, runtime: &Runtime, mut effects: Effects, journal: Journal) -> Effects {
        let (forward, tapped) = mpsc::unbounded_channel();
        let (node, copies) = (
            Arc::clone(&self.name),
            1 + usize::from(self.repeats_effects),
        );
        runtime.spawn(async move {
            while let Some(effect) = effects.recv().await {
                for _ in 0..copies {
                    if let Effect::Deliver(delivery) = &effect {
                        let assignment = delivery.assignment.clone();
                        journal.note(Event::Assigned {
                            node: Arc::clone(&node),
                            assignment,
                        });
                    }
                    if forward.send(effect.clone()).is_err() {
                        return;
                    }
                }
            }
        });
        tapped
    }
}

/// Simulated functions have as many replicas as the scenario sets.
struct NeverSleeps;

impl Wake for NeverSleeps {
    fn called(&self, _function: &Function, _at: Tick) {}

    fn wake(&self, _function: &Function, _at: Tick) {}
}
