//! The connector's metrics in the Prometheus text format. The three metrics of SlimFaas (.NET) keep their names and
//! labels.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use parking_lot::Mutex;

use crate::options::Binding;

const METRICS: &[(&str, &str, &str)] = &[
    ("slimfaaskafka_pending_messages", "gauge", "Records of the topic that the group has not committed."),
    ("slimfaaskafka_records_total", "counter", "Records by outcome: delivered, set_aside or skipped."),
    ("slimfaaskafka_waits_total", "counter", "Responses after which a record was retried, by status."),
    ("slimfaaskafka_paused_partitions", "gauge", "Partitions that are paused until the gateway accepts more records."),
    ("slimfaaskafka_wakeups_total", "counter", "Wake requests, by reason."),
    ("slimfaaskafka_last_activity_timestamp_seconds", "gauge", "When the group last committed an offset."),
];

/// Names of the metrics above.
pub(crate) const PENDING: &str = METRICS[0].0;
pub(crate) const RECORDS: &str = METRICS[1].0;
pub(crate) const WAITS: &str = METRICS[2].0;
pub(crate) const PAUSED: &str = METRICS[3].0;
pub(crate) const WAKEUPS: &str = METRICS[4].0;
pub(crate) const LAST_ACTIVITY: &str = METRICS[5].0;

/// All series: by metric, then by labels.
#[derive(Default)]
pub(crate) struct ConnectorMetrics {
    series: Mutex<BTreeMap<&'static str, BTreeMap<String, i64>>>,
}

impl ConnectorMetrics {
    pub(crate) fn set(&self, metric: &'static str, binding: &Binding, value: i64) {
        self.series.lock().entry(metric).or_default().insert(labels(binding, None), value);
    }

    /// Increments a counter. `label` is the name and value of an additional label.
    pub(crate) fn count(&self, metric: &'static str, binding: &Binding, label: (&str, &str)) {
        *self.series.lock().entry(metric).or_default().entry(labels(binding, Some(label))).or_default() += 1;
    }

    /// Removes a series whose value is unknown, since zero would be misleading.
    pub(crate) fn remove(&self, metric: &'static str, binding: &Binding) {
        self.series.lock().entry(metric).or_default().remove(&labels(binding, None));
    }

    pub(crate) fn text(&self) -> String {
        let series = self.series.lock();
        let mut out = String::new();
        for (name, kind, help) in METRICS {
            let Some(series) = series.get(name).filter(|series| !series.is_empty()) else { continue };
            write!(out, "# HELP {name} {help}\n# TYPE {name} {kind}\n").expect("writing to a String succeeds");
            for (labels, value) in series {
                writeln!(out, "{name}{{{labels}}} {value}").expect("writing to a String succeeds");
            }
        }
        out
    }
}

fn labels(binding: &Binding, more: Option<(&str, &str)>) -> String {
    let Binding { topic, group, target, .. } = binding;
    let labels = [("topic", &**topic), ("group", group), ("function", target)].into_iter().chain(more);
    let labels: Vec<String> = labels.map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    labels.join(",")
}

fn escaped(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::DeliveryMode;

    #[test]
    fn series_have_the_labels_of_their_binding() {
        let binding = Binding {
            topic: "t".to_owned(),
            group: "a\"b".to_owned(),
            target: "f".to_owned(),
            delivery: DeliveryMode::Event,
            concurrency: 1,
            event_type: "x".to_owned(),
            starts_at_end: false,
        };
        let metrics = ConnectorMetrics::default();
        metrics.set(PENDING, &binding, 7);
        metrics.count(RECORDS, &binding, ("outcome", "delivered"));
        metrics.count(RECORDS, &binding, ("outcome", "delivered"));
        metrics.set(PAUSED, &binding, 1);
        metrics.remove(PAUSED, &binding);
        let text = "# HELP slimfaaskafka_pending_messages Records of the topic that the group has not committed.\n\
            # TYPE slimfaaskafka_pending_messages gauge\n\
            slimfaaskafka_pending_messages{topic=\"t\",group=\"a\\\"b\",function=\"f\"} 7\n\
            # HELP slimfaaskafka_records_total Records by outcome: delivered, set_aside or skipped.\n\
            # TYPE slimfaaskafka_records_total counter\n\
            slimfaaskafka_records_total{topic=\"t\",group=\"a\\\"b\",function=\"f\",outcome=\"delivered\"} 2\n";
        assert_eq!(metrics.text(), text);
    }
}
