//! The configuration of functions, parsed from their annotations.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Uri};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::callback::CallbackUrl;
use crate::access::visibility::{
    CallerSelector, DirectAccess, EventSubscription, PathRule, RelayedCallers, Trust, Visibility,
};
use crate::codec::tagged;
use crate::monitor::MonitorRules;
use crate::net::network::IpNetwork;
use crate::queue::retry_budget::POSTPONEMENT_DEFAULT;
use crate::scaling::group::RunMode;
use crate::scaling::schedule::Schedule;
use crate::time::cron::ConcurrencyPolicy;

/// The configuration of one function. `docs/reference/annotations.md` describes each setting.
#[derive(Clone, Debug, PartialEq)]
pub struct FunctionSpec {
    /// The gateway's routes and host names lead to the workload. A member of a group has none
    /// unless it is annotated as a function too.
    pub has_routes: bool,
    /// Name of the group with which the workload sleeps and wakes.
    pub group: Option<Arc<str>>,
    /// Whether the workload's namespace is in a dry run.
    pub run_mode: RunMode,
    /// An operator's override of all scaling.
    pub pause: Option<Pause>,
    /// The owner accepts every risk of stopping all pods, such as a loss of data.
    pub is_safe_to_stop: bool,
    /// Time that a pod gets to finish its work before sleep. `None`: the default of its role.
    pub drain_time: Option<Duration>,
    /// The gateway's probes ignore `initialDelaySeconds` while the workload has no ready pod.
    pub skips_initial_delay: bool,
    /// Replicas that keep running while the function is idle.
    pub replicas_min: u32,
    /// Replicas after waking from zero. Dependents wait for as many.
    pub replicas_at_start: u32,
    /// An annotation sets `replicas_at_start`.
    pub sets_replicas_at_start: bool,
    /// Time without a call after which the function returns to `replicas_min`.
    pub idle_timeout: Duration,
    /// An annotation sets `idle_timeout`.
    pub sets_idle_timeout: bool,
    /// Time for which idle pods are kept frozen. `None` disables freezing.
    pub freeze_for: Option<Duration>,
    /// Frozen pods release most of their CPU and memory requests.
    pub releases_requests: bool,
    /// Limits on requests in flight, across all gateways.
    pub concurrency: ConcurrencyLimits,
    /// A call to any function counts as a call to this one.
    pub wakes_with_any: bool,
    /// Dependencies that must be ready before the function wakes.
    pub depends_on: Vec<Dependency>,
    /// Events that the function receives.
    pub subscribe_events: Vec<EventSubscription>,
    /// Events wake the function from zero.
    pub wake_on_event: bool,
    /// Visibility of paths and events without a rule of their own.
    pub default_visibility: Visibility,
    /// Visibility by path prefix; the first match wins.
    pub path_rules: Vec<PathRule>,
    /// Workloads whose calls to this function count as external.
    pub excluded_callers: BTreeSet<String>,
    /// Trust level of the function's outgoing calls.
    pub trust: Trust,
    /// Policy for connections that bypass the gateway.
    pub direct_access: DirectAccess,
    /// Numbers or names of ports that the guard leaves open to every caller.
    pub open_ports: Vec<String>,
    /// Further callers that may connect to the function's guarded pods.
    pub allowed_callers: Vec<CallerSelector>,
    /// The callers for which the gateways stand in for the function's Services.
    pub relayed_callers: RelayedCallers,
    /// Timeout and retries of synchronous calls.
    pub sync_calls: CallPolicy,
    /// Timeout and retries of queued requests.
    pub async_calls: CallPolicy,
    /// The other fields of `DefaultAsync`.
    pub async_options: AsyncOptions,
    /// Timeout and retries of event deliveries.
    pub publish_calls: CallPolicy,
    /// Wake-ups and idle timeouts by time of day.
    pub schedule: Option<Schedule>,
    /// Autoscaling by demand or by metrics.
    pub scale: Option<ScaleSpec>,
    /// Scrape settings for the pods' metrics.
    pub metrics: PodMetrics,
    /// HTTP version that the pods speak.
    pub protocol: UpstreamProtocol,
    /// The pods do not speak HTTP, so only their Services lead to them.
    pub is_tcp: bool,
    /// Connections to the function's Services wake it.
    pub wakes_on_service: bool,
    /// Callers whose connections neither wake the function nor keep it awake.
    pub passive_callers: Vec<CallerSelector>,
    /// Networks of clients without an identity that are treated like `passive_callers`.
    pub passive_networks: Vec<IpNetwork>,
    /// HTTP/1.1 connections are not reused after a request with a body.
    pub closes_after_body: bool,
    /// Location of the function's OpenAPI document.
    pub api_document: ApiDocumentPath,
    /// Settings for web applications.
    pub web: WebSpec,
    /// Results, callbacks and schedules of asynchronous calls.
    pub durable: DurableSpec,
}

