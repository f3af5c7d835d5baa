//! The loop of the node that leads the store: it reads the state of the log and of the cluster, and
//! executes the actions that follow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use futures::future::join_all;
use slimfaas_model::cron::ConcurrencyPolicy;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::jobs::{ClusterJobs, RunName};
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::wake::Wake;
use slimfaas_store::state::jobs::command::JobCommand;
use slimfaas_store::state::jobs::plan::{JobsView, RunPhase};
use slimfaas_store::state::queue::command::{Command, ScheduledWork};
use slimfaas_store::state::version::VERSION_DURABLE_CALLS;
use slimfaas_store::{Role, Store, StoreError};
use tokio::sync::watch;
use tokio::task::{self, JoinError, JoinSet};

use super::actions::{self, ClusterAction, DueSchedule, RunActions, RunsInput};
use super::executor::{self, RetryLater, current_view, propose, spec_of};
use super::handle::Jobs;
use super::reasons::ReportedCauses;
use super::resolve::{Requester, resolve, resolve_configured};
use super::trace::span_of;

/// Pause after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Minimum time between two passes; a busy log changes thousands of times a second.
const PASS_SPACING: Duration = Duration::from_millis(20);

/// Functions that runs depend on are marked as called this often, so that they stay awake; timeouts
/// are seconds.
const KEEP_AWAKE_EVERY: Duration = Duration::from_secs(1);

/// The cluster is asked about a created run that is missing for this long. Longer than a watch
/// lags.
const MISSING_AFTER: Duration = Duration::from_secs(5);

/// A queued run whose job or dependency does not exist is deleted after this time, so that it does
/// not block others forever. Until then the missing workload may be deployed, or come back after a
/// night.
const UNSATISFIABLE_AFTER: Duration = Duration::from_secs(24 * 3600);

/// First and longest pause before a failed request for a run is repeated; doubled each time.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

/// A successful request is repeated if the cluster's watch does not show its effect within this
/// time.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest sleep, so that a change of the wall clock is noticed.
pub(crate) const SLEEP_MAX: Duration = Duration::from_secs(30);

/// Maximum number of concurrent requests to the cluster.
const REQUESTS_MAX: usize = 16;

/// Reconciles runs and schedules with the cluster while this node leads the store.
pub struct JobsWorker {
    jobs: Jobs,
    wake: Arc<dyn Wake>,
    causes: ReportedCauses,
    /// Dependencies of queued and started runs.
    depends: BTreeMap<RunId, Vec<String>>,
    /// Failed requests: how often, and when they are repeated.
    failed: BTreeMap<RunId, (u32, Instant)>,
    /// Successful requests, which are not repeated before the given time, since watches lag.
    done: BTreeMap<RunId, (ClusterAction, Instant)>,
    /// Created runs that the cluster does not show, and since when.
    missing: BTreeMap<RunId, Instant>,
    /// Queued runs whose job or dependency does not exist, and since when.
    unsatisfiable: BTreeMap<RunId, Instant>,
    /// Runs with a request in progress.
    busy: BTreeMap<RunId, task::Id>,
    requests: JoinSet<(RunId, ClusterAction, Result<(), RetryLater>)>,
}

impl JobsWorker {
    /// Creates the worker. It wakes the dependencies of runs through `wake`.
    pub fn new(jobs: Jobs, wake: Arc<dyn Wake>) -> Self {
        Self {
            jobs,
            wake,
            causes: ReportedCauses::default(),
            depends: BTreeMap::new(),
            failed: BTreeMap::new(),
            done: BTreeMap::new(),
            missing: BTreeMap::new(),
            unsatisfiable: BTreeMap::new(),
            busy: BTreeMap::new(),
            requests: JoinSet::new(),
        }
    }

    /// Works until `end`, whenever this node leads.
    pub async fn run(mut self, mut end: drain::Watch) {
        tokio::select! {
            biased; // the end first; the next leader continues unfinished work
            () = end.signaled() => {}
            () = self.work() => {}
        }
        self.requests.shutdown().await;
    }

