//! The leader's proposals to the log and requests to the orchestrator.
//!
//! A former leader may have sent the same ones, and each may take effect late. Then the log rejects
//! the command as stale, a late Job stays suspended until the log has recorded its run, and a
//! removal is confirmed with the majority first.

use std::time::Duration;

use slimfaas_model::id::RunId;
use slimfaas_model::job::RunSpec;
use slimfaas_orchestrator::jobs::{JobError, RunToStart};
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::SeenRun;
use slimfaas_platform::clock;
use slimfaas_store::state::jobs::command::{JobCommand, NewRun, RunEnd};
use slimfaas_store::state::jobs::plan::{JobRun, JobsView, RunPhase};
use slimfaas_store::state::queue::command::{Command, Limit, Reply, ScheduledWork};
use slimfaas_store::{Store, StoreError};
use slimfaas_telemetry::trace::{SpanId, TraceContext};
use slimfaas_telemetry::tracer::Message;

use super::actions::RunAction;
use super::handle::Jobs;
use super::origin::RunOrigin;
use super::resolve::RunRefusal;
use super::stats::outcome;
use super::trace;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait for a majority to confirm that this node's state is current.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The action failed, and is to be repeated after a pause.
pub(super) struct RetryLater;

impl From<StoreError> for RetryLater {
    fn from(_error: StoreError) -> Self {
        Self
    }
}

/// Proposes a command to the log, and counts and logs its outcome. Fails if the store is
/// unavailable or the queue of runs is full.
pub(super) async fn propose(jobs: &Jobs, command: Command) -> Result<(), RetryLater> {
    // Applying the end of a run removes its spec, which holds its trace context.
    let run_trace = RunTrace::read_if_finishing(jobs, &command).await;

    match jobs.store.propose(command.clone(), PROPOSE_TIMEOUT).await? {
        Reply::Done => {
            record_applied(jobs, &command);
            if let Some(run_trace) = run_trace {
                run_trace.export(jobs);
            }
            Ok(())
        }
        Reply::Skipped => {
            jobs.stats.skipped_instants.add(1, &[]);
            if let Some(run) = scheduled_run(&command) {
                tracing::info!(job = %run.job, "skipped a scheduled run: the last one is unfinished");
            }
            Ok(())
        }
        // Several schedules were due at once. The next pass warns of those that still have no room.
        Reply::Refused(Limit::ClientShare | Limit::NamespaceShare) => {
            tracing::debug!("client has too many queued runs; will retry its schedule");
            Err(RetryLater)
        }
        Reply::Refused(limit) => {
            tracing::warn!(
                limit = limit.as_str(),
                "too many queued runs; will retry the schedule"
            );
            Err(RetryLater)
        }
        // The command is stale: the log has changed since the decision, which the next pass makes
        // again.
        _ => Ok(()),
    }
}

/// Returns the run that `command` queues for a schedule.
pub(super) fn scheduled_run(command: &Command) -> Option<&NewRun> {
    match command {
        Command::Tick {
            work: ScheduledWork::Run(run),
            ..
        } => Some(run),
        _ => None,
    }
}

/// Logs and counts a change that was applied.
fn record_applied(jobs: &Jobs, command: &Command) {
    if let Some(run) = scheduled_run(command) {
        jobs.stats.fired_schedules.add(1, &[]);
        tracing::info!(job = %run.job, run = %run.id, "schedule fired; queued a run");
    }

    match command {
        Command::Job(JobCommand::Start { id, .. }) => tracing::info!(run = %id, "started a run"),
        Command::Job(JobCommand::Finish { id, end } | JobCommand::Refused { id, end }) => {
            record_end(jobs, *id, end);
        }
        Command::Job(JobCommand::Adopt { id, job, .. }) => tracing::info!(
            %job,
            run = %id,
            "adopted a run that exists in the cluster but not in the store"
        ),
        Command::Job(JobCommand::Delete { id }) => {
            jobs.stats.finished_runs.add(1, &[outcome("expired")]);
            tracing::warn!(
                run = %id,
                "deleted a queued run: its job or a dependency has not existed for a day"
            );
        }
        Command::Job(JobCommand::Skip { .. }) => jobs.stats.skipped_instants.add(1, &[]),
        _ => {}
    }
}

fn record_end(jobs: &Jobs, id: RunId, end: &RunEnd) {
    match end {
        RunEnd::Succeeded => {
            jobs.stats.finished_runs.add(1, &[outcome("succeeded")]);
            tracing::info!(run = %id, "run succeeded");
        }
        RunEnd::Failed(reason) => {
            jobs.stats.finished_runs.add(1, &[outcome("failed")]);
            tracing::warn!(run = %id, reason, "run failed");
        }
    }
}

