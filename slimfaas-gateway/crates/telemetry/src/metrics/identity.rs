//! Whether the kernel identifies callers, evaluated at each scrape.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::{Metrics, MetricsError, gauge, gauges, named};

impl Metrics {
    /// Exports whether the kernel identifies callers. Call it at most once, on platforms that support it.
    pub fn add_identity(&self, is_available: fn() -> bool) -> Result<(), MetricsError> {
        self.add(IdentityCollector { name: named("slimfaas_identity")?, is_available })
    }
}

struct IdentityCollector {
    name: Desc,
    is_available: fn() -> bool,
}

impl Collector for IdentityCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let help =
            "1: the kernel of this node says who calls; 0: callers are known by address, since no agent is here.";
        vec![gauges("slimfaas_caller_kernel", help, vec![gauge(&[], i64::from((self.is_available)()))])]
    }
}
