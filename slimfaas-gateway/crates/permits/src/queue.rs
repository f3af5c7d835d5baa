//! The order in which waiting requests get permits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A FIFO queue of requests that wait for a slot. Only the head may try to acquire one.
#[derive(Debug, Default)]
pub struct SlotQueue {
    waiters: Mutex<VecDeque<Arc<Notify>>>,
    /// Number of waiters, so that the lock is not taken while the queue is empty.
    len: AtomicU32,
}

impl SlotQueue {
    /// Returns whether no request is waiting, without locking.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len.load(Ordering::SeqCst) == 0
    }

    /// Appends a waiter, which leaves the queue when dropped.
    pub fn join(&self) -> Waiter<'_> {
        let notify = Arc::new(Notify::new());
        let mut waiters = self.waiters.lock();
        waiters.push_back(Arc::clone(&notify));
        self.publish_len(waiters.len());

        if waiters.len() == 1 {
            // A slot may have been released before this waiter was in the queue.
            notify.notify_one();
        }
        Waiter {
            queue: self,
            notify,
        }
    }

    /// Notifies the first waiter that a slot may be available.
    pub fn notify_head(&self) {
        if self.is_empty() {
            return;
        }
        let waiters = self.waiters.lock();
        if let Some(head) = waiters.front() {
            head.notify_one();
        }
    }

    fn publish_len(&self, len: usize) {
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        self.len.store(len, Ordering::SeqCst);
    }
}

/// An entry in a [`SlotQueue`], removed on drop.
pub struct Waiter<'a> {
    queue: &'a SlotQueue,
    notify: Arc<Notify>,
}

impl Waiter<'_> {
    /// Resolves when this waiter is the head and should try to acquire a slot.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiters = self.queue.waiters.lock();
        waiters.retain(|waiter| !Arc::ptr_eq(waiter, &self.notify));
        self.queue.publish_len(waiters.len());

        // Whether this waiter took a slot or gave up, there may be another slot for the next one.
        if let Some(head) = waiters.front() {
            head.notify_one();
        }
    }
}
