//! Metrics of events, by event and by the outcome of each delivery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use slimfaas_api::events::DeliveryOutcome;
use slimfaas_platform::metrics::{Counter, Histogram, Instruments, KeyValue};

/// Maximum number of event names with their own series, which bounds the cardinality. Only events
/// with a subscriber are counted, so publishers cannot create series.
const NAMES_MAX: usize = 256;

/// The label of all events beyond [`NAMES_MAX`].
const OTHERS: &str = "(others)";

/// The labels `event` and `namespace`. The namespace is that of the subscribers.
pub(super) type EventLabels = [KeyValue; 2];

/// The instruments of all events.
pub(super) struct EventStats {
    names: Mutex<BTreeSet<Arc<str>>>,
    published: Counter<u64>,
    outcomes: Counter<u64>,
    /// Seconds from receiving the whole body to the end of a delivery.
    pub(super) delivery_durations: Histogram<f64>,
    pub(super) retries: Counter<u64>,
    pub(super) subscribers_gone: Counter<u64>,
    pub(super) delivering: AtomicI64,
}

impl EventStats {
    /// Creates the instruments, and exports the gauge of deliveries in progress.
    pub(super) fn register(instruments: &Instruments) -> Arc<Self> {
        let per_workload = instruments.per_workload();
        let stats = Arc::new(Self {
            names: Mutex::default(),
            published: per_workload.labelled_counter(
                "slimfaas_events_published_total",
                "Events that had subscribers.",
                [],
            ),
            outcomes: per_workload.labelled_counter(
                "slimfaas_event_deliveries_total",
                "Deliveries of events that have ended, one for each replica, by outcome.",
                [],
            ),
            delivery_durations: instruments.histogram(
                "slimfaas_event_delivery_duration_seconds",
                "Time from receiving an event's body to the end of a delivery, including waits \
                 and all attempts.",
            ),
            retries: instruments.counter(
                "slimfaas_event_retries_total",
                "Retries of event deliveries.",
            ),
            subscribers_gone: instruments.counter(
                "slimfaas_event_subscribers_gone_total",
                "Broadcast events that a function missed because all its replicas had left.",
            ),
            delivering: AtomicI64::new(0),
        });

        instruments.observe(Arc::clone(&stats)).value(
            "slimfaas_event_deliveries_in_progress",
            "Deliveries of events that have not ended.",
            |stats| stats.delivering.load(Ordering::Relaxed),
        );
        stats
    }

    /// Returns the labels of an event that has subscribers in `namespace`.
    pub(super) fn labels(&self, name: &Arc<str>, namespace: &Arc<str>) -> EventLabels {
        let mut names = self.names.lock();
        if names.len() < NAMES_MAX && !names.contains(name) {
            names.insert(Arc::clone(name));
        }
        let has_series = names.contains(name);
        drop(names);

        let event = if has_series {
            KeyValue::new("event", Arc::clone(name))
        } else {
            KeyValue::new("event", OTHERS)
        };
        [event, KeyValue::new("namespace", Arc::clone(namespace))]
    }

    /// Counts an accepted event with these labels.
    pub(super) fn published(&self, labels: &EventLabels) {
        self.published.add(1, labels);
    }

    /// Counts a completed delivery of the event with these labels.
    pub(super) fn delivered(&self, labels: &EventLabels, outcome: DeliveryOutcome) {
        let [event, namespace] = labels.clone();
        let outcome = KeyValue::new("outcome", <&str>::from(outcome));
        self.outcomes.add(1, &[event, namespace, outcome]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(stats: &EventStats, number: usize) -> String {
        let name = format!("event-{number}").into();
        let [event, _namespace] = stats.labels(&name, &Arc::from("shop"));
        event.value.to_string()
    }

    #[test]
    fn names_beyond_the_limit_share_one_series() {
        let stats = EventStats::register(&Instruments::default());

        let labels: BTreeSet<String> = (0..NAMES_MAX + 10)
            .map(|number| label(&stats, number))
            .collect();

        assert_eq!(labels.len(), NAMES_MAX + 1);
        assert_eq!(label(&stats, 0), "event-0");
        assert_eq!(label(&stats, NAMES_MAX), OTHERS);
    }
}
