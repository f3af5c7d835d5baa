//! What nodes do unasked: they register their process in the state, fire timers, declare silent processes dead, and
//! purge the log. Each loop returns when Raft has ended.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use openraft::{LogIdOptionExt, RaftMetrics};
use slimfaas_runtime::clock::{self, Instant};

use super::proposer::StoreContext;
use super::types::RaftMember;
use crate::state::queue::command::{Command, Reply};
use crate::state::queue::element::PeerRun;

/// A process that was silent for this long is declared dead, and its deliveries are reassigned. Longer than an
/// election, shorter than usual timeouts of calls.
const SILENCE_MAX: Duration = Duration::from_secs(3);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

const PURGE_TIMEOUT: Duration = Duration::from_millis(100);

/// The log is purged in steps of this size, so that none delays writes for long.
const PURGE_STEP_BYTES: u64 = 512 << 10;

/// For a peer that has received a snapshot to get the entries that were written meanwhile.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Registers this process in the state, at its start and whenever it was declared dead.
pub(super) async fn register_process(context: StoreContext) {
    let mut peers = context.shared.peers.subscribe();
    let mut me = context.shared.me.subscribe();
    loop {
        let run = *me.borrow_and_update();
        if peers.borrow_and_update().contains(&run) {
            tokio::select! {
                biased;
                changed = me.changed() => if changed.is_err() { return },
                changed = peers.changed() => if changed.is_err() { return },
            }
        } else if context.command(Command::PeerUp(run), PROPOSE_TIMEOUT).await.is_ok() {
            // Committed; this node applies it a moment later.
            let applied = peers.wait_for(|peers| peers.contains(&run));
            let _late = tokio::time::timeout(PROPOSE_TIMEOUT, applied).await.is_err();
        } else {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// On the leader: proposes an entry when a timer of the queue is due.
pub(super) async fn run_timers(context: StoreContext) {
    let mut due = context.shared.next_due.subscribe();
    let mut metrics = context.raft.server_metrics();
    loop {
        let next = *due.borrow_and_update();
        let wait = match next.filter(|_| context.leads()) {
            Some(due_ms) => Duration::from_millis(due_ms.saturating_sub(context.shared.time_ms())),
            // Until one of the watched values changes.
            None => Duration::from_secs(3600),
        };
        if !wait.is_zero() {
            tokio::select! {
                biased;
                changed = due.changed() => if changed.is_err() { return },
                changed = metrics.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(wait) => {}
            }
            continue;
        }
        match context.command(Command::Due, PROPOSE_TIMEOUT).await {
            Ok(Reply::Changed { .. }) => {
                // If the clock was just set back, nothing was due, and this loop would spin.
                let moved = due.wait_for(|due| *due != next);
                let _same = tokio::time::timeout(Duration::from_millis(5), moved).await.is_err();
            }
            Ok(_) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// On the leader: declares silent processes dead.
pub(super) async fn detect_dead_peers(context: StoreContext) {
    let links = &context.links;
    let mut leading_since: Option<Instant> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !context.leads() {
            leading_since = None;
            continue;
        }
        let since = *leading_since.get_or_insert_with(clock::now);
        let peers = context.shared.peers.borrow().clone();
        let silent = |run: &&PeerRun| {
            let last_seen = links.last_seen(run.node).map_or(since, |seen| seen.max(since));
            clock::now().saturating_duration_since(last_seen) >= SILENCE_MAX
        };
        for run in peers.iter().filter(|run| run.node != links.node).filter(silent) {
            tracing::warn!(node = format!("{:x}", run.node), "peer timed out; reassigning its deliveries");
            let _retried_next_time = context.command(Command::PeerDown(*run), PROPOSE_TIMEOUT).await.is_err();
        }
    }
}

/// Purges the front of the log, except for `keep_bytes` for peers that are behind. Those that lack more get a snapshot, and
/// the log from there on is kept until they have it.
pub(super) async fn purge_log(context: StoreContext, keep_bytes: u64) {
    let raft = &context.raft;
    loop {
        let replicated = raft.metrics().borrow().replication.clone().unwrap_or_default();
        let matching = |node| replicated.get(&node)?.map(|matching| matching.index);
        let surplus = context.shared.retention.lock().surplus(keep_bytes, matching);
        let Some(upto) = surplus else {
            context.shared.log_step.notified().await;
            continue;
        };
        // openraft purges only what a snapshot covers. Here a snapshot costs nothing.
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        let covers = |metrics: &RaftMetrics<u64, RaftMember>| metrics.snapshot.next_index() > upto;
        let built = raft.wait(Some(PROPOSE_TIMEOUT)).metrics(covers, "a snapshot").await;
        if built.is_ok() && raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
        let is_purged = |metrics: &RaftMetrics<u64, RaftMember>| metrics.purged.next_index() > upto;
        let _later = raft.wait(Some(PURGE_TIMEOUT)).metrics(is_purged, "a shorter log").await.is_err();
    }
}

/// Where the log can be cut, and how many bytes each cut leaves.
#[derive(Debug, Default)]
pub(super) struct LogRetention {
    total: u64,
    /// One entry for each [`PURGE_STEP_BYTES`] or so, and the bytes up to and including it.
    marks: VecDeque<(u64, u64)>,
    /// By peer: those that receive a snapshot, or have received one lately.
    snapshots: BTreeMap<u64, SentSnapshot>,
}

#[derive(Debug)]
struct SentSnapshot {
    /// The last entry that it includes.
    last: u64,
    /// `None`: it is being sent.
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

    /// Returns whether the log can be cut at a new place.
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

    /// The next entry up to which the log can be purged, so that at least `keep_bytes` remain, and what peers need after
    /// their snapshot. `matching`: the last entry that a peer has.
    fn surplus(&mut self, keep_bytes: u64, matching: impl Fn(u64) -> Option<u64>) -> Option<u64> {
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
