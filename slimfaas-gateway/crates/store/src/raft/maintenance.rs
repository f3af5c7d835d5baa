//! Background maintenance: registers this process in the state, fires timers, declares silent
//! processes dead, lets a stuck leader be replaced, and reports purges to Raft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::wait_or_pending;
use tokio::sync::watch;

use super::machine::Raft;
use super::network::LEASE;
use super::proposer::StoreContext;
use super::shared::ProcessPhase;
use super::types::{LogId, Types, Vote};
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

/// A leader that has been unable to commit for this long pauses its heartbeats.
const STALL_MAX: Duration = Duration::from_secs(5);
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Length of that pause, which leaves time for several elections.
const HEARTBEAT_PAUSE: Duration = Duration::from_secs(2);

/// Sleep of a node that has no timer to fire. A new timer or leader ends it early.
const IDLE_WAIT: Duration = Duration::from_secs(3600);

/// Maximum wait for the next due time after timers were fired.
const NEXT_DUE_TIMEOUT: Duration = Duration::from_millis(5);

/// Interval at which a process that stands aside checks whether it leads.
const ASIDE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Registers this process in the state, at its start and whenever it was declared dead, and tells
/// the state whether to assign deliveries to it.
pub(super) async fn register_process(context: StoreContext) {
    let mut peers = context.shared.peers.subscribe();
    let mut process_id = context.shared.process.id.subscribe();
    let mut phases = context.shared.process.phase.subscribe();
    let mut is_draining = context.shared.is_draining.subscribe();

    loop {
        // A stopping process would be assigned deliveries, which then wait until it is declared dead.
        let phase = *phases.borrow_and_update();
        if phase == ProcessPhase::Deregistering {
            return std::future::pending().await;
        }

        let process = *process_id.borrow_and_update();
        let should_drain = phase != ProcessPhase::Serving;
        if !peers.borrow_and_update().contains(&process) {
            propose_registration(&context, process, &mut peers).await;
        } else if *is_draining.borrow_and_update() != should_drain {
            announce_phase(&context, process, phase, &mut is_draining).await;
        } else {
            // A closed channel means that the store is gone.
            tokio::select! {
                biased;
                changed = process_id.changed() => if changed.is_err() { return },
                changed = peers.changed() => if changed.is_err() { return },
                changed = phases.changed() => if changed.is_err() { return },
                changed = is_draining.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Proposes to assign deliveries to `run`, or not to, as `phase` requires, and waits until
/// `is_draining` shows it. Backs off after a failure.
async fn announce_phase(
    context: &StoreContext,
    run: PeerRun,
    phase: ProcessPhase,
    is_draining: &mut watch::Receiver<bool>,
) {
    let command = if phase == ProcessPhase::Serving {
        Command::PeerUp(run)
    } else {
        Command::PeerDraining(run)
    };

    if context.command(command, PROPOSE_TIMEOUT).await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
        return;
    }

    // Without the change, the caller proposes again, or finds that the process was declared dead.
    let _ = tokio::time::timeout(POLL_INTERVAL, is_draining.changed()).await;
}

/// Hands the leadership to a peer whenever this process leads although it stands aside. The leader
/// sets each queue's concurrency limit, from its own view of the replicas.
pub(super) async fn transfer_leadership_while_aside(context: StoreContext) {
    let mut phases = context.shared.process.phase.subscribe();
    loop {
        wait_or_pending(&mut phases, |phase| *phase == ProcessPhase::StandingAside).await;

        // A peer that stands aside too would hand the leadership back. One that has crashed stays
        // registered for a while, and a transfer to it would stop the queue until an election.
        let serving_nodes = context.shared.serving_nodes.lock().clone();
        let is_eligible = |node| {
            let last_seen = context.links.last_seen(node);
            serving_nodes.contains(&node) && last_seen.is_some_and(|at| clock::now() - at < LEASE)
        };
        context.transfer_leadership(is_eligible).await;
        tokio::time::sleep(ASIDE_POLL_INTERVAL).await;
    }
}

/// Proposes to register `run`, and waits until `peers` shows it. Backs off after a failure.
async fn propose_registration(
    context: &StoreContext,
    run: PeerRun,
    peers: &mut watch::Receiver<Arc<[PeerRun]>>,
) {
    let result = context.command(Command::PeerUp(run), PROPOSE_TIMEOUT).await;
    if result.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
        return;
    }

    // The registration is committed, and this node normally applies it a moment later. A node
    // that lags catches up before it registers again: otherwise it would be assigned deliveries
    // that it does not learn of.
    let registration_applied = peers.wait_for(|peers| peers.contains(&run));
    let is_lagging = tokio::time::timeout(PROPOSE_TIMEOUT, registration_applied)
        .await
        .is_err();
    if is_lagging {
        context.catch_up().await;
    }
}

/// Proposes an entry when a timer of the queue is due, if this node leads.
pub(super) async fn run_timers(context: StoreContext) {
    let mut next_due = context.shared.next_due.subscribe();
    let mut role = context.shared.role.subscribe();

    loop {
        let current_due_ms = *next_due.borrow_and_update();
        let wait = match current_due_ms {
            Some(due_ms) if context.is_leader() => {
                Duration::from_millis(due_ms.saturating_sub(context.shared.time_ms()))
            }
            // No timer is set, or this node is not the leader.
            _ => IDLE_WAIT,
        };

        if wait.is_zero() {
            propose_due(&context, current_due_ms, &mut next_due).await;
        } else {
            // A new due time or a new leader changes the wait, so it is computed again.
            tokio::select! {
                biased;
                changed = next_due.changed() => if changed.is_err() { return },
                changed = role.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(wait) => {}
            }
        }
    }
}

/// Proposes to run the timers that are due. Backs off after a failure.
async fn propose_due(
    context: &StoreContext,
    current_due_ms: Option<u64>,
    next_due: &mut watch::Receiver<Option<u64>>,
) {
    match context.command(Command::Due, PROPOSE_TIMEOUT).await {
        Ok(Reply::Changed { .. }) => {
            // Waits for the next due time to be published. If the clock was just set back, no
            // timer has fired, and the loop would spin without this pause.
            let due_time_changed = next_due.wait_for(|due_ms| *due_ms != current_due_ms);
            let _ = tokio::time::timeout(NEXT_DUE_TIMEOUT, due_time_changed).await;
        }
        Ok(_) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
    }
}

/// Declares processes dead that are silent or make no progress in the log, if this node leads.
pub(super) async fn detect_dead_peers(context: StoreContext) {
    let mut observed = BTreeMap::<PeerRun, PeerLiveness>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Followers do not call each other, so silence counts only while this node leads.
        if !context.is_leader() {
            observed.clear();
            continue;
        }

        let peers = context.shared.peers.borrow().clone();
        let reports = context.shared.peer_reports();
        let committed = context.shared.committed().map_or(0, |last| last.index);
        observed.retain(|run, _| peers.contains(run));

        for &run in peers.iter().filter(|run| run.node != context.links.node) {
            let lagging_at = reports
                .iter()
                .find(|report| report.node == run.node && report.applied < committed)
                .map(|report| report.applied);

            let peer = observed.entry(run).or_default();
            peer.record_poll(context.links.last_seen(run.node), lagging_at);
            if peer.silent_for >= SILENCE_MAX || peer.stuck_for >= STUCK_MAX {
                declare_dead(&context, run).await;
            }
        }
    }
}

async fn declare_dead(context: &StoreContext, run: PeerRun) {
    tracing::warn!(
        node = format!("{:x}", run.node),
        "peer timed out; reassigning its deliveries"
    );
    // A failure is retried at the next poll.
    let _ = context
        .command(Command::PeerDown(run), PROPOSE_TIMEOUT)
        .await;
}

/// A leader's observations of a registered process.
///
/// Each poll counts as one [`POLL_INTERVAL`], however late it is. A leader that was suspended could
/// not hear its peers, and reassigning their deliveries would run those calls twice.
#[derive(Default)]
struct PeerLiveness {
    last_seen: Option<Instant>,
    silent_for: Duration,
    /// The last entry that the process has applied, if it lacks committed ones.
    lagging_at: Option<u64>,
    stuck_for: Duration,
}

impl PeerLiveness {
    fn record_poll(&mut self, last_seen: Option<Instant>, lagging_at: Option<u64>) {
        if last_seen == self.last_seen {
            self.silent_for += POLL_INTERVAL;
        } else {
            self.last_seen = last_seen;
            self.silent_for = Duration::ZERO;
        }

        if lagging_at.is_some() && lagging_at == self.lagging_at {
            self.stuck_for += POLL_INTERVAL;
        } else {
            self.lagging_at = lagging_at;
            self.stuck_for = Duration::ZERO;
        }
    }
}

/// The position at which a leader is unable to commit.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LeaderStall {
    vote: Vote,
    committed: Option<LogId>,
}

