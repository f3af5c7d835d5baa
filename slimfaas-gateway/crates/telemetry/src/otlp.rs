//! Exports traces, metrics and logs with the SDK's batch processors and `opentelemetry-otlp`, on a
//! thread for each.
//!
//! Exporters retry until the collector is back. Meanwhile `export` limits the memory of what
//! waits and counts what is lost, which the SDK does not. `transport` has the connections, and
//! `logs` prepares log records.

mod export;
mod logs;
mod transport;

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::{KeyValue, Value};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::metrics::data::{AggregatedMetrics, MetricData, ResourceMetrics};
use opentelemetry_sdk::metrics::exporter::PushMetricExporter;
use opentelemetry_sdk::metrics::{
    MeterProviderBuilder, PeriodicReader, SdkMeterProvider, Temporality,
};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanLimits, SpanProcessor as _,
};
use slimfaas_config::otlp::{AttributeLimits, OtlpTarget};
use slimfaas_config::{Config, OrchestratorConfig};

use self::export::{Accounted, batch_size, queue_bytes};
pub(crate) use self::export::{Export, register};
pub(crate) use self::logs::LogQueue;
pub use self::transport::TargetError;
use self::transport::exporter;

/// Memory that a waiting span is assumed to take, in bytes: the average of a request's spans with
/// the longest path.
const SPAN_BYTES: usize = 1024;

/// Returns the export of a signal, or warns that it cannot start.
pub(crate) fn warn_unless_started<T>(signal: &str, export: Result<T, TargetError>) -> Option<T> {
    export
        .inspect_err(|error| {
            tracing::warn!(signal, %error, "failed to start an export; continuing without it");
        })
        .ok()
}

/// Describes this gateway. The operator's attributes take precedence.
pub(crate) fn resource(config: &Config) -> Resource {
    let namespace = &*config.namespace;
    let name = &*config.pod_name;

    let mut attributes = vec![
        ("service.name", &*config.otlp.service_name),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.namespace", namespace),
        ("service.instance.id", name),
    ];
    if config.orchestrator == OrchestratorConfig::Kubernetes {
        attributes.extend([("k8s.namespace.name", namespace), ("k8s.pod.name", name)]);
    }
    for (key, value) in &config.otlp.resource {
        attributes.push((key, value));
    }

    let attributes = attributes
        .into_iter()
        .map(|(key, value)| KeyValue::new(key.to_owned(), value.to_owned()));
    Resource::builder_empty()
        .with_attributes(attributes)
        .build()
}

/// The spans that wait for their export.
pub(crate) struct SpanQueue {
    processor: BatchSpanProcessor,
    attribute_limits: AttributeLimits,
    /// The limits on events and links, which the SDK reads from the environment.
    sdk_limits: SpanLimits,
    pub(crate) export: Arc<Export>,
}

impl SpanQueue {
    pub(crate) fn start(
        config: &Config,
        target: &OtlpTarget,
        bytes_max: usize,
    ) -> Result<Self, TargetError> {
        let options = config.otlp.span_batches;
        let bytes_max = queue_bytes(options, SPAN_BYTES, bytes_max);
        let export = Export::new("traces", target, bytes_max);
        let exporter = export.account(exporter!(SpanExporter, target, &export)?);

        let spans_max = bytes_max / SPAN_BYTES + 1;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(spans_max)
            .with_max_export_batch_size(batch_size(options, spans_max))
            .with_scheduled_delay(options.delay);
        let mut processor = BatchSpanProcessor::new(exporter, batches.build());
        processor.set_resource(&resource(config));
        Ok(Self {
            processor,
            attribute_limits: config.otlp.attribute_limits,
            sdk_limits: opentelemetry_sdk::trace::Config::default().span_limits,
            export,
        })
    }

    pub(crate) fn push(&self, mut span: SpanData) {
        if self.export.admit(SPAN_BYTES) {
            apply_limits(&mut span, self.attribute_limits, self.sdk_limits);
            self.processor.on_end(span);
        }
    }

    /// Blocks until the remaining spans are sent.
    pub(crate) fn shutdown(&self) {
        // `Export` logs and counts failures.
        let _ = self.processor.shutdown();
    }
}

/// Applies the limits that the SDK's tracer would, which does not build these spans.
fn apply_limits(span: &mut SpanData, attributes: AttributeLimits, sdk: SpanLimits) {
    let attributes_max = attributes.count.unwrap_or(usize::MAX);
    span.dropped_attributes_count = truncate(&mut span.attributes, attributes_max);
    span.events.dropped_count = truncate(&mut span.events.events, sdk.max_events_per_span as usize);
    span.links.dropped_count = truncate(&mut span.links.links, sdk.max_links_per_span as usize);

    let Some(length) = attributes.value_length else {
        return;
    };
    for attribute in &mut span.attributes {
        if let Value::String(text) = &attribute.value {
            let start: String = text.as_str().chars().take(length).collect();
            attribute.value = start.into();
        }
    }
}

/// Removes the items beyond `limit`, and returns their number.
fn truncate<T>(items: &mut Vec<T>, limit: usize) -> u32 {
    let count = items.len();
    items.truncate(limit);
    (count - items.len()) as u32
}

impl<E: SpanExporter> SpanExporter for Accounted<E> {
    async fn export(&self, mut batch: Vec<SpanData>) -> OTelSdkResult {
        let count = batch.len();
        self.export.send(count, count * SPAN_BYTES, async || {
            // Only gRPC exports are repeated, so only they need a copy.
            let spans = if self.export.is_grpc {
                batch.clone()
            } else {
                std::mem::take(&mut batch)
            };
            self.inner.export(spans).await
        })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

/// Starts the periodic export of metrics. They need no backlog: no collection starts while an
/// export is retried.
pub(crate) fn meter_provider(
    config: &Config,
    target: &OtlpTarget,
) -> Result<(MeterProviderBuilder, Arc<Export>), TargetError> {
    let export = Export::new("metrics", target, 0);
    let exporter = export.account(exporter!(MetricExporter, target, &export)?);

    let reader = PeriodicReader::builder(exporter)
        .with_interval(config.otlp.metric_interval)
        .build();
    let provider = SdkMeterProvider::builder()
        .with_reader(reader)
        .with_resource(resource(config));
    Ok((provider, export))
}

impl<E: PushMetricExporter> PushMetricExporter for Accounted<E> {
    async fn export(&self, metrics: &ResourceMetrics) -> OTelSdkResult {
        let points = metrics
            .scope_metrics()
            .flat_map(|scope| scope.metrics())
            .map(|metric| match metric.data() {
                AggregatedMetrics::F64(data) => count_points(data),
                AggregatedMetrics::U64(data) => count_points(data),
                AggregatedMetrics::I64(data) => count_points(data),
            })
            .sum();

        self.export
            .send(points, 0, async || self.inner.export(metrics).await)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.inner.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn temporality(&self) -> Temporality {
        self.inner.temporality()
    }
}

fn count_points<T>(data: &MetricData<T>) -> usize {
    match data {
        MetricData::Gauge(gauge) => gauge.data_points().count(),
        MetricData::Sum(sum) => sum.data_points().count(),
        MetricData::Histogram(histogram) => histogram.data_points().count(),
        MetricData::ExponentialHistogram(histogram) => histogram.data_points().count(),
    }
}
