//! The status object: the fields of SlimFaas (.NET), and those of the dashboard.
//!
//! Rows are compared with those of the message before. Ages are kept as instants, so that the
//! passing of time alone is no change.

use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, Serializer};
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::Resources;
use slimfaas_model::schedule::Schedule;
use slimfaas_model::service::ServiceStatus;
use slimfaas_model::spec::{
    CONCURRENCY_DEFAULT, CallPolicy, Dependency, DurableSpec, FunctionSpec, ScaleBehavior,
    ScaleSpec, ScheduledCall,
};
use slimfaas_model::visibility::Visibility;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::start::StartReceipt;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::Explanation;

use super::diff::Entry;
use super::rates::RequestRates;
use crate::api::jobs::views::JobStatus;
use crate::history::ReplicaStep;
use crate::history::shown::{self, ColdStartView, StepRow};

/// A Unix time in milliseconds, serialized as seconds before `now`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Age {
    pub(super) at: u64,
    pub(super) now: u64,
}

impl PartialEq for Age {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Serialize for Age {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.now.saturating_sub(self.at) / 1000)
    }
}

/// A function at one moment.
pub(super) struct FunctionRow {
    pub(super) function: Arc<Function>,
    /// Milliseconds since 1970.
    pub(super) now: u64,
    pub(super) verdict: Explanation,
    /// Problems with its dependencies.
    pub(super) unmet: Vec<Problem>,
    /// Generation of the protection status and the denials. A changed row makes the dashboard load
    /// them again.
    pub(super) protection: u64,
    pub(super) in_flight: u32,
    pub(super) waiting: u32,
    pub(super) rates: RequestRates,
    pub(super) cold_start: Option<StartReceipt>,
    /// Changes of the replica counts, oldest first.
    pub(super) steps: Vec<ReplicaStep>,
    pub(super) queue: Option<QueueRow>,
}

/// Tolerance in milliseconds for comparing `until`, which is derived from two clocks.
const UNTIL_JITTER_MS: u64 = 250;

impl PartialEq for FunctionRow {
    fn eq(&self, other: &Self) -> bool {
        let is_close = match (self.verdict.until, other.verdict.until) {
            (Some(one), Some(other)) => one.abs_diff(other) <= UNTIL_JITTER_MS,
            (one, other) => one == other,
        };
        // A changed function is another object.
        Arc::ptr_eq(&self.function, &other.function)
            && (self.verdict.state, &self.verdict.text, self.verdict.since)
                == (
                    other.verdict.state,
                    &other.verdict.text,
                    other.verdict.since,
                )
            && is_close
            && self.unmet == other.unmet
            && self.protection == other.protection
            && (self.in_flight, self.waiting, self.rates)
                == (other.in_flight, other.waiting, other.rates)
            && (self.cold_start, &self.steps, &self.queue)
                == (other.cold_start, &other.steps, &other.queue)
    }
}

impl Entry for FunctionRow {
    type Key<'a> = &'a FunctionId;

    fn key(&self) -> &FunctionId {
        &self.function.id
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct QueueRow {
    pub(super) ready: u64,
    pub(super) running: u64,
    pub(super) waiting: u64,
    pub(super) dead: u64,
    pub(super) oldest_seconds: Option<Age>,
    pub(super) bytes: u64,
    pub(super) paused: bool,
    pub(super) delayed: u64,
    pub(super) blocked: u64,
    pub(super) idempotency_keys: u64,
    pub(super) results: u64,
    /// The queue of callbacks to other servers, while it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) callbacks: Option<Box<QueueRow>>,
}

/// Requests of one caller to one function.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EdgeRow {
    /// A workload as `namespace/name`, `outside`, or `(others)`.
    pub(super) source: String,
    pub(super) target: String,
    pub(super) requests_per_second: f64,
    pub(super) error_ratio: f64,
    pub(super) last_seconds: Age,
}

impl Entry for EdgeRow {
    type Key<'a> = (&'a str, &'a str);

