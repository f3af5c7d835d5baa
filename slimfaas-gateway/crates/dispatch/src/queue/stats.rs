//! Metrics of the asynchronous calls that this gateway stores and delivers.

use slimfaas_model::stats::STATUS_CLASSES;
use slimfaas_platform::metrics::{Counter, Histogram, Instruments, KeyValue};

/// The instruments of queued requests; durations are in seconds.
pub struct AsyncStats {
    pub(super) store_duration: Histogram<f64>,
    pub(super) wait_duration: Histogram<f64>,
    pub(super) attempt_duration: Histogram<f64>,
    attempts: Counter<u64>,
    scheduled: Counter<u64>,
}

impl AsyncStats {
    /// Declares the metrics.
    pub fn new(instruments: &Instruments) -> Self {
        Self {
            store_duration: instruments.histogram(
                "slimfaas_async_store_duration_seconds",
                "Time from the end of a request's body until it was on the disks of a majority.",
            ),
            wait_duration: instruments.histogram(
                "slimfaas_async_wait_duration_seconds",
                "Time from enqueuing a request to the start of its first attempt, if this gateway \
                 makes it.",
            ),
            attempt_duration: instruments.histogram(
                "slimfaas_async_attempt_duration_seconds",
                "Duration of this gateway's delivery attempts.",
            ),
            attempts: instruments.labelled_counter(
                "slimfaas_async_attempts_total",
                "Delivery attempts of this gateway, by outcome; `unsent` ones pass to a peer and \
                 use up no attempt.",
                STATUS_CLASSES
                    .into_iter()
                    .chain(["timeout", "failed", "denied", "unsent"])
                    .map(outcome),
            ),
            scheduled: instruments.labelled_counter(
                "slimfaas_async_scheduled_total",
                "Instants of functions' schedules while this gateway was the leader, by outcome.",
                ["stored", "skipped", "refused"].map(outcome),
            ),
        }
    }

    /// Counts an instant of a schedule as `stored`, `skipped` or `refused`.
    pub(super) fn count_scheduled(&self, name: &'static str) {
        self.scheduled.add(1, &[outcome(name)]);
    }

    /// Counts an attempt by the class of its status, or as `timeout`, `failed`, `denied` or `unsent`.
    pub(super) fn count_attempt(&self, name: &'static str) {
        self.attempts.add(1, &[outcome(name)]);
    }
}

fn outcome(name: &'static str) -> KeyValue {
    KeyValue::new("outcome", name)
}
