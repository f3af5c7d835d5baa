//! The server-sent events of `GET /status-functions-stream`: the fields of SlimFaas (.NET), and
//! those of the dashboard.

pub mod settings;

use serde::{Deserialize, Serialize};
use slimfaas_model::access::caller::Access;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::Resources;
use slimfaas_model::service::ServiceStatus;
use slimfaas_model::status::FunctionState;
use strum::Display;

use self::settings::{DurableSettings, FunctionSettings};
use crate::group::{GroupMembership, GroupOverview};
use crate::history::{ColdStartTimings, StepRow};
use crate::jobs::JobStatus;
use crate::report::UnreadNamespace;

/// The data of an event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct StreamMessage<Event> {
    /// The role of the viewer.
    pub access: Access,
    /// A [`StateEvent`] or a [`ChangesEvent`].
    #[serde(flatten)]
    pub event: Event,
}

/// The event `state`: the status of everything. Without a token, it lists only public functions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct StateEvent<Function = FunctionOverview, Edge = CallEdge, Gateway = GatewayOverview> {
    /// The functions.
    pub functions: Vec<Function>,
    /// The groups. Their members are also among `functions`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupOverview>,
    /// The queue length of each function.
    pub queues: Vec<QueueLength>,
    /// The jobs.
    pub jobs: Vec<JobStatus>,
    /// Per-request events of SlimFaas (.NET). Always empty: `edges` replaces them.
    pub recent_activity: [(); 0],
    /// Number of gateways.
    pub slim_faas_replicas: usize,
    /// The gateways, in the format of SlimFaas (.NET).
    pub slim_faas_nodes: Vec<GatewayNode>,
    /// Whether the dashboard is enabled.
    pub front_enabled: bool,
    /// The reason why the dashboard is disabled; otherwise empty.
    pub front_message: String,
    /// The traffic between callers and functions.
    pub edges: Vec<Edge>,
    /// The gateways.
    pub gateways: Vec<Gateway>,
    /// Totals over all functions.
    pub summary: Option<StatusSummary>,
    /// Release of the gateway.
    pub version: String,
}

/// The event `changes`: the differences from the previous event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ChangesEvent {
    /// New and changed functions.
    pub functions: Vec<FunctionOverview>,
    /// New and changed groups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupOverview>,
    /// New and changed jobs.
    pub jobs: Vec<JobStatus>,
    /// New and changed edges.
    pub edges: Vec<CallEdge>,
    /// New and changed gateways.
    pub gateways: Vec<GatewayOverview>,
    /// Totals over all functions.
    pub summary: StatusSummary,
    /// The items that no longer exist.
    pub removed: RemovedKeys,
}

/// The keys of removed items.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RemovedKeys {
    /// Functions, as `namespace/name`.
    pub functions: Vec<String>,
    /// Groups, as `namespace/name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Names of jobs.
    pub jobs: Vec<String>,
    /// Source and target of edges.
    pub edges: Vec<(String, String)>,
    /// Names of gateways.
    pub gateways: Vec<String>,
}