impl LeaderStall {
    /// Returns `None` unless this node leads, and either has an uncommitted entry or no answer from a
    /// majority.
    fn observe(context: &StoreContext) -> Option<Self> {
        if !context.is_leader() {
            return None;
        }

        let contact = context.last_quorum_contact();
        let has_quorum = contact.is_some_and(|at| clock::now() - at < STALL_POLL_INTERVAL);

        let metrics = context.raft.metrics();
        let metrics = metrics.borrow_watched();
        if has_quorum && metrics.local_committed.index() == metrics.last_log_index {
            return None;
        }
        Some(Self {
            vote: metrics.vote,
            committed: metrics.local_committed,
        })
    }
}

/// Pauses the heartbeats of a leader that cannot commit, since they keep its followers from electing
/// another one. Entries have a connection of their own, which may fail while heartbeats still arrive.
///
/// A transfer would not help: no follower has the leader's last entry. openraft's
/// `quorum_loss_probe_interval` acts as soon as the lease ends, and so after each slow sync.
pub(super) async fn replace_stuck_leader(context: StoreContext) {
    let mut previous = None;
    let mut since = clock::now();

    loop {
        tokio::time::sleep(STALL_POLL_INTERVAL).await;

        let stall = LeaderStall::observe(&context);
        if stall.is_none() || stall != previous {
            previous = stall;
            since = clock::now();
        } else if clock::now() - since >= STALL_MAX {
            pause_heartbeats(&context.raft).await;
            since = clock::now();
        }
    }
}

