//! The memory that the history of functions takes.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::{Metrics, MetricsError, gauge, gauges, named};

type Bytes = Arc<dyn Fn() -> usize + Send + Sync>;

impl Metrics {
    /// Registers the gauge of the history's memory, in bytes.
    ///
    /// # Errors
    /// Fails if it is already registered.
    pub fn add_history(&self, bytes: impl Fn() -> usize + Send + Sync + 'static) -> Result<(), MetricsError> {
        self.add(HistoryCollector { name: named("slimfaas_history")?, bytes: Arc::new(bytes) })
    }
}

struct HistoryCollector {
    name: Desc,
    bytes: Bytes,
}

impl Collector for HistoryCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let bytes = i64::try_from((self.bytes)()).unwrap_or(i64::MAX);
        let help = "Memory of the history of functions; the oldest entries are removed at 8 MiB.";
        vec![gauges("slimfaas_history_bytes", help, vec![gauge(&[], bytes)])]
    }
}
