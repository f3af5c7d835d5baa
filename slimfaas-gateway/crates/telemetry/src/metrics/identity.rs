//! A gauge of whether the kernel identifies callers, evaluated at each scrape.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::{Metrics, MetricsError, gauge, gauges, named};

impl Metrics {
    /// Registers the gauge of whether the kernel identifies callers; call it on platforms that support this.
    ///
    /// # Errors
    /// Fails if it is already registered.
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
            "1 if the kernel identifies callers; 0 if this node has no agent and they are identified by address.";
        vec![gauges("slimfaas_caller_kernel", help, vec![gauge(&[], i64::from((self.is_available)()))])]
    }
}
