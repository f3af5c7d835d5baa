//! Limits concurrent event deliveries per replica, so that a replica that hangs delays only its own
//! deliveries, and notices that it hangs.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// Maximum concurrent event deliveries from this gateway to one replica.
pub const CONCURRENCY_MAX: usize = 16;

/// Maximum events that one subscriber may be behind on this gateway; publishers of further ones
/// get 429. This bounds the deliveries that wait for a replica.
pub const BACKLOG_MAX: usize = CONCURRENCY_MAX + 256;

/// A semaphore with a FIFO queue for the event deliveries to one replica.
#[derive(Debug)]
pub struct DeliveryLimiter {
    permits: Semaphore,
    /// Signals that a slot of the replica was released.
    freed: Notify,
    /// Tasks that wait for `freed`; mostly none.
    awaiting: AtomicU32,
    /// Unfinished deliveries of the events that cannot skip this replica.
    backlog: AtomicU32,
    /// Changes with each response to an event.
    response_mark: AtomicU64,
    /// The latest `response_mark` at which an attempt began that has timed out.
    timeout_mark: AtomicU64,
}

impl Default for DeliveryLimiter {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENCY_MAX),
            freed: Notify::new(),
            awaiting: AtomicU32::new(0),
            backlog: AtomicU32::new(0),
            response_mark: AtomicU64::new(1),
            timeout_mark: AtomicU64::new(0),
        }
    }
}

impl DeliveryLimiter {
    /// Acquires a delivery permit, in FIFO order.
    pub async fn acquire(&self) -> SemaphorePermit<'_> {
        let permit = self.permits.acquire().await;
        permit.expect("the semaphore is never closed")
    }

    /// Counts the delivery of an event that cannot skip this replica, including its retries.
    pub fn enter_backlog(&self) -> WaitGuard<'_> {
        WaitGuard::add(&self.backlog)
    }

    /// Returns the value that [`Self::record_timeout`] needs for an attempt that begins now.
    pub fn response_mark(&self) -> u64 {
        self.response_mark.load(Ordering::Relaxed)
    }

    /// Records that the replica has answered an event, with any status.
    pub fn record_response(&self) {
        self.response_mark.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the timeout of an attempt that began at this [`Self::response_mark`].
    pub fn record_timeout(&self, mark: u64) {
        self.timeout_mark.fetch_max(mark, Ordering::Relaxed);
    }

    /// Returns whether the replica has answered no event since the start of an attempt that has
    /// timed out. One that is slow, or hangs only for some events, still answers.
    ///
    /// A replica without a backlog never hangs, since no later attempt would show its recovery.
    pub fn is_hanging(&self) -> bool {
        let is_silent = self.timeout_mark.load(Ordering::Relaxed) == self.response_mark();
        is_silent && self.backlog.load(Ordering::Relaxed) > 0
    }

    /// Notifies waiting deliveries that a slot of the replica was released.
    pub fn slot_freed(&self) {
        if self.awaiting.load(Ordering::SeqCst) > 0 {
            self.freed.notify_waiters();
        }
    }

    pub(crate) fn is_slot_awaited(&self) -> bool {
        self.awaiting.load(Ordering::SeqCst) > 0
    }

    /// Registers interest in a slot of this replica. Enable the future, try to acquire a slot, then
    /// await the future.
    pub fn subscribe_to_release(&self) -> (Notified<'_>, WaitGuard<'_>) {
        (self.freed.notified(), WaitGuard::add(&self.awaiting))
    }
}

/// A guard that counts one waiting task until it is dropped.
pub struct WaitGuard<'a>(&'a AtomicU32);

impl<'a> WaitGuard<'a> {
    fn add(count: &'a AtomicU32) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn limits_running_deliveries() {
        let deliveries = DeliveryLimiter::default();
        let mut held = Vec::new();
        for _ in 0..CONCURRENCY_MAX {
            held.push(deliveries.acquire().await);
        }

        let mut first = Box::pin(deliveries.acquire());
        let mut second = Box::pin(deliveries.acquire());
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());

        // A released permit goes to the first waiter only.
        held.pop();
        let _permit = first.await;
        assert!(second.as_mut().now_or_never().is_none());
    }

    #[test]
    fn a_replica_hangs_only_while_it_has_been_silent_for_a_whole_timeout() {
        let deliveries = DeliveryLimiter::default();
        let _unfinished = deliveries.enter_backlog();
        assert!(!deliveries.is_hanging());

        let before_response = deliveries.response_mark();
        deliveries.record_response();
        deliveries.record_timeout(before_response);
        assert!(!deliveries.is_hanging());

        deliveries.record_timeout(deliveries.response_mark());
        deliveries.record_timeout(before_response);
        assert!(deliveries.is_hanging());

        deliveries.record_response();
        assert!(!deliveries.is_hanging());
    }

    #[test]
    fn a_replica_stops_hanging_when_no_delivery_is_left_to_show_its_recovery() {
        let deliveries = DeliveryLimiter::default();
        let unfinished = deliveries.enter_backlog();
        deliveries.record_timeout(deliveries.response_mark());
        assert!(deliveries.is_hanging());

        drop(unfinished);
        assert!(!deliveries.is_hanging());
    }

    #[tokio::test]
    async fn notifies_when_a_slot_is_released() {
        let deliveries = DeliveryLimiter::default();
        deliveries.slot_freed();

        let (freed, _count) = deliveries.subscribe_to_release();
        let mut freed = std::pin::pin!(freed);
        freed.as_mut().enable();
        assert!(freed.as_mut().now_or_never().is_none());

        deliveries.slot_freed();
        freed.await;
    }
}