/// Sends no heartbeats for [`HEARTBEAT_PAUSE`], or until this node no longer leads.
async fn pause_heartbeats(raft: &Raft) {
    let mut metrics = raft.server_metrics();
    let replaced = metrics.wait_until(|now| !now.state.is_leader());

    raft.runtime_config().heartbeat(false);
    let _ = tokio::time::timeout(HEARTBEAT_PAUSE, replaced).await;
    raft.runtime_config().heartbeat(true);
}

/// Asks Raft to purge the entries that the state no longer needs. Followers that lack them then get
/// a snapshot.
pub(super) async fn report_purges(context: StoreContext) {
    let mut purged = context.shared.log.purged.subscribe();
    loop {
        let upto = *purged.borrow_and_update();
        if let Some(upto) = upto
            && report_purge(&context.raft, upto).await.is_err()
        {
            return;
        }
        if purged.changed().await.is_err() {
            return;
        }
    }
}

async fn report_purge(raft: &Raft, upto: LogId) -> Result<(), Fatal<Types>> {
    // openraft purges only what a snapshot covers. Here a snapshot costs nothing.
    while raft.metrics().borrow_watched().snapshot < Some(upto) {
        raft.trigger().snapshot().await?;
        // After a timeout, another snapshot is triggered.
        let _ = raft
            .wait(Some(POLL_INTERVAL))
            .metrics(|metrics| metrics.snapshot >= Some(upto), "a snapshot")
            .await;
    }
    raft.trigger().purge_log(upto.index).await
}
