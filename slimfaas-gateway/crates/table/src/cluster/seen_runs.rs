//! The runs of jobs that exist in a cluster. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::job::RunState;

pub type SeenRuns = BTreeMap<RequestId, SeenRun>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenRun {
    pub job: FunctionId,
    pub state: RunState,
    pub queued_ms: u64,
    pub started_ms: u64,
    pub ttl_ms: u64,
    /// The run is being deleted.
    pub is_leaving: bool,
    /// The run is suspended until it is confirmed. Identifies this instance: a run that is created again after a
    /// deletion has another value.
    pub held: Option<Arc<str>>,
}