/// The value of `SlimFaas/Paused`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
pub enum Pause {
    /// The workload is woken, and its replicas are then left to its owner.
    Up,
    /// The workload is stopped, and no call wakes it.
    Stopped,
}

/// The settings of durable calls; `docs/guides/durable-calls.md` describes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableSpec {
    /// Retention of a call's status and response after its end; zero keeps neither.
    pub result_ttl: Duration,
    /// Prefixes of the URLs that callers may name in `X-Callback-Url`.
    pub callback_urls: Vec<CallbackUrl>,
    /// Calls that the gateway stores by itself.
    pub schedules: Vec<ScheduledCall>,
    /// The options that external callers may use.
    pub external: ExternalOptions,
}

/// The value of `SlimFaas/ExternalOptions`. By default, external callers cannot make a call wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExternalOptions {
    /// The longest delay; `None` allows no delay.
    pub delay_max: Option<Duration>,
    /// Calls may have an ordering key.
    pub allows_ordering: bool,
}

/// The longest delay of any call: 30 days.
pub const CALL_DELAY_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The fields of `DefaultAsync` that the other kinds of calls do not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AsyncOptions {
    /// A 202 ends the call as a success, instead of announcing a completion report.
    pub accepted_is_success: bool,
    /// A header that takes precedence over `Idempotency-Key`.
    pub key_header: Option<HeaderName>,
    /// The requests among which an idempotency key is unique.
    pub key_scope: IdempotencyScope,
    /// Minimum time between the starts of two attempts, from `MaxRequestsPerSecond`.
    pub request_interval: Option<Duration>,
    /// Time from a call's first failure for which the retry budget may postpone its retries, from
    /// `RetryBudgetSeconds`. Zero turns the budget off.
    pub postponement: Duration,
    /// The response to a client whose share of the store is full.
    pub when_full: WhenFull,
}

impl Default for AsyncOptions {
    fn default() -> Self {
        Self {
            accepted_is_success: false,
            key_header: None,
            key_scope: IdempotencyScope::default(),
            request_interval: None,
            postponement: POSTPONEMENT_DEFAULT,
            when_full: WhenFull::default(),
        }
    }
}

tagged! {
    /// The response to a client whose share of the store is full, like JetStream's `discard` policy.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display)]
    pub enum WhenFull {
        /// New calls get 429, and nothing is lost.
        #[default]
        Reject = 0,
        /// The client's oldest dead letters, idempotency keys and results make room.
        DropOldest = 1,
    }
}

/// The requests among which an idempotency key is unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display)]
pub enum IdempotencyScope {
    /// The requests of one caller with the same credentials.
    #[default]
    Caller,
    /// All requests of the function.
    Function,
    /// Keys are ignored, and only passed on to the function.
    None,
}

/// One entry of `SlimFaas/ScheduledCalls`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct ScheduledCall {
    /// Cron expression with five fields.
    pub schedule: String,
    /// IANA time zone; UTC by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Behaviour while the schedule's last call is unfinished; `Allow` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency_policy: Option<ConcurrencyPolicy>,
    /// HTTP method; POST by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Path and query; `/` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Request body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// Media type of the body; by default JSON if the body parses as such, and plain text
    /// otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
}

