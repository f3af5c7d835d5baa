//! Background maintenance: registers this process in the state, fires timers, declares silent processes dead, and
//! purges the log. Each loop returns when Raft has ended.

use std::time::Duration;

use openraft::{LogIdOptionExt, RaftMetrics};
use slimfaas_runtime::clock::{self, Instant};

use super::proposer::StoreContext;
use super::types::RaftMember;
use crate::state::queue::command::{Command, Reply};
use crate::state::queue::request::PeerRun;

/// A process that was silent for this long is declared dead, and its deliveries are reassigned. Longer than an
/// election, shorter than usual timeouts of calls.
const SILENCE_MAX: Duration = Duration::from_secs(3);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

const PURGE_TIMEOUT: Duration = Duration::from_millis(100);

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

/// Proposes an entry when a timer of the queue is due, if this node leads.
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

/// Declares silent processes dead, if this node leads.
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

/// Purges the front of the log, except for `keep_bytes` for peers that are behind. Those that lack more get a snapshot,
/// and the log from there on is kept until they have it.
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
