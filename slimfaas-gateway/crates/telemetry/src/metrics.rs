//! Every metric of the gateway, declared here and in the submodules. Metrics that SlimFaas (.NET) has keep their names.
//!
//! The hot path counts in atomics (`slimfaas_model::stats`, `slimfaas_table::activity`), which are read at a scrape.
//! Rare events go through OpenTelemetry instruments.

mod asynchronous;
mod bodies;
mod budgets;
mod events;
mod exports;
mod history;
mod identity;
mod jobs;
mod triggers;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use opentelemetry::metrics::{Counter, MeterProvider};
use opentelemetry::{KeyValue, StringValue};
use opentelemetry_sdk::metrics::SdkMeterProvider;
use prometheus::core::{Collector, Desc};
use prometheus::proto::{
    Bucket, Counter as PlainCounter, Gauge as PlainGauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};
use prometheus::{Registry, TextEncoder};
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::{
    AsyncStats, BUCKETS_MICROS, BodyState, Durations, QueueDepths, STATUS_CLASSES, StatusCounts, StoreState,
};
use slimfaas_peer::CallKind;
use slimfaas_peer::stats::{OUTCOMES, PeerStats};
use slimfaas_table::Table;
use slimfaas_table::activity::Live;
use slimfaas_table::start::ColdStart;
use slimfaas_table::view::{Function, View};

use crate::metrics::asynchronous::AsyncCollector;
pub use crate::metrics::jobs::JobMetricsSource;
use crate::metrics::triggers::TriggerCollector;
use crate::traffic::{IdentitySource, METHODS, REASONS, TrafficStats, VERDICTS};

/// The registry, and the instruments that are written to directly.
pub struct Metrics {
    registry: Registry,
    scale_decisions: Counter<u64>,
    /// Keeps the instruments alive.
    _provider: SdkMeterProvider,
}

/// A failure to register metrics.
#[derive(Debug, thiserror::Error)]
#[error("cannot set up metrics: {0}")]
pub struct MetricsError(String);

impl Metrics {
    /// Creates the registry with the metrics of traffic, functions and scaling.
    ///
    /// # Errors
    /// Fails if the registry rejects a collector.
    pub fn new(table: &Arc<Table>, traffic: &Arc<TrafficStats>) -> Result<Arc<Self>, MetricsError> {
        let registry = Registry::new();
        let failed = |error: &dyn std::error::Error| MetricsError(error.to_string());
        let traffic = TrafficCollector { name: named("slimfaas_traffic")?, stats: Arc::clone(traffic) };
        let functions = FunctionCollector { name: named("slimfaas_functions")?, table: Arc::clone(table) };
        registry.register(Box::new(traffic)).map_err(|error| failed(&error))?;
        registry.register(Box::new(functions)).map_err(|error| failed(&error))?;
        registry.register(Box::new(TriggerCollector::new(table)?)).map_err(|error| failed(&error))?;
        let exporter = opentelemetry_prometheus::exporter()
            .with_registry(registry.clone())
            .without_target_info()
            .scope_info_enabled(false)
            .build()
            .map_err(|error| failed(&error))?;
        let provider = SdkMeterProvider::builder().with_reader(exporter).build();
        let meter = provider.meter("slimfaas");
        let scale_decisions = meter
            .u64_counter("slimfaas_scale_decisions")
            .with_description("Changes of a function's replicas that were asked for, by reason.")
            .build();
        Ok(Arc::new(Self { registry, scale_decisions, _provider: provider }))
    }

    /// Registers the metrics of the store.
    ///
    /// # Errors
    /// Fails if they are already registered.
    pub fn add_store(&self, stored: Arc<dyn StoreMetricsSource>, stats: Arc<AsyncStats>) -> Result<(), MetricsError> {
        self.add(StoreCollector { name: named("slimfaas_store")?, stored: Arc::clone(&stored) })?;
        self.add(AsyncCollector { name: named("slimfaas_async")?, stats, stored })
    }

