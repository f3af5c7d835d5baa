//! The loop of the node that leads the store: it reads the state of the log and of the
//! orchestrator, and executes the actions that follow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use futures::future::join_all;
use slimfaas_model::backoff::Backoff;
use slimfaas_model::cron::ConcurrencyPolicy;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::JobSpec;
use slimfaas_orchestrator::jobs::{ClusterJobs, RunName};
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::workers::changed_or_pending;
use slimfaas_registry::wake::Wake;
use slimfaas_store::state::jobs::command::{JobCommand, NewRun};
use slimfaas_store::state::jobs::plan::{JobsView, RunPhase};
use slimfaas_store::state::queue::command::{Command, ScheduledWork};
use slimfaas_store::state::version::VERSION_DURABLE_CALLS;
use slimfaas_store::{Role, Store, StoreError};
use tokio::sync::watch;
use tokio::task::{self, JoinError, JoinSet};

use super::actions::{self, DueSchedule, Listing, RunAction, RunActions, RunsInput};
use super::executor::{
    self, DecidedAction, RetryLater, current_view, is_unfinished, propose, spec_of,
};
use super::handle::{Jobs, JobsError};
use super::reasons::{ReportedCauses, RunDependency};
use super::resolve::{Requester, RunRefusal, resolve, resolve_configured};
use super::trace::span_of;
use crate::grace_period::GracePeriods;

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

/// Pauses before a failed request for a run is repeated.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// A successful request is repeated if the orchestrator's watch does not show its effect within
/// this time.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest sleep, so that a change of the wall clock is noticed.
pub(crate) const SLEEP_MAX: Duration = Duration::from_secs(30);

/// The shortest sleep, which is the resolution of the log time.
pub(crate) const SLEEP_MIN: Duration = Duration::from_millis(1);

/// Maximum number of concurrent requests to the orchestrator.
const REQUESTS_MAX: usize = 16;

/// Reconciles runs and schedules with the orchestrator while this node leads the store.
pub struct JobsWorker {
    jobs: Jobs,
    wake: Arc<dyn Wake>,
    causes: ReportedCauses,
    /// Dependencies of queued and started runs.
    depends: BTreeMap<RunId, Vec<String>>,
    failed: BTreeMap<RunId, FailedAction>,
    done: BTreeMap<RunId, RecentAction>,
    /// Created runs that the orchestrator does not show.
    missing: GracePeriods<RunId>,
    /// Queued runs whose job or dependency does not exist.
    unsatisfiable: GracePeriods<RunId>,
    /// Requests in progress, by their task in `requests`.
    busy: BTreeMap<task::Id, (RunId, RunAction)>,
    requests: JoinSet<Result<(), RetryLater>>,
}

struct FailedAction {
    backoff: Backoff,
    retry_at: Instant,
}

/// A successful request, which is not repeated for a while, since watches lag.
struct RecentAction {
    action: RunAction,
    repeat_at: Instant,
}

/// The result of one pass over the runs and schedules.
struct Pass {
    commands: Vec<Command>,
    /// Time until the next pass, unless something changes before.
    sleep: Duration,
}

impl Pass {
    fn repeat_within(&mut self, time: Duration) {
        self.sleep = self.sleep.min(time);
    }
}

/// The runs that cannot start.
#[derive(Default)]
struct WaitingRuns {
    /// Runs with a dependency that is not ready.
    blocked: BTreeSet<RunId>,
    /// Queued runs whose job or dependency does not exist.
    unsatisfiable: BTreeSet<RunId>,
}

#[derive(Debug, thiserror::Error)]
enum ScheduledRunError {
    #[error(transparent)]
    Refused(#[from] RunRefusal),
    #[error(transparent)]
    Jobs(#[from] JobsError),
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
            missing: GracePeriods::new(MISSING_AFTER),
            unsatisfiable: GracePeriods::new(UNSATISFIABLE_AFTER),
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

            changes.follows_functions = !self.depends.is_empty();
            tokio::select! {
                // One pass serves all changes within a moment.
                () = changes.any() => tokio::time::sleep(PASS_SPACING).await,
                Some(joined) = self.requests.join_next_with_id() => self.request_ended(joined),
                () = tokio::time::sleep(sleep) => {}
            }
        }
    }