/// Reads the runs and schedules once a majority has confirmed that this node's state is current.
pub(super) async fn current_view(store: &Store) -> Result<JobsView, StoreError> {
    store.catch_up(CATCH_UP_TIMEOUT).await?;
    store.read_async(Store::jobs).await
}

pub(super) async fn spec_of(jobs: &Jobs, id: RunId) -> Result<Option<RunSpec>, StoreError> {
    let text = jobs
        .store
        .read_async(move |store| store.job_spec(id))
        .await?;
    Ok(text.map(|text| serde_json::from_slice(&text).unwrap_or_default()))
}

/// An action on a run, with the state on which it was decided.
pub(super) struct DecidedAction {
    pub(super) action: RunAction,
    pub(super) name: RunName,
    /// The run's phase in the log, if the log has the run.
    pub(super) phase: Option<RunPhase>,
    /// The run as the orchestrator reported it.
    pub(super) seen: Option<SeenRun>,
}

/// Sends the request for an action to the orchestrator.
pub(super) async fn execute(jobs: &Jobs, request: DecidedAction) -> Result<(), RetryLater> {
    match request.action {
        RunAction::Create => create(jobs, request.name).await,
        RunAction::Check => check(jobs, &request.name, request.phase).await,
        RunAction::Unsuspend => unsuspend(jobs, &request.name, request.seen).await,
        RunAction::Remove => remove(jobs, &request.name).await,
    }
}

async fn unsuspend(jobs: &Jobs, name: &RunName, seen: Option<SeenRun>) -> Result<(), RetryLater> {
    let instance = seen.and_then(|seen| seen.held).unwrap_or_default();
    let result = jobs.runner.unsuspend(name, &instance).await;
    retry_on_error(result, name, RunAction::Unsuspend)
}

async fn remove(jobs: &Jobs, name: &RunName) -> Result<(), RetryLater> {
    // The orchestrator may have reported the run before this node's state had it.
    let view = current_view(&jobs.store).await?;
    if view.runs.get(&name.id).is_some_and(is_unfinished) {
        return Ok(());
    }

    let result = jobs.runner.delete(name).await;
    retry_on_error(result, name, RunAction::Remove)
}

/// Logs a failed request, and asks for its retry. A run that no longer exists needs none.
fn retry_on_error(
    result: Result<(), JobError>,
    name: &RunName,
    action: RunAction,
) -> Result<(), RetryLater> {
    match result {
        Ok(()) | Err(JobError::Unknown) => Ok(()),
        Err(error) => {
            tracing::warn!(
                job = %name.job,
                run = %name.id,
                ?action,
                %error,
                "request for a run failed; will retry"
            );
            Err(RetryLater)
        }
    }
}

pub(super) fn is_unfinished(run: &JobRun) -> bool {
    matches!(run.phase, RunPhase::Queued | RunPhase::Started { .. })
}

/// Creates a run in the orchestrator if the majority still wants it.
async fn create(jobs: &Jobs, name: RunName) -> Result<(), RetryLater> {
    let Some(run) = run_to_create(jobs, name).await? else {
        return Ok(());
    };
    let id = run.name.id;
    let job = &run.name.job;

    if let Some(refusal) = refusal_of(jobs, &run).await? {
        let end = RunEnd::failed(&format!("access denied: {refusal}"));
        return propose(jobs, Command::Job(JobCommand::Refused { id, end })).await;
    }

    match jobs.runner.create(&run).await {
        Ok(()) => propose(jobs, Command::Job(JobCommand::Created { id })).await,
        Err(JobError::Refused(reason)) => {
            tracing::warn!(%job, run = %id, reason, "the cluster rejected a run; it has failed");
            let end = RunEnd::failed(&reason);
            propose(jobs, Command::Job(JobCommand::Refused { id, end })).await
        }
        Err(error) => {
            tracing::warn!(%job, run = %id, %error, "failed to create a run; will retry");
            Err(RetryLater)
        }
    }
}

