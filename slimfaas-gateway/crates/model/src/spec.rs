//! The configuration of functions, parsed from their annotations.

use std::collections::BTreeSet;
use std::time::Duration;

use http::Uri;

use crate::schedule::Schedule;
use crate::visibility::{DirectAccess, EventSubscription, PathRule, Trust, Visibility};

#[derive(Clone, Debug, PartialEq)]
pub struct FunctionSpec {
    /// Replicas without calls.
    pub replicas_min: u32,
    /// Replicas after waking from zero. Dependents wait for as many.
    pub replicas_at_start: u32,
    /// Time without a call after which the function returns to `replicas_min`.
    pub idle_timeout: Duration,
    /// Time for which pods that are not needed stay, frozen. `None`: they are not frozen.
    pub freeze_for: Option<Duration>,
    pub parallel: ParallelLimits,
    /// A call to any function counts as a call to this one.
    pub wakes_with_any: bool,
    pub depends_on: Vec<Dependency>,
    pub subscribe_events: Vec<EventSubscription>,
    /// Events wake the function from zero.
    pub wake_on_event: bool,
    pub default_visibility: Visibility,
    pub path_rules: Vec<PathRule>,
    /// Workloads whose calls to this function count as external.
    pub excluded_callers: BTreeSet<String>,
    pub trust: Trust,
    pub direct_access: DirectAccess,
    pub sync_calls: CallPolicy,
    pub async_calls: CallPolicy,
    pub publish_calls: CallPolicy,
    pub schedule: Option<Schedule>,
    pub scale: Option<ScaleSpec>,
    pub metrics: PodMetrics,
    pub protocol: UpstreamProtocol,
    /// Protocols besides WebSocket that clients may upgrade a connection to.
    pub upgrade_protocols: Vec<String>,
    pub api_document: ApiDocumentPath,
}

/// Replicas that clients can make the gateway ask for, where the owner says nothing.
const BY_DEMAND_MAX: u32 = 10;

impl FunctionSpec {
    pub fn has_triggers(&self) -> bool {
        self.scale.as_ref().is_some_and(|scale| !scale.triggers.is_empty())
    }

    /// The most replicas that the demand rule may ask for; `None`: the owner has not asked for the rule.
    pub fn scales_by_demand(&self) -> Option<u32> {
        let scale = self.scale.as_ref().filter(|scale| scale.by_demand || scale.triggers.is_empty())?;
        Some(scale.replicas_max.unwrap_or(BY_DEMAND_MAX))
    }
}

impl Default for FunctionSpec {
    /// The defaults of the original (reference §2.2).
    fn default() -> Self {
        Self {
            replicas_min: 0,
            replicas_at_start: 1,
            idle_timeout: Duration::from_secs(300),
            freeze_for: None,
            parallel: ParallelLimits::default(),
            wakes_with_any: false,
            depends_on: Vec::new(),
            subscribe_events: Vec::new(),
            wake_on_event: false,
            default_visibility: Visibility::Public,
            path_rules: Vec::new(),
            excluded_callers: BTreeSet::new(),
            trust: Trust::Trusted,
            direct_access: DirectAccess::ByVisibility,
            sync_calls: CallPolicy::sync_default(),
            async_calls: CallPolicy::queued_default(),
            publish_calls: CallPolicy::queued_default(),
            schedule: None,
            scale: None,
            metrics: PodMetrics::default(),
            protocol: UpstreamProtocol::Http1,
            upgrade_protocols: Vec::new(),
            api_document: ApiDocumentPath::Usual,
        }
    }
}

/// Concurrent requests. `None`: not configured (synchronous: no limit, asynchronous: 10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ParallelLimits {
    pub per_function: Option<u32>,
    pub per_pod: Option<u32>,
}

/// One name of `SlimFaas/DependsOn`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    /// A workload of the same namespace, a function or not.
    Workload(String),
    /// `processes:<name>`: a helper process of the local mode.
    Process(String),
}

/// Timeout and retries of one kind of call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallPolicy {
    /// Until the response's headers.
    pub http_timeout: Duration,
    /// The delay before each retry.
    pub retry_delays: Vec<Duration>,
    /// Statuses that count as a failed attempt.
    pub retry_statuses: Vec<u16>,
}

impl CallPolicy {
    pub(crate) fn sync_default() -> Self {
        Self { http_timeout: Duration::from_secs(120), retry_delays: Vec::new(), retry_statuses: Vec::new() }
    }

    pub fn queued_default() -> Self {
        Self {
            http_timeout: Duration::from_secs(120),
            retry_delays: [2, 4, 8].map(Duration::from_secs).to_vec(),
            retry_statuses: vec![500, 502, 503],
        }
    }
}

/// The function's protocol. Cleartext connections cannot negotiate it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum UpstreamProtocol {
    #[default]
    Http1,
    /// HTTP/2 with prior knowledge, as in gRPC servers.
    H2c,
}

/// Where a function serves its OpenAPI document.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum ApiDocumentPath {
    /// At one of the paths that frameworks use.
    #[default]
    Usual,
    /// Starts with a slash.
    At(String),
    Nowhere,
}

/// `SlimFaas/Scale`: scaling by metrics (reference §4.7).
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleSpec {
    pub replicas_max: Option<u32>,
    /// `Demand`; without triggers the demand rule applies anyway.
    pub by_demand: bool,
    /// Triggers with a source may start the function.
    pub from_zero: bool,
    pub scrape_interval: Option<Duration>,
    pub sources: Vec<ScaleSource>,
    pub triggers: Vec<ScaleTrigger>,
    pub scale_up: ScaleBehavior,
    pub scale_down: ScaleBehavior,
}

/// Metrics that are not those of the function's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScaleSource {
    pub name: String,
    /// Serves the Prometheus text format.
    pub url: Uri,
}

/// Where pods serve metrics: `prometheus.io/…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodMetrics {
    pub is_on: bool,
    /// `None`: the port that requests go to.
    pub port: Option<u16>,
    /// Starts with a slash.
    pub path: String,
    pub is_https: bool,
}

impl Default for PodMetrics {
    fn default() -> Self {
        Self { is_on: false, port: None, path: "/metrics".to_owned(), is_https: false }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct ScaleTrigger {
    /// Of [`ScaleSpec::sources`]; `None`: the function's pods, and its queue.
    pub source: Option<String>,
    pub metric_type: MetricType,
    pub metric_name: String,
    pub query: String,
    pub threshold: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricType {
    AverageValue,
    Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScaleBehavior {
    pub stabilization: Duration,
    pub policies: Vec<ScalePolicy>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePolicy {
    pub kind: PolicyKind,
    pub value: u32,
    pub period: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyKind {
    Percent,
    Pods,
}