    /// Executes the actions that are due, and returns the time until the next pass.
    async fn reconcile(&mut self) -> Result<Duration, StoreError> {
        let view = current_view(&self.jobs.store).await?;
        self.read_dependencies(&view).await?;

        let mut pass = Pass {
            commands: Vec::new(),
            sleep: SLEEP_MAX,
        };
        self.reconcile_schedules(&view, &mut pass);
        self.reconcile_runs(&view, &mut pass);

        let proposals = pass
            .commands
            .into_iter()
            .map(|command| propose(&self.jobs, command));
        let results = join_all(proposals).await;
        if results.iter().any(Result::is_err) {
            return Ok(RETRY_DELAY);
        }

        Ok(pass.sleep.max(SLEEP_MIN))
    }

    fn reconcile_schedules(&self, view: &JobsView, pass: &mut Pass) {
        if !self.jobs.store.is_time_settled() {
            pass.repeat_within(RETRY_DELAY);
            return;
        }

        let definitions = &self.jobs.definitions;
        let specs = definitions
            .all()
            .into_iter()
            .map(|(id, definition)| (id, definition.spec))
            .collect();
        let now = schedule_time(&self.jobs.store);
        let actions = actions::for_schedules(view, &specs, definitions.listing(), now);

        let changes = actions.commands.into_iter().map(Command::Job);
        let firings = actions.due.iter().filter_map(|due| self.fire(due));
        pass.commands.extend(changes.chain(firings));

        if let Some(next) = actions.next {
            pass.repeat_within((next - now).to_std().unwrap_or_default());
        }
    }

    fn reconcile_runs(&mut self, view: &JobsView, pass: &mut Pass) {
        // Nothing can be decided before the orchestrator has listed its runs.
        let Some(seen) = self.jobs.runner.runs().borrow().clone() else {
            return;
        };
        self.causes.report(&self.jobs, view, &seen, &self.depends);

        let actions = self.decide_runs(view, &seen);
        pass.commands
            .extend(actions.commands.into_iter().map(Command::Job));
        for (id, action) in actions.requests {
            self.request(id, action, view, &seen);
        }

        if let Some(expiry_ms) = actions.next_expiry_ms {
            let remaining_ms = expiry_ms.saturating_sub(self.jobs.store.time_ms());
            pass.repeat_within(Duration::from_millis(remaining_ms));
        }
        if let Some(time) = self.time_to_next_deadline() {
            pass.repeat_within(time);
        }
        if self.depends.values().any(|names| !names.is_empty()) {
            pass.repeat_within(KEEP_AWAKE_EVERY);
        }
    }

    fn decide_runs(&mut self, view: &JobsView, seen: &SeenRuns) -> RunActions {
        let now = clock::now();
        self.failed
            .retain(|id, _| view.runs.contains_key(id) || seen.contains_key(id));
        self.done.retain(|_, done| done.repeat_at > now);

        let unseen = view
            .runs
            .iter()
            .filter(|(id, run)| actions::is_created(run) && !seen.contains_key(id))
            .map(|(id, _)| *id);
        let missing = self.missing.update(unseen.collect(), now);

        let waiting = self.waiting_runs(view);
        let unsatisfiable = self.unsatisfiable.update(waiting.unsatisfiable, now);

        actions::for_runs(&RunsInput {
            view,
            seen,
            now_ms: self.jobs.store.time_ms(),
            concurrency: &self.concurrency_limits(view),
            blocked: &waiting.blocked,
            busy: &self.busy_runs(now),
            missing: &missing,
            unsatisfiable: &unsatisfiable,
        })
    }

    /// Returns the runs with a request in progress, or in backoff.
    fn busy_runs(&self, now: Instant) -> BTreeSet<RunId> {
        let in_progress = self.busy.values().map(|(id, _)| *id);
        let in_backoff = self
            .failed
            .iter()
            .filter(|(_, failed)| failed.retry_at > now)
            .map(|(id, _)| *id);
        in_progress.chain(in_backoff).collect()
    }

    fn concurrency_limits(&self, view: &JobsView) -> BTreeMap<FunctionId, u32> {
        let mut limits = BTreeMap::new();
        for run in view.runs.values() {
            if let Some(definition) = self.jobs.definitions.find(&run.job) {
                limits.insert(run.job.clone(), definition.spec.concurrency);
            }
        }
        limits
    }