    /// Registers the metrics of the peer port.
    ///
    /// # Errors
    /// Fails if they are already registered.
    pub fn add_peers(&self, stats: &Arc<PeerStats>) -> Result<(), MetricsError> {
        self.add(PeerCollector { name: named("slimfaas_peers")?, stats: Arc::clone(stats) })
    }

    fn add(&self, collector: impl Collector + 'static) -> Result<(), MetricsError> {
        self.registry.register(Box::new(collector)).map_err(|error| MetricsError(error.to_string()))
    }

    /// Collects all metrics. Reads the store, so it may block.
    pub(crate) fn gather(&self) -> Vec<MetricFamily> {
        self.registry.gather()
    }

    /// Renders all metrics in the Prometheus text format, version 0.0.4.
    pub fn render(&self) -> String {
        TextEncoder::new().encode_to_string(&self.gather()).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to render metrics");
            String::new()
        })
    }

    /// Counts a change of a function's replicas.
    pub fn scale_decided(&self, function: &FunctionId, from: u32, to: u32, reason: &'static str) {
        let direction = if to > from { "up" } else { "down" };
        let labels = [
            KeyValue::new("function", StringValue::from(Arc::clone(&function.name))),
            KeyValue::new("namespace", StringValue::from(Arc::clone(&function.namespace))),
            KeyValue::new("direction", direction),
            KeyValue::new("reason", reason),
        ];
        self.scale_decisions.add(1, &labels);
    }
}

/// The registry identifies collectors by their descriptions.
fn named(name: &str) -> Result<Desc, MetricsError> {
    Desc::new(name.to_owned(), "A collector.".to_owned(), Vec::new(), HashMap::new())
        .map_err(|error| MetricsError(error.to_string()))
}

struct TrafficCollector {
    name: Desc,
    stats: Arc<TrafficStats>,
}

impl Collector for TrafficCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let stats = &self.stats;
        let requests = METHODS.iter().zip(&stats.statuses).flat_map(|(method, counts)| {
            by_class(counts).map(move |(code, count)| counter(&[("code", code), ("method", method)], count))
        });
        let reasons = REASONS.iter().zip(&stats.rejections);
        let rejections = reasons.map(|(reason, count)| counter(&[("reason", reason)], count.load(Ordering::Relaxed)));
        let phases = ColdStart::PARTS.into_iter().chain(["gateway"]).zip(&stats.cold_starts);
        let phases = phases.map(|(phase, durations)| histogram(&[("phase", phase)], durations));
        let identity_sources = IdentitySource::NAMES.iter().zip(&stats.identity_sources);
        let identity_sources =
            identity_sources.map(|(source, count)| counter(&[("proof", source)], count.load(Ordering::Relaxed)));
        let verdicts = VERDICTS.iter().zip(&stats.verdicts);
        let verdicts = verdicts.map(|(verdict, count)| counter(&[("verdict", verdict)], count.load(Ordering::Relaxed)));
        let in_progress = stats.in_progress.load(Ordering::Relaxed);
        let connections = stats.connections.load(Ordering::Relaxed);
        vec![
            counters("http_requests_received_total", "Requests that have ended.", requests.collect()),
            histograms(
                "http_request_duration_seconds",
                "Time from a request's head to the end of its response.",
                vec![histogram(&[], &stats.durations)],
            ),
            histograms(
                "slimfaas_cold_start_phase_duration_seconds",
                "Duration of each phase of a cold start; `gateway` is the gateway's own share.",
                phases.collect(),
            ),
            gauges(
                "http_requests_in_progress",
                "Requests that have begun and not ended.",
                vec![gauge(&[], in_progress)],
            ),
            counters(
                "slimfaas_caller_decisions_total",
                "Access checks of private calls, by the source of the caller's identity: kernel or address.",
                identity_sources.collect(),
            ),
            counters(
                "slimfaas_caller_verdicts_total",
                "Accepted connections, by the kernel's verdict on the caller; `no-agent`: this node has no agent.",
                verdicts.collect(),
            ),
            gauges("slimfaas_client_connections", "Open connections of clients.", vec![gauge(&[], connections)]),
            counters(
                "slimfaas_rejections_total",
                "Requests that the gateway refused, by reason.",
                rejections.collect(),
            ),
            counters(
                "slimfaas_clients_gone_total",
                "Requests whose client disconnected before the end of the response (logged as 499).",
                vec![counter(&[], stats.clients_gone.load(Ordering::Relaxed))],
            ),
            counters(
                "slimfaas_sync_retries_total",
                "Retries of synchronous calls, as configured by DefaultSync.",
                vec![counter(&[], stats.retries.load(Ordering::Relaxed))],
            ),
            counters(
                "slimfaas_responses_cut_total",
                "Responses that the function aborted after their head.",
                vec![counter(&[], stats.responses_aborted.load(Ordering::Relaxed))],
            ),
            counters(
                "slimfaas_responses_not_taken_total",
                "Responses that were aborted because their client read them too slowly.",
                vec![counter(&[], stats.slow_readers.load(Ordering::Relaxed))],
            ),
        ]
    }
}

