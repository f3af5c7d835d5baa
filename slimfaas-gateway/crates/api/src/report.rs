//! The savings of groups over the last days, real or in a dry run.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::RunMode;

/// Maximum number of days that a report covers, and the default. Days are those of UTC, and today
/// counts as one.
pub const DAYS_MAX: u64 = 30;

/// The response of `GET /status-report`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct SavingsReport {
    /// End of the period, in Unix milliseconds.
    pub until: u64,
    /// The groups that exist, sorted by namespace and name.
    pub groups: Vec<GroupReport>,
    /// The groups that were deleted during the period. A tenant's report has none.
    pub removed: RemovedGroups,
    /// Number of functions outside of any group, which the report does not cover.
    pub single_functions: usize,
    /// The namespaces that have no group here because they cannot be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unread_namespaces: Vec<UnreadNamespace>,
}

/// A served namespace of which the gateway knows no workload, because it is beyond a limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct UnreadNamespace {
    /// Name of the namespace.
    pub name: String,
    /// The limit that it exceeds, with the remedy.
    pub reason: String,
}

/// The real savings of groups that no longer exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct RemovedGroups {
    /// Their number.
    pub count: u64,
    /// Requests of their stopped and frozen pods, and the real savings of the groups that have
    /// changed to a dry run.
    pub released: ResourceHours,
}

/// The sleep of one group. For a dry run, it is the sleep that would have happened.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct GroupReport {
    /// Name of the group.
    pub name: String,
    /// Namespace of the group.
    pub namespace: String,
    /// Whether the figures are real. They start again when that changes.
    pub mode: RunMode,
    /// Start of the period or, if that is later, of the group's record, in Unix milliseconds.
    pub since: u64,
    /// Time on which all other figures rest.
    pub observed_seconds: u64,
    /// The rest of the period, in which no gateway ran or the group's use was not visible.
    pub unobserved_seconds: u64,
    /// The part of the observed time in which the group slept.
    pub asleep_seconds: u64,
    /// Number of sleeps that ended.
    pub wakes: u64,
    /// Whether any client has ever used a member. If none has, the group may be a controller.
    pub was_called: bool,
    /// Requests of all members while they are awake.
    pub requests: Resources,
    /// Requests of stopped and frozen pods.
    pub released: ResourceHours,
    /// Requests that were not released: the most that could still be saved.
    pub remaining: ResourceHours,
    /// The released share of the requests, from 0 to 1. Without requests, it is the share of the time
    /// asleep; `None` before the first observation.
    pub freed_share: Option<f64>,
    /// The causes of the time awake, the longest first. They add up to that time.
    pub kept_awake_by: Vec<AwakeCause>,
    /// The main cause if the group rarely sleeps, or else a member that stays up.
    pub obstacle: Option<String>,
    /// The members that a wake might not bring back as they were, and the pods that never stop, in
    /// sentences with the remedy.
    pub warnings: Vec<String>,
    /// One character for each of the last 168 hours, ending with the present one: from `0` (awake)
    /// to `9` (asleep), or `-` (not observed).
    pub timeline: String,
}

/// Requests, multiplied by their duration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ResourceHours {
    /// Hours of one CPU.
    pub cpu_hours: f64,
    /// Hours of one GiB of memory.
    pub memory_gib_hours: f64,
}

impl ResourceHours {
    /// The memory that costs about as much as one CPU, in GiB.
    const GIB_PER_CPU: f64 = 8.0;

    /// Converts to GiB-hours of about the same cost.
    pub fn weight(self) -> f64 {
        self.cpu_hours * Self::GIB_PER_CPU + self.memory_gib_hours
    }
}

/// A client, a setting or a state that has kept a group awake.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct AwakeCause {
    /// The member and its use, such as `web is used by GET /health from monitoring/uptime`. The path
    /// is the latest of that caller.
    pub cause: String,
    /// The time for which it was the cause.
    pub seconds: u64,
    /// The change that would let the group sleep, and its cost. Only the main cause of a group that
    /// rarely sleeps has one.
    pub remedy: Option<String>,
}
