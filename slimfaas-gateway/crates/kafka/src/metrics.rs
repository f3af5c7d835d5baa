//! The connector's metrics in the Prometheus text format. The three metrics of SlimFaas (.NET) keep
//! their names and labels.

use prometheus::{
    IntCounterVec, IntGaugeVec, Registry, TextEncoder, register_int_counter_vec_with_registry,
    register_int_gauge_vec_with_registry,
};

use crate::options::Binding;

const METRIC_PREFIX: &str = "slimfaaskafka";
const NAMES_ARE_VALID: &str = "names and labels are valid constants";

/// The metrics. Their labels are those of [`labels`], and most counters have one more.
pub(crate) struct ConnectorMetrics {
    pub(crate) pending: IntGaugeVec,
    pub(crate) paused: IntGaugeVec,
    pub(crate) last_activity: IntGaugeVec,
    pub(crate) stalled: IntGaugeVec,
    pub(crate) up: IntGaugeVec,
    pub(crate) records: IntCounterVec,
    pub(crate) truncated: IntCounterVec,
    pub(crate) waits: IntCounterVec,
    pub(crate) wakeups: IntCounterVec,
    registry: Registry,
}

impl Default for ConnectorMetrics {
    fn default() -> Self {
        let common_labels = None;
        let registry = Registry::new_custom(Some(METRIC_PREFIX.to_owned()), common_labels)
            .expect(NAMES_ARE_VALID);

        Self {
            pending: gauge(
                &registry,
                "pending_messages",
                "Records of the topic that the group has not committed.",
            ),
            paused: gauge(
                &registry,
                "paused_partitions",
                "Partitions that are paused until the gateway accepts more records.",
            ),
            last_activity: gauge(
                &registry,
                "last_activity_timestamp_seconds",
                "When the group last committed an offset.",
            ),
            stalled: gauge(
                &registry,
                "stalled_seconds",
                "Longest time for which a partition has had records pending without a commit.",
            ),
            up: gauge(
                &registry,
                "up",
                "Whether the last attempt to read the group's offsets succeeded.",
            ),
            truncated: counter(
                &registry,
                "truncated_records_total",
                &[],
                "Records that were sent without a key or header that was too large.",
            ),
            records: counter(
                &registry,
                "records_total",
                &["outcome"],
                "Records by outcome: delivered, set_aside or expired.",
            ),
            waits: counter(
                &registry,
                "waits_total",
                &["status"],
                "Responses after which a record was retried, by status.",
            ),
            wakeups: counter(
                &registry,
                "wakeups_total",
                &["reason"],
                "Wake requests, by reason.",
            ),
            registry,
        }
    }
}

fn gauge(registry: &Registry, name: &str, help: &str) -> IntGaugeVec {
    let labels = ["topic", "group", "function"];
    register_int_gauge_vec_with_registry!(name, help, &labels, registry).expect(NAMES_ARE_VALID)
}

fn counter(registry: &Registry, name: &str, extra_labels: &[&str], help: &str) -> IntCounterVec {
    let labels = [&["topic", "group", "function"], extra_labels].concat();
    register_int_counter_vec_with_registry!(name, help, &labels, registry).expect(NAMES_ARE_VALID)
}

impl ConnectorMetrics {
    pub(crate) fn text(&self) -> String {
        TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .expect("gathered families are not empty")
    }
}

/// Returns the label values of a binding's gauges.
pub(crate) fn labels(binding: &Binding) -> [&str; 3] {
    [&binding.topic, &binding.group, &binding.target]
}

/// Increments a binding's counter whose own label has `value`.
pub(crate) fn count(counter: &IntCounterVec, binding: &Binding, value: &str) {
    let [topic, group, function] = labels(binding);
    counter
        .with_label_values(&[topic, group, function, value])
        .inc();
}

#[cfg(test)]
mod tests {
    use slimfaas_kafka_record::RecordDefaults;

    use super::*;
    use crate::options::DeliveryMode;
    use crate::topics::Topics;

    #[test]
    fn series_have_the_labels_of_their_binding() {
        let binding = Binding {
            topic: "t".to_owned(),
            topics: Topics::Name("t".to_owned()),
            group: "a\"b".to_owned(),
            target: "f".to_owned(),
            delivery: DeliveryMode::Event,
            concurrency: 1,
            defaults: RecordDefaults {
                event_type: "x".to_owned(),
                content_type: None,
            },
            starts_at_end: false,
        };
        let metrics = ConnectorMetrics::default();

        metrics.pending.with_label_values(&labels(&binding)).set(7);
        count(&metrics.records, &binding, "delivered");
        count(&metrics.records, &binding, "delivered");

        let text = "\
            # HELP slimfaaskafka_pending_messages \
                Records of the topic that the group has not committed.\n\
            # TYPE slimfaaskafka_pending_messages gauge\n\
            slimfaaskafka_pending_messages{function=\"f\",group=\"a\\\"b\",topic=\"t\"} 7\n\
            # HELP slimfaaskafka_records_total \
                Records by outcome: delivered, set_aside or expired.\n\
            # TYPE slimfaaskafka_records_total counter\n\
            slimfaaskafka_records_total\
                {function=\"f\",group=\"a\\\"b\",outcome=\"delivered\",topic=\"t\"} 2\n";
        assert_eq!(metrics.text(), text);
    }
}
