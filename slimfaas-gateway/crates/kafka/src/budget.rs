//! The retry budget of a binding, and the line of records that wait for it.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::queue::retry_budget::RetryBudget;
use slimfaas_platform::clock::{self, Tick};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::retries::RETRIES;

/// The retry budget that the records of one binding share.
#[derive(Default)]
pub(crate) struct BindingBudget {
    budget: Mutex<RetryBudget>,
    /// Records that have failed, and are still being delivered.
    failing_records: AtomicU64,
    successes: AtomicU64,
    /// Lock that serves postponed retries in their order, so that probes try each record in turn.
    line: tokio::sync::Mutex<()>,
    tokens_earned: Notify,
}

/// Counts a record as failing until it is dropped.
pub(crate) struct FailingRecord<'a>(&'a BindingBudget);

impl Drop for FailingRecord<'_> {
    fn drop(&mut self) {
        let was_last = self.0.failing_records.fetch_sub(1, Ordering::Relaxed) == 1;
        if was_last {
            self.0.budget.lock().record_pause();
        }
    }
}

impl BindingBudget {
    pub(crate) fn record_failure(&self, now: Tick) -> FailingRecord<'_> {
        self.budget.lock().record_failure(now.0, RETRIES.into());
        self.failing_records.fetch_add(1, Ordering::Relaxed);
        FailingRecord(self)
    }

    pub(crate) fn record_success(&self) {
        self.successes.fetch_add(1, Ordering::Relaxed);
        self.budget.lock().record_success();
        self.tokens_earned.notify_waiters();
    }

    /// Returns the number of records that have been delivered.
    pub(crate) fn successes(&self) -> u64 {
        self.successes.load(Ordering::Relaxed)
    }

    /// Waits until a retry may run, at most until `free_from`. Returns whether the budget has
    /// postponed and then released it.
    pub(crate) async fn acquire(&self, free_from: Tick) -> bool {
        let patience = Tick::of(clock::now()).until(free_from);
        let is_line_empty = self.line.try_lock().is_ok();
        if patience.is_zero() || (is_line_empty && self.budget.lock().take_token()) {
            return false;
        }
        timeout(patience, self.wait_in_line()).await.is_ok()
    }

    async fn wait_in_line(&self) {
        let _first_in_line = self.line.lock().await;

        loop {
            let tokens_earned = pin!(self.tokens_earned.notified());
            let now = Tick::of(clock::now());
            if self.budget.lock().release(now.0) {
                return;
            }
            let next_probe = Tick(self.budget.lock().next_probe_ms());
            let _ = timeout(now.until(next_probe), tokens_earned).await;
        }
    }
}
