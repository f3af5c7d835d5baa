//! Three nodes with real stores, workers and processes, and a simulated wall clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chrono::{DateTime, Utc};
use futures::StreamExt as _;
use slimfaas_config::JobLimits;
use slimfaas_config::jobs::JobsConfiguration;
use slimfaas_local::{LocalOptions, LocalOrchestrator, Output, StateDirectory, manifest};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{RunSpec, ScheduleRequest};
use slimfaas_orchestrator::OrchestratorFuture;
use slimfaas_orchestrator::jobs::{
    DiscoveredJobs, JobError, JobRunner, RunToStart, UnsupportedRun,
};
use slimfaas_orchestrator::logs::{self, LogError, LogStream};
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_store::Store;
use slimfaas_store::state::jobs::command::RunEnd;
use slimfaas_store::state::jobs::plan::RunPhase;
use slimfaas_store::test_util::cluster::{StoreCluster, WAIT};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::definitions::Definitions;
use super::handle::{Jobs, Submitter};
use super::worker::JobsWorker;

const NODES: [&str; 3] = ["a", "b", "c"];

/// No job of these tests depends on a function.
struct NothingToWake;

impl Wake for NothingToWake {
    fn called(&self, _function: &Function, _at: Tick) {}

    fn wake(&self, _function: &Function, _at: Tick) {}
}

/// The nodes, their workers, and the one cluster of processes that they share.
struct Fixture {
    stores: StoreCluster,
    processes: Arc<LocalOrchestrator>,
    registry: Arc<Registry>,
    workers: BTreeMap<&'static str, JoinSet<()>>,
    running: JoinSet<()>,
    /// The end of the workers, which is never triggered.
    _end: (drain::Trigger, drain::Watch),
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new(jobs: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("slimfaas.local.yaml");
        std::fs::write(&file, format!("schemaVersion: 1\njobs:\n{jobs}")).unwrap();
        let (manifest, _) = manifest::load(&[file], &[], &BTreeMap::new()).unwrap();
        let state = StateDirectory::open(&manifest, false).unwrap();
        let registry = Registry::new("default");
        let options = LocalOptions {
            output: Output::new(std::io::sink(), false),
            wrapper: None,
            reload: None,
        };
        let processes =
            LocalOrchestrator::new(manifest, state, Arc::clone(&registry), "default", options);
        let mut running = JoinSet::new();
        running.spawn(Arc::clone(&processes).run(Box::pin(std::future::pending())));
        let stores = StoreCluster::of(&NODES).await;
        let (end, _dir) = (drain::channel(), dir);
        let mut fixture = Self {
            stores,
            processes,
            registry,
            workers: BTreeMap::new(),
            running,
            _end: end,
            _dir,
        };
        for node in NODES {
            fixture.start_worker(node);
        }
        fixture
    }

    fn jobs(&self, node: &str) -> Jobs {
        let limits = JobLimits {
            waiting_per_job: 10,
            waiting: 20,
            schedules_per_job: 5,
            schedules: 5,
        };
        let definitions = Definitions::new(
            JobsConfiguration::default(),
            self.processes.jobs(),
            "default",
        );
        let runner: Arc<dyn JobRunner> = Arc::<LocalOrchestrator>::clone(&self.processes);
        let (store, stats) = (
            self.stores.store(node),
            Arc::new(super::stats::JobStats::new(
                &slimfaas_platform::metrics::Instruments::default(),
            )),
        );
        Jobs {
            store,
            definitions,
            runner,
            registry: Arc::clone(&self.registry),
            orchestrator: Arc::<LocalOrchestrator>::clone(&self.processes),
            limits,
            spec_bytes: u64::MAX,
            stats,
            tracer: None,
        }
    }

    fn start_worker(&mut self, node: &'static str) {
        self.start_worker_with(node, Arc::<LocalOrchestrator>::clone(&self.processes));
    }