    async fn work(&mut self) {
        let mut role = self.jobs.store.role();
        let mut changes = JobsChanges::of(self);
        loop {
            // An error means that the store has ended.
            if role.wait_for(|role| role.leads).await.is_err() {
                return;
            }
            let sleep = self.reconcile().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to reconcile jobs; will retry");
                RETRY_DELAY
            });
            tokio::select! {
                // One pass serves all changes within a moment.
                () = changes.any(!self.depends.is_empty()) => tokio::time::sleep(PASS_SPACING).await,
                Some(ended) = self.requests.join_next(), if !self.requests.is_empty() => self.ended(ended),
                () = tokio::time::sleep(sleep) => {}
            }
        }
    }

    /// Executes the actions that are due, and returns the time until the next pass.
    async fn reconcile(&mut self) -> Result<Duration, StoreError> {
        let store = self.jobs.store.clone();
        let view = current_view(&store).await?;
        self.note_dependencies(&view).await?;
        let mut commands = Vec::new();
        let mut sleep = RETRY_DELAY;
        if store.is_time_settled() {
            let defined = self.jobs.definitions.all();
            let specs = defined
                .into_iter()
                .map(|(id, definition)| (id, definition.spec))
                .collect();
            let now = schedule_time(&store);
            let schedules =
                actions::for_schedules(&view, &specs, self.jobs.definitions.is_complete(), now);
            commands.extend(schedules.commands.into_iter().map(Command::Job));
            commands.extend(schedules.due.into_iter().filter_map(|due| self.fire(due)));
            sleep = schedules
                .next
                .map_or(SLEEP_MAX, |next| (next - now).to_std().unwrap_or_default())
                .min(SLEEP_MAX);
        }
        let seen = self.jobs.runner.runs().borrow().clone();
        if let Some(seen) = seen {
            self.causes.report(&self.jobs, &view, &seen, &self.depends);
            let actions = self.for_runs(&view, &seen);
            let expiry = actions
                .next_expiry_ms
                .map(|at| Duration::from_millis(at.saturating_sub(store.time_ms())));
            sleep = sleep
                .min(expiry.unwrap_or(SLEEP_MAX))
                .min(self.sleep_for_runs());
            commands.extend(actions.commands.into_iter().map(Command::Job));
            for (id, action) in actions.requests {
                self.request(id, action, &view, &seen);
            }
        }
        let proposals = commands
            .into_iter()
            .map(|command| propose(&self.jobs, command));
        let has_failed = join_all(proposals)
            .await
            .into_iter()
            .any(|done| done.is_err());
        Ok(if has_failed {
            RETRY_DELAY
        } else {
            sleep.max(Duration::from_millis(1))
        })
    }

    fn for_runs(&mut self, view: &JobsView, seen: &SeenRuns) -> RunActions {
        let now = clock::now();
        self.failed
            .retain(|id, _| view.runs.contains_key(id) || seen.contains_key(id));
        self.done.retain(|_, (_, until)| *until > now);
        let created = view.runs.iter().filter(|(_, run)| {
            matches!(
                run.phase,
                RunPhase::Started {
                    is_created: true,
                    ..
                }
            )
        });
        let unseen = created
            .map(|(id, _)| *id)
            .filter(|id| !seen.contains_key(id))
            .collect();
        let missing = actions::lasting(&mut self.missing, &unseen, now, MISSING_AFTER);
        let in_backoff = self
            .failed
            .iter()
            .filter(|(_, (_, at))| *at > now)
            .map(|(id, _)| *id);
        let busy = self.busy.keys().copied().chain(in_backoff).collect();
        let mut concurrency = BTreeMap::new();
        for run in view.runs.values() {
            if let Some(definition) = self.jobs.definitions.find(&run.job) {
                concurrency.insert(run.job.clone(), definition.spec.concurrency);
            }
        }
        let (blocked, mut without) = self.blocked(view);
        if self.jobs.definitions.is_complete() {
            let queued = view
                .runs
                .iter()
                .filter(|(_, run)| run.phase == RunPhase::Queued);
            without.extend(
                queued
                    .filter(|(_, run)| !concurrency.contains_key(&run.job))
                    .map(|(id, _)| *id),
            );
        }
        let unsatisfiable =
            actions::lasting(&mut self.unsatisfiable, &without, now, UNSATISFIABLE_AFTER);
        actions::for_runs(&RunsInput {
            view,
            seen,
            now_ms: self.jobs.store.time_ms(),
            concurrency: &concurrency,
            blocked: &blocked,
            busy: &busy,
            missing: &missing,
            unsatisfiable: &unsatisfiable,
        })
    }

    /// Returns the time until a missing run is checked, a request is retried, or dependencies are
    /// marked as called.
    fn sleep_for_runs(&self) -> Duration {
        let now = clock::now();
        let missing = self.missing.values().map(|since| *since + MISSING_AFTER);
        let failed = self.failed.values().map(|(_, at)| *at);
        let done = self.done.values().map(|(_, until)| *until);
        let until = missing
            .chain(failed)
            .chain(done)
            .map(|at| at.saturating_duration_since(now))
            .filter(|left| !left.is_zero());
        let keep_awake = self
            .depends
            .values()
            .any(|names| !names.is_empty())
            .then_some(KEEP_AWAKE_EVERY);
        until.chain(keep_awake).min().unwrap_or(SLEEP_MAX)
    }

    async fn note_dependencies(&mut self, view: &JobsView) -> Result<(), StoreError> {
        let matters =
            |phase: &RunPhase| matches!(phase, RunPhase::Queued | RunPhase::Started { .. });
        self.depends
            .retain(|id, _| view.runs.get(id).is_some_and(|run| matters(&run.phase)));
        for (id, run) in &view.runs {
            if matters(&run.phase) && !self.depends.contains_key(id) {
                let names = spec_of(&self.jobs, *id)
                    .await?
                    .map(|spec| spec.depends_on)
                    .unwrap_or_default();
                self.depends.insert(*id, names);
            }
        }
        Ok(())
    }

    /// The runs whose dependencies are not ready, and the queued ones with a dependency that does
    /// not exist. Wakes dependencies that are not ready, and keeps the others awake.
    fn blocked(&self, view: &JobsView) -> (BTreeSet<RunId>, BTreeSet<RunId>) {
        let (registry, now) = (self.jobs.registry.view(), Tick::of(clock::now()));
        let (mut blocked, mut without) = (BTreeSet::new(), BTreeSet::new());
        for (id, names) in &self.depends {
            let Some(run) = view.runs.get(id) else {
                continue;
            };
            for name in names {
                let function = FunctionId::new(&run.job.namespace, name);
                let is_ready = match registry.function(&function) {
                    Some(function)
                        if function.is_serving
                            && function.replicas_ready()
                                >= function.spec.replicas_to_be_ready() =>
                    {
                        self.wake.called(function, now);
                        true
                    }
                    Some(function) => {
                        self.wake.wake(function, now);
                        false
                    }
                    // A workload that is not a function, or does not exist yet.
                    None => {
                        let name = Dependency::Workload(name.clone());
                        let is_ready = self.jobs.cluster.dependency_ready(&run.job, &name);
                        if is_ready.is_none() && run.phase == RunPhase::Queued {
                            without.insert(*id);
                        }
                        is_ready.unwrap_or(false)
                    }
                };
                if !is_ready {
                    blocked.insert(*id);
                }
            }
        }
        (blocked, without)
    }

    fn fire(&self, due: DueSchedule) -> Option<Command> {
        let DueSchedule {
            schedule,
            job,
            planned_ms,
            request,
            is_configured,
        } = due;
        let Some(definition) = self.jobs.definitions.find(&job) else {
            // The job may be in the part of the definitions that is not known yet.
            return self.jobs.definitions.is_complete().then(|| {
                tracing::warn!(%job, "skipping a scheduled run: the job is not defined");
                Command::Job(JobCommand::Fire {
                    schedule,
                    planned_ms,
                    run: None,
                })
            });
        };
        // The requester of a schedule is not stored. What callers from outside may set was checked
        // when it was stored.
        let (spec, requester) = if is_configured {
            (
                resolve_configured(&definition.spec, &request.run),
                Requester::Inside,
            )
        } else {
            (
                resolve(&definition.spec, &request.run, Requester::Inside),
                Requester::Outside,
            )
        };
        let run = spec.map_err(|refusal| refusal.to_string());
        // A scheduled run begins a trace.
        let context = |id| {
            self.jobs
                .tracer
                .as_ref()
                .map(|tracer| tracer.begin_run(span_of(id)))
        };
        let run = run.and_then(|spec| {
            self.jobs
                .new_run(&job, spec, requester, context)
                .map_err(|error| error.to_string())
        });
        if let Err(error) = &run {
            tracing::warn!(%job, error, "skipping a scheduled run: its spec is no longer valid");
        }
        let is_exclusive = request.concurrency_policy == Some(ConcurrencyPolicy::Forbid)
            && self.jobs.store.version() >= VERSION_DURABLE_CALLS;
        Some(match run {
            Ok(run) if is_exclusive => Command::Tick {
                schedule,
                planned_ms,
                is_exclusive,
                work: ScheduledWork::Run(run),
            },
            run => Command::Job(JobCommand::Fire {
                schedule,
                planned_ms,
                run: run.ok(),
            }),
        })
    }

    /// Sends a request to the cluster, unless it was sent a moment ago or too many are in progress.
    /// The next pass repeats the decision.
    fn request(&mut self, id: RunId, action: ClusterAction, view: &JobsView, seen: &SeenRuns) {
        let is_done = self.done.get(&id).is_some_and(|(done, _)| *done == action);
        let (run, seen) = (view.runs.get(&id), seen.get(&id));
        let Some(job) = run.map(|run| &run.job).or(seen.map(|seen| &seen.job)) else {
            return;
        };
        if is_done || self.requests.len() >= REQUESTS_MAX {
            return;
        }
        let has_ended = !run.is_some_and(|run| matches!(run.phase, RunPhase::Started { .. }));
        let held = seen.and_then(|seen| seen.held.clone()).unwrap_or_default();
        let (jobs, name) = (
            self.jobs.clone(),
            RunName {
                id,
                job: job.clone(),
            },
        );
        let request = self.requests.spawn(async move {
            (
                id,
                action,
                executor::execute(&jobs, action, name, &held, has_ended).await,
            )
        });
        self.busy.insert(id, request.id());
    }

    fn ended(&mut self, ended: Result<(RunId, ClusterAction, Result<(), RetryLater>), JoinError>) {
        let (id, action, result) = match ended {
            Ok(ended) => ended,
            Err(panicked) => {
                let of_run = self
                    .busy
                    .iter()
                    .find(|(_, task)| **task == panicked.id())
                    .map(|(id, _)| *id);
                let Some(id) = of_run else { return };
                tracing::error!(run = %id, error = %panicked, "a task of a job's run panicked; will retry");
                self.busy.remove(&id);
                return self.back_off(id);
            }
        };
        self.busy.remove(&id);
        match result {
            Ok(()) => {
                self.failed.remove(&id);
                self.done
                    .insert(id, (action, clock::now() + EFFECT_TIMEOUT));
            }
            Err(RetryLater) => self.back_off(id),
        }
    }

    fn back_off(&mut self, id: RunId) {
        self.jobs.stats.not_taken.add(1, &[]);
        let (first, longest) = BACKOFF;
        let times = self.failed.get(&id).map_or(0, |(times, _)| *times);
        let pause = first.saturating_mul(1 << times.min(16)).min(longest);
        self.failed.insert(id, (times + 1, clock::now() + pause));
    }
}

