//! Limits concurrent event deliveries per replica, so that a replica that hangs delays only its own
//! deliveries.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// Maximum concurrent event deliveries from this gateway to one replica.
pub const CONCURRENCY_MAX: usize = 16;

/// Maximum deliveries that wait for one replica; further ones are rejected.
pub const WAITING_MAX: u32 = 256;

/// A semaphore with a bounded FIFO queue for the event deliveries to one replica.
#[derive(Debug)]
pub struct DeliveryLimiter {
    permits: Semaphore,
    waiting: AtomicU32,
    /// Signals that a slot of the replica was released.
    freed: Notify,
    /// Tasks that wait for `freed`; mostly none.
    awaiting: AtomicU32,
}

impl Default for DeliveryLimiter {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENCY_MAX),
            waiting: AtomicU32::new(0),
            freed: Notify::new(),
            awaiting: AtomicU32::new(0),
        }
    }
}

/// [`WAITING_MAX`] deliveries wait already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryQueueFull;

impl DeliveryLimiter {
    /// Acquires a delivery permit, in FIFO order.
    ///
    /// # Errors
    ///
    /// Fails if [`WAITING_MAX`] deliveries are already waiting.
    pub async fn acquire(&self) -> Result<SemaphorePermit<'_>, DeliveryQueueFull> {
        if let Ok(permit) = self.permits.try_acquire() {
            return Ok(permit);
        }
        let _waiting = self.begin_wait()?;
        // The semaphore is never closed.
        self.permits
            .acquire()
            .await
            .map_err(|_closed| DeliveryQueueFull)
    }

    /// Counts a delivery as waiting for the replica, until the guard is dropped.
    ///
    /// # Errors
    ///
    /// Fails if [`WAITING_MAX`] deliveries are already waiting.
    pub fn begin_wait(&self) -> Result<WaitGuard<'_>, DeliveryQueueFull> {
        WaitGuard::enter(&self.waiting, WAITING_MAX)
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

    fn enter(count: &'a AtomicU32, limit: u32) -> Result<Self, DeliveryQueueFull> {
        count
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |current| {
                (current < limit).then_some(current + 1)
            })
            .map_err(|_full| DeliveryQueueFull)?;
        Ok(Self(count))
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
    async fn limits_running_and_waiting_deliveries() {
        let deliveries = DeliveryLimiter::default();
        let mut held = Vec::new();
        for _ in 0..CONCURRENCY_MAX {
            held.push(deliveries.acquire().await.expect("free"));
        }

        let mut waiting: Vec<_> = (0..WAITING_MAX)
            .map(|_| Box::pin(deliveries.acquire()))
            .collect();
        for waiter in &mut waiting {
            assert!(waiter.now_or_never().is_none());
        }
        assert_eq!(deliveries.acquire().await.err(), Some(DeliveryQueueFull));

        // A released permit goes to the first waiter only.
        held.pop();
        let first = waiting.remove(0).await.expect("a permit was released");
        assert!(waiting[0].as_mut().now_or_never().is_none());

        let _last = Box::pin(deliveries.acquire());
        drop((first, held, waiting));
        assert_eq!(deliveries.waiting.load(Ordering::SeqCst), 0);
        assert!(deliveries.acquire().await.is_ok());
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
