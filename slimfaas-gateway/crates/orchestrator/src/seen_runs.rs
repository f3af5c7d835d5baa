//! The runs of jobs that exist in an orchestrator. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::failure::StartFailure;
use slimfaas_model::job::RunState;

use crate::run_name::RunName;

/// The runs observed in an orchestrator. An id alone identifies none of them, since any tenant can
/// copy it into the labels of a Job.
pub type SeenRuns = BTreeMap<RunName, SeenRun>;

/// The observed state of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenRun {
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