/// Collects the metrics of the peer port.
struct PeerCollector {
    name: Desc,
    stats: Arc<PeerStats>,
}

impl Collector for PeerCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let stats = &self.stats;
        let calls = CallKind::ALL.into_iter().zip(&stats.calls).flat_map(|(kind, outcomes)| {
            let counted = OUTCOMES.into_iter().zip(outcomes).map(|(outcome, count)| (outcome, read(count)));
            let occurred = counted.filter(|(_, count)| *count > 0);
            occurred.map(move |(outcome, count)| counter(&[("kind", kind.as_str()), ("outcome", outcome)], count))
        });
        let served = CallKind::ALL.into_iter().zip(&stats.served).map(|(kind, count)| (kind, read(count)));
        let served = served.filter(|(_, count)| *count > 0);
        let served = served.map(|(kind, count)| counter(&[("kind", kind.as_str())], count));
        vec![
            counters("slimfaas_peer_calls_total", "Calls from this gateway to peers.", calls.collect()),
            counters("slimfaas_peer_served_total", "Calls from peers to this gateway.", served.collect()),
            counters(
                "slimfaas_peer_bytes_total",
                "Bytes on peer connections.",
                vec![
                    counter(&[("direction", "sent")], read(&stats.bytes_sent)),
                    counter(&[("direction", "received")], read(&stats.bytes_received)),
                ],
            ),
            gauges(
                "slimfaas_peer_connections",
                "Open peer connections, by initiator: this gateway (outgoing) or the peer (incoming).",
                vec![
                    gauge(&[("direction", "outgoing")], stats.outgoing.load(Ordering::Relaxed)),
                    gauge(&[("direction", "incoming")], stats.incoming.load(Ordering::Relaxed)),
                ],
            ),
            counters(
                "slimfaas_peer_handshakes_failed_total",
                "Peer connections that ended before both sides had authenticated.",
                vec![
                    counter(&[("direction", "outgoing")], read(&stats.handshakes_failed_outgoing)),
                    counter(&[("direction", "incoming")], read(&stats.handshakes_failed_incoming)),
                ],
            ),
            gauges(
                "slimfaas_peers_silent",
                "Ready gateways that do not report the activity of their functions; nothing is scaled down meanwhile.",
                vec![gauge(&[], stats.silent.load(Ordering::Relaxed))],
            ),
        ]
    }
}

fn read(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

/// The source of the store's metrics.
pub trait StoreMetricsSource: Send + Sync + 'static {
    /// Returns the depths and counters of every queue.
    fn queues(&self) -> Vec<QueueDepths>;
    /// Returns the state of Raft and of the disk.
    fn store(&self) -> StoreState;
    /// Returns, for each function with queued requests that wait for a slot, how long the oldest has waited.
    fn oldest_ready(&self) -> Vec<(FunctionId, Duration)>;
    /// Returns the number of log entries that each peer lacks; only the leader knows them.
    fn lags(&self) -> Vec<(Arc<str>, u64)>;
    /// Returns the statistics of body files.
    fn bodies(&self) -> BodyState;
}

