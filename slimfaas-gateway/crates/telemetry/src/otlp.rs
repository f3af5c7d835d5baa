//! Exports traces, metrics and logs with the SDK's batch processors and `opentelemetry-otlp`, on a
//! thread for each.
//!
//! Exporters retry until the collector is back. Meanwhile an `Export` limits the memory of what
//! waits and counts what is lost, which the SDK does not. `transport` has the connections, and
//! `logs` prepares log records.

mod logs;
mod transport;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use http::Uri;
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::metrics::data::{AggregatedMetrics, MetricData, ResourceMetrics};
use opentelemetry_sdk::metrics::exporter::PushMetricExporter;
use opentelemetry_sdk::metrics::{PeriodicReader, Temporality};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor as _,
};
use parking_lot::Mutex;
use slimfaas_config::otlp::{OtlpProtocol, OtlpTarget};
use slimfaas_config::{ClusterSource, Config};
use slimfaas_platform::metrics::Instruments;
use tokio::runtime::{Builder, Runtime};

pub(crate) use self::logs::LogQueue;
pub use self::transport::TargetError;
use self::transport::exporter;

/// Memory that a waiting span is assumed to take, in bytes: the average of a request's spans with
/// the longest path.
const SPAN_BYTES: usize = 1024;

/// Duration of an export after which the collector counts as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// Drives the exporters' connections, on the threads of the SDK that wait for them.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a starting process can open files")
});

/// The state of one signal's export. Its items are spans, data points or log records.
#[derive(Debug, Default)]
pub(crate) struct Export {
    signal: &'static str,
    url: Uri,
    is_grpc: bool,
    /// Memory that further items may take, in bytes.
    free_bytes: AtomicUsize,
    is_unreachable: AtomicBool,
    /// The latest failure to connect or to get a response, which the exporter's retries would hide.
    failure: Mutex<Option<String>>,
    exported: AtomicU64,
    /// Items without memory while the collector was reachable.
    overload: AtomicU64,
    /// Items without memory while the collector was unreachable.
    unreachable: AtomicU64,
    /// Items that the collector refused.
    rejected: AtomicU64,
}

impl Export {
    fn new(signal: &'static str, target: &OtlpTarget, bytes_max: usize) -> Arc<Self> {
        let is_grpc = target.protocol == OtlpProtocol::Grpc;
        Arc::new(Self {
            signal,
            url: target.url.clone(),
            is_grpc,
            free_bytes: bytes_max.into(),
            ..Self::default()
        })
    }

    /// Reserves memory for one item until it is sent, or counts the item as dropped.
    fn admit(&self, bytes: usize) -> bool {
        let reserved = self
            .free_bytes
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |free| {
                free.checked_sub(bytes)
            });
        if reserved.is_err() {
            let dropped = if self.is_unreachable.load(Ordering::Relaxed) {
                &self.unreachable
            } else {
                &self.overload
            };
            dropped.fetch_add(1, Ordering::Relaxed);
        }
        reserved.is_ok()
    }

    /// Blocks until a batch of `items` is sent, and releases its `bytes`. Logs when contact is lost
    /// and when it is back.
    fn send(
        &self,
        items: usize,
        bytes: usize,
        mut export: impl AsyncFnMut() -> OTelSdkResult,
    ) -> OTelSdkResult {
        let (signal, url) = (self.signal, &self.url);
        let result = RUNTIME.block_on(async {
            let mut sending = pin!(async {
                loop {
                    match export().await {
                        // tonic reports a lost connection as the status `Unknown`, which the
                        // exporter does not retry.
                        Err(error)
                            if self.is_grpc && error.to_string().contains("transport error") =>
                        {
                            *self.failure.lock() = Some(error.to_string());
                            tokio::time::sleep(Duration::from_secs(1)).await;
                        }
                        result => return result,
                    }
                }
            });
            if let Ok(result) = tokio::time::timeout(UNREACHABLE_AFTER, &mut sending).await {
                return result;
            }
            self.is_unreachable.store(true, Ordering::Relaxed);
            let reason = self
                .failure
                .lock()
                .take()
                .unwrap_or_else(|| "the collector is busy or does not respond".to_owned());
            tracing::warn!(signal, %url, reason, "failed to export telemetry; will retry");
            let result = sending.await;
            self.is_unreachable.store(false, Ordering::Relaxed);
            tracing::info!(signal, %url, "the collector is back");
            result
        });
        self.failure.lock().take();
        self.free_bytes.fetch_add(bytes, Ordering::AcqRel);
        let counter = if result.is_ok() {
            &self.exported
        } else {
            &self.rejected
        };
        if let (0, Err(reason)) = (counter.fetch_add(items as u64, Ordering::Relaxed), &result) {
            tracing::warn!(signal, %url, %reason, "the collector rejected telemetry: check the URL and its headers");
        }
        result
    }
}

