//! The state of a function, the reason for it, and past events.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::trigger::TriggerStatus;
use slimfaas_model::status::{DeniedCaller, FunctionState, ProtectionStatus};

use crate::group::GroupOverview;
use crate::status::PhaseTiming;

/// The response of `GET /status-function/{name}/history`, which `slimfaas why` prints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct FunctionHistory {
    /// Name of the function.
    pub name: String,
    /// Namespace of the function.
    pub namespace: String,
    /// The current state.
    pub state: FunctionState,
    /// The reason for the state, in sentences.
    pub reason: String,
    /// Start of the state in Unix milliseconds, if it is known.
    pub since: Option<u64>,
    /// Expected end of the state, in Unix milliseconds.
    pub until: Option<u64>,
    /// The group of a member. Callers without a token do not get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupOverview>,
    /// The measurements of the demand rule, if the function scales by demand.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub demand: Option<String>,
    /// Triggers of `SlimFaas/Scale`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub triggers: Vec<TriggerStatus>,
    /// Dependencies that do not exist or form a cycle.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dependency_problems: Vec<Problem>,
    /// The setting that the function's GitOps tool needs, and the use that keeps the function awake.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<String>,
    /// The state of the pods' guards, if the function wants them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protection: Option<ProtectionStatus>,
    /// Callers that were denied recently.
    #[serde(default)]
    pub denied: Vec<DeniedCaller>,
    /// Changes of the replica counts in the last hour, oldest first. Each has its age in seconds,
    /// requested replicas, ready replicas, and 1 if a replica is failing to start.
    pub steps: Vec<StepRow>,
    /// The last cold start that a request waited for.
    pub cold_start: Option<ColdStartTimings>,
    /// Past events, newest first.
    pub entries: Vec<HistoryEntry>,
    /// The gateways that have not answered. Their counts and events are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_gateways: Vec<String>,
}

/// An item of [`FunctionHistory::steps`].
pub type StepRow = (u64, u16, u16, u8);

/// The duration of a cold start, broken down by phase.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ColdStartTimings {
    /// Time of the cold start, in Unix milliseconds.
    pub at: u64,
    /// Total duration.
    pub milliseconds: f64,
    /// Time spent in the gateway itself.
    #[serde(rename = "OwnMilliseconds")]
    pub gateway_milliseconds: f64,
    /// The phases, in order.
    pub parts: Vec<PhaseTiming>,
}

/// An event, with the number of its consecutive occurrences. The gateway's history file stores
/// entries in this format too.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct HistoryEntry {
    /// Time of the last occurrence, in Unix milliseconds.
    pub at: u64,
    /// Time of the first occurrence, in Unix milliseconds.
    pub first: u64,
    /// Number of occurrences.
    pub count: u32,
    /// The topic of the event.
    pub kind: HistoryKind,
    /// Summary of the event.
    pub text: String,
    /// Its cause, or further details.
    pub details: Option<String>,
}

/// The topic of a [`HistoryEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum HistoryKind {
    /// The requested replicas changed.
    Scaled,
    /// A replica became ready, failed or ended.
    Replica,
    /// The image or the annotations changed.
    Template,
    /// Retries were postponed, or a request became a dead letter.
    Queue,
    /// An event of a job.
    Job,
    /// Calls were answered with 5xx.
    Errors,
    /// An operator changed the queue.
    Operator,
}