/// A function. Without a token, only the first six fields and `state` have values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FunctionOverview<Queue = QueueOverview> {
    /// Name of the function.
    pub name: String,
    /// Namespace of the function.
    pub namespace: String,
    /// Number of ready replicas.
    pub number_ready: u32,
    /// Number of requested replicas.
    pub number_requested: u32,
    /// Kind of the workload, such as `Deployment`.
    pub pod_type: String,
    /// Visibility of the paths that have no rule.
    pub visibility: Visibility,
    /// The values of its annotations.
    #[serde(flatten)]
    pub settings: FunctionSettings,
    /// The group with which it sleeps and wakes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupMembership>,
    /// Its pods.
    pub pods: Vec<PodOverview>,
    /// The current state.
    pub state: FunctionState,
    /// The reason for the state, in sentences.
    pub reason: String,
    /// Start of the state, in Unix milliseconds.
    pub since: Option<u64>,
    /// Expected end of the state, in Unix milliseconds.
    pub until: Option<u64>,
    /// Requests in flight.
    pub in_flight: u32,
    /// Requests that wait.
    pub waiting: u32,
    /// Recent request rate.
    pub requests_per_second: f64,
    /// Fraction of recent requests with a status of 500 or more.
    pub error_ratio: f64,
    /// 95th percentile of recent request durations.
    pub p95_milliseconds: Option<u64>,
    /// The last cold start that a request waited for.
    pub last_cold_start: Option<ColdStartTimings>,
    /// Replica counts of the last hour, oldest first.
    pub steps: Vec<StepRow>,
    /// The container image.
    pub image: Option<String>,
    /// Its queue, if it has one.
    pub queue: Option<Queue>,
    /// The settings of durable calls, unless they are the defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durable: Option<DurableSettings>,
    /// The Services that can wake the function.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceStatus>,
    /// CPU and memory requests that its stopped and frozen pods leave to others.
    #[serde(default, skip_serializing_if = "Resources::is_zero")]
    pub saved_requests: Resources,
    /// Invalid annotations and unmet dependencies.
    pub problems: Vec<Problem>,
}

/// A pod of a function.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PodOverview {
    /// Name of the pod.
    pub name: String,
    /// Its phase, or the reason for its failure, such as `ImagePullBackOff`.
    pub status: String,
    /// Whether it can serve.
    pub ready: bool,
    /// The pod's name, where SlimFaas (.NET) has its address.
    pub identity: String,
    /// The reason why the pod has failed or is waiting.
    pub message: Option<String>,
}

/// The queue of a function.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct QueueOverview {
    /// Requests that wait for a slot.
    pub ready: u64,
    /// Requests that are being delivered, or whose completion the function has yet to report.
    pub running: u64,
    /// Requests that wait for a retry.
    pub waiting: u64,
    /// Number of dead letters.
    pub dead: u64,
    /// Age of the oldest request that waits for a slot.
    pub oldest_seconds: Option<Age>,
    /// Size of the requests and dead letters.
    pub bytes: u64,
    /// Whether an operator has stopped the deliveries.
    pub paused: bool,
    /// The part of `waiting` that waits for the retry budget.
    pub postponed: u64,
    /// Requests that wait for their start time.
    pub delayed: u64,
    /// Requests that wait for an earlier one with their ordering key.
    pub blocked: u64,
    /// Number of retained idempotency keys.
    pub idempotency_keys: u64,
    /// Number of retained results.
    pub results: u64,
    /// The queue of result callbacks to other servers, while it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callbacks: Option<Box<QueueOverview>>,
}

impl QueueOverview {
    /// Returns the number of requests that are ready, running or waiting for a retry.
    pub fn length(&self) -> u64 {
        self.ready + self.running + self.waiting
    }
}

/// The length of a queue, in the format of SlimFaas (.NET).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct QueueLength {
    /// Name of the function.
    pub name: String,
    /// See [`QueueOverview::length`].
    pub length: u64,
}

/// The requests of one caller to one function.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CallEdge {
    /// A workload as `namespace/name`, `outside`, or `(others)`.
    pub source: String,
    /// The function, as `namespace/name`.
    pub target: String,
    /// Recent request rate.
    pub requests_per_second: f64,
    /// Fraction of recent requests that failed.
    pub error_ratio: f64,
    /// Age of the last request.
    pub last_seconds: Age,
}

/// A gateway. Some fields are known only for the gateway that sends the stream.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct GatewayOverview {
    /// Name of the gateway.
    pub name: String,
    /// Its role in the store.
    pub role: GatewayRole,
    /// Whether it sends this stream.
    pub is_self: bool,
    /// Index of its last log entry.
    pub log: Option<u64>,
    /// Number of log entries by which it lags.
    pub behind: Option<u64>,
    /// Fraction of the store's volume that is in use.
    pub disk_used: Option<f64>,
    /// The method by which it identifies callers: `kernel`, `address`, `process` or `none`.
    pub callers: Option<String>,
    /// The port for calls, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Time since its last message.
    pub silent_seconds: Option<u64>,
    /// Kinds of the store's problems. Their messages are for administrators only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub store_problems: Vec<String>,
}

