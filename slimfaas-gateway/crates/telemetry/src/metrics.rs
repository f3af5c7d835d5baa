//! The meter provider of a gateway, and the text of `/metrics`.

use opentelemetry::metrics::{Meter, MeterProvider as _};
use opentelemetry_sdk::metrics::{
    Aggregation, Instrument, InstrumentKind, MeterProviderBuilder, SdkMeterProvider, Stream,
};
use prometheus::proto::{Metric, MetricFamily, MetricType};
use prometheus::{Registry, TextEncoder};
use slimfaas_config::otlp::HistogramAggregation;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::metrics::{Instruments, WORKLOAD_SCOPE, scope};

use crate::process;

/// A metric that OTLP has a second time, with the name and unit of OpenTelemetry's semantic
/// conventions.
struct MetricAlias {
    original: &'static str,
    name: &'static str,
    unit: &'static str,
}

const ALIASES: [MetricAlias; 2] = [
    MetricAlias {
        original: "slimfaas_function_requests_total",
        name: "faas.invocations",
        unit: "{invocation}",
    },
    MetricAlias {
        original: "slimfaas_function_cold_start_duration_seconds",
        name: "faas.init_duration",
        unit: "s",
    },
];

/// Prefixes of the conventions' names in the Prometheus exporter's output, from which they are
/// removed.
const CONVENTION_PREFIXES: [&str; 4] = ["http_server_", "http_client_", "messaging_", "faas_"];

/// Instrumentation scope of the metrics of the semantic conventions for HTTP and messaging.
const CONVENTIONS_SCOPE: &str = "slimfaas-gateway/conventions";

/// The default of the OpenTelemetry specification.
const EXPONENTIAL_HISTOGRAM: Aggregation = Aggregation::Base2ExponentialHistogram {
    max_size: 160,
    max_scale: 20,
    record_min_max: true,
};

/// Cardinality limit of a metric with fixed labels. The SDK allocates for the limit, and its
/// default is 2,000.
const FIXED_SERIES_MAX: usize = 100;

type FunctionFilter = Box<dyn Fn(&FunctionId) -> bool + Send + Sync>;

/// All metrics of one gateway.
pub struct Metrics {
    provider: SdkMeterProvider,
    registry: Registry,
    exists: FunctionFilter,
}

impl Metrics {
    /// Creates metrics that are not exported over OTLP, with those of the process. `memory` is the
    /// memory limit in bytes, which sets the cardinality limit. `exists` tells whether a function
    /// still exists.
    pub fn new(
        memory: Option<u64>,
        exists: impl Fn(&FunctionId) -> bool + Send + Sync + 'static,
    ) -> Self {
        let histograms = HistogramAggregation::Explicit;
        let provider = SdkMeterProvider::builder()
            .with_view(move |instrument| limited_stream(instrument, memory, histograms));
        Self::with_provider(provider, Box::new(exists))
    }

    /// Like [`Self::new`], for a `provider` that exports over OTLP. Adds the [`ALIASES`].
    pub(crate) fn exported(
        provider: MeterProviderBuilder,
        memory: Option<u64>,
        histograms: HistogramAggregation,
        exists: FunctionFilter,
    ) -> Self {
        let provider = provider
            .with_view(move |instrument| limited_stream(instrument, memory, histograms))
            .with_view(move |instrument| alias_stream(instrument, memory));
        Self::with_provider(provider, exists)
    }

    fn with_provider(provider: MeterProviderBuilder, exists: FunctionFilter) -> Self {
        let registry = Registry::new();
        let exporter = opentelemetry_prometheus::exporter()
            .with_registry(registry.clone())
            .without_target_info()
            .without_counter_suffixes()
            .without_units()
            .scope_info_enabled(false)
            .build()
            .expect("the registry is empty");

        let metrics = Self {
            provider: provider.with_reader(exporter).build(),
            registry,
            exists,
        };
        process::register(&metrics.instruments());
        metrics
    }

