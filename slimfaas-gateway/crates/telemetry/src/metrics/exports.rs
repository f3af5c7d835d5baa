//! Metrics of the export of telemetry itself.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::{Metrics, MetricsError, counter, counters, named};
use crate::export_stats::{DropReason, ExportStats, Signal};

impl Metrics {
    /// Registers the metrics of the OTLP export.
    ///
    /// # Errors
    /// Fails if they are already registered.
    pub fn add_exports(&self, stats: &Arc<ExportStats>) -> Result<(), MetricsError> {
        self.add(ExportCollector { name: named("slimfaas_telemetry")?, stats: Arc::clone(stats) })
    }
}

struct ExportCollector {
    name: Desc,
    stats: Arc<ExportStats>,
}

impl Collector for ExportCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let stats = &self.stats;
        let exported = Signal::ALL.map(|signal| counter(&[("signal", signal.as_str())], stats.exported(signal)));
        let dropped = Signal::ALL.into_iter().flat_map(|signal| {
            DropReason::ALL.map(|reason| {
                let labels = [("signal", signal.as_str()), ("reason", reason.as_str())];
                counter(&labels, stats.dropped(signal, reason))
            })
        });
        vec![
            counters(
                "slimfaas_telemetry_exported_total",
                "Spans, data points of metrics and log lines that the collector accepted.",
                exported.into(),
            ),
            counters(
                "slimfaas_telemetry_dropped_total",
                "Spans, data points of metrics and log lines that were lost.",
                dropped.collect(),
            ),
        ]
    }
}