/// Authorizes a run by the current definition of its job, and returns why it must not start.
async fn refusal_of(jobs: &Jobs, run: &RunToStart) -> Result<Option<RunRefusal>, RetryLater> {
    let RunName { id, job } = run.name.clone();
    let stored = jobs
        .store
        .read_async(move |store| store.job_spec(id))
        .await?;
    // Without a spec, the run was deleted meanwhile.
    let origin = RunOrigin::read(&stored.ok_or(RetryLater)?);
    if origin.is_default() {
        return Ok(None);
    }

    // The listing is read first, so that it never covers more than the definitions.
    let is_listed = jobs.definitions.listing().covers(&job.namespace);
    let refusal = match jobs.definitions.find(&job) {
        Some(definition) => origin.authorize(&definition.spec, &run.spec).err(),
        None => Some(RunRefusal::Undefined),
    };

    // Until its own definition is listed, a job has none, or that of dynamic jobs.
    if refusal.is_some() && !is_listed {
        return Err(RetryLater);
    }
    Ok(refusal)
}

/// Reads the parameters of a run from the current state of the log. Returns `None` if the run was
/// deleted or created since the decision to create it.
async fn run_to_create(jobs: &Jobs, name: RunName) -> Result<Option<RunToStart>, StoreError> {
    let view = current_view(&jobs.store).await?;
    let Some(run) = view.runs.get(&name.id) else {
        return Ok(None);
    };
    let started_ms = match run.phase {
        RunPhase::Started { at_ms, is_created } if !is_created => at_ms,
        _ => return Ok(None),
    };

    let Some(mut spec) = spec_of(jobs, name.id).await? else {
        return Ok(None);
    };
    if jobs.tracer.is_some() {
        trace::set_run_as_parent(name.id, &mut spec);
    }

    Ok(Some(RunToStart {
        name,
        spec,
        queued_ms: run.queued_ms,
        started_ms,
    }))
}

/// A run that is gone from the orchestrator has failed, or can be forgotten.
async fn check(jobs: &Jobs, name: &RunName, phase: Option<RunPhase>) -> Result<(), RetryLater> {
    let is_gone = matches!(jobs.runner.exists(name).await, Ok(false));
    if !is_gone {
        // If the run exists, the watch will show it.
        return Err(RetryLater);
    }

    let id = name.id;
    if !matches!(phase, Some(RunPhase::Started { .. })) {
        return propose(jobs, Command::Job(JobCommand::Forget { id })).await;
    }

    tracing::warn!(job = %name.job, run = %id, "run vanished from the cluster; it has failed");
    let end = RunEnd::failed(
        "the run vanished from the cluster: it was deleted, or its process was lost",
    );
    propose(jobs, Command::Job(JobCommand::Finish { id, end })).await
}

/// The data for the span of a run that is about to finish.
struct RunTrace {
    context: TraceContext,
    message: Message,
    span: SpanId,
    started_ms: u64,
    has_failed: bool,
}

impl RunTrace {
    /// Reads the trace of the run that `command` finishes. Returns `None` for other commands and
    /// for runs without a trace. Tracing is best effort, so a failed read is `None` too.
    async fn read_if_finishing(jobs: &Jobs, command: &Command) -> Option<Self> {
        /// A run is traced as a single attempt, however often the orchestrator restarts it.
        const ONLY_ATTEMPT: u32 = 1;

        let Command::Job(JobCommand::Finish { id, end } | JobCommand::Refused { id, end }) =
            command
        else {
            return None;
        };
        // Without a tracer, the reads below would be wasted.
        jobs.tracer.as_ref()?;

        let Ok(Some(spec)) = spec_of(jobs, *id).await else {
            return None;
        };
        let mut view = jobs.store.read_async(Store::jobs).await.ok()?;
        let run = view.runs.remove(id)?;
        let started_ms = run.started_ms()?;
        let context = trace::read(&spec)?;

        let message = Message {
            destination: run.job.name,
            id: Some(id.to_string()),
            attempt: ONLY_ATTEMPT,
            function: None,
        };
        let has_failed = matches!(end, RunEnd::Failed(_));
        Some(Self {
            context,
            message,
            span: trace::span_of(*id),
            started_ms,
            has_failed,
        })
    }

    /// Exports the span that covers the run from its start until now.
    fn export(self, jobs: &Jobs) {
        let Some(tracer) = &jobs.tracer else { return };

        // The stored context names the span that requested the run. A scheduled run has no
        // requester, and stores its own span instead.
        let is_scheduled = self.context.span == self.span;
        let requester_span = if is_scheduled {
            None
        } else {
            Some(self.context.span)
        };

        let run_context = TraceContext {
            span: self.span,
            ..self.context
        };
        tracer.end_run(
            run_context,
            requester_span,
            self.message,
            self.started_ms..clock::unix_millis(),
            self.has_failed,
        );
    }
}