    /// Returns a blocking call that exports the metrics for the last time.
    pub(crate) fn shutdown_hook(&self) -> impl FnOnce() + Send + use<> {
        let provider = self.provider.clone();
        move || {
            // `Export` logs and counts failures.
            let _ = provider.shutdown();
        }
    }

    /// Returns the factory of instruments. Callbacks must not own it, since it owns them.
    pub fn instruments(&self) -> Instruments {
        Instruments::new(&self.provider)
    }

    /// Returns the meter for the semantic conventions, whose metrics are not in `/metrics`.
    pub(crate) fn conventions(&self) -> Meter {
        self.provider.meter_with_scope(scope(CONVENTIONS_SCOPE))
    }

    /// Renders all metrics in the Prometheus text format, version 0.0.4. Callbacks read the store,
    /// so this may block.
    pub fn render(&self) -> String {
        let mut families = self.registry.gather();
        for family in &mut families {
            self.remove_deleted_functions(family);
        }
        families.retain(|family| !is_alias(family) && !family.get_metric().is_empty());

        TextEncoder::new()
            .encode_to_string(&families)
            .expect("each family has a name and a series")
    }

    /// Removes the histograms of functions that no longer exist. The SDK has no observable
    /// histogram, and never removes the series of a synchronous one.
    fn remove_deleted_functions(&self, family: &mut MetricFamily) {
        if family.get_field_type() == MetricType::HISTOGRAM {
            family
                .mut_metric()
                .retain(|series| function_of(series).is_none_or(|id| (self.exists)(&id)));
        }
    }
}

/// `histograms` applies only to the conventions' metrics, since `/metrics` needs explicit buckets.
fn limited_stream(
    instrument: &Instrument,
    memory: Option<u64>,
    histograms: HistogramAggregation,
) -> Option<Stream> {
    let mut stream = Stream::builder().with_cardinality_limit(series_max(instrument, memory));
    if histograms == HistogramAggregation::Exponential
        && instrument.kind() == InstrumentKind::Histogram
        && instrument.scope().name() == CONVENTIONS_SCOPE
    {
        stream = stream.with_aggregation(EXPONENTIAL_HISTOGRAM);
    }
    stream.build().ok()
}

fn alias_stream(instrument: &Instrument, memory: Option<u64>) -> Option<Stream> {
    let alias = ALIASES
        .iter()
        .find(|alias| alias.original == instrument.name())?;

    Stream::builder()
        .with_cardinality_limit(series_max(instrument, memory))
        .with_name(alias.name)
        .with_unit(alias.unit)
        .build()
        .ok()
}

fn is_alias(family: &MetricFamily) -> bool {
    CONVENTION_PREFIXES
        .iter()
        .any(|prefix| family.name().starts_with(prefix))
}

fn series_max(instrument: &Instrument, memory: Option<u64>) -> usize {
    match instrument.scope().name() {
        WORKLOAD_SCOPE | CONVENTIONS_SCOPE => workload_series_max(memory),
        _ => FIXED_SERIES_MAX,
    }
}

/// Returns the cardinality limit of a metric with series for each workload: one for each 32 KiB of
/// memory. The bounds nearly fill the hash tables that the SDK allocates. Further series are summed
/// up in one, `otel_metric_overflow`.
fn workload_series_max(memory: Option<u64>) -> usize {
    (memory.unwrap_or(u64::MAX) >> 15).clamp(3_500, 57_000) as usize
}

fn function_of(series: &Metric) -> Option<FunctionId> {
    let namespace = label_value(series, "namespace")?;
    let name = label_value(series, "function")?;
    Some(FunctionId::new(namespace, name))
}

fn label_value<'a>(series: &'a Metric, name: &str) -> Option<&'a str> {
    let label = series
        .get_label()
        .iter()
        .find(|label| label.name() == name)?;
    Some(label.value())
}