/// The wall clock, but never ahead of the log time: the log would reject an instant in its future,
/// and the missed instants before it would not fire.
pub(crate) fn schedule_time(store: &Store) -> DateTime<Utc> {
    let log = i64::try_from(store.time_ms())
        .ok()
        .and_then(DateTime::from_timestamp_millis);
    log.map_or_else(clock::utc, |log| log.min(clock::utc()))
}

/// Everything that a pass depends on.
struct JobsChanges {
    store: Store,
    /// Last result of [`Store::jobs_version`]; `None` while the store is unavailable.
    version: Option<(u64, u64)>,
    applied: watch::Receiver<Option<u64>>,
    runs: watch::Receiver<Option<Arc<SeenRuns>>>,
    definitions: watch::Receiver<Arc<ClusterJobs>>,
    registry: watch::Receiver<u64>,
    role: watch::Receiver<Role>,
}

impl JobsChanges {
    fn of(worker: &JobsWorker) -> Self {
        let jobs = &worker.jobs;
        Self {
            store: jobs.store.clone(),
            version: None,
            applied: jobs.store.applied(),
            runs: jobs.runner.runs(),
            definitions: jobs.definitions.changes(),
            registry: jobs.registry.changes(),
            role: jobs.store.role(),
        }
    }

    /// Waits for a change, including one of the functions' readiness if `functions` is set.
    async fn any(&mut self, functions: bool) {
        let Self {
            store,
            version,
            applied,
            runs,
            definitions,
            registry,
            role,
        } = self;
        let log = async {
            while applied.changed().await.is_ok() {
                let now = store.read_async(Store::jobs_version).await.ok();
                if std::mem::replace(version, now) != now {
                    return;
                }
                tokio::time::sleep(PASS_SPACING).await;
            }
            std::future::pending().await
        };
        let leads = role.borrow_and_update().leads;
        tokio::select! {
            () = log => {}
            () = changed(runs) => {}
            () = changed(definitions) => {}
            () = changed(registry), if functions => {}
            _ = role.wait_for(|role| role.leads != leads) => {}
        }
    }
}

/// Waits for a change; never resolves after the sender was dropped.
async fn changed<T>(watched: &mut watch::Receiver<T>) {
    if watched.changed().await.is_err() {
        std::future::pending().await
    }
}
