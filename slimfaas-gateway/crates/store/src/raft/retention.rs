//! Log retention: decides up to which entry the log can be purged.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use slimfaas_runtime::clock::{self, Instant};

/// The log is purged in steps of this size, so that none delays writes for long.
const PURGE_STEP_BYTES: u64 = 512 << 10;

/// Time for which the log is retained for a peer that catches up after a snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The points up to which the log can be purged, and the bytes that remain after each.
#[derive(Debug, Default)]
pub(super) struct LogRetention {
    total: u64,
    /// One entry for each [`PURGE_STEP_BYTES`] or so, and the bytes up to and including it.
    marks: VecDeque<(u64, u64)>,
    /// Snapshots that are being sent or were sent recently, by peer.
    snapshots: BTreeMap<u64, SentSnapshot>,
}

#[derive(Debug)]
struct SentSnapshot {
    /// Index of the last entry that the snapshot includes.
    last: u64,
    /// Time at which the transfer completed; `None` while it is in progress.
    sent: Option<Instant>,
}

impl LogRetention {
    /// Counts what a former process wrote: the first entry of each frame with the bytes before it, and all bytes.
    pub(super) fn restore(&mut self, frames: impl IntoIterator<Item = (u64, u64)>, total: u64) {
        for (first, before) in frames {
            if let Some(last) = first.checked_sub(1).filter(|_| before > self.total) {
                self.wrote(last, before - self.total);
            }
        }
        self.total = total;
    }

    /// Counts a written entry. Returns whether it is a new purge point.
    pub(super) fn wrote(&mut self, index: u64, bytes: u64) -> bool {
        self.total += bytes;
        let is_step = self.marks.back().is_none_or(|(_, marked)| self.total - marked >= PURGE_STEP_BYTES);
        if is_step {
            self.marks.push_back((index, self.total));
        }
        is_step
    }

    /// A snapshot up to the entry `last` is being sent to a peer.
    pub(super) fn sending(&mut self, node: u64, last: u64) {
        self.snapshots.insert(node, SentSnapshot { last, sent: None });
    }

    pub(super) fn sent(&mut self, node: u64, is_installed: bool) {
        match self.snapshots.get_mut(&node) {
            Some(snapshot) if is_installed => snapshot.sent = Some(clock::now()),
            _ => drop(self.snapshots.remove(&node)),
        }
    }

    /// The next entry up to which the log can be purged, so that at least `keep_bytes` remain, and what peers need
    /// after their snapshot. `matching`: the last entry that a peer has.
    pub(super) fn surplus(&mut self, keep_bytes: u64, matching: impl Fn(u64) -> Option<u64>) -> Option<u64> {
        let now = clock::now();
        self.snapshots.retain(|_, snapshot| {
            snapshot.sent.is_none_or(|sent| now.saturating_duration_since(sent) < CATCH_UP_TIMEOUT)
        });
        let reached = self.snapshots.iter().map(|(node, snapshot)| matching(*node).max(Some(snapshot.last)));
        let purgeable = reached.flatten().min().unwrap_or(u64::MAX);
        let is_surplus = |(index, marked): &mut (u64, u64)| self.total - *marked >= keep_bytes && *index <= purgeable;
        let (index, _) = self.marks.pop_front_if(is_surplus)?;
        Some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_the_log_where_enough_remains() {
        let mut retention = LogRetention::default();
        for index in 1..=10 {
            retention.wrote(index, PURGE_STEP_BYTES / 2);
        }
        let cuts: Vec<u64> = std::iter::from_fn(|| retention.surplus(2 * PURGE_STEP_BYTES, |_| None)).collect();
        assert_eq!(cuts, [1, 3, 5]);
        assert_eq!(retention.surplus(0, |_| None), Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn keeps_what_a_peer_needs_after_its_snapshot() {
        let mut retention = LogRetention::default();
        for index in 1..=10 {
            retention.wrote(index, PURGE_STEP_BYTES);
        }
        let mut cuts = |change: &dyn Fn(&mut LogRetention), matching: Option<u64>| {
            change(&mut retention);
            std::iter::from_fn(|| retention.surplus(0, |node| matching.filter(|_| node == 7))).collect::<Vec<_>>()
        };
        assert_eq!(cuts(&|log| log.sending(7, 2), None), [1, 2]);
        tokio::time::advance(2 * CATCH_UP_TIMEOUT).await;
        assert!(cuts(&|log| log.sent(7, true), None).is_empty());
        assert_eq!(cuts(&|_| (), Some(4)), [3, 4], "what it has");
        tokio::time::advance(CATCH_UP_TIMEOUT).await;
        assert_eq!(cuts(&|log| log.sending(8, 6), Some(4)), [5, 6], "the first peer was too slow");
        assert_eq!(cuts(&|log| log.sent(8, false), None), [7, 8, 9, 10], "the second one did not get it");
    }

    #[test]
    fn counts_what_a_former_process_wrote() {
        let mut retention = LogRetention::default();
        let frames = (0..10).map(|frame| (5 + 10 * frame, frame * PURGE_STEP_BYTES / 2));
        retention.restore(frames, 5 * PURGE_STEP_BYTES);
        retention.wrote(105, PURGE_STEP_BYTES);
        let cuts: Vec<u64> = std::iter::from_fn(|| retention.surplus(3 * PURGE_STEP_BYTES, |_| None)).collect();
        assert_eq!(cuts, [14, 34, 54]);
    }
}
