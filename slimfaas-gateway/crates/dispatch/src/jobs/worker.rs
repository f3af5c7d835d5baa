//! The loop of the node that leads the store: it reads the state of the log and of the
//! orchestrator, and executes the actions that follow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use futures::future::{BoxFuture, join_all};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::JobSpec;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::time::backoff::Backoff;
use slimfaas_model::time::cron::ConcurrencyPolicy;
use slimfaas_orchestrator::jobs::DiscoveredJobs;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::workers::changed_or_pending;
use slimfaas_registry::wake::Wake;
use slimfaas_store::state::jobs::command::{JobCommand, NewRun};
use slimfaas_store::state::jobs::plan::{JobsView, RunPhase, limit_reached};
use slimfaas_store::state::queue::command::{Command, ScheduledWork};
use slimfaas_store::{Role, Store, StoreError};
use tokio::sync::watch;
use tokio::task::{self, JoinError, JoinSet};

use super::actions::{self, DueSchedule, RunAction, RunActions, RunsInput};
use super::executor::{
    self, DecidedAction, RetryLater, current_view, is_unfinished, propose, spec_of,
};
use super::handle::{Jobs, JobsError, Submitter};
use super::origin::RunOrigin;
use super::reasons::{ReportedCauses, RunDependency};
use super::resolve::{RunRefusal, resolve_configured};
use super::trace::span_of;
use crate::grace_period::GracePeriods;

/// Pause after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Minimum time between two passes; a busy log changes thousands of times a second.
const PASS_SPACING: Duration = Duration::from_millis(20);

/// Functions that runs depend on are marked as called this often, so that they stay awake; timeouts
/// are seconds.
const KEEP_AWAKE_EVERY: Duration = Duration::from_secs(1);

