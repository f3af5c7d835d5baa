//! The retry budget of a binding, and the line of records that wait for it.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::queue::retry_budget::{RetryBudget, RetryGrant};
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
        // Tokens are saved for all retries of the failing records. Once these have filled the
        // window of their partition, few successes can follow.
        let retries = u64::from(RETRIES);
        let waiting = retries * self.failing_records.load(Ordering::Relaxed);

        self.budget.lock().record_success(retries, waiting);
        self.tokens_earned.notify_waiters();
    }

    /// Waits for a token or a probe, at most until `free_from`. Returns `None` if the retry is free.
    pub(crate) async fn acquire(&self, free_from: Tick) -> Option<RetryGrant> {
        let patience = Tick::of(clock::now()).until(free_from);
        if patience.is_zero() {
            return None;
        }
        timeout(patience, self.wait_in_line()).await.ok()
    }

    async fn wait_in_line(&self) -> RetryGrant {
        let _first_in_line = self.line.lock().await;

        loop {
            let tokens_earned = pin!(self.tokens_earned.notified());
            let now = Tick::of(clock::now());
            let grant = self.budget.lock().request(now.0);
            let RetryGrant::Postponed { until_ms } = grant else {
                return grant;
            };
            let _ = timeout(now.until(Tick(until_ms)), tokens_earned).await;
        }
    }
}
