//! Limits deliveries of events to one replica: some at once, some waiting in order of arrival, and no more. A replica
//! that hangs delays only its own deliveries.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// Parallel deliveries of events from this gateway to one replica.
pub const AT_ONCE: usize = 16;

/// Deliveries that wait for one replica; further ones are rejected.
pub const WAITING_MAX: u32 = 256;

#[derive(Debug)]
pub struct Turns {
    permits: Semaphore,
    waiting: AtomicU32,
    /// A slot of the replica was released.
    freed: Notify,
    /// Tasks that wait for `freed`; mostly none.
    awaiting: AtomicU32,
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(AT_ONCE),
            waiting: AtomicU32::new(0),
            freed: Notify::new(),
            awaiting: AtomicU32::new(0),
        }
    }
}

/// [`WAITING_MAX`] deliveries wait already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overrun;

impl Turns {
    /// Waits for a turn, first come, first served.
    pub async fn take(&self) -> Result<SemaphorePermit<'_>, Overrun> {
        if let Ok(permit) = self.permits.try_acquire() {
            return Ok(permit);
        }
        let _place = Count::enter(&self.waiting, WAITING_MAX)?;
        // The semaphore is never closed.
        self.permits.acquire().await.map_err(|_closed| Overrun)
    }

    /// A slot of the replica was released.
    pub fn slot_freed(&self) {
        if self.awaiting.load(Ordering::SeqCst) > 0 {
            self.freed.notify_waiters();
        }
    }

    pub(crate) fn is_slot_awaited(&self) -> bool {
        self.awaiting.load(Ordering::SeqCst) > 0
    }

    /// For waiting for a slot of this replica: enable the future, try to take a slot, then wait.
    pub fn await_slot(&self) -> (Notified<'_>, Count<'_>) {
        (self.freed.notified(), Count::add(&self.awaiting))
    }
}

/// Counts until dropped.
pub struct Count<'a>(&'a AtomicU32);

impl<'a> Count<'a> {
    fn add(count: &'a AtomicU32) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }

    fn enter(count: &'a AtomicU32, limit: u32) -> Result<Self, Overrun> {
        let below = |current| (current < limit).then_some(current + 1);
        count.fetch_update(Ordering::SeqCst, Ordering::SeqCst, below).map_err(|_full| Overrun)?;
        Ok(Self(count))
    }
}

impl Drop for Count<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn limits_running_and_waiting_deliveries() {
        let turns = Turns::default();
        let mut held = Vec::new();
        for _ in 0..AT_ONCE {
            held.push(turns.take().await.expect("free"));
        }
        let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| Box::pin(turns.take())).collect();
        for place in &mut waiting {
            assert!(tokio::time::timeout(Duration::ZERO, place.as_mut()).await.is_err());
        }
        assert_eq!(turns.take().await.err(), Some(Overrun));
        held.pop();
        // In order of arrival.
        let first = waiting.remove(0).await.expect("its turn");
        assert!(tokio::time::timeout(Duration::ZERO, waiting[0].as_mut()).await.is_err());
        let _last = Box::pin(turns.take());
        drop((first, held, waiting));
        assert_eq!(turns.waiting.load(Ordering::SeqCst), 0);
        assert!(turns.take().await.is_ok());
    }

    #[tokio::test]
    async fn notifies_when_a_slot_is_released() {
        let turns = Turns::default();
        turns.slot_freed();
        let (freed, _count) = turns.await_slot();
        let mut freed = std::pin::pin!(freed);
        freed.as_mut().enable();
        assert!(tokio::time::timeout(Duration::ZERO, freed.as_mut()).await.is_err());
        turns.slot_freed();
        freed.await;
    }
}
