//! The meter provider of a gateway, and the text of `/metrics`.

use opentelemetry_sdk::metrics::{Instrument, MeterProviderBuilder, SdkMeterProvider, Stream};
use prometheus::proto::{Metric, MetricType};
use prometheus::{Registry, TextEncoder};
use slimfaas_model::function::FunctionId;
use slimfaas_platform::metrics::{Instruments, WORKLOAD_SCOPE};

use crate::process;

/// Metrics that OTLP has a second time, with the name and unit of OpenTelemetry's semantic
/// conventions.
const ALIASES: [(&str, &str, &str); 4] = [
    (
        "http_request_duration_seconds",
        "http.server.request.duration",
        "s",
    ),
    (
        "http_requests_in_progress",
        "http.server.active_requests",
        "{request}",
    ),
    (
        "slimfaas_function_requests_total",
        "faas.invocations",
        "{invocation}",
    ),
    (
        "slimfaas_function_cold_start_duration_seconds",
        "faas.init_duration",
        "s",
    ),
];

/// Prefixes of the conventions' names in the Prometheus exporter's output, from which they are
/// removed.
const CONVENTION_PREFIXES: [&str; 2] = ["http_server_", "faas_"];

/// Cardinality limit of a metric with fixed labels. The SDK allocates for the limit, and its
/// default is 2,000.
const FIXED_SERIES_MAX: usize = 100;

type FunctionFilter = Box<dyn Fn(&FunctionId) -> bool + Send + Sync>;

/// All metrics of one gateway.
pub struct Metrics {
    pub(crate) provider: SdkMeterProvider,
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
        Self::with_provider(SdkMeterProvider::builder(), memory, false, Box::new(exists))
    }

    pub(crate) fn with_provider(
        provider: MeterProviderBuilder,
        memory: Option<u64>,
        is_exported: bool,
        exists: FunctionFilter,
    ) -> Self {
        let registry = Registry::new();
        let exporter = opentelemetry_prometheus::exporter()
            .with_registry(registry.clone())
            .without_target_info()
            .without_counter_suffixes()
            .without_units()
            .scope_info_enabled(false)
            .build()
            .expect("the registry is empty");
        let series_max = workload_series_max(memory);
        let limit = move |instrument: &Instrument| {
            let limit = if instrument.scope().name() == WORKLOAD_SCOPE {
                series_max
            } else {
                FIXED_SERIES_MAX
            };
            let alias = ALIASES.iter().find(|(name, ..)| *name == instrument.name());
            (Stream::builder().with_cardinality_limit(limit), alias)
        };
        let mut provider = provider
            .with_reader(exporter)
            .with_view(move |it| limit(it).0.build().ok());
        if is_exported {
            provider = provider.with_view(move |instrument| {
                let (stream, alias) = limit(instrument);
                alias.and_then(|&(_, name, unit)| {
                    stream.with_name(name).with_unit(unit).build().ok()
                })
            });
        }
        let metrics = Self {
            provider: provider.build(),
            registry,
            exists,
        };
        process::register(&metrics.instruments());
        metrics
    }

    /// Returns the factory of instruments. Callbacks must not own it, since it owns them.
    pub fn instruments(&self) -> Instruments {
        Instruments::new(&self.provider)
    }

    /// Renders all metrics in the Prometheus text format, version 0.0.4. Callbacks read the store,
    /// so this may block.
    pub fn render(&self) -> String {
        let mut families = self.registry.gather();
        families.retain_mut(|family| {
            // The SDK has no observable histogram, and never removes the series of another one.
            if family.get_field_type() == MetricType::HISTOGRAM {
                family
                    .mut_metric()
                    .retain(|series| function_of(series).is_none_or(|id| (self.exists)(&id)));
            }
            let is_convention = CONVENTION_PREFIXES
                .iter()
                .any(|prefix| family.name().starts_with(prefix));
            !is_convention && !family.get_metric().is_empty()
        });
        TextEncoder::new()
            .encode_to_string(&families)
            .expect("each family has a name and a series")
    }
}

/// Returns the cardinality limit of a metric with series for each workload: one for each 32 KiB of
/// memory. The bounds nearly fill the hash tables that the SDK allocates. Further series are summed
/// up in one, `otel_metric_overflow`.
fn workload_series_max(memory: Option<u64>) -> usize {
    (memory.unwrap_or(u64::MAX) >> 15).clamp(3_500, 57_000) as usize
}

fn function_of(series: &Metric) -> Option<FunctionId> {
    let label = |name| {
        Some(
            series
                .get_label()
                .iter()
                .find(|label| label.name() == name)?
                .value(),
        )
    };
    Some(FunctionId::new(label("namespace")?, label("function")?))
}