/// The settings of a function that is a web application; `docs/guides/web-applications.md`
/// describes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebSpec {
    /// Host names that the function asks for besides its automatic ones, in lower case.
    pub hosts: Vec<String>,
    /// The function receives the client's `Host` on the prefix route too.
    pub preserves_host: bool,
    /// The function answers CORS preflight requests on the prefix route too, and gets no CORS
    /// headers added.
    pub owns_cors: bool,
    /// Parts of a request that bind it to one replica, in order of precedence.
    pub affinity: Vec<AffinityKey>,
    /// Browsers get a page while the function starts.
    pub has_waiting_page: bool,
    /// Requests that neither wake the function nor keep it awake.
    pub monitors: MonitorRules,
}

/// One entry of `SlimFaas/SessionAffinity`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AffinityKey {
    /// A cookie that the gateway sets.
    Cookie,
    /// The client's IP address.
    ClientIp,
    /// A header whose value the function or the client chooses.
    Header(HeaderName),
}

/// Default replica limit for scaling by demand.
const BY_DEMAND_MAX: u32 = 10;

impl FunctionSpec {
    /// Lists the pairs of `replicas_min` and `replicas_at_start`: the function's own, and those of
    /// its schedule.
    pub fn minimums(&self) -> impl Iterator<Item = (u32, u32)> {
        let entries = self.schedule.iter().flat_map(|schedule| &schedule.entries);
        let scheduled = entries.map(|entry| {
            let overrides = entry.overrides;
            let idle = overrides.replicas_min.unwrap_or(self.replicas_min);
            let active = overrides
                .replicas_at_start
                .unwrap_or(self.replicas_at_start);
            (idle, active)
        });
        scheduled.chain([(self.replicas_min, self.replicas_at_start)])
    }

    /// Returns the ready replicas from which dependents may start: a count that a wake reaches at
    /// any time of day.
    pub fn replicas_to_be_ready(&self) -> u32 {
        self.minimums()
            .map(|(_, active)| active)
            .min()
            .unwrap_or(0)
            .max(1)
    }

    /// Returns whether a wake restores the replicas from before the sleep, instead of starting
    /// `replicas_at_start`. An external autoscaler's minimum replaces both.
    pub fn restores_replicas(&self) -> bool {
        self.wakes_on_service && !self.sets_replicas_at_start && self.scale.is_none()
    }

    /// Returns the longest timeout of any kind of request.
    pub fn longest_timeout(&self) -> Duration {
        let synchronous = self.sync_calls.http_timeout;
        synchronous
            .max(self.async_calls.http_timeout)
            .max(self.publish_calls.http_timeout)
    }

    /// Returns how many queued requests `replicas` may work on at once. The default limit of the
    /// function never leaves a replica idle.
    pub fn queue_concurrency(&self, replicas: u32) -> u32 {
        let per_pod = self.concurrency.per_pod.unwrap_or(CONCURRENCY_DEFAULT);
        let by_pods = replicas.saturating_mul(per_pod);

        match self.concurrency.per_function {
            Some(limit) => by_pods.min(limit),
            None if self.scale.is_some() => by_pods,
            None => by_pods.min(CONCURRENCY_DEFAULT.max(replicas)),
        }
    }

    /// Returns whether any path is restricted to internal callers.
    pub fn has_private_paths(&self) -> bool {
        self.has_paths(Visibility::Private)
    }

    /// Returns whether any path has this visibility.
    pub fn has_paths(&self, visibility: Visibility) -> bool {
        self.default_visibility == visibility
            || self
                .path_rules
                .iter()
                .any(|rule| rule.visibility == visibility)
    }

    /// Returns whether some callers must not connect to the function's pods.
    pub fn is_restricted(&self) -> bool {
        self.has_private_paths() || self.is_guarded()
    }

    /// Returns whether node agents restrict direct connections to the function's pods.
    pub fn is_guarded(&self) -> bool {
        match self.direct_access {
            DirectAccess::Open => false,
            DirectAccess::Guarded => true,
            DirectAccess::ByVisibility => !self.has_paths(Visibility::Public),
        }
    }

    /// Returns whether the gateway looks for an OpenAPI document.
    pub fn has_api_document(&self) -> bool {
        self.api_document != ApiDocumentPath::Nowhere && !self.is_tcp && self.has_routes
    }

