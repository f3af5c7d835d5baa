//! The leader's proposals to the log and requests to the cluster.
//!
//! A former leader may have sent the same ones, and each may take effect late. Then the log rejects
//! the command as stale, a late Job stays suspended until the log has recorded its run, and a
//! removal is confirmed with the majority first.

use std::time::Duration;

use slimfaas_model::id::RunId;
use slimfaas_model::job::RunSpec;
use slimfaas_orchestrator::jobs::{JobError, RunName, RunToStart};
use slimfaas_platform::clock;
use slimfaas_store::state::jobs::command::{JobCommand, RunEnd};
use slimfaas_store::state::jobs::plan::{JobRun, JobsView, RunPhase};
use slimfaas_store::state::queue::command::{Command, Reply, ScheduledWork};
use slimfaas_store::{Store, StoreError};
use slimfaas_telemetry::trace::{SpanId, TraceContext};
use slimfaas_telemetry::tracer::Message;

use super::actions::ClusterAction;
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
            if let Command::Tick {
                work: ScheduledWork::Run(run),
                ..
            } = &command
            {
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

/// Logs and counts a change that was applied.
fn record(jobs: &Jobs, command: &Command) {
    let stats = &jobs.stats;
    let command = match command {
        Command::Job(JobCommand::Fire { run: Some(run), .. })
        | Command::Tick {
            work: ScheduledWork::Run(run),
            ..
        } => {
            stats.fired.add(1, &[]);
            return tracing::info!(job = %run.job, run = %run.id, "schedule fired; queued a run");
        }
        Command::Job(command) => command,
        _ => return,
    };
    match command {
        JobCommand::Start { id, .. } => tracing::info!(run = %id, "started a run"),
        JobCommand::Finish {
            id,
            end: RunEnd::Succeeded,
        } => {
            stats.ended.add(1, &[outcome("succeeded")]);
            tracing::info!(run = %id, "run succeeded");
        }
        JobCommand::Finish {
            id,
            end: RunEnd::Failed(reason),
        } => {
            stats.ended.add(1, &[outcome("failed")]);
            tracing::info!(run = %id, reason, "run failed");
        }
        JobCommand::Adopt { id, job, .. } => {
            tracing::info!(%job, run = %id, "adopted a run that exists in the cluster but not in the store");
        }
        JobCommand::Delete { id } => {
            tracing::warn!(run = %id, "deleted a queued run: its job or a dependency has not existed for a day");
        }
        _ => {}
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

/// Executes one action. `held` identifies the suspended instance of the run; `has_ended` means that
/// the log has recorded the run's end, or no longer has the run.
pub(super) async fn execute(
    jobs: &Jobs,
    action: ClusterAction,
    name: RunName,
    held: &str,
    has_ended: bool,
) -> Result<(), RetryLater> {
    let done = match action {
        ClusterAction::Create => return create(jobs, name).await,
        ClusterAction::Check => return check(jobs, &name, has_ended).await,
        ClusterAction::Unsuspend => jobs.runner.unsuspend(&name, held).await,
        ClusterAction::Remove => {
            let view = current_view(&jobs.store).await?;
            // The run may have been seen in the cluster before this node's state had it.
            if matches!(
                view.runs.get(&name.id),
                Some(JobRun {
                    phase: RunPhase::Queued | RunPhase::Started { .. },
                    ..
                })
            ) {
                return Ok(());
            }
            jobs.runner.delete(&name).await
        }
    };
    match done {
        Ok(()) | Err(JobError::Unknown) => Ok(()),
        Err(error) => {
            tracing::warn!(job = %name.job, run = %name.id, ?action, %error, "request for a run failed; will retry");
            Err(RetryLater)
        }
    }
}

/// Creates a run in the cluster if the majority still wants it.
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
    let (id, job) = (name.id, name.job.clone());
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
            propose(
                jobs,
                Command::Job(JobCommand::Finish {
                    id,
                    end: RunEnd::failed(&reason),
                }),
            )
            .await
        }
        Err(error) => {
            tracing::warn!(%job, run = %id, %error, "failed to create a run; will retry");
            Err(RetryLater)
        }
    }
}

/// A run that is gone from the cluster has failed, or can be forgotten.
async fn check(jobs: &Jobs, name: &RunName, has_ended: bool) -> Result<(), RetryLater> {
    match jobs.runner.exists(name).await {
        Ok(false) if has_ended => {
            propose(jobs, Command::Job(JobCommand::Forget { id: name.id })).await
        }
        Ok(false) => {
            tracing::warn!(job = %name.job, run = %name.id, "run vanished from the cluster; it has failed");
            let end = RunEnd::failed(
                "the run vanished from the cluster: it was deleted, or its process was lost",
            );
            propose(jobs, Command::Job(JobCommand::Finish { id: name.id, end })).await
        }
        // If it exists, the watch will show it.
        Ok(true) | Err(_) => Err(RetryLater),
    }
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
        jobs.tracer.as_ref()?;
        let spec = spec_of(jobs, *id).await.ok()??;
        let run = jobs
            .store
            .read_async(Store::jobs)
            .await
            .ok()?
            .runs
            .remove(id)?;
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
        let sender = Some(context.span).filter(|sender| *sender != span);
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
