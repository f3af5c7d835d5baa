//! Limits concurrent event deliveries per replica, so that a replica that hangs delays only its own
//! deliveries.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// Maximum concurrent event deliveries from this gateway to one replica.
pub const CONCURRENCY_MAX: usize = 16;

/// Maximum events that one replica may be behind on this gateway. This bounds the deliveries that
/// wait for it.
pub const BACKLOG_MAX: usize = CONCURRENCY_MAX + 256;

/// A semaphore with a FIFO queue for the event deliveries to one replica.
#[derive(Debug)]
pub struct DeliveryLimiter {
    permits: Semaphore,
    /// Signals that a slot of the replica was released.
    freed: Notify,
    /// Tasks that wait for `freed`; mostly none.
    awaiting: AtomicU32,
}

impl Default for DeliveryLimiter {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENCY_MAX),
            freed: Notify::new(),
            awaiting: AtomicU32::new(0),
        }
    }
}

impl DeliveryLimiter {
    /// Acquires a delivery permit, in FIFO order.
    pub async fn acquire(&self) -> SemaphorePermit<'_> {
        let permit = self.permits.acquire().await;
        permit.expect("the semaphore is never closed")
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
