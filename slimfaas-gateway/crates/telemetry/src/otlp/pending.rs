//! Encoded messages that wait for the collector.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::export_stats::{DropReason, ExportStats, Signal};

/// One message to the collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OtlpMessage {
    pub(super) body: Bytes,
    /// Spans, data points or log records.
    pub(super) items: u64,
}

/// The messages of one signal, oldest first. Beyond the limit, the oldest are dropped.
pub(super) struct ExportQueue {
    pub(super) signal: Signal,
    bytes_max: usize,
    stats: Arc<ExportStats>,
    state: Mutex<PendingState>,
    changed: Notify,
}

#[derive(Default)]
struct PendingState {
    batches: VecDeque<OtlpMessage>,
    bytes: usize,
    is_closed: bool,
}

impl ExportQueue {
    pub(super) fn new(signal: Signal, bytes_max: usize, stats: &Arc<ExportStats>) -> Self {
        Self { signal, bytes_max, stats: Arc::clone(stats), state: Mutex::default(), changed: Notify::new() }
    }

    pub(super) fn push(&self, batch: OtlpMessage) {
        let mut state = self.state.lock();
        state.bytes += batch.body.len();
        state.batches.push_back(batch);
        while state.bytes > self.bytes_max
            && let Some(oldest) = state.batches.pop_front()
        {
            state.bytes -= oldest.body.len();
            self.stats.count_dropped(self.signal, DropReason::Unreachable, oldest.items);
        }
        self.changed.notify_one();
    }

    /// Requeues a batch that could not be sent, as the oldest.
    pub(super) fn put_back(&self, batch: OtlpMessage) {
        let mut state = self.state.lock();
        if state.bytes + batch.body.len() > self.bytes_max {
            self.stats.count_dropped(self.signal, DropReason::Unreachable, batch.items);
        } else {
            state.bytes += batch.body.len();
            state.batches.push_front(batch);
        }
    }

    /// Signals that nothing more will be pushed.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Waits for the oldest batch. `None`: it is closed, and nothing is left.
    pub(super) async fn next(&self) -> Option<OtlpMessage> {
        loop {
            {
                let mut state = self.state.lock();
                if let Some(batch) = state.batches.pop_front() {
                    state.bytes -= batch.body.len();
                    return Some(batch);
                }
                if state.is_closed {
                    return None;
                }
            }
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(bytes: usize, items: u64) -> OtlpMessage {
        OtlpMessage { body: vec![0; bytes].into(), items }
    }

    #[tokio::test]
    async fn drops_the_oldest_beyond_the_limit_and_counts_them() {
        let stats = Arc::default();
        let pending = ExportQueue::new(Signal::Traces, 100, &stats);
        let dropped = || stats.dropped(Signal::Traces, DropReason::Unreachable);
        let kept = || pending.state.lock().batches.iter().map(|batch| batch.items).sum::<u64>();
        for items in 1..=4 {
            pending.push(batch(30, items));
        }
        assert_eq!((kept(), dropped()), (2 + 3 + 4, 1));
        let oldest = pending.next().await.expect("a batch");
        assert_eq!(oldest.items, 2);
        pending.put_back(oldest);
        let oldest = pending.next().await.expect("a batch");
        pending.push(batch(30, 5));
        pending.put_back(oldest);
        assert_eq!((kept(), dropped()), (3 + 4 + 5, 1 + 2));
        pending.push(batch(101, 6));
        assert_eq!((kept(), dropped()), (0, 1 + 2 + 3 + 4 + 5 + 6));
        pending.close();
        assert_eq!(pending.next().await, None);
    }
}