    fn key(&self) -> (&str, &str) {
        (&self.source, &self.target)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct GatewayRow {
    pub(super) name: String,
    pub(super) role: &'static str,
    pub(super) is_self: bool,
    /// Index of the last log entry.
    pub(super) log: Option<u64>,
    /// Number of log entries by which the gateway lags.
    pub(super) behind: Option<u64>,
    pub(super) disk_used: Option<f64>,
    /// The method by which callers are identified.
    pub(super) callers: Option<&'static str>,
    /// The port for calls, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) port: Option<u16>,
    pub(super) silent_seconds: Option<u64>,
    /// Kinds of the store's problems. Their messages are for administrators only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) store_problems: Vec<&'static str>,
    #[serde(skip)]
    pub(super) is_ready: bool,
}

impl Entry for GatewayRow {
    type Key<'a> = &'a str;

    fn key(&self) -> &str {
        &self.name
    }
}

impl Entry for JobStatus {
    type Key<'a> = &'a str;

    fn key(&self) -> &str {
        &self.name
    }
}

/// Totals over all functions.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Summary {
    pub(super) functions: usize,
    /// Functions with a ready replica.
    pub(super) ready: usize,
    pub(super) attention: usize,
    pub(super) requests_per_second: f64,
    /// Fraction of requests that come from workloads of the cluster.
    pub(super) inside_ratio: f64,
    #[serde(rename = "P95Milliseconds")]
    pub(super) p95_ms: Option<u64>,
    pub(super) error_ratio: f64,
    /// Failed requests in the last minute.
    pub(super) errors: u64,
    /// Cold starts in the last hour.
    pub(super) cold_starts: u64,
    pub(super) queued: u64,
    pub(super) oldest_seconds: Option<Age>,
    pub(super) dead_letters: u64,
    /// Pod hours saved in the last 24 hours, compared with functions that never sleep.
    pub(super) saved_pod_hours: f64,
    /// Requests that stopped and frozen pods leave to others now.
    #[serde(skip_serializing_if = "Resources::is_zero")]
    pub(super) saved_requests: Resources,
    pub(super) asleep_ratio: f64,
    /// Requests per second over the last hour, oldest first.
    pub(super) requests: Vec<f64>,
}

/// The data of the event `state`, except for `Access`, which depends on the viewer.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct StateObject<'a> {
    pub(super) functions: Vec<FunctionObject<'a>>,
    pub(super) queues: Vec<QueueLength<'a>>,
    pub(super) jobs: &'a [JobStatus],
    /// Per-request events of SlimFaas (.NET). Always empty: `edges` replaces them.
    pub(super) recent_activity: [(); 0],
    pub(super) slim_faas_replicas: usize,
    pub(super) slim_faas_nodes: Vec<NodeObject<'a>>,
    pub(super) front_enabled: bool,
    pub(super) front_message: &'static str,
    pub(super) edges: &'a [EdgeRow],
    pub(super) gateways: &'a [GatewayRow],
    pub(super) summary: Option<&'a Summary>,
    pub(super) version: &'static str,
}

/// The data of the event `changes`: what differs from the last message.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ChangesObject<'a> {
    pub(super) functions: Vec<FunctionObject<'a>>,
    pub(super) jobs: Vec<&'a JobStatus>,
    pub(super) edges: Vec<&'a EdgeRow>,
    pub(super) gateways: Vec<&'a GatewayRow>,
    pub(super) summary: &'a Summary,
    pub(super) removed: RemovedObject<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct RemovedObject<'a> {
    pub(super) functions: Vec<String>,
    pub(super) jobs: Vec<&'a str>,
    pub(super) edges: Vec<(&'a str, &'a str)>,
    pub(super) gateways: Vec<&'a str>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct QueueLength<'a> {
    pub(super) name: &'a str,
    pub(super) length: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NodeObject<'a> {
    name: &'a str,
    status: &'static str,
    role: &'static str,
}

impl<'a> NodeObject<'a> {
    pub(super) fn of(gateway: &'a GatewayRow) -> Self {
        let status = if gateway.is_ready {
            "Running"
        } else {
            "Starting"
        };
        Self {
            name: &gateway.name,
            status,
            role: gateway.role,
        }
    }
}

/// The settings of durable calls, without the bodies, queries and URL paths that may be secret.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DurableObject {
    result_ttl_seconds: u64,
    callback_targets: Vec<String>,
    schedules: Vec<ScheduledCall>,
}

impl DurableObject {
    fn of(spec: &DurableSpec) -> Self {
        let targets = spec.callback_urls.iter().map(|url| match &url.origin {
            Some(base) => base.origin(),
            None => url.to_string(),
        });
        let schedules = spec.schedules.iter().map(|call| {
            let path = call
                .path
                .as_ref()
                .and_then(|target| target.split('?').next())
                .map(str::to_owned);
            ScheduledCall {
                path,
                body: None,
                ..call.clone()
            }
        });
        let result_ttl_seconds = spec.result_ttl.as_secs();
        Self {
            result_ttl_seconds,
            callback_targets: targets.collect(),
            schedules: schedules.collect(),
        }
    }
}

