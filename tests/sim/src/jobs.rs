//! The cluster that runs jobs: an API server and its controllers. It starts and removes runs,
//! answers late or not at all, and reports changes to each node with a delay.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use slimfaas_config::jobs::configured;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{JobSpec, RunSpec, RunState, ScheduleRequest};
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::jobs::{
    DiscoveredJobs, JobDefinition, JobError, JobRunner, RunToStart, UnsupportedRun,
};
use slimfaas_orchestrator::logs::LogStream;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_registry::listing::Listing;
use tokio::sync::watch;

use crate::journal::{Event, Journal};
use crate::planted::Planted;
use crate::rng::SharedRng;
use crate::workload::{JOB, id};

/// Maximum number of concurrent runs of the job.
pub const SLOTS: u32 = 2;

// Probabilities for each run, which apply only while faults are injected.
const DELETE_SUSPENDED_PROBABILITY: f64 = 0.02;
const DELETE_RUNNING_PROBABILITY: f64 = 0.05;
const RUN_FAILURE_PROBABILITY: f64 = 0.2;

const DELETE_SUSPENDED_AFTER_MS: RangeInclusive<u64> = 1..=100;
const IMAGE_PULL_BACKOFF_MS: RangeInclusive<u64> = 500..=4000;
const RUN_DURATION_MS: RangeInclusive<u64> = 10..=1500;

/// The simulated cluster's runs, shared by all nodes.
#[derive(Clone)]
pub struct Runs(Arc<Mutex<State>>);

struct State {
    rng: SharedRng,
    journal: Journal,
    now_ms: u64,
    runs: BTreeMap<RunId, Run>,
    /// Number of runs created so far.
    created: u64,
    has_changed: bool,
    /// End of the current API server outage, in simulated milliseconds.
    unavailable_until: u64,
    /// Some runs wait for an image. Their slots are given to other runs, so that twice as many may
    /// exist.
    lacks_images: bool,
    /// Faults have ended: every request is answered, and every run succeeds.
    is_healthy: bool,
    /// A planted bug: an unsuspended run can be unsuspended again, and then starts a second time.
    forgets_unsuspend: bool,
}

struct Run {
    name: RunName,
    seen: SeenRun,
    /// The run's next transition, due at `at_ms`.
    next: Transition,
    at_ms: u64,
}

impl Run {
    fn schedule(&mut self, next: Transition, at_ms: u64) {
        self.next = next;
        self.at_ms = at_ms;
    }

    fn is_due(&self, now_ms: u64) -> bool {
        self.at_ms <= now_ms && self.next != Transition::Nothing
    }

    fn is_active(&self) -> bool {
        self.seen.held.is_none() && !self.seen.state.is_over()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transition {
    FailImagePull,
    Start,
    Finish,
    /// An operator deletes the run.
    DeleteExternally,
    CompleteDeletion,
    Nothing,
}

/// The outcome of a request to the API server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ApiOutcome {
    Done,
    /// The request is processed, but the response is lost.
    ResponseLost,
    Unavailable,
    Refused,
}

impl Runs {
    pub fn new(rng: &SharedRng, journal: &Journal, planted: Option<Planted>) -> Self {
        Self(Arc::new(Mutex::new(State {
            lacks_images: rng.chance(0.3),
            rng: rng.clone(),
            journal: journal.clone(),
            now_ms: 0,
            runs: BTreeMap::new(),
            created: 0,
            has_changed: false,
            unavailable_until: 0,
            is_healthy: false,
            forgets_unsuspend: planted == Some(Planted::ForgetfulCluster),
        })))
    }

    /// Advances the time. Returns whether anything changed.
    pub fn step(&self, now_ms: u64) -> bool {
        let mut state = self.state();
        state.now_ms = now_ms;

        let due: Vec<RunId> = state
            .runs
            .iter()
            .filter(|(_, run)| run.is_due(now_ms))
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            state.advance_run(id);
        }
        std::mem::take(&mut state.has_changed)
    }

    pub fn seen(&self) -> Arc<SeenRuns> {
        let state = self.state();
        let runs = state
            .runs
            .values()
            .map(|run| (run.name.clone(), run.seen.clone()));
        Arc::new(runs.collect())
    }

    pub fn start_outage(&self, lasts_ms: u64) {
        let mut state = self.state();
        state.unavailable_until = state.now_ms + lasts_ms;
    }

    pub fn end_faults(&self) {
        let mut state = self.state();
        state.is_healthy = true;
        state.unavailable_until = 0;
    }

