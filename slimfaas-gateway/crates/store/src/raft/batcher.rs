//! Group commit: takes the items of a channel in batches, of which one is processed at a time.
//!
//! The callers that a batch has answered usually send their next item a moment later. If the next
//! batch left at once, they would just miss it, and each sync would store half as much. It therefore
//! waits for them, like PostgreSQL's `commit_delay`. The wait is a part of the time that the last
//! batch took, so that it suits both fast and slow disks.

use std::time::Duration;

use slimfaas_platform::clock::{self, Instant};
use tokio::sync::mpsc;

/// With fewer concurrent items, waiting would add latency and save little.
const CONCURRENT_MIN: usize = 3;

/// A batch of this many items waits for no others. They share its cost well enough, and the rest
/// can arrive while it is being stored.
const AWAITED_MAX: usize = 32;

/// A follower gets the replies to its batch in one answer, which the peer port limits to 16 KiB. The
/// longest reply has 34 bytes.
const ITEMS_MAX: usize = 448;

/// Longer durations are stalls, which say nothing about the next batch.
const BATCH_TIME_MAX: Duration = Duration::from_millis(20);

pub(super) struct Batcher<T> {
    items: mpsc::Receiver<T>,
    bytes_max: usize,
    /// Maximum wait, as a percentage of the time that the last batch took.
    wait_percent: u32,
    last_count: usize,
    last_taken_at: Instant,
}

impl<T> Batcher<T> {
    pub(super) fn new(items: mpsc::Receiver<T>, bytes_max: usize, wait_percent: u32) -> Self {
        Self {
            items,
            bytes_max,
            wait_percent,
            last_count: 0,
            last_taken_at: clock::now(),
        }
    }

    /// Takes the next batch, once the caller has answered the last one. It ends with the item whose
    /// `size` reaches the limit. Returns `None` if the channel is closed.
    pub(super) async fn next(&mut self, size: impl Fn(&T) -> usize) -> Option<Vec<T>> {
        let now = clock::now();
        let took = now.saturating_duration_since(self.last_taken_at);
        let deadline = now + took.min(BATCH_TIME_MAX) * self.wait_percent / 100;
        let concurrent = (self.last_count + self.items.len()).min(AWAITED_MAX);

        let first = self.items.recv().await?;
        let mut bytes = size(&first);
        let mut batch = vec![first];
        while bytes < self.bytes_max && batch.len() < ITEMS_MAX {
            let expects_more = concurrent >= CONCURRENT_MIN && batch.len() < concurrent;
            let next = if expects_more && clock::now() < deadline {
                let receiving = tokio::time::timeout_at(deadline, self.items.recv());
                receiving.await.unwrap_or(None)
            } else {
                self.items.try_recv().ok()
            };
            let Some(item) = next else { break };

            bytes += size(&item);
            batch.push(item);
        }

        self.last_count = batch.len();
        self.last_taken_at = clock::now();
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::codec::Codec;
    use slimfaas_model::queue::call::CallSecret;
    use slimfaas_peer::CallKind;

    use super::*;
    use crate::raft::links::served;
    use crate::state::entry::BatchReply;
    use crate::state::queue::command::Reply;

    #[tokio::test]
    async fn the_replies_to_a_batch_of_repeated_calls_fit_the_leaders_answer() {
        const CALLERS: usize = 2000;
        let longest_reply = Reply::Duplicate {
            id: [u8::MAX; 16],
            secret: Some(CallSecret {
                bytes: [u8::MAX; 16],
            }),
        };
        let (sender, items) = mpsc::channel(CALLERS);
        for _ in 0..CALLERS {
            sender.try_send(longest_reply).unwrap();
        }

        let mut batcher = Batcher::new(items, usize::MAX, 50);
        let replies = batcher.next(|_| 1).await.unwrap();

        let answer = served(&BatchReply::Applied(replies).to_row());
        assert!(answer.len() <= CallKind::Raft.limits().reply);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_only_for_missing_concurrent_items() {
        for (case, answered, took_ms, returning, bytes, taken, waited_ms) in [
            ("a single caller", 1, 8, 1, 1, 1, 0),
            ("one of two returns", 2, 8, 1, 1, 1, 0),
            ("two of three return", 3, 8, 2, 1, 2, 4),
            ("all return", 3, 8, 3, 1, 3, 0),
            ("the batch is full", 9, 8, 3, 60, 2, 0),
            ("enough return", 90, 8, 40, 1, 40, 0),
            ("the disk has stalled", 3, 5000, 2, 1, 2, 10),
        ] {
            let (sender, items) = mpsc::channel(100);
            let mut batcher = Batcher::new(items, 100, 50);
            let send = async |count| {
                for _ in 0..count {
                    sender.try_send(()).unwrap();
                }
            };
            send(answered).await;
            batcher.next(|()| 1).await;
            tokio::time::sleep(Duration::from_millis(took_ms)).await;

            let began = clock::now();
            let (batch, ()) = tokio::join!(batcher.next(|()| bytes), send(returning));

            assert_eq!(batch.unwrap().len(), taken, "{case}");
            assert_eq!((clock::now() - began).as_millis(), waited_ms, "{case}");
        }
    }
}