    /// Returns whether the function scales by metrics.
    pub fn has_triggers(&self) -> bool {
        self.scale
            .as_ref()
            .is_some_and(|scale| !scale.triggers.is_empty())
    }

    /// Returns the replica limit for scaling by demand, or `None` if that is disabled.
    pub(crate) fn scales_by_demand(&self) -> Option<u32> {
        let scale = self
            .scale
            .as_ref()
            .filter(|scale| scale.by_demand || scale.triggers.is_empty())?;
        Some(scale.replicas_max.unwrap_or(BY_DEMAND_MAX))
    }
}

impl Default for FunctionSpec {
    /// Returns the defaults of SlimFaas (.NET).
    fn default() -> Self {
        Self {
            // Scaling.
            replicas_min: 0,
            replicas_at_start: 1,
            sets_replicas_at_start: false,
            pause: None,
            concurrency: ConcurrencyLimits::default(),
            schedule: None,
            scale: None,
            metrics: PodMetrics::default(),

            // Sleeping and waking.
            idle_timeout: Duration::from_secs(300),
            sets_idle_timeout: false,
            group: None,
            run_mode: RunMode::Real,
            is_safe_to_stop: false,
            drain_time: None,
            skips_initial_delay: false,
            freeze_for: None,
            releases_requests: false,
            wakes_with_any: false,
            wakes_on_service: false,
            passive_callers: Vec::new(),
            passive_networks: Vec::new(),
            depends_on: Vec::new(),

            // Access control.
            has_routes: true,
            default_visibility: Visibility::Public,
            path_rules: Vec::new(),
            excluded_callers: BTreeSet::new(),
            trust: Trust::Trusted,
            direct_access: DirectAccess::ByVisibility,
            open_ports: Vec::new(),
            allowed_callers: Vec::new(),
            relayed_callers: RelayedCallers::Unnamed,

            // Calls and events.
            sync_calls: CallPolicy::sync_default(),
            async_calls: CallPolicy::queued_default(),
            async_options: AsyncOptions::default(),
            publish_calls: CallPolicy::queued_default(),
            durable: DurableSpec::default(),
            subscribe_events: Vec::new(),
            wake_on_event: false,

            // Protocols.
            protocol: UpstreamProtocol::Http1,
            is_tcp: false,
            closes_after_body: false,
            api_document: ApiDocumentPath::Usual,
            web: WebSpec::default(),
        }
    }
}

/// Default of both concurrency limits, for asynchronous requests only, as in SlimFaas (.NET).
pub const CONCURRENCY_DEFAULT: u32 = 10;

/// Limits on concurrent asynchronous requests. [`FunctionSpec::queue_concurrency`] has the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ConcurrencyLimits {
    /// Maximum requests in flight to all pods together.
    pub per_function: Option<u32>,
    /// Maximum requests in flight to one pod.
    pub per_pod: Option<u32>,
    /// Synchronous calls and events share the limits that are set.
    pub includes_synchronous: bool,
}

impl ConcurrencyLimits {
    /// Returns the limits that need permits. The queue limits the total of asynchronous requests by
    /// itself, but does not choose their pods.
    pub fn needing_permits(self) -> Self {
        if self.includes_synchronous {
            return self;
        }

        let total = self.per_function.unwrap_or(u32::MAX);
        Self {
            per_function: None,
            per_pod: self.per_pod.filter(|per_pod| *per_pod < total),
            ..self
        }
    }

    /// Returns whether either limit is set.
    pub fn is_set(self) -> bool {
        self.per_function.is_some() || self.per_pod.is_some()
    }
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
    /// Maximum wait for the response headers of a synchronous call, and for the whole response
    /// otherwise.
    pub http_timeout: Duration,
    /// The delay before each retry.
    pub retry_delays: Vec<Duration>,
    /// Statuses that count as a failed attempt.
    pub retry_statuses: Vec<u16>,
}

impl CallPolicy {
    /// The default of [`Self::http_timeout`].
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);

    pub(crate) fn sync_default() -> Self {
        Self {
            http_timeout: Self::DEFAULT_TIMEOUT,
            retry_delays: Vec::new(),
            retry_statuses: Vec::new(),
        }
    }

    /// Returns the default policy for queued requests and events.
    pub fn queued_default() -> Self {
        Self {
            http_timeout: Self::DEFAULT_TIMEOUT,
            retry_delays: [2, 4, 8].map(Duration::from_secs).to_vec(),
            retry_statuses: vec![429, 500, 502, 503, 504],
        }
    }
}