    /// Replaces the running worker.
    fn start_worker_with(&mut self, node: &'static str, runner: Arc<dyn JobRunner>) {
        let jobs = Jobs {
            runner,
            ..self.jobs(node)
        };
        let worker = JobsWorker::new(jobs, Arc::new(NothingToWake));
        let mut tasks = JoinSet::new();
        tasks.spawn(worker.run(self._end.1.clone()));
        self.workers.insert(node, tasks);
    }

    /// Stops a node like `kill -9`: neither the worker nor the store shuts down cleanly.
    async fn kill(&mut self, node: &str) {
        if let Some(mut worker) = self.workers.remove(node) {
            worker.shutdown().await;
        }
        self.stores.kill(node).await;
    }

    fn survivor(&self) -> Store {
        let name = self
            .stores
            .nodes
            .keys()
            .next()
            .expect("two are left")
            .clone();
        self.stores.store(&name)
    }
}

/// Panics when it creates the first run.
struct PanicsOnce {
    processes: Arc<LocalOrchestrator>,
    has_panicked: AtomicBool,
}

impl JobRunner for PanicsOnce {
    fn jobs(&self) -> watch::Receiver<Arc<DiscoveredJobs>> {
        self.processes.jobs()
    }

    fn runs(&self) -> watch::Receiver<Option<Arc<SeenRuns>>> {
        self.processes.runs()
    }

    fn check(&self, job: &FunctionId, spec: &RunSpec) -> Result<(), UnsupportedRun> {
        self.processes.check(job, spec)
    }

    fn create<'a>(&'a self, run: &'a RunToStart) -> OrchestratorFuture<'a, Result<(), JobError>> {
        assert!(
            self.has_panicked.swap(true, Ordering::Relaxed),
            "the first time"
        );
        self.processes.create(run)
    }

    fn unsuspend<'a>(
        &'a self,
        run: &'a RunName,
        held: &'a str,
    ) -> OrchestratorFuture<'a, Result<(), JobError>> {
        self.processes.unsuspend(run, held)
    }

    fn exists<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<bool, JobError>> {
        self.processes.exists(run)
    }

    fn delete<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<(), JobError>> {
        self.processes.delete(run)
    }

    fn logs<'a>(
        &'a self,
        run: &'a RunName,
        follow: bool,
    ) -> OrchestratorFuture<'a, Result<LogStream, JobError>> {
        self.processes.logs(run, follow)
    }
}

async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let looking = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(WAIT, looking).await.is_ok(),
        "timed out waiting until {what}"
    );
}

fn at(text: &str) -> DateTime<Utc> {
    text.parse().expect("an instant")
}

fn millis(instant: DateTime<Utc>) -> u64 {
    u64::try_from(instant.timestamp_millis()).expect("after 1970")
}

const ANNOTATIONS: &str = "    annotations:\n      SlimFaas/Job: \"true\"\n";

const JOB: &str = "  report:\n    command: [/bin/true]\n    ttlSecondsAfterFinished: 600\n    annotations:\n      \
                   SlimFaas/Job: \"true\"\n      SlimFaas/NumberParallelJob: \"4\"\n      SlimFaas/Schedules: \
                   '[{\"Schedule\": \"30 2 * * *\", \"TimeZone\": \"Europe/Paris\"}]'\n";

