//! Latency and attempt metrics of queued requests.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::{Gauge, Metric, MetricFamily};
use slimfaas_model::stats::AsyncStats;

use super::{StoreMetricsSource, by_class, counter, counters, gauge, gauges, histogram, histograms, labelled, read};

pub(super) struct AsyncCollector {
    pub(super) name: Desc,
    pub(super) stats: Arc<AsyncStats>,
    pub(super) stored: Arc<dyn StoreMetricsSource>,
}

impl Collector for AsyncCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let stats = &self.stats;
        let without_status = [("timeout", &stats.timed_out), ("failed", &stats.failed), ("unsent", &stats.unsent)];
        let without_status = without_status.into_iter().map(|(outcome, count)| (outcome, read(count)));
        let attempts = by_class(&stats.statuses).chain(without_status.filter(|(_, count)| *count > 0));
        let attempts = attempts.map(|(outcome, count)| counter(&[("outcome", outcome)], count));
        let oldest = self.stored.oldest_ready().into_iter().map(|(function, age)| {
            let labels = [("function", &*function.name), ("namespace", &*function.namespace)];
            let mut metric = labelled(&labels);
            let mut value = Gauge::default();
            value.set_value(age.as_secs_f64());
            metric.set_gauge(value);
            metric
        });
        let lags = self.stored.lags().into_iter();
        let lags = lags.map(|(node, entries)| gauge(&[("node", &node)], i64::try_from(entries).unwrap_or(i64::MAX)));
        let one = |durations| -> Vec<Metric> { vec![histogram(&[], durations)] };
        vec![
            histograms(
                "slimfaas_async_store_duration_seconds",
                "Time from the end of a request's body until it was on the disks of a majority.",
                one(&stats.stored),
            ),
            histograms(
                "slimfaas_async_wait_duration_seconds",
                "Time from enqueuing a request to the start of its first attempt, if this gateway makes it.",
                one(&stats.waited),
            ),
            histograms(
                "slimfaas_async_attempt_duration_seconds",
                "Duration of this gateway's delivery attempts.",
                one(&stats.attempts),
            ),
            counters(
                "slimfaas_async_attempts_total",
                "Delivery attempts of this gateway, by outcome; `unsent` ones pass to a peer and use up no attempt.",
                attempts.collect(),
            ),
            gauges(
                "slimfaas_function_queue_oldest_ready_seconds",
                "Age of the queued request that has waited longest for a slot of its function.",
                oldest.collect(),
            ),
            gauges(
                "slimfaas_store_lag_entries",
                "Log entries that a peer does not have yet, as seen by the leader.",
                lags.collect(),
            ),
        ]
    }
}