/// The orchestrator is asked about a created run that is missing for this long. Longer than a watch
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
    reported_causes: ReportedCauses,
    /// Dependencies of queued and started runs.
    dependencies: BTreeMap<RunId, Vec<String>>,
    failed_actions: BTreeMap<RunName, FailedAction>,
    recent_actions: BTreeMap<RunName, RecentAction>,
    /// Created runs that the orchestrator does not show.
    missing: GracePeriods<RunId>,
    /// Queued runs whose job or dependency does not exist.
    unsatisfiable: GracePeriods<RunId>,
    /// The jobs and clients whose due schedules had no room for their runs in the last pass.
    postponed: BTreeSet<(FunctionId, ClientId)>,
    /// Requests in progress, by their task in `requests`.
    pending_actions: BTreeMap<task::Id, (RunName, RunAction)>,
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
            reported_causes: ReportedCauses::default(),
            dependencies: BTreeMap::new(),
            failed_actions: BTreeMap::new(),
            recent_actions: BTreeMap::new(),
            missing: GracePeriods::new(MISSING_AFTER),
            unsatisfiable: GracePeriods::new(UNSATISFIABLE_AFTER),
            postponed: BTreeSet::new(),
            pending_actions: BTreeMap::new(),
            requests: JoinSet::new(),
        }
    }

    /// Works until `end`, whenever this node leads.
    pub fn run(self, end: drain::Watch) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(end))
    }

    async fn run_until(mut self, mut end: drain::Watch) {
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

            changes.follows_functions = !self.dependencies.is_empty();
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

    /// Adds the commands that store, remove and fire schedules to `pass`, and repeats the pass when
    /// the next schedule is due.
    fn reconcile_schedules(&mut self, view: &JobsView, pass: &mut Pass) {
        // After a start, the log time may still jump, so it cannot tell which instants are due.
        if !self.jobs.store.is_time_settled() {
            pass.repeat_within(RETRY_DELAY);
            return;
        }

        // The listing is read first, so that it never covers more than the definitions.
        let definitions = &self.jobs.definitions;
        let listing = definitions.listing();
        let specs = definitions
            .all()
            .into_iter()
            .map(|(id, definition)| (id, definition.spec))
            .collect();
        let now = schedule_time(&self.jobs.store);
        let actions = actions::decide_schedules(view, &specs, &listing, now);

        let changes = actions.commands.into_iter().map(Command::Job);
        pass.commands.extend(changes);
        self.fire_schedules(view, &actions.due, pass);

        if let Some(next) = actions.next {
            let until_next = (next - now).to_std().unwrap_or(Duration::ZERO);
            pass.repeat_within(until_next);
        }
    }

    /// Adds the commands for due schedules to `pass`. A schedule whose run has no room stays due until
    /// a change of the runs, without a command: each would write its spec to the log.
    fn fire_schedules(&mut self, view: &JobsView, due: &[DueSchedule], pass: &mut Pass) {
        let mut postponed = BTreeSet::new();
        for due in due {
            let holder = (due.job.clone(), due.client);
            if postponed.contains(&holder) {
                continue;
            }
            let Some(command) = self.command_for_due_schedule(view, due) else {
                continue;
            };

            let run = executor::scheduled_run(&command);
            let Some(limit) = run.and_then(|run| limit_reached(&view.runs, run)) else {
                pass.commands.push(command);
                continue;
            };

            if !self.postponed.contains(&holder) {
                self.jobs.stats.rejected_runs.add(1, &[]);
                tracing::warn!(
                    job = %due.job,
                    client = %due.client,
                    limit = limit.as_str(),
                    "too many queued runs; will retry the schedule"
                );
            }
            postponed.insert(holder);
        }
        self.postponed = postponed;
    }

    /// Compares the runs of the log with those of the orchestrator. Sends the resulting requests,
    /// and adds the resulting commands and deadlines to `pass`.
    fn reconcile_runs(&mut self, view: &JobsView, pass: &mut Pass) {
        // Nothing can be decided before the orchestrator has listed its runs.
        let Some(observed_runs) = self.jobs.runner.runs().borrow().clone() else {
            return;
        };
        self.reported_causes
            .report(&self.jobs, view, &observed_runs, &self.dependencies);

        let actions = self.advance_timers_and_decide(view, &observed_runs);
        pass.commands
            .extend(actions.commands.into_iter().map(Command::Job));
        for (name, action) in actions.requests {
            self.spawn_unless_throttled(name, action, view, &observed_runs);
        }

        if let Some(expiry_ms) = actions.next_expiry_ms {
            let remaining_ms = expiry_ms.saturating_sub(self.jobs.store.time_ms());
            pass.repeat_within(Duration::from_millis(remaining_ms));
        }
        if let Some(until_deadline) = self.time_to_next_deadline() {
            pass.repeat_within(until_deadline);
        }
        // Each pass marks the dependencies of runs as called, which keeps them from scaling down.
        if self.dependencies.values().any(|names| !names.is_empty()) {
            pass.repeat_within(KEEP_AWAKE_EVERY);
        }
    }

    /// Advances the timers of all runs, and decides the actions that are due.
    fn advance_timers_and_decide(
        &mut self,
        view: &JobsView,
        observed_runs: &SeenRuns,
    ) -> RunActions {
        let now = clock::now();

        // Forget the backoff of runs that are gone.
        self.failed_actions
            .retain(|name, _| view.runs.contains_key(&name.id) || observed_runs.contains_key(name));
        // A request that has had no visible effect by its deadline may be sent again.
        self.recent_actions
            .retain(|_, recent| recent.repeat_at > now);

        // Watches lag, so a created run only counts as missing after a grace period.
        let unobserved_runs = view
            .runs
            .iter()
            .filter(|(_, run)| actions::is_created(run))
            .map(|(id, run)| RunName::new(*id, &run.job))
            .filter(|name| !observed_runs.contains_key(name))
            .map(|name| name.id);
        let missing = self.missing.update(unobserved_runs.collect(), now);

        // A missing job or dependency may still be deployed, so it has a grace period too.
        let waiting = self.wake_dependencies(view);
        let unsatisfiable = self.unsatisfiable.update(waiting.unsatisfiable, now);

        actions::decide_runs(&RunsInput {
            view,
            seen: observed_runs,
            now_ms: self.jobs.store.time_ms(),
            concurrency: &self.concurrency_limits(view),
            blocked: &waiting.blocked,
            busy: &self.busy_runs(now),
            missing: &missing,
            unsatisfiable: &unsatisfiable,
        })
    }

    /// Returns the runs with a request in progress, or in backoff.
    fn busy_runs(&self, now: Instant) -> BTreeSet<RunName> {
        let in_progress = self.pending_actions.values().map(|(name, _)| name);
        let in_backoff = self
            .failed_actions
            .iter()
            .filter(|(_, failed)| failed.retry_at > now)
            .map(|(name, _)| name);
        in_progress.chain(in_backoff).cloned().collect()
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
        let retries = self.failed_actions.values().map(|failed| failed.retry_at);
        let repeats = self.recent_actions.values().map(|recent| recent.repeat_at);
        let deadlines = self.missing.deadlines().chain(retries).chain(repeats);

        let now = clock::now();
        let next = deadlines.filter(|deadline| *deadline > now).min()?;
        Some(next - now)
    }

    /// Reads the dependencies of new runs, and forgets those of finished ones.
    async fn read_dependencies(&mut self, view: &JobsView) -> Result<(), StoreError> {
        self.dependencies
            .retain(|id, _| view.runs.get(id).is_some_and(is_unfinished));

        for (id, run) in &view.runs {
            if is_unfinished(run) && !self.dependencies.contains_key(id) {
                let spec = spec_of(&self.jobs, *id).await?.unwrap_or_default();
                self.dependencies.insert(*id, spec.depends_on);
            }
        }
        Ok(())
    }

    /// Wakes the dependencies of all unfinished runs, and returns the runs that cannot start yet.
    fn wake_dependencies(&self, view: &JobsView) -> WaitingRuns {
        let definitions = &self.jobs.definitions;
        let listing = definitions.listing();
        let mut waiting = WaitingRuns::default();

        for (id, dependency_names) in &self.dependencies {
            let Some(run) = view.runs.get(id) else {
                continue;
            };

            // Every dependency is woken before any is checked, so that they start in parallel.
            let mut states = Vec::new();
            for name in dependency_names {
                states.push(self.wake_dependency(&run.job, name));
            }
            if states.iter().any(|state| *state != RunDependency::Ready) {
                waiting.blocked.insert(*id);
            }

            // Only a complete list proves that the job or a dependency was removed.
            let is_listed = listing.covers(&run.job.namespace);
            let lacks_job = definitions.find(&run.job).is_none();
            let lacks_dependency = states.contains(&RunDependency::Absent);
            if run.phase == RunPhase::Queued && is_listed && (lacks_job || lacks_dependency) {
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

    /// Returns the command for a due instant of a schedule, or `None` if the decision must wait. An
    /// instant whose run is impossible is still recorded, so that it is not due again.
    fn command_for_due_schedule(&self, view: &JobsView, due: &DueSchedule) -> Option<Command> {
        let job = &due.job;
        // Until its own definition is listed, a job has none, or that of dynamic jobs.
        let is_listed = self.jobs.definitions.listing().covers(&job.namespace);
        let Some(definition) = self.jobs.definitions.find(job) else {
            if !is_listed {
                return None;
            }
            tracing::warn!(%job, "skipping a scheduled run: the job is not defined");
            return Some(skip_command(due));
        };

        let origin = RunOrigin::read(&view.schedules.get(&due.schedule)?.spec);
        let run = match self.scheduled_run(due, &origin, &definition.spec) {
            Ok(run) => run,
            Err(_) if !is_listed => return None,
            Err(error) => {
                tracing::warn!(
                    %job,
                    %error,
                    "skipping a scheduled run: the job no longer allows it"
                );
                return Some(skip_command(due));
            }
        };

        let forbids_overlap = due.request.concurrency_policy == Some(ConcurrencyPolicy::Forbid);
        Some(Command::Tick {
            schedule: due.schedule,
            planned_ms: due.planned_ms,
            is_exclusive: forbids_overlap,
            work: ScheduledWork::Run(run),
        })
    }

    fn scheduled_run(
        &self,
        due: &DueSchedule,
        origin: &RunOrigin,
        job: &JobSpec,
    ) -> Result<NewRun, ScheduledRunError> {
        let request = &due.request.run;
        let client = due.client;
        let (spec, submitter) = if due.is_configured {
            (resolve_configured(job, request)?, Submitter::OWNER)
        } else {
            let (spec, requester) = origin.resolve(job, request)?;
            (spec, Submitter { requester, client })
        };

        // A scheduled run begins a trace.
        let tracer = self.jobs.tracer.as_ref();
        let run = self.jobs.new_run(&due.job, spec, submitter, |id| {
            tracer.map(|tracer| tracer.begin_run(span_of(id)))
        })?;
        Ok(run)
    }

    /// Sends a request to the orchestrator, unless it was sent a moment ago or too many are in
    /// progress. The next pass repeats the decision.
    fn spawn_unless_throttled(
        &mut self,
        name: RunName,
        action: RunAction,
        view: &JobsView,
        observed_runs: &SeenRuns,
    ) {
        let was_just_sent = self
            .recent_actions
            .get(&name)
            .is_some_and(|recent| recent.action == action);
        if was_just_sent || self.requests.len() >= REQUESTS_MAX {
            return;
        }

        // A run may exist only in the log, or only in the orchestrator.
        let request = DecidedAction {
            action,
            name: name.clone(),
            phase: view.runs.get(&name.id).map(|run| run.phase.clone()),
            seen: observed_runs.get(&name).cloned(),
        };

        let jobs = self.jobs.clone();
        let task = self
            .requests
            .spawn(async move { executor::execute(&jobs, request).await });
        self.pending_actions.insert(task.id(), (name, action));
    }

    fn request_ended(&mut self, joined: Result<(task::Id, Result<(), RetryLater>), JoinError>) {
        let task = match &joined {
            Ok((task, _)) => *task,
            Err(error) => error.id(),
        };
        let Some((name, action)) = self.pending_actions.remove(&task) else {
            return;
        };

        match joined {
            Ok((_, Ok(()))) => {
                self.failed_actions.remove(&name);
                let repeat_at = clock::now() + EFFECT_TIMEOUT;
                self.recent_actions
                    .insert(name, RecentAction { action, repeat_at });
            }
            Ok((_, Err(RetryLater))) => self.back_off(name),
            Err(error) => {
                tracing::error!(run = %name.id, %error, "a task of a job's run panicked; will retry");
                self.back_off(name);
            }
        }
    }

    fn back_off(&mut self, name: RunName) {
        self.jobs.stats.failed_requests.add(1, &[]);

        let mut backoff = self
            .failed_actions
            .remove(&name)
            .map_or(BACKOFF, |failed| failed.backoff);
        let retry_at = clock::now() + backoff.next_delay();
        self.failed_actions
            .insert(name, FailedAction { backoff, retry_at });
    }
}

/// Returns the command that marks an instant as fired without a run.
fn skip_command(due: &DueSchedule) -> Command {
    Command::Job(JobCommand::Skip {
        schedule: due.schedule,
        planned_ms: due.planned_ms,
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
    definitions: watch::Receiver<Arc<DiscoveredJobs>>,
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
