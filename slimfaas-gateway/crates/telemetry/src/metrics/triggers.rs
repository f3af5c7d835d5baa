//! Metrics of the triggers of `SlimFaas/Scale`, on the gateway that evaluates them.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::{Metric, MetricFamily, MetricType};
use slimfaas_model::trigger::TriggerStatus;
use slimfaas_table::Table;
use slimfaas_table::view::Function;

use super::{MetricsError, family, gauge, labelled, named};

pub(super) struct TriggerCollector {
    name: Desc,
    table: Arc<Table>,
}

impl TriggerCollector {
    pub(super) fn new(table: &Arc<Table>) -> Result<Self, MetricsError> {
        Ok(Self { name: named("slimfaas_triggers")?, table: Arc::clone(table) })
    }
}

impl Collector for TriggerCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let (mut valid, mut values, mut replicas) = (Vec::new(), Vec::new(), Vec::new());
        let (mut bytes, mut over_budget) = (Vec::new(), Vec::new());
        for function in self.table.view().iter() {
            let result = Arc::clone(&function.live.triggers.lock());
            for trigger in &result.triggers {
                let labels = labels_of(function, trigger);
                valid.push(gauge(&labels, trigger.value.is_some().into()));
                values.extend(trigger.value.map(|value| real(&labels, value)));
            }
            if !result.triggers.is_empty() {
                let labels = super::labels_of(function);
                bytes.push(real(&labels, result.sample_bytes as f64));
                over_budget.push(gauge(&labels, result.is_over_budget.into()));
            }
            replicas.extend(result.replicas.map(|replicas| gauge(&super::labels_of(function), replicas.into())));
        }
        vec![
            family("slimfaas_scaler_trigger_valid", "1: the trigger has a value.", MetricType::GAUGE, valid),
            family("slimfaas_scaler_trigger_value", "The result of the trigger's query.", MetricType::GAUGE, values),
            family(
                "slimfaas_scaler_trigger_desired_replicas",
                "Replicas that the function's triggers ask for, within the limits of their policies.",
                MetricType::GAUGE,
                replicas,
            ),
            family("slimfaas_scaler_trigger_sample_bytes", "Memory of the stored samples.", MetricType::GAUGE, bytes),
            family(
                "slimfaas_scaler_trigger_over_budget",
                "1: the function's triggers exceed their budget of memory or work.",
                MetricType::GAUGE,
                over_budget,
            ),
        ]
    }
}

fn labels_of<'a>(function: &'a Function, trigger: &'a TriggerStatus) -> [(&'static str, &'a str); 3] {
    let [name, namespace] = super::labels_of(function);
    [name, ("metric", &trigger.name), namespace]
}

fn real(labels: &[(&str, &str)], value: f64) -> Metric {
    let mut metric = labelled(labels);
    let mut gauge = prometheus::proto::Gauge::default();
    gauge.set_value(value);
    metric.set_gauge(gauge);
    metric
}