struct StoreCollector {
    name: Desc,
    stored: Arc<dyn StoreMetricsSource>,
}

/// Returns the gauges and counters of each queue.
fn queue_families(queues: &[QueueDepths]) -> Vec<MetricFamily> {
    let each = |read: fn(&QueueDepths) -> u64, metric: fn(&[(&str, &str)], u64) -> Metric| -> Vec<Metric> {
        let one = |queue: &QueueDepths| {
            metric(&[("function", &queue.function), ("namespace", &queue.namespace)], read(queue))
        };
        queues.iter().map(one).collect()
    };
    let number = |labels: &[(&str, &str)], value: u64| gauge(labels, i64::try_from(value).unwrap_or(i64::MAX));
    vec![
        gauges(
            "slimfaas_function_queue_ready_items",
            "Queued requests that wait for a slot of their function.",
            each(|queue| queue.ready, number),
        ),
        gauges(
            "slimfaas_function_queue_in_flight_items",
            "Queued requests that are being delivered, or wait for their callback.",
            each(|queue| queue.running + queue.accepted, number),
        ),
        gauges(
            "slimfaas_function_queue_retry_pending_items",
            "Queued requests between two attempts.",
            each(|queue| queue.waiting, number),
        ),
        gauges(
            "slimfaas_function_dead_letters",
            "Queued requests whose last attempt failed.",
            each(|queue| queue.dead, number),
        ),
        counters("slimfaas_async_enqueued_total", "Requests enqueued.", each(|queue| queue.enqueued, counter)),
        counters(
            "slimfaas_async_refused_total",
            "Requests not enqueued because of a limit.",
            each(|queue| queue.refused, counter),
        ),
        counters("slimfaas_async_succeeded_total", "Requests delivered.", each(|queue| queue.succeeded, counter)),
        counters(
            "slimfaas_async_failed_attempts_total",
            "Attempts that failed, timed out or were lost.",
            each(|queue| queue.failed_attempts, counter),
        ),
        counters(
            "slimfaas_async_dead_letters_evicted_total",
            "Dead letters deleted because of a limit on their number or size.",
            each(|queue| queue.dead_evicted, counter),
        ),
    ]
}

impl Collector for StoreCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut queues = self.stored.queues();
        // Every function with replicas has a queue; most never store a request.
        queues.retain(|queue| queue.enqueued > 0 || queue.refused > 0);
        let state = self.stored.store();
        let number = |labels: &[(&str, &str)], value: u64| gauge(labels, i64::try_from(value).unwrap_or(i64::MAX));
        let mut families = vec![
            gauges(
                "slimfaas_store_leads",
                "1 if this gateway is the Raft leader.",
                vec![gauge(&[], state.leads.into())],
            ),
            gauges("slimfaas_store_term", "Raft's term.", vec![number(&[], state.term)]),
            gauges("slimfaas_store_voters", "Raft voters.", vec![number(&[], state.voters)]),
            gauges(
                "slimfaas_store_votes",
                "1 if this gateway is a Raft voter, and so holds a copy of the store.",
                vec![gauge(&[], state.votes.into())],
            ),
            gauges("slimfaas_store_log_index", "Last index of the local log.", vec![number(&[], state.last_log)]),
            gauges("slimfaas_store_applied_index", "Last entry applied.", vec![number(&[], state.last_applied)]),
            gauges(
                "slimfaas_store_clock_offset_seconds",
                "Offset of this gateway's wall clock from the log's time; far from 0, one of them is wrong.",
                vec![gauge(&[], state.clock_offset_secs)],
            ),
            counters("slimfaas_store_commands_total", "Commands applied.", vec![counter(&[], state.commands)]),
            counters("slimfaas_store_syncs_total", "Syncs of the disk.", vec![counter(&[], state.syncs)]),
            counters("slimfaas_store_sync_seconds_total", "Time spent in syncs.", vec![seconds(&[], state.sync_time)]),
        ];
        families.extend(queue_families(&queues));
        families.extend(bodies::families(&self.stored.bodies()).into_iter().chain(store_health(&state)));
        families
    }
}

