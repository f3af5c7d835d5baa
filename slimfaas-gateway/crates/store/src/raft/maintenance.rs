//! Background maintenance: registers this process in the state, fires timers, declares silent
//! processes dead, and reports purges to Raft. Each loop returns when Raft has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::RaftMetrics;
use slimfaas_platform::clock::{self, Instant};

use super::proposer::StoreContext;
use super::types::RaftMember;
use crate::state::queue::command::{Command, Reply};
use crate::state::queue::request::PeerRun;

/// A process that was silent for this long is declared dead, and its deliveries are reassigned.
/// Longer than an election, shorter than usual timeouts of calls.
const SILENCE_MAX: Duration = Duration::from_secs(3);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A process that answers, but has applied none of the entries that it lacks for this long, is
/// declared dead too.
const STUCK_MAX: Duration = Duration::from_secs(5);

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
        } else if context
            .command(Command::PeerUp(run), PROPOSE_TIMEOUT)
            .await
            .is_ok()
        {
            // Committed; this node applies it a moment later.
            let applied = peers.wait_for(|peers| peers.contains(&run));
            if tokio::time::timeout(PROPOSE_TIMEOUT, applied)
                .await
                .is_err()
            {
                // Until then, it would not learn of the deliveries that another registration
                // brings.
                context.catch_up().await;
            }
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
                let _same = tokio::time::timeout(Duration::from_millis(5), moved)
                    .await
                    .is_err();
            }
            Ok(_) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Declares processes dead that are silent or make no progress in the log, if this node leads.
pub(super) async fn detect_dead_peers(context: StoreContext) {
    let links = &context.links;
    let mut leading_since: Option<Instant> = None;
    // For each process that lacks entries: the last one that it has applied, and since when.
    let mut behind: BTreeMap<PeerRun, (u64, Instant)> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !context.leads() {
            leading_since = None;
            behind.clear();
            continue;
        }
        let since = *leading_since.get_or_insert_with(clock::now);
        let peers = context.shared.peers.borrow().clone();
        let (reports, now) = (context.shared.peer_reports(), clock::now());
        let last = context.shared.committed().map_or(0, |last| last.index);
        let lag = |run: &PeerRun| {
            let applied = reports
                .iter()
                .find(|report| report.node == run.node && report.applied < last)?
                .applied;
            let unchanged = behind.get(run).filter(|(known, _)| *known == applied);
            Some((*run, unchanged.copied().unwrap_or((applied, now))))
        };
        behind = peers.iter().filter_map(lag).collect();
        let is_dead = |run: &&PeerRun| {
            let last_seen = links
                .last_seen(run.node)
                .map_or(since, |seen| seen.max(since));
            now >= last_seen + SILENCE_MAX
                || behind
                    .get(run)
                    .is_some_and(|(_, since)| now >= *since + STUCK_MAX)
        };
        for run in peers
            .iter()
            .filter(|run| run.node != links.node)
            .filter(is_dead)
        {
            tracing::warn!(
                node = format!("{:x}", run.node),
                "peer timed out; reassigning its deliveries"
            );
            let _retried_next_time = context
                .command(Command::PeerDown(*run), PROPOSE_TIMEOUT)
                .await
                .is_err();
        }
    }
}

/// Tells Raft which entries the writer has purged, so that followers that lack them get a snapshot.
/// The writer does not wait for this: openraft postpones a purge for as long as a follower is being
/// sent the entries.
pub(super) async fn report_purges(context: StoreContext) {
    let (raft, mut purged) = (&context.raft, context.shared.purged.subscribe());
    loop {
        let upto = *purged.borrow_and_update();
        // openraft purges only what a snapshot covers. Here a snapshot costs nothing.
        let covers = |metrics: &RaftMetrics<u64, RaftMember>| metrics.snapshot >= upto;
        while !covers(&raft.metrics().borrow()) {
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            let _retried = raft
                .wait(Some(POLL_INTERVAL))
                .metrics(covers, "a snapshot")
                .await
                .is_err();
        }
        if let Some(upto) = upto
            && raft.trigger().purge_log(upto.index).await.is_err()
        {
            return;
        }
        if purged.changed().await.is_err() {
            return;
        }
    }
}