/// The function's protocol. Cleartext connections cannot negotiate it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum UpstreamProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2 with prior knowledge, as in gRPC servers.
    H2c,
}

/// The location of a function's OpenAPI document.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum ApiDocumentPath {
    /// The gateway tries the default paths of common frameworks.
    #[default]
    Usual,
    /// The document is at this path, which starts with a slash.
    At(String),
    /// The function has no document.
    Nowhere,
}

/// The autoscaling settings from `SlimFaas/Scale`.
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleSpec {
    /// Upper bound on replicas (`ReplicaMax`).
    pub replicas_max: Option<u32>,
    /// Enables scaling by demand in addition to triggers. Without triggers it is always enabled.
    pub by_demand: bool,
    /// Triggers with a source may start the function.
    pub from_zero: bool,
    /// Scrape interval; `None` uses the gateway's default.
    pub scrape_interval: Option<Duration>,
    /// External metrics endpoints that triggers may query.
    pub sources: Vec<ScaleSource>,
    /// Queries whose results determine the replica count.
    pub triggers: Vec<ScaleTrigger>,
    /// Limits on scaling up.
    pub scale_up: ScaleBehavior,
    /// Limits on scaling down.
    pub scale_down: ScaleBehavior,
}

/// A metrics endpoint other than the function's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScaleSource {
    /// Name by which triggers refer to the source.
    pub name: String,
    /// URL that serves the Prometheus text format.
    pub url: Uri,
}

/// Scrape settings from the `prometheus.io/…` annotations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodMetrics {
    /// Scraping is enabled.
    pub is_on: bool,
    /// Metrics port; `None` uses the port that serves requests.
    pub port: Option<u16>,
    /// Metrics path, starting with a slash.
    pub path: String,
    /// The metrics endpoint uses TLS.
    pub is_https: bool,
}

impl Default for PodMetrics {
    fn default() -> Self {
        Self {
            is_on: false,
            port: None,
            path: "/metrics".to_owned(),
            is_https: false,
        }
    }
}

/// A PromQL query and its target value.
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleTrigger {
    /// Name of an entry in [`ScaleSpec::sources`]; `None` queries the function's pods and its
    /// queue.
    pub source: Option<String>,
    /// Method of comparing the result with the threshold.
    pub metric_type: MetricType,
    /// Display name in the status.
    pub metric_name: String,
    /// PromQL expression.
    pub query: String,
    /// Target value of the query.
    pub threshold: f64,
}

/// The target type of a trigger, named as in a HorizontalPodAutoscaler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricType {
    /// The threshold is a target per replica.
    AverageValue,
    /// The threshold is a target for the result itself.
    Value,
}

/// Limits on scaling in one direction, as in a HorizontalPodAutoscaler's `behavior`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScaleBehavior {
    /// Stabilization window, over which past recommendations are considered.
    pub stabilization: Duration,
    /// Rate limits on replica changes.
    pub policies: Vec<ScalePolicy>,
}

/// A rate limit on replica changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePolicy {
    /// Unit of `value`.
    pub kind: PolicyKind,
    /// Maximum change per period.
    pub value: u32,
    /// Time window that the limit applies to.
    pub period: Duration,
}

/// The unit of a [`ScalePolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyKind {
    /// A percentage of the replicas.
    Percent,
    /// An absolute number of pods.
    Pods,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limit_leaves_no_replica_idle() {
        for (per_function, per_pod, replicas, expected) in [
            (None, None, 0, 0),
            (None, None, 3, 10),
            (None, Some(1), 3, 3),
            (None, Some(1), 16, 16),
            (Some(10), Some(1), 16, 10),
        ] {
            let mut spec = FunctionSpec::default();
            spec.concurrency.per_function = per_function;
            spec.concurrency.per_pod = per_pod;

            assert_eq!(spec.queue_concurrency(replicas), expected);
        }
    }
}
