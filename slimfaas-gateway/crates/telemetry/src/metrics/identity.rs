//! Gauges of whether the kernel identifies callers and guards functions, evaluated at each scrape.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use slimfaas_table::Table;

use super::{Metrics, MetricsError, gauge, gauges, labels_of, named};

impl Metrics {
    /// Registers the gauges of in-kernel enforcement; call it if the cluster can have node agents.
    ///
    /// # Errors
    /// Fails if they are already registered.
    pub fn add_identity(&self, table: &Arc<Table>) -> Result<(), MetricsError> {
        self.add(IdentityCollector { name: named("slimfaas_identity")?, table: Arc::clone(table) })
    }
}

struct IdentityCollector {
    name: Desc,
    table: Arc<Table>,
}

impl Collector for IdentityCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let help =
            "1 if the kernel identifies callers; 0 if this node has no agent and they are identified by address.";
        let is_kernel = self.table.agents.kernel_identifies_callers() == Some(true);
        let view = self.table.view();
        let unprotected = view.iter().filter(|function| function.live.protection.lock().is_unprotected());
        vec![
            gauges("slimfaas_caller_kernel", help, vec![gauge(&[], i64::from(is_kernel))]),
            gauges(
                "slimfaas_function_unprotected",
                "1 while node agents are installed, but the guard of a function's pod is missing or unconfirmed.",
                unprotected.map(|function| gauge(&labels_of(function), 1)).collect(),
            ),
        ]
    }
}