/// The serialized form of a function. Without a token, only the fields of
/// [`FunctionObject::public`] have values.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FunctionObject<'a> {
    name: &'a str,
    namespace: &'a str,
    number_ready: u32,
    number_requested: u32,
    pod_type: &'static str,
    visibility: &'static str,
    trust: &'static str,
    replicas_min: u32,
    replicas_at_start: u32,
    timeout_second_before_set_replicas_min: u64,
    number_parallel_request: u32,
    number_parallel_request_per_pod: u32,
    /// Resource requests and limits, which only SlimFaas (.NET) reports.
    resources: Option<()>,
    schedule: Option<ScheduleObject>,
    scale: Option<ScaleObject<'a>>,
    retry: Option<RetryObject<'a>>,
    subscribe_events: Vec<EventObject<'a>>,
    paths_start_with_visibility: Vec<PathObject>,
    depends_on: Vec<String>,
    pods: Vec<PodObject<'a>>,
    state: &'static str,
    reason: &'a str,
    since: Option<u64>,
    until: Option<u64>,
    in_flight: u32,
    waiting: u32,
    requests_per_second: f64,
    error_ratio: f64,
    p95_milliseconds: Option<u64>,
    last_cold_start: Option<ColdStartView>,
    steps: Vec<StepRow>,
    image: Option<&'a str>,
    queue: Option<&'a QueueRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    durable: Option<DurableObject>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    services: &'a [ServiceStatus],
    #[serde(skip_serializing_if = "Resources::is_zero")]
    saved_requests: Resources,
    problems: Vec<&'a Problem>,
}

impl<'a> FunctionObject<'a> {
    /// Returns the fields of a public function that need no token.
    pub(super) fn public(row: &'a FunctionRow) -> Self {
        let function = &row.function;
        Self {
            name: &function.id.name,
            namespace: &function.id.namespace,
            number_ready: function.replicas_ready(),
            number_requested: function.replicas_requested,
            pod_type: function.kind.as_str(),
            visibility: function.spec.default_visibility.as_str(),
            state: row.verdict.state.as_str(),
            ..Self::default()
        }
    }

    pub(super) fn full(row: &'a FunctionRow) -> Self {
        let (function, spec) = (&row.function, &*row.function.spec);
        Self {
            pods: function.pods.iter().map(PodObject::of).collect(),
            reason: &row.verdict.text,
            since: row.verdict.since,
            until: row.verdict.until,
            in_flight: row.in_flight,
            waiting: row.waiting,
            requests_per_second: row.rates.per_second,
            error_ratio: row.rates.error_ratio,
            p95_milliseconds: row.rates.p95_ms,
            last_cold_start: row.cold_start.map(ColdStartView::from),
            steps: shown::last_hour(&row.steps, row.now),
            image: function.image.as_deref(),
            queue: row.queue.as_ref(),
            services: &function.services.all,
            saved_requests: function.saved_requests(),
            problems: function.problems.iter().chain(&row.unmet).collect(),
            ..Self::public(row).with_spec(spec)
        }
    }

