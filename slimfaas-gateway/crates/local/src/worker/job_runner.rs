//! Executes job runs as child processes, one per attempt, and keeps the tail of their output.

use std::future::ready;
use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::plural::counted;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;
use slimfaas_model::job::{RunSpec, RunState};
use slimfaas_model::time::backoff::Backoff;
use slimfaas_orchestrator::OrchestratorFuture;
use slimfaas_orchestrator::jobs::{
    DiscoveredJobs, JobError, JobRunner, RunToStart, UnsupportedRun,
};
use slimfaas_orchestrator::logs::LogStream;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::jobs::LocalRun;
use crate::manifest::{JobEntry, Launch, Placeholders};
use crate::process::{ChildProcess, DaemonLifetime, EXIT_NOT_STARTED};
use crate::supervisor::LocalOrchestrator;

/// Delays between the attempts of a run. Kubernetes begins with ten seconds.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The reason why one attempt of a run has not succeeded.
#[derive(Debug, thiserror::Error)]
enum RunAttemptError {
    #[error("cannot start {binary}: {error}")]
    Spawn { binary: String, error: io::Error },
    #[error("{status}: cannot start {binary}, or a command that it runs")]
    NotStarted { status: ExitStatus, binary: String },
    #[error("{status} after {:.1} s", .uptime.as_secs_f64())]
    Exited {
        status: ExitStatus,
        uptime: Duration,
    },
    #[error("stopped on request")]
    Stopped,
    #[error(transparent)]
    Wait(io::Error),
}

impl JobRunner for LocalOrchestrator {
    fn jobs(&self) -> watch::Receiver<Arc<DiscoveredJobs>> {
        self.local_jobs.definitions.subscribe()
    }

    fn runs(&self) -> watch::Receiver<Option<Arc<SeenRuns>>> {
        self.local_jobs.runs.subscribe()
    }

    fn check(&self, job: &FunctionId, spec: &RunSpec) -> Result<(), UnsupportedRun> {
        let is_defined =
            *job.namespace == *self.namespace() && self.manifest().jobs.contains_key(&*job.name);
        if !is_defined {
            return Err(UnsupportedRun::NotInManifest);
        }

        for variable in &spec.environments {
            if variable.is_reference() {
                return Err(UnsupportedRun::EnvironmentReference(variable.name.clone()));
            }
        }
        Ok(())
    }

    fn create<'a>(&'a self, run: &'a RunToStart) -> OrchestratorFuture<'a, Result<(), JobError>> {
        let checked = self.check(&run.name.job, &run.spec);
        let started = match checked {
            Ok(()) => self.local_jobs.start(run),
            Err(error) => Err(JobError::Refused(error.to_string())),
        };
        Box::pin(ready(started))
    }

    /// Local runs are never created suspended.
    fn unsuspend<'a>(
        &'a self,
        _run: &'a RunName,
        _held: &'a str,
    ) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(ready(Err(JobError::Unknown)))
    }

    fn exists<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<bool, JobError>> {
        let exists = self.local_jobs.state(run).is_some();
        Box::pin(ready(Ok(exists)))
    }

    fn delete<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(ready(self.local_jobs.delete(run)))
    }

    fn logs<'a>(
        &'a self,
        run: &'a RunName,
        follow: bool,
    ) -> OrchestratorFuture<'a, Result<LogStream, JobError>> {
        let output = self.local_jobs.output(run.id).ok_or(JobError::Unknown);
        Box::pin(ready(output.map(|output| output.stream(0, follow))))
    }
}

/// Repeats the run until it succeeds, has used its attempts, or is stopped.
pub(super) async fn run(orchestrator: Arc<LocalOrchestrator>, run: LocalRun) {
    let jobs = &orchestrator.local_jobs;
    let id = run.name.id;

    let state = match orchestrator.manifest().jobs.get(&*run.name.job.name) {
        Some(entry) => run_attempts(&orchestrator, &run, entry).await,
        None => RunState::Failed("the job was removed from the manifest".to_owned()),
    };
    run.output.close();

    if run.stop.is_cancelled() {
        jobs.forget(&run.name);
        return;
    }

    tracing::info!(job = %run.name.job, run = %id, state = state.as_str(), "job run ended");
    jobs.set_state(&run.name, state, None);
    jobs.note_end(id);
}

