//! Exports traces, metrics and logs to a collector. For each signal, one loop encodes batches (`spans`, `metrics`,
//! `logs`), and another one sends them (`send`); between them, `pending` bounds the memory while the collector is
//! unreachable. Nothing else in the process waits for either.

mod logs;
mod metrics;
mod pending;
mod send;
mod span_batch;
mod spans;

use std::sync::Arc;
use std::time::Duration;

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs};
use opentelemetry_proto::tonic::metrics::v1::{ResourceMetrics, ScopeMetrics};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message as _;
use slimfaas_config::otlp::Otlp;
use slimfaas_model::backoff::Backoff;
use slimfaas_runtime::clock;
use slimfaas_runtime::drain;

pub(crate) use self::logs::ExportLayer;
use self::metrics::Period;
use self::pending::{ExportQueue, OtlpMessage};
pub use self::send::TargetError;
use self::send::{Collector, SendFailure};
use self::span_batch::SpanBatch;
use crate::export_stats::{DropReason, ExportStats, Signal};
use crate::metrics::Metrics;
use crate::outbox::{BATCH, Outbox};
use crate::tracer::Tracer;

/// Name of the instrumentation scope. Users filter by it, so it does not follow the name of this crate.
const SCOPE_NAME: &str = "slimfaas-gateway";

/// Log target of this module, and the prefix of those of its submodules.
const LOG_TARGET: &str = module_path!();

/// Initial and maximum backoff before a message is sent again.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Timeout of the final flush at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The worker that exports one gateway's telemetry.
pub struct Exporter {
    /// Bytes of all signals that are buffered while the collector is unreachable.
    bytes_max: usize,
    resource: Resource,
    stats: Arc<ExportStats>,
    traces: Option<(Collector, Arc<Tracer>)>,
    metrics: Option<(Collector, Arc<Metrics>, Duration)>,
    logs: Option<(Collector, &'static Outbox<LogRecord>)>,
}

impl Exporter {
    /// Creates the exporter, or `None` if no signal is exported. `resource` has the attributes of this gateway. Up to
    /// `bytes_max` are buffered while the collector is unreachable.
    ///
    /// # Errors
    /// Fails if the CA certificates for a collector cannot be loaded.
    pub fn new(
        options: &Otlp,
        resource: &[(&str, &str)],
        tracer: Option<Arc<Tracer>>,
        metrics: Arc<Metrics>,
        stats: Arc<ExportStats>,
        bytes_max: usize,
    ) -> Result<Option<Self>, TargetError> {
        let target =
            |signal, target: &Option<_>| target.as_ref().map(|target| Collector::new(signal, target)).transpose();
        let exporter = Self {
            bytes_max,
            resource: describe(options, resource),
            stats,
            traces: target(Signal::Traces, &options.traces)?.zip(tracer),
            metrics: target(Signal::Metrics, &options.metrics)?.map(|to| (to, metrics, options.metric_interval)),
            logs: target(Signal::Logs, &options.logs)?.and_then(|to| Some((to, logs::lines()?))),
        };
        let is_used = exporter.traces.is_some() || exporter.metrics.is_some() || exporter.logs.is_some();
        Ok(is_used.then_some(exporter))
    }

