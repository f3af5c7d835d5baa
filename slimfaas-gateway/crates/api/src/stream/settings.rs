//! The annotations of a function, as the status stream shows them.

use serde::{Deserialize, Serialize};
use slimfaas_model::spec::ScheduledCall;

/// The settings of a function, in the format of SlimFaas (.NET).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FunctionSettings {
    /// `Trusted` or `Untrusted`; empty without a token.
    pub trust: String,
    /// Replicas while the function is idle.
    pub replicas_min: u32,
    /// Replicas after a wake.
    pub replicas_at_start: u32,
    /// Idle timeout in seconds.
    pub timeout_second_before_set_replicas_min: u64,
    /// Concurrency limit of the function; zero if only its pods have one.
    pub number_parallel_request: u32,
    /// Concurrency limit of each pod.
    pub number_parallel_request_per_pod: u32,
    /// Always null: only SlimFaas (.NET) reports resource requests and limits.
    pub resources: Option<()>,
    /// The annotation `SlimFaas/Schedule`.
    pub schedule: Option<ScheduleSettings>,
    /// The annotation `SlimFaas/Scale`.
    pub scale: Option<ScaleSettings>,
    /// Timeouts and retries.
    pub retry: Option<RetrySettings>,
    /// The events that the function receives.
    pub subscribe_events: Vec<SubscriptionSettings>,
    /// The paths with a visibility rule.
    pub paths_start_with_visibility: Vec<PathSettings>,
    /// Workloads that must be ready before the function starts.
    pub depends_on: Vec<String>,
}

/// A subscription to an event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SubscriptionSettings {
    /// Name of the event.
    pub name: String,
    /// 0 for public, 1 for private.
    pub visibility: u8,
    /// True if the event is queued as one call instead of being broadcast.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stored: bool,
}

/// The visibility of a path prefix.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PathSettings {
    /// The prefix.
    pub path: String,
    /// 0 for public, 1 for private.
    pub visibility: u8,
}

/// The retry policies of a function.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RetrySettings {
    /// The policy of asynchronous calls.
    pub default_async: CallPolicySettings,
    /// The policy of events.
    pub default_publish: CallPolicySettings,
}

/// The timeout and retries of one kind of call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CallPolicySettings {
    /// Timeout of an attempt, in seconds.
    pub http_timeout: u64,
    /// Delay before each retry, in seconds.
    pub timeout_retries: Vec<u64>,
    /// The status codes that are retried.
    pub http_status_retries: Vec<u16>,
}

/// Scaling by the time of day.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ScheduleSettings {
    /// IANA time zone.
    #[serde(rename = "TimeZoneID")]
    pub time_zone: String,
    /// The times of every day.
    pub default: DailySettings,
}

/// The times of a schedule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DailySettings {
    /// Times at which the function is woken, as `HH:MM`.
    pub wake_up: Vec<String>,
    /// The periods of the day.
    pub scale_down_timeout: Vec<PeriodSettings>,
}

/// The settings that apply from a time of day.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PeriodSettings {
    /// Start of the period, as `HH:MM`.
    pub time: String,
    /// Idle timeout in seconds.
    pub value: Option<u64>,
    /// Replicas while the function is idle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_idle_replicas: Option<u32>,
    /// Replicas after a wake.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_active_replicas: Option<u32>,
}

/// Scaling by load.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ScaleSettings {
    /// Maximum number of replicas.
    pub replica_max: Option<u32>,
    /// Interval between scrapes, unless it is the default.
    pub scrape_interval_milliseconds: Option<u64>,
    /// The metrics that add replicas.
    pub triggers: Vec<TriggerSettings>,
    /// Limits on the speed of scaling.
    pub behavior: BehaviorSettings,
}

/// A metric that adds replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TriggerSettings {
    /// `Value` or `AverageValue`.
    pub metric_type: String,
    /// Name of the trigger.
    pub metric_name: String,
    /// The PromQL query.
    pub query: String,
    /// The target value.
    pub threshold: f64,
}

/// Limits on the speed of scaling.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BehaviorSettings {
    /// Limits for adding replicas.
    pub scale_up: DirectionSettings,
    /// Limits for removing replicas.
    pub scale_down: DirectionSettings,
}

/// Limits on scaling in one direction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DirectionSettings {
    /// Time for which earlier recommendations are considered.
    pub stabilization_window_seconds: u64,
    /// The rate limits.
    pub policies: Vec<ScalePolicySettings>,
}

/// A rate limit of scaling.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ScalePolicySettings {
    /// `Pods` or `Percent`.
    #[serde(rename = "Type")]
    pub unit: String,
    /// Maximum change per period.
    pub value: u32,
    /// Length of the period.
    pub period_seconds: u64,
}

/// The settings of durable calls, without the bodies, queries and URL paths that may be secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DurableSettings {
    /// Retention period of results.
    pub result_ttl_seconds: u64,
    /// The allowed receivers of result callbacks.
    pub callback_targets: Vec<String>,
    /// The calls that the gateway queues on a schedule.
    pub schedules: Vec<ScheduledCall>,
}