    /// Creates one node's client of the cluster.
    pub fn runner(&self, reported: watch::Receiver<Option<Arc<SeenRuns>>>) -> Runner {
        Runner {
            runs: self.clone(),
            reported,
            jobs: watch::Sender::new(Arc::new(definitions())),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    async fn outcome(&self) -> ApiOutcome {
        let rng = self.state().rng.clone();
        let latency_ms = rng.within(rng.weighted(&[(6, 0..=5), (3, 5..=100), (1, 100..=1500)]));
        let outcome = rng.weighted(&[
            (80, ApiOutcome::Done),
            (8, ApiOutcome::ResponseLost),
            (10, ApiOutcome::Unavailable),
            (2, ApiOutcome::Refused),
        ]);
        tokio::time::sleep(Duration::from_millis(latency_ms)).await;

        let state = self.state();
        if state.is_healthy {
            ApiOutcome::Done
        } else if state.unavailable_until > state.now_ms {
            ApiOutcome::Unavailable
        } else {
            outcome
        }
    }
}

impl State {
    /// Creates a suspended run, unless it already exists.
    fn create(&mut self, run: &RunToStart) {
        let name = run.name.clone();
        let id = name.id;
        if self.runs.contains_key(&id) {
            return;
        }

        self.created += 1;
        let seen = SeenRun {
            state: RunState::Pending,
            failure: None,
            queued_ms: run.queued_ms,
            started_ms: run.started_ms,
            ttl_ms: u64::from(run.spec.ttl_seconds) * 1000,
            is_leaving: false,
            // The token that `unsuspend` must present; unique for each creation.
            held: Some(self.created.to_string().into()),
        };

        // While faults are injected, a few runs are deleted by others before they start.
        let next = if !self.is_healthy && self.rng.chance(DELETE_SUSPENDED_PROBABILITY) {
            Transition::DeleteExternally
        } else {
            Transition::Nothing
        };
        let at_ms = self.now_ms + self.rng.within(DELETE_SUSPENDED_AFTER_MS);
        self.runs.insert(
            id,
            Run {
                name,
                seen,
                next,
                at_ms,
            },
        );
        self.has_changed = true;
    }

    fn unsuspend(&mut self, id: RunId, held: &str) -> Result<(), JobError> {
        let lacks_image = self.lacks_images && !self.is_healthy && self.rng.chance(0.3);
        let Some(run) = self.runs.get_mut(&id) else {
            return Err(JobError::Unknown);
        };
        if run.seen.held.as_deref() != Some(held) {
            return Err(JobError::Unavailable("another one is held".to_owned()));
        }

        run.seen.held = None;
        self.has_changed = true;
        if run.seen.is_leaving {
            return Ok(());
        }

        let next = if lacks_image {
            Transition::FailImagePull
        } else {
            Transition::Start
        };
        run.schedule(next, self.now_ms + self.rng.within(1..=100));
        self.record_start(id);
        Ok(())
    }

    fn record_start(&self, run: RunId) {
        let active = self.runs.values().filter(|run| run.is_active()).count() as u64;
        let limit = if self.lacks_images { 2 * SLOTS } else { SLOTS };
        self.journal.note(Event::RunStarted {
            run,
            active,
            most: limit.into(),
        });
    }

    /// Applies a run's scheduled transition. Runs are chosen to fail or vanish only while faults
    /// are injected.
    fn advance_run(&mut self, id: RunId) {
        let Some(run) = self.runs.get_mut(&id) else {
            return;
        };
        self.has_changed = true;

        match run.next {
            Transition::FailImagePull => {
                run.seen.state = RunState::ImagePullBackOff;
                run.schedule(
                    Transition::Start,
                    self.now_ms + self.rng.within(IMAGE_PULL_BACKOFF_MS),
                );
            }
            Transition::Start => {
                run.seen.state = RunState::Running;
                let vanishes = !self.is_healthy && self.rng.chance(DELETE_RUNNING_PROBABILITY);
                let next = if vanishes {
                    Transition::DeleteExternally
                } else {
                    Transition::Finish
                };
                run.schedule(next, self.now_ms + self.rng.within(RUN_DURATION_MS));
            }
            Transition::Finish => {
                let fails = !self.is_healthy && self.rng.chance(RUN_FAILURE_PROBABILITY);
                run.seen.state = if fails {
                    RunState::Failed("exit code 3".to_owned())
                } else {
                    RunState::Succeeded
                };
                run.next = Transition::Nothing;
            }
            Transition::DeleteExternally | Transition::CompleteDeletion => {
                let by_others = run.next == Transition::DeleteExternally;
                self.runs.remove(&id);
                self.journal.note(Event::RunGone { run: id, by_others });
            }
            Transition::Nothing => {}
        }
    }

    fn remove(&mut self, id: RunId) -> Result<(), JobError> {
        let Some(run) = self.runs.get_mut(&id) else {
            return Err(JobError::Unknown);
        };
        if !run.seen.is_leaving {
            run.seen.is_leaving = true;
            run.schedule(
                Transition::CompleteDeletion,
                self.now_ms + self.rng.within(1..=500),
            );
            self.has_changed = true;
        }
        Ok(())
    }
}

fn definitions() -> DiscoveredJobs {
    let schedule = ScheduleRequest {
        schedule: "* * * * *".to_owned(),
        ..ScheduleRequest::default()
    };
    let schedules = vec![configured(JOB, schedule)];
    let spec = JobSpec {
        concurrency: SLOTS,
        ttl_seconds: 2,
        schedules,
        ..JobSpec::default()
    };
    let job = JobDefinition {
        spec: Arc::new(spec),
        problems: Vec::new(),
    };
    DiscoveredJobs {
        listing: Listing::COMPLETE,
        jobs: BTreeMap::from([(id(JOB), job)]),
    }
}

/// One node's client of the cluster.
pub struct Runner {
    runs: Runs,
    reported: watch::Receiver<Option<Arc<SeenRuns>>>,
    jobs: watch::Sender<Arc<DiscoveredJobs>>,
}

fn unavailable() -> JobError {
    JobError::Unavailable("a timeout".to_owned())
}

impl JobRunner for Runner {
    fn jobs(&self) -> watch::Receiver<Arc<DiscoveredJobs>> {
        self.jobs.subscribe()
    }

    fn runs(&self) -> watch::Receiver<Option<Arc<SeenRuns>>> {
        self.reported.clone()
    }

    fn check(&self, _job: &FunctionId, _spec: &RunSpec) -> Result<(), UnsupportedRun> {
        Ok(())
    }

    fn create<'a>(&'a self, run: &'a RunToStart) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(async {
            let outcome = self.runs.outcome().await;
            let mut state = self.runs.state();
            if matches!(outcome, ApiOutcome::Done | ApiOutcome::ResponseLost) {
                state.create(run);
            }

            match outcome {
                ApiOutcome::Done => Ok(()),
                ApiOutcome::ResponseLost | ApiOutcome::Unavailable => Err(unavailable()),
                ApiOutcome::Refused if state.runs.contains_key(&run.name.id) => Ok(()),
                ApiOutcome::Refused => {
                    state.journal.note(Event::RunRefused { run: run.name.id });
                    Err(JobError::Refused("a quota".to_owned()))
                }
            }
        })
    }

    /// Starts a suspended run if `token` matches. The API request or its response may be lost.
    fn unsuspend<'a>(
        &'a self,
        run: &'a RunName,
        token: &'a str,
    ) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(async {
            let outcome = self.runs.outcome().await;
            let mut state = self.runs.state();
            if !matches!(outcome, ApiOutcome::Done | ApiOutcome::ResponseLost) {
                return Err(unavailable());
            }

            let result = state.unsuspend(run.id, token);
            // The planted bug leaves the run suspended, so that it can start a second time.
            if result.is_ok()
                && state.forgets_unsuspend
                && let Some(stored_run) = state.runs.get_mut(&run.id)
            {
                stored_run.seen.held = Some(token.into());
            }

            // If the response is lost, the caller sees an error although the change was made.
            if outcome == ApiOutcome::Done {
                result
            } else {
                Err(unavailable())
            }
        })
    }

    fn exists<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<bool, JobError>> {
        Box::pin(async {
            match self.runs.outcome().await {
                ApiOutcome::Done => Ok(self.runs.state().runs.contains_key(&run.id)),
                _ => Err(unavailable()),
            }
        })
    }

    fn delete<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(async {
            match self.runs.outcome().await {
                ApiOutcome::Done => self.runs.state().remove(run.id),
                ApiOutcome::ResponseLost => {
                    self.runs.state().remove(run.id).and(Err(unavailable()))
                }
                ApiOutcome::Unavailable | ApiOutcome::Refused => Err(unavailable()),
            }
        })
    }

    fn logs<'a>(
        &'a self,
        _run: &'a RunName,
        _follow: bool,
    ) -> OrchestratorFuture<'a, Result<LogStream, JobError>> {
        Box::pin(async { Err(JobError::Unknown) })
    }
}

/// Simulated runs have no dependencies.
impl Orchestrator for Runner {
    fn scale<'a>(
        &'a self,
        _scaling: &'a Scaling,
    ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(async { Err(ScaleError::Unsupported) })
    }

    fn dependency_ready(&self, _function: &FunctionId, _name: &Dependency) -> Option<bool> {
        None
    }
}