/// A configured schedule and a requested one are due at `planned`, and the leader is killed
/// `kill_after_ms` later. Each must fire once for that instant.
async fn fires_once(planned: DateTime<Utc>, kill_after_ms: i64) {
    clock::simulate_utc(clock::now(), planned - chrono::TimeDelta::minutes(10));
    let mut fixture = Fixture::new(JOB).await;
    let leader = fixture.stores.leader().await;
    let job = FunctionId::new("default", "report");
    let asked = ScheduleRequest {
        schedule: "30 2 * * *".to_owned(),
        time_zone: Some("Europe/Paris".to_owned()),
        ..ScheduleRequest::default()
    };
    fixture
        .jobs(&leader)
        .schedule(&job, &asked, Submitter::OWNER, None)
        .await
        .unwrap();
    let store = fixture.stores.store(&leader);
    until("both schedules are known", || {
        store.jobs().unwrap().schedules.len() == 2
    })
    .await;
    // The worker sleeps until the firing according to the old clock, and must notice the new one.
    let begin = planned - chrono::TimeDelta::milliseconds(1500);
    // The wall clock is held at `begin` until the log has accepted the jump, however long that
    // takes.
    let has_jumped = || {
        clock::simulate_utc(clock::now(), begin);
        store.time_ms() >= millis(begin)
    };
    until("the log time follows the wall clock", has_jumped).await;
    // Any change wakes the worker; here a schedule that does not fire.
    let far = ScheduleRequest {
        schedule: "0 0 1 7 *".to_owned(),
        ..ScheduleRequest::default()
    };
    fixture
        .jobs(&leader)
        .schedule(&job, &far, Submitter::OWNER, None)
        .await
        .unwrap();
    let wait = planned + chrono::TimeDelta::milliseconds(kill_after_ms) - clock::utc();
    tokio::time::sleep(wait.to_std().unwrap_or_default()).await;
    fixture.kill(&leader).await;

    let store = fixture.survivor();
    let done = || {
        let view = store.jobs().unwrap();
        view.runs
            .values()
            .filter(|run| {
                matches!(
                    run.phase,
                    RunPhase::Finished {
                        end: RunEnd::Succeeded,
                        ..
                    }
                )
            })
            .count()
            >= 2
    };
    until("both have fired and run", done).await;
    // Time for a wrong second firing.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let view = store.jobs().unwrap();
    assert_eq!(
        view.runs.len(),
        2,
        "killed {kill_after_ms} ms after: {view:#?}"
    );
    let last: Vec<u64> = view
        .schedules
        .values()
        .map(|schedule| schedule.last_ms)
        .collect();
    assert_eq!(
        last.iter().filter(|last| **last == millis(planned)).count(),
        2,
        "{view:#?}"
    );
    let seen = fixture
        .processes
        .runs()
        .borrow()
        .clone()
        .unwrap_or_default();
    let of_processes: Vec<RunId> = seen.keys().map(|name| name.id).collect();
    assert_eq!(
        of_processes,
        view.runs.keys().copied().collect::<Vec<_>>(),
        "each was one process"
    );
    fixture.running.shutdown().await;
}

#[test]
fn schedules_fire_once_across_daylight_saving_and_a_killed_leader() {
    // 02:30 does not exist on 29 March 2026 in Paris, and exists twice on 25 October.
    let planned = [at("2026-03-29T01:00:00Z"), at("2026-10-25T00:30:00Z")];
    std::thread::scope(|scope| {
        for planned in planned {
            for kill_after_ms in [-20, 0, 15, 40, 150] {
                // Each case has its own thread, because the simulated clock is thread-local.
                scope.spawn(move || {
                    let runtime = tokio::runtime::Builder::new_current_thread()
                        .enable_all()
                        .build()
                        .unwrap();
                    runtime.block_on(fires_once(planned, kill_after_ms));
                });
            }
        }
    });
}