/// Declares the metrics of the exports themselves.
pub(crate) fn register(instruments: &Instruments, exports: Vec<Arc<Export>>) {
    let signal = |export: &Export| KeyValue::new("signal", export.signal);
    instruments
        .observe(exports)
        .counter(
            "slimfaas_telemetry_exported_total",
            "Spans, data points of metrics and log lines that the collector accepted.",
            move |exports, series| {
                exports
                    .iter()
                    .for_each(|it| series.observe(&[signal(it)], &it.exported))
            },
        )
        .counter(
            "slimfaas_telemetry_dropped_total",
            "Spans, data points of metrics and log lines that were lost.",
            move |exports, series| {
                for it in exports {
                    let lost = [
                        ("overload", &it.overload),
                        ("unreachable", &it.unreachable),
                        ("rejected", &it.rejected),
                    ];
                    for (reason, count) in lost {
                        series.observe(&[KeyValue::new("reason", reason), signal(it)], count);
                    }
                }
            },
        );
}

/// Describes this gateway. The operator's attributes take precedence.
pub(crate) fn resource(config: &Config) -> Resource {
    let (namespace, name) = (&*config.namespace, &*config.pod_name);
    let mut attributes = vec![
        ("service.name", &*config.otlp.service_name),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.namespace", namespace),
        ("service.instance.id", name),
    ];
    if config.cluster == ClusterSource::Kubernetes {
        attributes.extend([("k8s.namespace.name", namespace), ("k8s.pod.name", name)]);
    }
    attributes.extend(
        config
            .otlp
            .resource
            .iter()
            .map(|(name, value)| (&**name, &**value)),
    );
    let attributes = attributes
        .into_iter()
        .map(|(name, value)| KeyValue::new(name.to_owned(), value.to_owned()));
    Resource::builder_empty()
        .with_attributes(attributes)
        .build()
}

/// An exporter of `opentelemetry-otlp` whose batches are accounted in an [`Export`].
#[derive(Debug)]
pub(crate) struct Accounted<E>(E, Arc<Export>);

/// The spans that wait for their export.
pub(crate) struct SpanQueue {
    processor: BatchSpanProcessor,
    pub(crate) export: Arc<Export>,
}

impl SpanQueue {
    pub(crate) fn start(
        config: &Config,
        target: &OtlpTarget,
        bytes_max: usize,
    ) -> Result<Self, TargetError> {
        let export = Export::new("traces", target, bytes_max);
        let exporter = Accounted(
            exporter!(SpanExporter, target, &export)?,
            Arc::clone(&export),
        );
        let spans_max = bytes_max / SPAN_BYTES + 1;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(spans_max)
            .with_max_export_batch_size((spans_max / 4).clamp(1, 512))
            .with_scheduled_delay(config.otlp.span_delay);
        let mut processor = BatchSpanProcessor::new(exporter, batches.build());
        processor.set_resource(&resource(config));
        Ok(Self { processor, export })
    }

    pub(crate) fn push(&self, span: SpanData) {
        if self.export.admit(SPAN_BYTES) {
            self.processor.on_end(span);
        }
    }

    /// Blocks until the remaining spans are sent.
    pub(crate) fn shutdown(&self) {
        self.processor.shutdown().ok();
    }
}

impl<E: SpanExporter> SpanExporter for Accounted<E> {
    async fn export(&self, mut batch: Vec<SpanData>) -> OTelSdkResult {
        self.1
            .send(batch.len(), batch.len() * SPAN_BYTES, async || {
                self.0
                    .export(if self.1.is_grpc {
                        batch.clone()
                    } else {
                        std::mem::take(&mut batch)
                    })
                    .await
            })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.0.set_resource(resource);
    }
}

type MetricReader = PeriodicReader<Accounted<opentelemetry_otlp::MetricExporter>>;

/// Starts the periodic export of metrics. They need no backlog: no collection starts while an
/// export is retried.
pub(crate) fn metric_reader(
    config: &Config,
    target: &OtlpTarget,
) -> Result<(MetricReader, Arc<Export>), TargetError> {
    let export = Export::new("metrics", target, 0);
    let exporter = Accounted(
        exporter!(MetricExporter, target, &export)?,
        Arc::clone(&export),
    );
    Ok((
        PeriodicReader::builder(exporter)
            .with_interval(config.otlp.metric_interval)
            .build(),
        export,
    ))
}

impl<E: PushMetricExporter> PushMetricExporter for Accounted<E> {
    async fn export(&self, metrics: &ResourceMetrics) -> OTelSdkResult {
        let all = metrics.scope_metrics().flat_map(|scope| scope.metrics());
        let points = all.map(|metric| match metric.data() {
            AggregatedMetrics::F64(data) => count_points(data),
            AggregatedMetrics::U64(data) => count_points(data),
            AggregatedMetrics::I64(data) => count_points(data),
        });
        self.1
            .send(points.sum(), 0, async || self.0.export(metrics).await)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.0.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.0.shutdown_with_timeout(timeout)
    }

    fn temporality(&self) -> Temporality {
        Temporality::Cumulative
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
