//! Executes job runs as child processes, one per attempt, and keeps the tail of their output.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::backoff::Backoff;
use slimfaas_model::caller::Caller;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;
use slimfaas_model::job::{RunSpec, RunState};
use slimfaas_orchestrator::OrchestratorFuture;
use slimfaas_orchestrator::jobs::{ClusterJobs, JobError, JobRunner, RunName, RunToStart};
use slimfaas_orchestrator::logs::LogStream;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
use slimfaas_platform::clock;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::expand::Placeholders;
use crate::jobs::{LocalRun, RunHandle};
use crate::manifest::{JobEntry, Launch};
use crate::output::OutputTail;
use crate::process::SHUTDOWN_TIMEOUT;
use crate::replica::NOT_STARTED;
use crate::supervisor::LocalOrchestrator;

/// Size of the output tail that is kept per run, in bytes.
const LOG_BYTES: usize = 256 * 1024;

/// Delays between the attempts of a run. Kubernetes begins with ten seconds.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

impl JobRunner for LocalOrchestrator {
    fn jobs(&self) -> watch::Receiver<Arc<ClusterJobs>> {
        self.local_jobs.definitions.subscribe()
    }

    fn runs(&self) -> watch::Receiver<Option<Arc<SeenRuns>>> {
        self.local_jobs.runs.subscribe()
    }

    fn check(&self, job: &FunctionId, spec: &RunSpec) -> Result<(), String> {
        if *job.namespace != *self.namespace() || !self.manifest().jobs.contains_key(&*job.name) {
            return Err(
                "the local mode only runs the jobs of its manifest: add this one under jobs"
                    .to_owned(),
            );
        }
        match spec
            .environments
            .iter()
            .find(|variable| variable.is_reference())
        {
            Some(variable) => Err(format!(
                "Environments: {:?}: the local mode only supports values",
                variable.name
            )),
            None => Ok(()),
        }
    }

    fn create<'a>(&'a self, run: &'a RunToStart) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(std::future::ready(self.start_run(run)))
    }

    /// Local runs are never created suspended.
    fn unsuspend<'a>(
        &'a self,
        _run: &'a RunName,
        _held: &'a str,
    ) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(std::future::ready(Err(JobError::Unknown)))
    }

    fn exists<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<bool, JobError>> {
        let exists = self
            .local_jobs
            .runs
            .borrow()
            .as_ref()
            .is_some_and(|runs| runs.contains_key(&run.id));
        Box::pin(std::future::ready(Ok(exists)))
    }

    fn delete<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<(), JobError>> {
        let jobs = &self.local_jobs;
        let is_over = jobs
            .runs
            .borrow()
            .as_ref()
            .and_then(|runs| Some(runs.get(&run.id)?.state.is_over()));
        let done = match is_over {
            None => Err(JobError::Unknown),
            Some(true) => {
                jobs.forget(run.id);
                Ok(())
            }
            Some(false) => {
                jobs.change(|runs| {
                    if let Some(run) = runs.get_mut(&run.id) {
                        run.is_leaving = true;
                    }
                });
                if let Some(details) = jobs.details.lock().get(&run.id) {
                    details.stop.send_replace(true);
                }
                Ok(())
            }
        };
        Box::pin(std::future::ready(done))
    }

    fn logs<'a>(
        &'a self,
        run: &'a RunName,
        follow: bool,
    ) -> OrchestratorFuture<'a, Result<LogStream, JobError>> {
        let output = self
            .local_jobs
            .details
            .lock()
            .get(&run.id)
            .map(|details| Arc::clone(&details.output));
        Box::pin(std::future::ready(
            output
                .ok_or(JobError::Unknown)
                .map(|output| output.stream(0, follow)),
        ))
    }
}