/// The role of a gateway in the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum GatewayRole {
    /// The leader.
    Leader,
    /// Another gateway is the leader.
    Follower,
    /// There is no leader, or no store.
    #[default]
    Unknown,
}

/// A gateway, in the format of SlimFaas (.NET).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct GatewayNode {
    /// Name of the gateway.
    pub name: String,
    /// Its readiness.
    pub status: GatewayPhase,
    /// Its role in the store.
    pub role: GatewayRole,
}

/// The readiness of a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GatewayPhase {
    /// Not ready.
    Starting,
    /// Ready.
    Running,
}

/// Totals over all functions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct StatusSummary {
    /// Number of functions.
    pub functions: usize,
    /// Functions with a ready replica.
    pub ready: usize,
    /// Functions for which an operator has to act.
    pub attention: usize,
    /// Recent request rate.
    pub requests_per_second: f64,
    /// Fraction of requests that come from workloads of the cluster.
    pub inside_ratio: f64,
    /// 95th percentile of recent request durations.
    pub p95_milliseconds: Option<u64>,
    /// Fraction of recent requests with a status of 500 or more.
    pub error_ratio: f64,
    /// Failed requests in the last minute.
    pub errors: u64,
    /// Cold starts in the last hour.
    pub cold_starts: u64,
    /// Total length of all queues.
    pub queued: u64,
    /// Age of the oldest request that waits for a slot.
    pub oldest_seconds: Option<Age>,
    /// Number of dead letters.
    pub dead_letters: u64,
    /// Pod hours saved in the last 24 hours, compared with functions that never sleep.
    pub saved_pod_hours: f64,
    /// CPU and memory requests that stopped and frozen pods leave to others now.
    #[serde(default, skip_serializing_if = "Resources::is_zero")]
    pub saved_requests: Resources,
    /// Fraction of the last 24 hours that functions were scaled to zero.
    pub asleep_ratio: f64,
    /// Requests per second over the last hour, oldest first.
    pub requests: Vec<f64>,
    /// The gateways that have not answered. Their counts are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_gateways: Vec<String>,
    /// The namespaces whose functions are missing because they cannot be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unread_namespaces: Vec<UnreadNamespace>,
}

/// The time since an event, serialized as whole seconds.
///
/// Two ages of the same event are equal, so that the passing of time alone causes no
/// [`ChangesEvent`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Age {
    seconds: u64,
    #[serde(skip)]
    event_ms: Option<u64>,
}

impl Age {
    /// Returns the age of an event. Both arguments are Unix milliseconds.
    pub fn new(event_ms: u64, now_ms: u64) -> Self {
        Self {
            seconds: now_ms.saturating_sub(event_ms) / 1000,
            event_ms: Some(event_ms),
        }
    }

    /// Returns the age in whole seconds.
    pub fn seconds(self) -> u64 {
        self.seconds
    }

    /// Returns the time of the event in Unix milliseconds; `None` if the age was deserialized.
    pub fn event_ms(self) -> Option<u64> {
        self.event_ms
    }
}

impl PartialEq for Age {
    fn eq(&self, other: &Self) -> bool {
        match (self.event_ms, other.event_ms) {
            (None, None) => self.seconds == other.seconds,
            (left, right) => left == right,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_alone_changes_nothing() {
        assert_eq!(Age::new(1000, 5000), Age::new(1000, 9000));
        assert_ne!(Age::new(1000, 5000), Age::new(2000, 5000));
    }

    #[test]
    fn an_age_is_serialized_as_whole_seconds() {
        assert_eq!(serde_json::to_string(&Age::new(1000, 5999)).unwrap(), "4");
    }
}