    /// Exports until `end` is signaled, then flushes for at most two seconds.
    pub async fn run(self, end: drain::Watch) {
        let Self { bytes_max, resource, stats, traces, metrics, logs } = &self;
        let pending = |signal, bytes_max| ExportQueue::new(signal, bytes_max, stats);
        let traces = async {
            let Some((collector, tracer)) = traces else { return };
            let pending = pending(Signal::Traces, bytes_max / 2);
            futures::join!(
                encode_spans(tracer, resource, &pending, end.clone()),
                send_all(collector, &pending, stats, end.clone())
            );
        };
        let metrics = async {
            let Some((collector, metrics, interval)) = metrics else { return };
            let pending = pending(Signal::Metrics, bytes_max / 4);
            futures::join!(
                encode_metrics(metrics, *interval, resource, &pending, end.clone()),
                send_all(collector, &pending, stats, end.clone())
            );
        };
        let logs = async {
            let Some((collector, lines)) = logs else { return };
            let pending = pending(Signal::Logs, bytes_max / 4);
            futures::join!(
                encode_logs(lines, stats, resource, &pending, end.clone()),
                send_all(collector, &pending, stats, end.clone())
            );
        };
        let mut last_end = end.clone();
        tokio::select! {
            _all_ended = async { futures::join!(traces, metrics, logs) } => {}
            () = async { last_end.signaled().await; tokio::time::sleep(FLUSH_TIMEOUT).await } => {
                tracing::warn!("the collector did not accept the last telemetry in time; it is lost");
            }
        }
    }
}

async fn encode_spans(tracer: &Tracer, resource: &Resource, pending: &ExportQueue, mut end: drain::Watch) {
    let mut batch = SpanBatch::default();
    while let Some(ended) = collect(tracer.ended(), &mut end).await {
        for ended in ended {
            spans::build(&ended, &mut batch);
            if batch.items >= BATCH as u64 {
                pending.push(std::mem::take(&mut batch).into_message(resource));
                // Raft's heartbeats run on the same thread.
                tokio::task::yield_now().await;
            }
        }
        if batch.items > 0 {
            pending.push(std::mem::take(&mut batch).into_message(resource));
        }
    }
    pending.close();
}

async fn encode_logs(
    lines: &Outbox<LogRecord>,
    stats: &ExportStats,
    resource: &Resource,
    pending: &ExportQueue,
    mut end: drain::Watch,
) {
    while let Some(log_records) = collect(lines, &mut end).await {
        stats.count_dropped(Signal::Logs, DropReason::Overload, logs::take_lost());
        let items = log_records.len() as u64;
        let scope_logs = vec![ScopeLogs { scope: Some(scope()), log_records, ..ScopeLogs::default() }];
        let resource_logs = ResourceLogs { resource: Some(resource.clone()), scope_logs, ..ResourceLogs::default() };
        let message = ExportLogsServiceRequest { resource_logs: vec![resource_logs] };
        pending.push(OtlpMessage { body: message.encode_to_vec().into(), items });
    }
    pending.close();
}

/// Waits for the next batch. After `end`, returns the remaining items and then `None`.
async fn collect<T>(outbox: &Outbox<T>, end: &mut drain::Watch) -> Option<Vec<T>> {
    tokio::select! {
        biased;
        () = end.signaled() => Some(outbox.take()).filter(|rest| !rest.is_empty()),
        items = outbox.collect() => Some(items),
    }
}

async fn encode_metrics(
    metrics: &Arc<Metrics>,
    interval: Duration,
    resource: &Resource,
    pending: &ExportQueue,
    mut end: drain::Watch,
) {
    let started = clock::unix_nanos();
    let mut is_last = false;
    while !is_last {
        is_last = tokio::time::timeout(interval, end.signaled()).await.is_ok();
        // Some metrics are read from the store's files.
        let read = Arc::clone(metrics);
        let Ok(families) = tokio::task::spawn_blocking(move || read.gather()).await else { continue };
        let metrics = metrics::convert(&families, Period { started, read: clock::unix_nanos() });
        let items = metrics::count(&metrics);
        let scope_metrics = vec![ScopeMetrics { scope: Some(scope()), metrics, ..ScopeMetrics::default() }];
        let resource_metrics =
            ResourceMetrics { resource: Some(resource.clone()), scope_metrics, ..ResourceMetrics::default() };
        let message = ExportMetricsServiceRequest { resource_metrics: vec![resource_metrics] };
        pending.push(OtlpMessage { body: message.encode_to_vec().into(), items });
    }
    pending.close();
}

/// Sends the batches in order. Logs when contact is lost and when it is back.
async fn send_all(collector: &Collector, pending: &ExportQueue, stats: &ExportStats, mut end: drain::Watch) {
    let (signal, url) = (pending.signal, collector.url());
    let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
    let dropped = || stats.dropped(signal, DropReason::Unreachable);
    let mut lost_since = None;
    let mut has_warned = false;
    while let Some(batch) = pending.next().await {
        match collector.send(&batch.body).await {
            Ok(rejected) => {
                backoff.reset();
                stats.count_exported(signal, batch.items.saturating_sub(rejected));
                stats.count_dropped(signal, DropReason::Rejected, rejected);
                if let Some(before) = lost_since.take() {
                    let dropped = dropped() - before;
                    tracing::info!(signal = signal.as_str(), %url, dropped, "the collector is back");
                }
            }
            Err(SendFailure::Rejected(reason)) => {
                stats.count_dropped(signal, DropReason::Rejected, batch.items);
                if !std::mem::replace(&mut has_warned, true) {
                    let signal = signal.as_str();
                    tracing::warn!(signal, %url, reason, "the collector rejected telemetry: check the URL and its headers");
                }
            }
            Err(SendFailure::Retry { reason, after }) => {
                if lost_since.is_none() {
                    lost_since = Some(dropped());
                    tracing::warn!(signal = signal.as_str(), %url, reason, "failed to export telemetry; will retry");
                }
                pending.put_back(batch);
                let pause = after.unwrap_or_else(|| backoff.next_delay());
                if end.is_draining() {
                    // A collector that restarts at the same time may be back in a moment.
                    tokio::time::sleep(RETRY_DELAYS.0 / 4).await;
                } else {
                    let _is_ending = tokio::time::timeout(pause, end.signaled()).await.is_ok();
                }
            }
        }
    }
}

fn scope() -> InstrumentationScope {
    let (name, version) = (SCOPE_NAME.to_owned(), env!("CARGO_PKG_VERSION").to_owned());
    InstrumentationScope { name, version, ..InstrumentationScope::default() }
}

/// Builds the OTLP resource; the operator's attributes take precedence.
fn describe(options: &Otlp, own: &[(&str, &str)]) -> Resource {
    let name = [("service.name", &*options.service_name), ("service.version", env!("CARGO_PKG_VERSION"))];
    let own = name.iter().chain(own).filter(|(name, _)| !options.resource.iter().any(|(given, _)| given == name));
    let given = options.resource.iter().map(|(name, value)| text(name, &**value));
    let attributes = own.map(|(name, value)| text(name, *value)).chain(given);
    Resource { attributes: attributes.collect(), ..Resource::default() }
}

fn text(name: &str, value: impl Into<String>) -> KeyValue {
    attribute(name, Value::StringValue(value.into()))
}

fn attribute(name: &str, value: Value) -> KeyValue {
    KeyValue { key: name.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use slimfaas_table::Table;

    use super::*;

    #[tokio::test]
    async fn flushes_at_shutdown() {
        let (stats, resource) = (Arc::default(), Resource::default());
        // Dropping the trigger signals the drain.
        let (_, end) = drain::channel();

        let lines = Outbox::new(1);
        assert!(lines.push(LogRecord::default()).is_ok());
        let pending = ExportQueue::new(Signal::Logs, usize::MAX, &stats);
        encode_logs(&lines, &stats, &resource, &pending, end.clone()).await;
        assert_eq!(pending.next().await.map(|batch| batch.items), Some(1));
        assert_eq!(pending.next().await, None);

        let metrics = Metrics::new(&Table::new("default"), &Arc::default()).expect("sets up");
        let pending = ExportQueue::new(Signal::Metrics, usize::MAX, &stats);
        encode_metrics(&metrics, Duration::MAX, &resource, &pending, end).await;
        assert!(pending.next().await.is_some_and(|batch| batch.items > 0));
        assert_eq!(pending.next().await, None);
    }
}
