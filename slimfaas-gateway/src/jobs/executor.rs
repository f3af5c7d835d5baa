//! The leader's proposals to the log and requests to the orchestrator.
//!
//! A former leader may have sent the same ones, and each may take effect late. Then the log rejects
//! the command as stale, a late Job stays suspended until the log has recorded its run, and a
//! removal is confirmed with the majority first.

use std::time::Duration;

use slimfaas_model::id::RunId;
use slimfaas_model::job::RunSpec;
use slimfaas_orchestrator::jobs::{JobError, RunName, RunToStart};
use slimfaas_orchestrator::seen_runs::SeenRun;
use slimfaas_platform::clock;
use slimfaas_store::state::jobs::command::{JobCommand, NewRun, RunEnd};
use slimfaas_store::state::jobs::plan::{JobRun, JobsView, RunPhase};
use slimfaas_store::state::queue::command::{Command, Reply, ScheduledWork};
use slimfaas_store::{Store, StoreError};
use slimfaas_telemetry::trace::{SpanId, TraceContext};
use slimfaas_telemetry::tracer::Message;

use super::actions::RunAction;
use super::handle::Jobs;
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

/// Proposes a command, and logs and counts its outcome.
pub(super) async fn propose(jobs: &Jobs, command: Command) -> Result<(), RetryLater> {
    let ending = EndingRun::of(jobs, &command).await;

    match jobs.store.propose(command.clone(), PROPOSE_TIMEOUT).await? {
        Reply::Done => {
            record(jobs, &command);
            if let Some(run) = ending {
                run.record(jobs);
            }
            Ok(())
        }
        Reply::Skipped => {
            jobs.stats.skipped.add(1, &[]);
            if let Some(run) = scheduled_run(&command) {
                tracing::info!(job = %run.job, "skipped a scheduled run: the last one is unfinished");
            }
            Ok(())
        }
        Reply::Refused(limit) => {
            tracing::warn!(
                limit = limit.as_str(),
                "too many queued runs; will retry the schedule"
            );
            Err(RetryLater)
        }
        // The log has changed since this was decided.
        _ => Ok(()),
    }
}

/// Returns the run that `command` queues for a schedule.
fn scheduled_run(command: &Command) -> Option<&NewRun> {
    match command {
        Command::Job(JobCommand::Fire { run, .. }) => run.as_ref(),
        Command::Tick {
            work: ScheduledWork::Run(run),
            ..
        } => Some(run),
        _ => None,
    }
}

/// Logs and counts a change that was applied.
fn record(jobs: &Jobs, command: &Command) {
    if let Some(run) = scheduled_run(command) {
        jobs.stats.fired.add(1, &[]);
        tracing::info!(job = %run.job, run = %run.id, "schedule fired; queued a run");
    }

    match command {
        Command::Job(JobCommand::Start { id, .. }) => tracing::info!(run = %id, "started a run"),
        Command::Job(JobCommand::Finish { id, end }) => record_end(jobs, *id, end),
        Command::Job(JobCommand::Adopt { id, job, .. }) => tracing::info!(
            %job,
            run = %id,
            "adopted a run that exists in the cluster but not in the store"
        ),
        Command::Job(JobCommand::Delete { id }) => tracing::warn!(
            run = %id,
            "deleted a queued run: its job or a dependency has not existed for a day"
        ),
        _ => {}
    }
}

fn record_end(jobs: &Jobs, id: RunId, end: &RunEnd) {
    match end {
        RunEnd::Succeeded => {
            jobs.stats.ended.add(1, &[outcome("succeeded")]);
            tracing::info!(run = %id, "run succeeded");
        }
        RunEnd::Failed(reason) => {
            jobs.stats.ended.add(1, &[outcome("failed")]);
            tracing::info!(run = %id, reason, "run failed");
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

pub(super) async fn execute(jobs: &Jobs, decided: DecidedAction) -> Result<(), RetryLater> {
    let DecidedAction {
        action,
        name,
        phase,
        seen,
    } = decided;

    let result = match action {
        RunAction::Create => return create(jobs, name).await,
        RunAction::Check => return check(jobs, &name, phase).await,
        RunAction::Unsuspend => {
            let instance = seen.and_then(|seen| seen.held).unwrap_or_default();
            jobs.runner.unsuspend(&name, &instance).await
        }
        RunAction::Remove => {
            // The orchestrator may have reported the run before this node's state had it.
            let view = current_view(&jobs.store).await?;
            if view.runs.get(&name.id).is_some_and(is_unfinished) {
                return Ok(());
            }
            jobs.runner.delete(&name).await
        }
    };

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
    let view = current_view(&jobs.store).await?;
    let Some(run) = view.runs.get(&name.id) else {
        return Ok(());
    };
    let RunPhase::Started {
        at_ms,
        is_created: false,
    } = run.phase
    else {
        return Ok(());
    };

    let Some(mut spec) = spec_of(jobs, name.id).await? else {
        return Ok(());
    };
    if jobs.tracer.is_some() {
        trace::hand_over(name.id, &mut spec);
    }

    let id = name.id;
    let job = name.job.clone();
    let start = RunToStart {
        name,
        spec,
        queued_ms: run.queued_ms,
        started_ms: at_ms,
    };
    match jobs.runner.create(&start).await {
        Ok(()) => propose(jobs, Command::Job(JobCommand::Created { id })).await,
        Err(JobError::Refused(reason)) => {
            tracing::warn!(%job, run = %id, reason, "the cluster rejected a run; it has failed");
            let end = RunEnd::failed(&reason);
            propose(jobs, Command::Job(JobCommand::Finish { id, end })).await
        }
        Err(error) => {
            tracing::warn!(%job, run = %id, %error, "failed to create a run; will retry");
            Err(RetryLater)
        }
    }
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

/// A run whose end is about to be stored, which removes its spec.
struct EndingRun {
    context: TraceContext,
    message: Message,
    span: SpanId,
    started_ms: u64,
    has_failed: bool,
}

impl EndingRun {
    /// Captures the run that `command` ends. Returns `None` for other commands, and for runs
    /// without a trace.
    async fn of(jobs: &Jobs, command: &Command) -> Option<Self> {
        let Command::Job(JobCommand::Finish { id, end }) = command else {
            return None;
        };
        // Without a tracer, the reads below would be wasted.
        jobs.tracer.as_ref()?;

        let spec = spec_of(jobs, *id).await.ok()??;
        let mut view = jobs.store.read_async(Store::jobs).await.ok()?;
        let run = view.runs.remove(id)?;
        let started_ms = run.started_ms()?;

        let message = Message {
            destination: run.job.name,
            id: Some(id.to_string()),
            attempt: 1,
            function: None,
        };
        let has_failed = matches!(end, RunEnd::Failed(_));
        Some(Self {
            context: trace::read(&spec)?,
            message,
            span: trace::span_of(*id),
            started_ms,
            has_failed,
        })
    }

    fn record(self, jobs: &Jobs) {
        let Some(tracer) = &jobs.tracer else { return };
        let Self {
            context,
            message,
            span,
            started_ms,
            has_failed,
        } = self;

        // A scheduled run has stored its own span, and has no sender.
        let sender = if context.span == span {
            None
        } else {
            Some(context.span)
        };
        let context = TraceContext { span, ..context };
        tracer.end_run(
            context,
            sender,
            message,
            (started_ms, clock::unix_millis()),
            has_failed,
        );
    }
}