impl LocalOrchestrator {
    fn start_run(&self, run: &RunToStart) -> Result<(), JobError> {
        let (jobs, RunToStart { name, spec, .. }) = (&self.local_jobs, run);
        self.check(&name.job, spec).map_err(JobError::Refused)?;
        let output = Arc::new(OutputTail::new(LOG_BYTES));
        let stop = watch::Sender::new(false);
        let local = LocalRun {
            name: name.clone(),
            spec: spec.clone(),
            output: Arc::clone(&output),
            stop: stop.subscribe(),
        };
        let mut is_new = false;
        jobs.change(|runs| {
            is_new = !runs.contains_key(&name.id);
            runs.entry(name.id).or_insert_with(|| SeenRun {
                job: name.job.clone(),
                state: RunState::Pending,
                failure: None,
                queued_ms: run.queued_ms,
                started_ms: run.started_ms,
                ttl_ms: u64::from(spec.ttl_seconds) * 1000,
                is_leaving: false,
                held: None,
            });
        });
        if !is_new {
            return Ok(());
        }
        jobs.details
            .lock()
            .insert(name.id, RunHandle { output, stop });
        jobs.starts.send(local).map_err(|_ended| {
            jobs.forget(name.id);
            JobError::Unavailable("the gateway is shutting down".to_owned())
        })
    }
}

/// Repeats the run until it succeeds, has used its attempts, or is stopped.
pub(crate) async fn run(cluster: Arc<LocalOrchestrator>, run: LocalRun) {
    let (jobs, id) = (&cluster.local_jobs, run.name.id);
    let state = match cluster.manifest().jobs.get(&*run.name.job.name) {
        Some(entry) => run_attempts(&cluster, &run, entry).await,
        None => RunState::Failed("the job was removed from the manifest".to_owned()),
    };
    run.output.close();
    if run.is_stopped() {
        return jobs.forget(id);
    }
    tracing::info!(job = %run.name.job, run = %id, state = state.as_str(), "job run ended");
    jobs.set_state(id, state, None);
    jobs.note_end(id);
}

async fn run_attempts(
    cluster: &Arc<LocalOrchestrator>,
    run: &LocalRun,
    entry: &JobEntry,
) -> RunState {
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    let mut attempts = 0;
    loop {
        attempts += 1;
        let reason = match run_attempt(cluster, run, &entry.launch).await {
            Ok(()) => return RunState::Succeeded,
            Err(reason) => reason,
        };
        tracing::info!(job = %run.name.job, run = %run.name.id, attempts, reason, "job run attempt failed");
        if attempts > run.spec.backoff_limit || run.is_stopped() {
            return RunState::Failed(format!("{reason}, after {attempts} attempts"));
        }
        let failure = StartFailure::new(FailureSeverity::Delayed, "BackOff", &reason);
        cluster
            .local_jobs
            .set_state(run.name.id, RunState::Pending, Some(failure));
        tokio::select! {
            () = sleep(backoff.next_delay()) => {}
            () = run.stopped() => {}
        }
    }
}

/// Runs one process. Dropping the future kills its process group.
async fn run_attempt(
    cluster: &Arc<LocalOrchestrator>,
    run: &LocalRun,
    launch: &Launch,
) -> Result<(), String> {
    let mut launch = launch.clone();
    launch
        .command
        .extend(run.spec.args.iter().flatten().cloned());
    let values = run
        .spec
        .environments
        .iter()
        .filter_map(|variable| Some((variable.name.clone(), variable.value.clone()?)));
    launch.environment.extend(values);
    launch.environment.insert(
        "SLIMFAAS_JOB_NAME".to_owned(),
        run.name.job.name.to_string(),
    );
    launch
        .environment
        .insert("SLIMFAAS_JOB_RUN_NAME".to_owned(), run.name.id.to_string());
    let (job, begin) = (&run.name.job, clock::now());
    let mut process = cluster
        .launcher
        .start(
            &launch,
            Placeholders {
                port: None,
                replica: 0,
            },
            Caller::Job { job: job.clone() },
            &cluster.source(&job.name, &job.name),
            vec![Arc::clone(&run.output)],
        )
        .map_err(|error| format!("cannot start {}: {error}", launch.command[0]))?;
    tracing::info!(%job, run = %run.name.id, pid = process.pid().as_raw_nonzero(), "job run attempt started");
    cluster
        .local_jobs
        .set_state(run.name.id, RunState::Running, None);
    tokio::select! {
        biased; // a requested end is no failure
        () = run.stopped() => {
            process.end(None, SHUTDOWN_TIMEOUT).await;
            Err("stopped on request".to_owned())
        }
        status = process.ended() => match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) if status.code() == Some(NOT_STARTED) => {
                Err(format!("{status}: cannot start {}, or a command that it runs", launch.command[0]))
            }
            Ok(status) => Err(format!("{status} after {:.1} s", begin.elapsed().as_secs_f64())),
            Err(error) => Err(error.to_string()),
        },
    }
}