    /// Returns the time until a missing run is checked, or a request is repeated.
    fn time_to_next_deadline(&self) -> Option<Duration> {
        let retries = self.failed.values().map(|failed| failed.retry_at);
        let repeats = self.done.values().map(|done| done.repeat_at);
        let deadlines = self.missing.deadlines().chain(retries).chain(repeats);

        let now = clock::now();
        let next = deadlines.filter(|deadline| *deadline > now).min()?;
        Some(next - now)
    }

    /// Reads the dependencies of new runs, and forgets those of finished ones.
    async fn read_dependencies(&mut self, view: &JobsView) -> Result<(), StoreError> {
        self.depends
            .retain(|id, _| view.runs.get(id).is_some_and(is_unfinished));

        for (id, run) in &view.runs {
            if is_unfinished(run) && !self.depends.contains_key(id) {
                let spec = spec_of(&self.jobs, *id).await?.unwrap_or_default();
                self.depends.insert(*id, spec.depends_on);
            }
        }
        Ok(())
    }

    /// Finds the runs that cannot start, and wakes the dependencies of all unfinished runs.
    fn waiting_runs(&self, view: &JobsView) -> WaitingRuns {
        let definitions = &self.jobs.definitions;
        let is_listed = definitions.listing() == Listing::Complete;
        let mut waiting = WaitingRuns::default();

        for (id, names) in &self.depends {
            let Some(run) = view.runs.get(id) else {
                continue;
            };

            let mut states = Vec::new();
            for name in names {
                states.push(self.wake_dependency(&run.job, name));
            }
            if states.iter().any(|state| *state != RunDependency::Ready) {
                waiting.blocked.insert(*id);
            }

            let lacks_job = is_listed && definitions.find(&run.job).is_none();
            let lacks_dependency = states.contains(&RunDependency::Absent);
            if run.phase == RunPhase::Queued && (lacks_job || lacks_dependency) {
                waiting.unsatisfiable.insert(*id);
            }
        }

        waiting
    }

    /// Wakes a dependency that is a function, or keeps it awake. Returns its state.
    fn wake_dependency(&self, job: &FunctionId, name: &str) -> RunDependency {
        let state = RunDependency::of(&self.jobs, job, name);

        let id = FunctionId::new(&job.namespace, name);
        if let Some(function) = self.jobs.registry.view().function(&id) {
            let now = Tick::of(clock::now());
            if state == RunDependency::Ready {
                self.wake.called(function, now);
            } else {
                self.wake.wake(function, now);
            }
        }

        state
    }

    /// Returns the command for an instant of a schedule, or `None` if the decision must wait.
    fn fire(&self, due: &DueSchedule) -> Option<Command> {
        let job = &due.job;
        let Some(definition) = self.jobs.definitions.find(job) else {
            // The job may be in the part of the definitions that is not known yet.
            if self.jobs.definitions.listing() == Listing::Pending {
                return None;
            }
            tracing::warn!(%job, "skipping a scheduled run: the job is not defined");
            return Some(fire_command(due, None));
        };

        let run = match self.scheduled_run(due, &definition.spec) {
            Ok(run) => run,
            Err(error) => {
                tracing::warn!(
                    %job,
                    %error,
                    "skipping a scheduled run: its spec is no longer valid"
                );
                return Some(fire_command(due, None));
            }
        };

        // During an upgrade, older gateways cannot apply the command that prevents overlaps.
        let forbids_overlap = due.request.concurrency_policy == Some(ConcurrencyPolicy::Forbid);
        if !forbids_overlap || self.jobs.store.version() < VERSION_DURABLE_CALLS {
            return Some(fire_command(due, Some(run)));
        }

        Some(Command::Tick {
            schedule: due.schedule,
            planned_ms: due.planned_ms,
            is_exclusive: true,
            work: ScheduledWork::Run(run),
        })
    }

    fn scheduled_run(&self, due: &DueSchedule, job: &JobSpec) -> Result<NewRun, ScheduledRunError> {
        let request = &due.request.run;
        let (spec, requester) = if due.is_configured {
            (resolve_configured(job, request)?, Requester::Inside)
        } else {
            // The requester of a schedule is not stored. Its request was authorized when it was
            // stored, and its runs get the smaller share of the limits.
            (
                resolve(job, request, Requester::Inside)?,
                Requester::Outside,
            )
        };

        // A scheduled run begins a trace.
        let tracer = self.jobs.tracer.as_ref();
        let run = self.jobs.new_run(&due.job, spec, requester, |id| {
            tracer.map(|tracer| tracer.begin_run(span_of(id)))
        })?;
        Ok(run)
    }