/// Returns the store's problems, version and space. Unknown values have no series.
fn store_health(state: &StoreState) -> [MetricFamily; 5] {
    let problems = state.problems.iter().map(|&(kind, has)| gauge(&[("kind", kind)], has.into()));
    let known = |value: Option<u64>| Vec::from_iter(value.map(|n| gauge(&[], i64::try_from(n).unwrap_or(i64::MAX))));
    [
        gauges("slimfaas_store_problem", "1 while this gateway's store has the problem.", problems.collect()),
        gauges("slimfaas_store_version", "Cluster version of the store.", known(state.version.map(u64::from))),
        gauges("slimfaas_store_free_bytes", "Free space of the store's volume.", known(state.free_bytes)),
        gauges("slimfaas_store_queued_bytes", "Size of queued requests and dead letters.", known(state.queued_bytes)),
        gauges("slimfaas_store_quota_bytes", "Limit of queued requests and dead letters.", known(state.quota_bytes)),
    ]
}

fn seconds(labels: &[(&str, &str)], time: Duration) -> Metric {
    let mut counter = PlainCounter::default();
    counter.set_value(time.as_secs_f64());
    let mut metric = labelled(labels);
    metric.set_counter(counter);
    metric
}

/// One series of one function, with its labels.
type FunctionSeries<'a> = &'a dyn Fn(&Function, &[(&str, &str)]) -> Metric;

/// Series of the functions that were used since the gateway started, so that the size of a scrape follows their number
/// and not that of all functions. A series ends when its function is removed.
struct FunctionCollector {
    name: Desc,
    table: Arc<Table>,
}

impl Collector for FunctionCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let view = self.table.view();
        let used: Vec<&Arc<Function>> = view.iter().filter(|function| function.live.was_used()).collect();
        let each = |metric: FunctionSeries<'_>| -> Vec<Metric> {
            used.iter().map(|function| metric(function, &labels_of(function))).collect()
        };
        let observed = |durations: fn(&Live) -> &Durations| -> Vec<Metric> {
            let observed = used.iter().filter(|function| !durations(&function.live).is_empty());
            observed.map(|function| histogram(&labels_of(function), durations(&function.live))).collect()
        };
        let problems = view.iter().filter(|function| !function.problems.is_empty() || function.live.was_used());
        let problems = problems
            .map(|function| gauge(&labels_of(function), i64::try_from(function.problems.len()).unwrap_or(i64::MAX)));
        let statuses = used.iter().flat_map(|function| {
            let [name, namespace] = labels_of(function);
            by_class(&function.live.statuses)
                .map(move |(code, count)| counter(&[("code", code), name, namespace], count))
        });
        vec![
            gauges(
                "slimfaas_functions",
                "Functions in the cluster. Other metrics have series only for those that were used since the start.",
                vec![gauge(&[], i64::try_from(view.iter().count()).unwrap_or(i64::MAX))],
            ),
            counters("slimfaas_function_requests_total", "Ended calls of the function.", statuses.collect()),
            histograms(
                "slimfaas_function_request_duration_seconds",
                "Time from a call's head to the end of its response, including waits.",
                observed(|live| &live.durations),
            ),
            histograms(
                "slimfaas_function_cold_start_duration_seconds",
                "Wait of calls that found no ready replica; the count is the number of such calls.",
                observed(|live| &live.cold_starts),
            ),
            gauges(
                "slimfaas_function_requests_in_flight",
                "Calls that a replica works on.",
                each(&|function, labels| gauge(labels, function.live.local_in_flight().into())),
            ),
            gauges(
                "slimfaas_function_requests_waiting",
                "Calls that wait for a replica or for a free slot.",
                each(&|function, labels| gauge(labels, function.live.local_waiting().into())),
            ),
            gauges(
                "slimfaas_autoscaler_desired_replicas",
                "Replicas that the workload asks for.",
                each(&|function, labels| gauge(labels, function.replicas_requested.into())),
            ),
            gauges(
                "slimfaas_autoscaler_current_replicas",
                "Replicas that exist.",
                each(&|function, labels| gauge(labels, i64::try_from(function.pods.len()).unwrap_or(i64::MAX))),
            ),
            gauges(
                "slimfaas_autoscaler_ready_replicas",
                "Replicas that take requests.",
                each(&|function, labels| gauge(labels, function.replicas_ready().into())),
            ),
            wanted_replicas(&view),
            replica_conflicts(&view),
            gauges(
                "slimfaas_function_problems",
                "Annotations of the function that could not be used as they are.",
                problems.collect(),
            ),
        ]
    }
}

