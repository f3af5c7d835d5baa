//! Job runners: the part of an orchestrator that defines jobs and executes their runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_model::job::{JobSpec, RunSpec};
use slimfaas_model::problem::Problem;
use slimfaas_registry::listing::Listing;
use tokio::sync::watch;

use crate::logs::{LogError, LogStream};
use crate::run_name::RunName;
use crate::scaling::OrchestratorFuture;
use crate::seen_runs::SeenRuns;

/// Executes runs. All requests are idempotent, since another gateway may repeat them.
pub trait JobRunner: Send + Sync + 'static {
    /// Subscribes to the jobs that are defined in the orchestrator.
    fn jobs(&self) -> watch::Receiver<Arc<DiscoveredJobs>>;

    /// Subscribes to the existing runs, which are `None` until they are known.
    fn runs(&self) -> watch::Receiver<Option<Arc<SeenRuns>>>;

    /// Validates a run before it is queued.
    ///
    /// # Errors
    ///
    /// Returns the reason if a run with this spec could never start.
    fn check(&self, job: &FunctionId, spec: &RunSpec) -> Result<(), UnsupportedRun>;

    /// Creates a run unless it exists. If the request may take effect late, after the run has ended
    /// elsewhere, the run is created suspended
    /// ([`SeenRun::held`](super::seen_runs::SeenRun::held)); otherwise it starts.
    fn create<'a>(&'a self, run: &'a RunToStart) -> OrchestratorFuture<'a, Result<(), JobError>>;

    /// Starts the suspended instance `held` of a run, and no other one.
    fn unsuspend<'a>(
        &'a self,
        run: &'a RunName,
        held: &'a str,
    ) -> OrchestratorFuture<'a, Result<(), JobError>>;

    /// Asks the orchestrator, not a cache, whether a run exists.
    fn exists<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<bool, JobError>>;

    /// Ends a run and removes it; returns once the deletion has started.
    fn delete<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<(), JobError>>;

    /// Opens the log of a run. With `follow`, the stream continues as the log grows.
    fn logs<'a>(
        &'a self,
        run: &'a RunName,
        follow: bool,
    ) -> OrchestratorFuture<'a, Result<LogStream, JobError>>;

    /// Returns why the orchestrator last denied the creation of a run, to any gateway. Sends no
    /// request.
    fn creation_failure(&self, _run: &RunName) -> Option<String> {
        None
    }

    /// Reports why a run cannot start or has failed, if the orchestrator supports such reports.
    fn report_failure(&self, _run: &RunName, _reason: &str) {}
}

/// The job definitions found in an orchestrator.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DiscoveredJobs {
    /// The namespaces whose definitions are all in `jobs`.
    pub listing: Listing,
    /// Definitions by job id.
    pub jobs: BTreeMap<FunctionId, JobDefinition>,
}

/// The definition of a job, from an orchestrator or from the configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct JobDefinition {
    /// Parsed definition.
    pub spec: Arc<JobSpec>,
    /// Parts of the definition that were ignored.
    pub problems: Vec<Problem>,
}

/// A run to create in the orchestrator.
#[derive(Clone, Debug, PartialEq)]
pub struct RunToStart {
    /// Identity of the run.
    pub name: RunName,
    /// Parameters with all defaults applied.
    pub spec: RunSpec,
    /// Time at which the run was queued, in Unix milliseconds.
    pub queued_ms: u64,
    /// Time at which the run was started, in Unix milliseconds.
    pub started_ms: u64,
}

/// The reason why an orchestrator could never start a run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedRun {
    /// Neither the job nor the request names an image.
    #[error("Image: this job has no default image, so the request must name one")]
    MissingImage,
    /// The local manifest has no command for the job.
    #[error("the local mode only runs the jobs of its manifest: add this one under jobs")]
    NotInManifest,
    /// The named environment variable is a reference, which only Kubernetes can resolve.
    #[error("Environments: {0:?}: the local mode only supports values")]
    EnvironmentReference(String),
}

/// The reason why an operation on a run failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobError {
    /// The run does not exist.
    #[error("no such run in the cluster")]
    Unknown,
    /// The orchestrator rejected the operation; a retry cannot succeed.
    #[error("rejected by the cluster: {0}")]
    Refused(String),
    /// The orchestrator is unavailable; a retry may succeed.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
}

impl From<JobError> for LogError {
    fn from(error: JobError) -> Self {
        match error {
            JobError::Unknown => Self::Unknown,
            JobError::Refused(reason) => Self::Refused(reason),
            JobError::Unavailable(reason) => Self::Unavailable(reason),
        }
    }
}