    /// Sends a request to the orchestrator, unless it was sent a moment ago or too many are in
    /// progress. The next pass repeats the decision.
    fn request(&mut self, id: RunId, action: RunAction, view: &JobsView, seen: &SeenRuns) {
        let is_done = self.done.get(&id).is_some_and(|done| done.action == action);
        if is_done || self.requests.len() >= REQUESTS_MAX {
            return;
        }

        let run = view.runs.get(&id);
        let seen = seen.get(&id);
        let job = match (run, seen) {
            (Some(run), _) => run.job.clone(),
            (None, Some(seen)) => seen.job.clone(),
            (None, None) => return,
        };
        let decided = DecidedAction {
            action,
            name: RunName { id, job },
            phase: run.map(|run| run.phase.clone()),
            seen: seen.cloned(),
        };

        let jobs = self.jobs.clone();
        let task = self
            .requests
            .spawn(async move { executor::execute(&jobs, decided).await });
        self.busy.insert(task.id(), (id, action));
    }

    fn request_ended(&mut self, joined: Result<(task::Id, Result<(), RetryLater>), JoinError>) {
        let task = match &joined {
            Ok((task, _)) => *task,
            Err(error) => error.id(),
        };
        let Some((id, action)) = self.busy.remove(&task) else {
            return;
        };

        match joined {
            Ok((_, Ok(()))) => {
                self.failed.remove(&id);
                let repeat_at = clock::now() + EFFECT_TIMEOUT;
                self.done.insert(id, RecentAction { action, repeat_at });
            }
            Ok((_, Err(RetryLater))) => self.back_off(id),
            Err(error) => {
                tracing::error!(run = %id, %error, "a task of a job's run panicked; will retry");
                self.back_off(id);
            }
        }
    }

    fn back_off(&mut self, id: RunId) {
        self.jobs.stats.not_taken.add(1, &[]);

        let mut backoff = self
            .failed
            .remove(&id)
            .map_or(BACKOFF, |failed| failed.backoff);
        let retry_at = clock::now() + backoff.next_delay();
        self.failed.insert(id, FailedAction { backoff, retry_at });
    }
}

/// Returns the command that marks an instant as fired, and queues its run if it has one.
fn fire_command(due: &DueSchedule, run: Option<NewRun>) -> Command {
    Command::Job(JobCommand::Fire {
        schedule: due.schedule,
        planned_ms: due.planned_ms,
        run,
    })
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
    log: JobsLogWatch,
    /// Changes of the functions matter, because runs may wait for them.
    follows_functions: bool,
    runs: watch::Receiver<Option<Arc<SeenRuns>>>,
    definitions: watch::Receiver<Arc<ClusterJobs>>,
    registry: watch::Receiver<u64>,
    role: watch::Receiver<Role>,
}

impl JobsChanges {
    fn of(worker: &JobsWorker) -> Self {
        let jobs = &worker.jobs;
        Self {
            log: JobsLogWatch {
                store: jobs.store.clone(),
                version: None,
                applied: jobs.store.applied(),
            },
            follows_functions: false,
            runs: jobs.runner.runs(),
            definitions: jobs.definitions.changes(),
            registry: jobs.registry.changes(),
            role: jobs.store.role(),
        }
    }

    /// Waits for a change.
    async fn any(&mut self) {
        let leads = self.role.borrow_and_update().leads;
        tokio::select! {
            () = self.log.changed() => {}
            () = changed_or_pending(&mut self.runs) => {}
            () = changed_or_pending(&mut self.definitions) => {}
            () = changed_or_pending(&mut self.registry), if self.follows_functions => {}
            _ = self.role.wait_for(|role| role.leads != leads) => {}
        }
    }
}

/// Watches the log for entries that change runs or schedules.
struct JobsLogWatch {
    store: Store,
    /// Last result of [`Store::jobs_version`]; `None` while the store is unavailable.
    version: Option<(u64, u64)>,
    applied: watch::Receiver<Option<u64>>,
}

impl JobsLogWatch {
    async fn changed(&mut self) {
        loop {
            changed_or_pending(&mut self.applied).await;

            let version = self.store.read_async(Store::jobs_version).await.ok();
            if version != self.version {
                self.version = version;
                return;
            }

            tokio::time::sleep(PASS_SPACING).await;
        }
    }
}