    fn with_spec(self, spec: &'a FunctionSpec) -> Self {
        let visibility = |visibility| u8::from(visibility == Visibility::Private);
        let events = spec.subscribe_events.iter();
        let paths = spec.path_rules.iter();
        let depends_on = spec.depends_on.iter().map(|dependency| match dependency {
            Dependency::Workload(name) => name.clone(),
            Dependency::Process(name) => format!("processes:{name}"),
        });
        Self {
            trust: spec.trust.as_str(),
            replicas_min: spec.replicas_min,
            replicas_at_start: spec.replicas_at_start,
            timeout_second_before_set_replicas_min: spec.idle_timeout.as_secs(),
            number_parallel_request: spec.concurrency.per_function.unwrap_or(CONCURRENCY_DEFAULT),
            number_parallel_request_per_pod: spec
                .concurrency
                .per_pod
                .unwrap_or(CONCURRENCY_DEFAULT),
            durable: (spec.durable != DurableSpec::default())
                .then(|| DurableObject::of(&spec.durable)),
            schedule: spec.schedule.as_ref().map(ScheduleObject::of),
            scale: spec.scale.as_ref().map(ScaleObject::of),
            retry: Some(RetryObject {
                default_async: PolicyObject::of(&spec.async_calls),
                default_publish: PolicyObject::of(&spec.publish_calls),
            }),
            subscribe_events: events
                .map(|event| EventObject {
                    name: &event.event,
                    visibility: visibility(event.visibility),
                })
                .collect(),
            paths_start_with_visibility: paths
                .map(|rule| PathObject {
                    path: rule.prefix.to_string(),
                    visibility: visibility(rule.visibility),
                })
                .collect(),
            depends_on: depends_on.collect(),
            ..self
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PodObject<'a> {
    name: &'a str,
    status: &'a str,
    ready: bool,
    /// The pod's name, where SlimFaas (.NET) has its address.
    identity: &'a str,
    /// The reason why the pod has failed or is waiting.
    message: Option<&'a str>,
}

impl<'a> PodObject<'a> {
    fn of(pod: &'a Pod) -> Self {
        Self {
            name: &pod.name,
            status: pod.state.as_str(),
            ready: pod.is_ready(),
            identity: &pod.name,
            message: pod.message.as_deref(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct EventObject<'a> {
    name: &'a str,
    /// The visibility as in SlimFaas (.NET): 0 is public, 1 is private.
    visibility: u8,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PathObject {
    path: String,
    visibility: u8,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RetryObject<'a> {
    default_async: PolicyObject<'a>,
    default_publish: PolicyObject<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PolicyObject<'a> {
    http_timeout: u64,
    timeout_retries: Vec<u64>,
    http_status_retries: &'a [u16],
}

impl<'a> PolicyObject<'a> {
    fn of(policy: &'a CallPolicy) -> Self {
        Self {
            http_timeout: policy.http_timeout.as_secs(),
            timeout_retries: policy.retry_delays.iter().map(Duration::as_secs).collect(),
            http_status_retries: &policy.retry_statuses,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduleObject {
    #[serde(rename = "TimeZoneID")]
    time_zone: &'static str,
    default: ScheduleTimes,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduleTimes {
    wake_up: Vec<String>,
    scale_down_timeout: Vec<TimeoutObject>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TimeoutObject {
    time: String,
    value: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_idle_replicas: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_active_replicas: Option<u32>,
}

impl ScheduleObject {
    fn of(schedule: &Schedule) -> Self {
        let time = |time: chrono::NaiveTime| time.format("%H:%M").to_string();
        let timeouts = schedule.entries.iter().map(|entry| TimeoutObject {
            time: time(entry.from),
            value: entry
                .overrides
                .idle_timeout
                .map(|timeout| timeout.as_secs()),
            min_idle_replicas: entry.overrides.replicas_min,
            min_active_replicas: entry.overrides.replicas_at_start,
        });
        Self {
            time_zone: schedule.zone.name(),
            default: ScheduleTimes {
                wake_up: schedule.wake_ups.iter().copied().map(time).collect(),
                scale_down_timeout: timeouts.collect(),
            },
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ScaleObject<'a> {
    replica_max: Option<u32>,
    scrape_interval_milliseconds: Option<u128>,
    triggers: Vec<TriggerObject<'a>>,
    behavior: BehaviorObject,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TriggerObject<'a> {
    metric_type: String,
    metric_name: &'a str,
    query: &'a str,
    threshold: f64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct BehaviorObject {
    scale_up: DirectionObject,
    scale_down: DirectionObject,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DirectionObject {
    stabilization_window_seconds: u64,
    policies: Vec<ScalePolicyObject>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ScalePolicyObject {
    r#type: String,
    value: u32,
    period_seconds: u64,
}

impl<'a> ScaleObject<'a> {
    fn of(scale: &'a ScaleSpec) -> Self {
        let direction = |behavior: &ScaleBehavior| DirectionObject {
            stabilization_window_seconds: behavior.stabilization.as_secs(),
            policies: behavior
                .policies
                .iter()
                .map(|policy| ScalePolicyObject {
                    r#type: format!("{:?}", policy.kind),
                    value: policy.value,
                    period_seconds: policy.period.as_secs(),
                })
                .collect(),
        };
        let triggers = scale.triggers.iter().map(|trigger| TriggerObject {
            metric_type: format!("{:?}", trigger.metric_type),
            metric_name: &trigger.metric_name,
            query: &trigger.query,
            threshold: trigger.threshold,
        });
        Self {
            replica_max: scale.replicas_max,
            scrape_interval_milliseconds: scale
                .scrape_interval
                .map(|interval| interval.as_millis()),
            triggers: triggers.collect(),
            behavior: BehaviorObject {
                scale_up: direction(&scale.scale_up),
                scale_down: direction(&scale.scale_down),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_alone_changes_nothing() {
        assert_eq!(
            Age {
                at: 1000,
                now: 5000
            },
            Age {
                at: 1000,
                now: 9000
            }
        );
        assert_ne!(
            Age {
                at: 1000,
                now: 5000
            },
            Age {
                at: 2000,
                now: 5000
            }
        );
        assert_eq!(
            serde_json::to_string(&Age {
                at: 1000,
                now: 5999
            })
            .expect("a number"),
            "4"
        );
    }
}
