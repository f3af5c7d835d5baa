//! Counts of events, by event and by the outcome of each delivery.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use slimfaas_model::stats::Durations;

/// The outcome of an event at one of its targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeliveryOutcome {
    /// The replica sent a complete response with a status of success.
    Delivered,
    /// The replica responded with another status, on the last attempt if that status is retried.
    Refused,
    /// The delivery timed out.
    TimedOut,
    /// The connection attempt failed.
    Unreachable,
    /// The connection was closed before the end of the response.
    Failed,
    /// The function had no replica, and is not woken by events.
    Asleep,
    /// The function was woken but did not become ready in time.
    NotWoken,
    /// The limit of waiting deliveries was reached.
    Overloaded,
    /// The function or the replica was removed meanwhile.
    Gone,
    /// The gateway shut down.
    Aborted,
}

impl DeliveryOutcome {
    /// All outcomes, in the order of their discriminants.
    pub const ALL: [Self; 10] = [
        Self::Delivered,
        Self::Refused,
        Self::TimedOut,
        Self::Unreachable,
        Self::Failed,
        Self::Asleep,
        Self::NotWoken,
        Self::Overloaded,
        Self::Gone,
        Self::Aborted,
    ];

    /// Returns the name that metric labels and delivery reports use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Delivered => "delivered",
            Self::Refused => "refused",
            Self::TimedOut => "timed-out",
            Self::Unreachable => "unreachable",
            Self::Failed => "failed",
            Self::Asleep => "asleep",
            Self::NotWoken => "not-woken",
            Self::Overloaded => "overloaded",
            Self::Gone => "gone",
            Self::Aborted => "cut",
        }
    }
}

/// Maximum number of event names with their own series, which bounds the cardinality. Only events with a subscriber are
/// counted, so publishers cannot create series.
pub(crate) const NAMES_MAX: usize = 256;

/// The label of all events beyond [`NAMES_MAX`].
pub(crate) const OTHERS: &str = "(others)";

/// One event's counts.
#[derive(Debug, Default)]
pub struct EventCounts {
    published: AtomicU64,
    outcomes: [AtomicU64; DeliveryOutcome::ALL.len()],
}

impl EventCounts {
    /// Counts one completed delivery.
    pub fn count(&self, outcome: DeliveryOutcome) {
        self.outcomes[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how often the event was published.
    pub fn published(&self) -> u64 {
        self.published.load(Ordering::Relaxed)
    }

    /// Returns the number of deliveries with each outcome, in the order of [`DeliveryOutcome::ALL`].
    pub fn outcomes(&self) -> impl Iterator<Item = (DeliveryOutcome, u64)> {
        DeliveryOutcome::ALL.into_iter().zip(self.outcomes.iter().map(|count| count.load(Ordering::Relaxed)))
    }
}

/// Statistics of all events.
#[derive(Debug, Default)]
pub struct EventStats {
    events: Mutex<BTreeMap<Arc<str>, Arc<EventCounts>>>,
    /// Durations from receiving the whole body to the end of a delivery, including waits and all attempts.
    pub deliveries: Durations,
    /// Delivery attempts after the first.
    pub retries: AtomicU64,
    /// Events whose deliveries have not ended.
    pub publishing: AtomicI64,
    /// Deliveries that have not ended.
    pub delivering: AtomicI64,
}

impl EventStats {
    /// Counts an event that has subscribers and a complete body; returns the counters for its deliveries.
    pub fn published(&self, name: &str) -> Arc<EventCounts> {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        let name = if events.contains_key(name) || events.len() < NAMES_MAX { name } else { OTHERS };
        let counts = Arc::clone(match events.get(name) {
            Some(counts) => counts,
            None => events.entry(name.into()).or_default(),
        });
        counts.published.fetch_add(1, Ordering::Relaxed);
        counts
    }

    pub(crate) fn each(&self) -> Vec<(Arc<str>, Arc<EventCounts>)> {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        events.iter().map(|(name, counts)| (Arc::clone(name), Arc::clone(counts))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limit_share_one_series() {
        let stats = EventStats::default();
        for number in 0..NAMES_MAX + 10 {
            stats.published(&format!("event-{number}")).count(DeliveryOutcome::Delivered);
        }
        stats.published("event-0");
        let each = stats.each();
        let of = |name: &str| each.iter().find(|(found, _)| &**found == name).map(|(_, counts)| counts.published());
        assert_eq!((each.len(), of("event-0"), of(OTHERS)), (NAMES_MAX + 1, Some(2), Some(10)));
    }

    #[test]
    fn outcomes_are_in_the_order_of_their_numbers() {
        for (number, outcome) in DeliveryOutcome::ALL.into_iter().enumerate() {
            assert_eq!(outcome as usize, number);
        }
    }
}
