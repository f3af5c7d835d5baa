//! Metrics of the budgets that clients share.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use slimfaas_model::stats::BudgetState;

use super::{Metrics, MetricsError, counter, counters, gauge, gauges, named};

impl Metrics {
    /// Registers the metrics of a budget, whose name is in snake case.
    ///
    /// # Errors
    /// Fails if the name is invalid or already registered.
    pub fn add_budget(
        &self,
        budget: &'static str,
        state: impl Fn() -> BudgetState + Send + Sync + 'static,
    ) -> Result<(), MetricsError> {
        self.add(BudgetCollector { name: named(&format!("slimfaas_budget_{budget}"))?, budget, state })
    }
}

struct BudgetCollector<S> {
    name: Desc,
    budget: &'static str,
    state: S,
}

impl<S: Fn() -> BudgetState + Send + Sync> Collector for BudgetCollector<S> {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let BudgetState { used, limit, refused, revoked } = (self.state)();
        let labels = [("budget", self.budget)];
        let amount = |amount| vec![gauge(&labels, i64::try_from(amount).unwrap_or(i64::MAX))];
        vec![
            gauges("slimfaas_budget_used", "Amount of the budget that clients hold.", amount(used)),
            gauges("slimfaas_budget_limit", "Size of the budget.", amount(limit)),
            counters(
                "slimfaas_budget_refused_total",
                "Requests for more that were refused: the budget was exhausted, and the client held most of it.",
                vec![counter(&labels, refused)],
            ),
            counters(
                "slimfaas_budget_revoked_total",
                "Grants revoked from the client that held most of the budget, in favor of another one.",
                vec![counter(&labels, revoked)],
            ),
        ]
    }
}