/// Runs a job's command until it succeeds, exceeds the run's backoff limit, or is stopped. Returns
/// the run's final state.
async fn run_attempts(
    orchestrator: &Arc<LocalOrchestrator>,
    run: &LocalRun,
    entry: &JobEntry,
) -> RunState {
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    let mut attempts = 0;
    loop {
        attempts += 1;
        let reason = match run_attempt(orchestrator, run, &entry.launch).await {
            Ok(()) => return RunState::Succeeded,
            Err(error) => error.to_string(),
        };

        let RunName { job, id, .. } = &run.name;
        tracing::info!(%job, run = %id, attempts, reason, "job run attempt failed");

        // As in a Kubernetes Job, the limit counts retries, which exclude the first attempt.
        if attempts > run.spec.backoff_limit || run.stop.is_cancelled() {
            let attempts = counted(attempts, "attempt");
            return RunState::Failed(format!("{reason}, after {attempts}"));
        }

        let failure = StartFailure::new(FailureSeverity::Delayed, "BackOff", &reason);
        orchestrator
            .local_jobs
            .set_state(&run.name, RunState::Pending, Some(failure));
        tokio::select! {
            () = sleep(backoff.next_delay()) => {}
            // The next attempt notices the stop at once, and ends the run.
            () = run.stop.cancelled() => {}
        }
    }
}

/// Runs the job's command once, and succeeds if it exits with code 0. Dropping the future kills its
/// process group.
async fn run_attempt(
    orchestrator: &Arc<LocalOrchestrator>,
    run: &LocalRun,
    launch: &Launch,
) -> Result<(), RunAttemptError> {
    let binary = launch.binary().to_owned();
    let started_at = clock::now();
    let mut process = match start_process(orchestrator, run, launch) {
        Ok(process) => process,
        Err(error) => return Err(RunAttemptError::Spawn { binary, error }),
    };
    orchestrator
        .local_jobs
        .set_state(&run.name, RunState::Running, None);

    let status = tokio::select! {
        // A requested end takes precedence over the exit that it may have caused.
        biased;
        () = run.stop.cancelled() => {
            process.terminate().await;
            return Err(RunAttemptError::Stopped);
        }
        status = process.wait() => status.map_err(RunAttemptError::Wait)?,
    };

    match status.code() {
        Some(0) => Ok(()),
        Some(EXIT_NOT_STARTED) => Err(RunAttemptError::NotStarted { status, binary }),
        _ => Err(RunAttemptError::Exited {
            status,
            uptime: started_at.elapsed(),
        }),
    }
}

fn start_process(
    orchestrator: &LocalOrchestrator,
    run: &LocalRun,
    launch: &Launch,
) -> io::Result<ChildProcess> {
    let job = &run.name.job;
    let process = orchestrator.launcher.start(
        &with_parameters(launch.clone(), run),
        Placeholders::default(),
        Caller::Job { job: job.clone() },
        DaemonLifetime::Child,
        &orchestrator.output_source(&job.name, &job.name),
        vec![Arc::clone(&run.output)],
    )?;

    let pid = process.pid().as_raw_nonzero();
    tracing::info!(%job, run = %run.name.id, pid, "job run attempt started");
    Ok(process)
}

/// Adds the arguments and variables of a run to its job's command.
fn with_parameters(mut launch: Launch, run: &LocalRun) -> Launch {
    if let Some(args) = &run.spec.args {
        launch.command.extend_from_slice(args);
    }

    let environment = &mut launch.environment;
    for variable in &run.spec.environments {
        if let Some(value) = &variable.value {
            environment.insert(variable.name.clone(), value.clone());
        }
    }
    environment.insert("SLIMFAAS_JOB_NAME".into(), run.name.job.name.to_string());
    environment.insert("SLIMFAAS_JOB_RUN_NAME".into(), run.name.id.to_string());

    launch
}
