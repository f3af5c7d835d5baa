//! The runs of jobs that exist in an orchestrator. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::RunState;

/// The runs observed in an orchestrator, by id.
pub type SeenRuns = BTreeMap<RunId, SeenRun>;

/// The observed state of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenRun {
    /// Job that the run belongs to.
    pub job: FunctionId,
    /// Current state in the orchestrator.
    pub state: RunState,
    /// The reason why the pod of the run is not created, does not start, or has failed.
    pub failure: Option<StartFailure>,
    /// Time at which the run was queued, in Unix milliseconds.
    pub queued_ms: u64,
    /// Time at which the run was started, in Unix milliseconds.
    pub started_ms: u64,
    /// Retention after the run finishes, in milliseconds.
    pub ttl_ms: u64,
    /// The run is being deleted.
    pub is_leaving: bool,
    /// Instance id of a run that is suspended until it is confirmed. A run that is recreated gets
    /// another value.
    pub held: Option<Arc<str>>,
    /// Further runs that claim the same id. Any tenant can copy the labels of a Job, and only the
    /// store knows which namespace has the original.
    pub duplicates: Vec<SeenRun>,
}

/// Indexes runs by their id. The first run with an id has the others as [`SeenRun::duplicates`].
pub fn index_runs(runs: impl IntoIterator<Item = (RunId, SeenRun)>) -> SeenRuns {
    let mut indexed = SeenRuns::new();
    for (id, run) in runs {
        if let Some(first) = indexed.get_mut(&id) {
            first.duplicates.push(run);
        } else {
            indexed.insert(id, run);
        }
    }
    indexed
}

impl SeenRun {
    /// Returns why the run has failed or does not start, if it has a problem.
    pub fn reason(&self) -> Option<String> {
        match (&self.state, &self.failure) {
            (RunState::Succeeded, _) => None,
            (RunState::Failed(reason), None) => Some(reason.clone()),
            // The store truncates reasons, so the pod's failure replaces the Job's generic message.
            (RunState::Failed(reason), Some(failure)) => {
                Some(format!("{}: {failure}", reason.split(':').next()?))
            }
            (_, failure) => failure.as_ref().map(StartFailure::to_string),
        }
    }
}
