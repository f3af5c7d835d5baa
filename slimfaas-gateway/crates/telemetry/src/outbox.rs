//! A bounded buffer that passes items from any thread to the exporter.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Number of items in a full batch.
pub(crate) const BATCH: usize = 512;

/// Maximum time that a batch waits for further items.
const LINGER: Duration = Duration::from_secs(1);

/// A bounded list that costs its writers a lock and no system call, except twice for each batch.
pub(crate) struct Outbox<T> {
    items: Mutex<Vec<T>>,
    items_max: usize,
    /// Signals the first item of a batch.
    begun: Notify,
    /// Signals a full batch.
    filled: Notify,
}

impl<T> Outbox<T> {
    pub(crate) const fn new(items_max: usize) -> Self {
        Self { items: Mutex::new(Vec::new()), items_max, begun: Notify::const_new(), filled: Notify::const_new() }
    }

    /// Appends an item, or returns it if the buffer is full.
    pub(crate) fn push(&self, item: T) -> Result<(), T> {
        let length = {
            let mut items = self.items.lock();
            if items.len() >= self.items_max {
                return Err(item);
            }
            items.push(item);
            items.len()
        };
        match length {
            1 => self.begun.notify_one(),
            BATCH => self.filled.notify_one(),
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn take(&self) -> Vec<T> {
        // With room for the next batch, so that writers seldom grow it under the lock.
        std::mem::replace(&mut *self.items.lock(), Vec::with_capacity(BATCH))
    }

    /// Resolves with at least one item: when there is a batch, or a moment after the first one.
    pub(crate) async fn collect(&self) -> Vec<T> {
        loop {
            let length = self.items.lock().len();
            if length == 0 {
                self.begun.notified().await;
            } else {
                if length < BATCH {
                    let _is_full = timeout(LINGER, self.filled.notified()).await.is_ok();
                }
                return self.take();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_runtime::clock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn collects_whole_batches_at_once_and_others_after_a_moment() {
        let outbox = Outbox::new(BATCH + 1);
        assert!(timeout(LINGER * 9, outbox.collect()).await.is_err());
        assert_eq!(outbox.push(0), Ok(()));
        let began = clock::now();
        assert_eq!(outbox.collect().await, [0]);
        assert_eq!(began.elapsed(), LINGER);
        let all: Vec<usize> = (0..=BATCH).collect();
        all.iter().for_each(|item| assert_eq!(outbox.push(*item), Ok(())));
        assert_eq!(outbox.push(7), Err(7));
        assert_eq!(outbox.collect().await, all);
        assert_eq!(began.elapsed(), LINGER);
        assert!(outbox.take().is_empty());
    }
}