fn replica_conflicts(view: &View) -> MetricFamily {
    let contested = view.iter().filter(|function| function.live.has_replica_conflict.load(Ordering::Relaxed));
    gauges(
        "slimfaas_function_replica_conflict",
        "1 while another client keeps reverting the function's replica count.",
        contested.map(|function| gauge(&labels_of(function), 1)).collect(),
    )
}

fn wanted_replicas(view: &View) -> MetricFamily {
    let by_demand = view.iter().filter(|function| function.spec.scales_by_demand().is_some());
    let wanted = |function: &Function| function.live.wanted.load(Ordering::Relaxed);
    gauges(
        "slimfaas_function_wanted_replicas",
        "Replicas that the function needs for its calls, if it scales by demand.",
        by_demand.map(|function| gauge(&labels_of(function), wanted(function).into())).collect(),
    )
}

fn labels_of(function: &Function) -> [(&'static str, &str); 2] {
    [("function", &function.id.name), ("namespace", &function.id.namespace)]
}

/// Lists the status classes that occurred; the others get no series.
fn by_class(counts: &StatusCounts) -> impl Iterator<Item = (&'static str, u64)> + use<> {
    STATUS_CLASSES.into_iter().zip(counts.read()).filter(|(_, count)| *count > 0)
}

fn counters(name: &str, help: &str, metrics: Vec<Metric>) -> MetricFamily {
    family(name, help, MetricType::COUNTER, metrics)
}

fn gauges(name: &str, help: &str, metrics: Vec<Metric>) -> MetricFamily {
    family(name, help, MetricType::GAUGE, metrics)
}

fn histograms(name: &str, help: &str, metrics: Vec<Metric>) -> MetricFamily {
    family(name, help, MetricType::HISTOGRAM, metrics)
}

fn family(name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}

fn labelled(labels: &[(&str, &str)]) -> Metric {
    let pair = |(name, value): &(&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value((*value).to_owned());
        pair
    };
    Metric::from_label(labels.iter().map(pair).collect())
}

#[expect(clippy::cast_precision_loss, reason = "the text format has floats only")]
fn counter(labels: &[(&str, &str)], value: u64) -> Metric {
    let mut counter = PlainCounter::default();
    counter.set_value(value as f64);
    let mut metric = labelled(labels);
    metric.set_counter(counter);
    metric
}

#[expect(clippy::cast_precision_loss, reason = "the text format has floats only")]
fn gauge(labels: &[(&str, &str)], value: i64) -> Metric {
    let mut gauge = PlainGauge::default();
    gauge.set_value(value as f64);
    let mut metric = labelled(labels);
    metric.set_gauge(gauge);
    metric
}

fn histogram(labels: &[(&str, &str)], durations: &Durations) -> Metric {
    let (counts, sum) = durations.read();
    let mut cumulative = 0;
    let buckets = BUCKETS_MICROS.iter().zip(&counts).map(|(bound, count)| {
        cumulative += count;
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(Duration::from_micros(*bound).as_secs_f64());
        bucket.set_cumulative_count(cumulative);
        bucket
    });
    let mut histogram = Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(counts.iter().sum());
    histogram.set_sample_sum(sum);
    let mut metric = labelled(labels);
    metric.set_histogram(histogram);
    metric
}

#[cfg(test)]
mod tests;