#[tokio::test]
async fn limits_concurrent_log_streams() {
    let script = "echo begun; exec sleep 600";
    let fixture = Fixture::new(&format!(
        "  report:\n    command: [/bin/sh, -c, '{script}']\n{ANNOTATIONS}"
    ))
    .await;
    let jobs = fixture.jobs(&fixture.stores.leader().await);
    let job = FunctionId::new("default", "report");
    let spec = RunSpec::default();
    let id = jobs
        .run(&job, spec, Submitter::OWNER, None, None, None)
        .await
        .unwrap()
        .id;
    let is_running = || {
        fixture
            .processes
            .runs()
            .borrow()
            .as_ref()
            .is_some_and(|runs| runs.keys().any(|name| name.id == id))
    };
    until("it runs", is_running).await;
    let (logs, streamer) = logs::channel();
    let mut tasks = JoinSet::new();
    tasks.spawn(streamer.run(fixture._end.1.clone()));
    let run = RunName { id, job };
    let read = |run: &RunName| {
        let (runner, run) = (Arc::clone(&jobs.runner), run.clone());
        logs.read(async move { Ok(runner.logs(&run, true).await?) })
    };
    let mut readers = Vec::new();
    for _ in 0..logs::STREAMS_MAX {
        let mut reader = read(&run).await.unwrap();
        let chunk = reader.next().await.unwrap().unwrap();
        assert_eq!(&chunk[..], b"begun\n");
        readers.push(reader);
    }
    let refused = LogError::Unavailable("64 logs are being read already".to_owned());
    assert_eq!(read(&run).await.err(), Some(refused));
    readers.pop();
    let room = async {
        while read(&run).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(WAIT, room).await.is_ok(),
        "a closed stream releases its permit"
    );
    let unknown_run = RunName {
        id: RunId([1; 16]),
        job: run.job,
    };
    drop(readers);
    let unknown = async {
        while read(&unknown_run).await.err() != Some(LogError::Unknown) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(WAIT, unknown).await.is_ok(),
        "an unknown run has no log"
    );
}

#[tokio::test]
async fn missed_instants_fire_once() {
    clock::simulate_utc(clock::now(), at("2026-01-01T00:00:00Z"));
    let fixture = Fixture::new(JOB).await;
    let store = fixture.survivor();
    until("the schedule is known", || {
        store.jobs().unwrap().schedules.len() == 1
    })
    .await;
    // Four days later, and a change that wakes the worker.
    clock::simulate_utc(clock::now(), at("2026-01-05T12:00:00Z"));
    let far = ScheduleRequest {
        schedule: "0 0 1 7 *".to_owned(),
        ..ScheduleRequest::default()
    };
    let leader = fixture.stores.leader().await;
    fixture
        .jobs(&leader)
        .schedule(
            &FunctionId::new("default", "report"),
            &far,
            Submitter::OWNER,
            None,
        )
        .await
        .unwrap();
    until("it has fired", || store.jobs().unwrap().runs.len() == 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let view = store.jobs().unwrap();
    assert_eq!(view.runs.len(), 1, "{view:#?}");
    let last = view
        .schedules
        .values()
        .find(|schedule| schedule.spec.is_empty())
        .map(|of_definition| of_definition.last_ms);
    assert_eq!(
        last,
        Some(millis(at("2026-01-05T01:30:00Z"))),
        "the last of those that were missed"
    );
}

#[tokio::test]
async fn a_run_starts_after_a_panic_of_the_first_attempt() {
    let mut fixture = Fixture::new(&format!(
        "  report:\n    command: [/bin/true]\n{ANNOTATIONS}"
    ))
    .await;
    let runner = Arc::new(PanicsOnce {
        processes: Arc::clone(&fixture.processes),
        has_panicked: AtomicBool::new(false),
    });
    for node in NODES {
        fixture.start_worker_with(node, Arc::<PanicsOnce>::clone(&runner));
    }
    let jobs = fixture.jobs(&fixture.stores.leader().await);
    let job = FunctionId::new("default", "report");
    let spec = RunSpec::default();
    let id = jobs
        .run(&job, spec, Submitter::OWNER, None, None, None)
        .await
        .unwrap()
        .id;
    until("it has run", || {
        fixture
            .processes
            .runs()
            .borrow()
            .as_ref()
            .is_some_and(|runs| runs.keys().any(|name| name.id == id))
    })
    .await;
    assert!(runner.has_panicked.load(Ordering::Relaxed));
}
