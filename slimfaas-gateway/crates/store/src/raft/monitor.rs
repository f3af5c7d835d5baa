//! Watches the disk and the peers, whether or not the files are open, and acts on the conclusions
//! of `status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use slimfaas_platform::clock;
use slimfaas_platform::workers::{changed_or_pending, send_if_changed};

use super::files;
use super::handle::{NodeState, StoreInner};
use super::links::PeerLinks;
use super::maintenance::{POLL_INTERVAL, PROPOSE_TIMEOUT};
use super::node::StoreNode;
use super::proposer::StoreContext;
use super::shared::{ProcessPhase, StoreShared};
use super::succession::join_successor;
use super::writer::StateChange;
use crate::state::queue::command::Command;
use crate::status::{self, MemberStatus, ProblemKind, StoreProblem, UNSET};
use crate::volume::Volume;

/// A write that takes longer is a problem. Slow network volumes need a second.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Opening that takes longer is a problem. It verifies the files, at about a gigabyte per second.
const OPENING_MAX: Duration = Duration::from_secs(30);

/// Time without a leader after which that is a problem; several elections.
const LEADERLESS_AFTER: Duration = Duration::from_secs(5);

/// Free bytes that compaction needs for its own commits.
const RECLAIM_FREE_BYTES: u64 = 256 << 10;

/// Poll interval of a node without peers, and of a volume with ample space, so that an idle laptop
/// can sleep.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// Free bytes beyond the reserve with which a volume is measured at [`IDLE_INTERVAL`].
const AMPLE_FREE_BYTES: u64 = 1 << 30;

/// Measuring the volume takes at most one part in this many of the time.
const MEASURE_PAUSE_FACTOR: u32 = 50;

/// Runs until it is dropped.
pub(super) async fn run(inner: &StoreInner) {
    tokio::join!(
        poll_peers(inner),
        report_problems(inner),
        watch_volume(inner),
        agree(inner),
        join_successor(inner)
    );
}

/// Polls the status of the listed peers, and publishes the answers.
async fn poll_peers(inner: &StoreInner) {
    // A hello needs no node or cluster id, so polling also works while the files are closed.
    let links = PeerLinks::new(&inner.options, UNSET, UNSET);
    let mut peers = links.peers.clone();
    let mut node_state = inner.node.subscribe();

    loop {
        let is_alone = peers
            .borrow_and_update()
            .iter()
            .all(|peer| peer.name == links.name);
        let reports = links.poll(inner.status().has_log).await.into();
        inner.shared.health.reports.send_replace(Some(reports));

        let interval = if is_alone {
            IDLE_INTERVAL
        } else {
            POLL_INTERVAL
        };
        // A change of the peers or of this node's state is followed by a poll at once.
        tokio::select! {
            biased;
            () = changed_or_pending(&mut peers) => {}
            () = changed_or_pending(&mut node_state) => {}
            () = tokio::time::sleep(interval) => {}
        }
    }
}

/// Assesses, logs and publishes this member's problems whenever its state or the peers' reports
/// change. The reports are published after every poll of the peers, so deadlines need no timer
/// here.
async fn report_problems(inner: &StoreInner) {
    let shared = &inner.shared;
    let mut reports = shared.health.reports.subscribe();
    let mut node_state = inner.node.subscribe();
    let mut process_id = shared.process.id.subscribe();
    let mut digests = DigestComparison::default();
    let mut opening_since = clock::now();
    let mut logged_problems = Vec::new();

    loop {
        let peers = reports.borrow_and_update().clone();
        let state = node_state.borrow_and_update().clone();

        // The last pass in another state is the earliest time at which the opening began.
        if !matches!(state, NodeState::Opening) {
            opening_since = clock::now();
        }

        let mut problems = match (state, peers) {
            (NodeState::Open(node), Some(peers)) => {
                problems_of(&node, &inner.status(), &peers, &mut digests)
            }
            (NodeState::Closed(problem), _) => vec![problem],
            // Until the peers have reported, one of them may turn out to belong to a different
            // store, so an open node still counts as opening.
            (NodeState::Open(_), None) | (NodeState::Opening | NodeState::Stopped, _) => {
                vec![opening_problem(opening_since)]
            }
        };
        problems.sort_by_key(|problem| problem.kind);

        // While the store opens, its other problems are unknown, and must not be logged as ended.
        if !ProblemKind::Opening.is_among(&problems) {
            let phase = *shared.process.phase.borrow();
            log_changes(&logged_problems, &problems, phase);
            logged_problems.clone_from(&problems);
        }
        send_if_changed(&shared.health.problems, problems);

        tokio::select! {
            biased;
            () = changed_or_pending(&mut node_state) => {}
            // The status changes when the log has registered this process.
            () = changed_or_pending(&mut process_id) => {}
            () = changed_or_pending(&mut reports) => {}
        }
    }
}

fn opening_problem(since: clock::Instant) -> StoreProblem {
    if clock::now() <= since + OPENING_MAX {
        return StoreProblem::opening();
    }
    let message =
        format!("the files are not open after {OPENING_MAX:?}: check the volume and its node");
    StoreProblem::new(ProblemKind::DiskStalled, message)
}

fn problems_of(
    node: &StoreNode,
    me: &MemberStatus,
    peers: &[MemberStatus],
    digests: &mut DigestComparison,
) -> Vec<StoreProblem> {
    let shared = &node.context.shared;
    digests.compare(me, peers, |index| shared.applied.lock().digest_at(index));

    let problems = [
        status::other_cluster(me, peers).or_else(|| missing_peers(node, me, peers)),
        catching_up(shared),
        disk_full(shared),
        disk_stalled(shared),
        no_leader(node, me, peers),
        status::diverged(digests.differing.keys()),
    ];
    problems.into_iter().flatten().collect()
}

fn catching_up(shared: &StoreShared) -> Option<StoreProblem> {
    if !shared.is_catching_up() {
        return None;
    }
    let message = "this gateway may lack requests or large bodies, and copies them once there is \
                   a leader: keep the other gateways and their volumes until then";
    Some(StoreProblem::new(ProblemKind::CatchingUp, message))
}

fn disk_full(shared: &StoreShared) -> Option<StoreProblem> {
    if !shared.is_below_reserve() {
        return None;
    }
    let reserve_kib = shared.budget.reserve >> 10;
    let message = format!(
        "the volume has less than {reserve_kib} KiB free; new requests are rejected: enlarge it, \
         or remove other files"
    );
    Some(StoreProblem::new(ProblemKind::DiskFull, message))
}

fn disk_stalled(shared: &StoreShared) -> Option<StoreProblem> {
    if shared.disk.writing_for() <= STALLED_AFTER {
        return None;
    }
    let message =
        format!("a write has not returned for {STALLED_AFTER:?}: check the volume and its node");
    Some(StoreProblem::new(ProblemKind::DiskStalled, message))
}

fn no_leader(node: &StoreNode, me: &MemberStatus, peers: &[MemberStatus]) -> Option<StoreProblem> {
    let context = &node.context;
    // For a node without a log, the bootstrap knows the reason.
    if !me.has_log
        && let Some(reason) = context.shared.health.bootstrap_problem.lock().clone()
    {
        return Some(reason);
    }

    let last_contact = context.last_quorum_contact().unwrap_or(node.opened_at);
    if clock::now() <= last_contact + LEADERLESS_AFTER {
        return None;
    }
    Some(status::no_leader(me, peers, &context.voter_sets()))
}

/// Reports the gateways that have not joined since a restore or recovery. Once there are none, the
/// recovery is over.
fn missing_peers(
    node: &StoreNode,
    me: &MemberStatus,
    peers: &[MemberStatus],
) -> Option<StoreProblem> {
    let voters = node.context.voters();
    let is_recovering = node.is_recovering.load(Ordering::Relaxed);
    let missing = if is_recovering && voters.contains_key(&me.node) {
        peers_without_vote(&node.context.links, &voters)
    } else {
        Vec::new()
    };

    node.is_recovering
        .store(!missing.is_empty(), Ordering::Relaxed);
    status::missing_peers(me, peers, voters.len(), &missing)
}

/// Returns the names of listed or desired peers that should vote, but do not.
fn peers_without_vote(links: &PeerLinks, voters: &BTreeMap<u64, String>) -> Vec<String> {
    let listed = links.peers.borrow().clone();
    let desired = links.desired.borrow().clone();

    let names = listed.iter().map(|peer| &peer.name).chain(desired.names());
    names
        .filter(|name| **name != links.name && !desired.exclude(name))
        .map(ToString::to_string)
        .filter(|name| voters.values().all(|voter| voter != name))
        .collect()
}

/// Logs the problems that began or ended, except catching up, which is part of every start.
fn log_changes(before: &[StoreProblem], now: &[StoreProblem], phase: ProcessPhase) {
    for problem in now {
        let StoreProblem { kind, message } = problem;
        if *kind == ProblemKind::CatchingUp || before.contains(problem) {
            continue;
        }

        if *kind == ProblemKind::NoLeader && phase >= ProcessPhase::ShuttingDown {
            tracing::info!("lost the leader while shutting down; the peers may have stopped first");
        } else {
            tracing::error!(problem = kind.as_str(), "store impaired: {message}");
        }
    }

    for StoreProblem { kind, .. } in before {
        if *kind != ProblemKind::CatchingUp && !kind.is_among(now) {
            tracing::info!(problem = kind.as_str(), "store problem resolved");
        }
    }
}

/// Compares the digests that peers report with this node's at the same index.
#[derive(Default)]
struct DigestComparison {
    local_node: u64,
    /// The previous reports, whose index this node may have reached only since.
    previous_reports: Vec<MemberStatus>,
    /// Names and ids of the peers that differed. They stay until one of the two nodes is reset:
    /// states that are equal again were still reached by different rules.
    differing: BTreeMap<String, u64>,
}

impl DigestComparison {
    /// Records the peers whose state differs from this node's. `digest_at` returns this node's
    /// digest at a log index, if it has one.
    fn compare(
        &mut self,
        local: &MemberStatus,
        peers: &[MemberStatus],
        digest_at: impl Fn(u64) -> Option<u64>,
    ) {
        // A new id means that this node was reset.
        if self.local_node != local.node {
            *self = Self {
                local_node: local.node,
                ..Self::default()
            };
        }

        // The previous reports are compared again: this node may have reached their index since.
        let previous_reports = std::mem::replace(&mut self.previous_reports, peers.to_vec());
        for peer in previous_reports.iter().chain(peers) {
            // A peer whose files are closed reports no id and no digest.
            if peer.node == UNSET {
                continue;
            }

            // A peer that has a new id was reset, so its earlier difference is forgotten.
            if self.differing.get(&peer.name) != Some(&peer.node) {
                self.differing.remove(&peer.name);
            }

            // Members of one cluster must have the same state after the same log entry.
            let is_comparable = peer.cluster == local.cluster && peer.applied > 0;
            if !is_comparable {
                continue;
            }
            if digest_at(peer.applied).is_some_and(|digest| digest != peer.digest) {
                self.differing.insert(peer.name.clone(), peer.node);
            }
        }
    }
}

/// Measures the free space, and shrinks the files when it runs out.
async fn watch_volume(inner: &StoreInner) {
    let Some(volume) = inner.volume() else { return };
    let shared = &inner.shared;

    loop {
        // Corrupt files are deleted first, so that the measurement counts their space as free.
        if shared.is_below_reserve() {
            delete_corrupt_files(shared, volume).await;
        }

        let began = clock::now();
        let free_bytes = measure_free_bytes(shared, volume).await;
        let measuring_time = clock::now().saturating_duration_since(began);
        *shared.health.free_bytes.lock() = free_bytes;
        shared.reassess_problems();

        // Compaction needs some free space for its own commits.
        let can_compact = free_bytes.is_some_and(|free| free >= RECLAIM_FREE_BYTES);
        if shared.is_below_reserve()
            && can_compact
            && let Ok(node) = inner.node()
        {
            // The writer reports its own failure.
            let _ = node.context.disk.change(StateChange::Reclaim).await;
        }

        let pause = measuring_pause(free_bytes, shared.budget.reserve, measuring_time);
        tokio::time::sleep(pause).await;
    }
}

async fn measure_free_bytes(shared: &StoreShared, volume: &Volume) -> Option<u64> {
    let volume = volume.clone();
    shared.blocking(move || volume.free()).await.ok()
}

/// Returns the time until the next measurement: longer if space is ample, or measuring is slow.
fn measuring_pause(free_bytes: Option<u64>, reserve: u64, measuring_time: Duration) -> Duration {
    let interval = match free_bytes {
        Some(free) if free > reserve.saturating_add(AMPLE_FREE_BYTES) => IDLE_INTERVAL,
        _ => POLL_INTERVAL,
    };
    (MEASURE_PAUSE_FACTOR * measuring_time).clamp(interval, STALLED_AFTER)
}

/// Deletes the files that were set aside, if this node votes and so has the log again. Its body
/// files are not waited for, as they need this space.
async fn delete_corrupt_files(shared: &StoreShared, volume: &Volume) {
    let role = shared.role.borrow().clone();
    if role.votes && role.leader.is_some() {
        let dir = volume.dir.clone();
        // A failure is retried before the next measurement.
        let _ = shared.blocking(move || files::delete_aside(&dir)).await;
    }
}

/// Proposes the cluster version and the limits of the queue that suit all members, if this node
/// leads.
async fn agree(inner: &StoreInner) {
    let mut registered = inner.shared.peers.subscribe();
    let mut reports = inner.shared.health.reports.subscribe();

    loop {
        tokio::select! {
            biased;
            // A process registers before it stores requests, to which the limits should apply.
            () = changed_or_pending(&mut registered) => {}
            () = changed_or_pending(&mut reports) => {}
        }
        if let Ok(node) = inner.node()
            && node.context.is_leader()
        {
            propose_limits_and_version(&node.context, &inner.status()).await;
        }
    }
}

/// Proposes the queue limits and the cluster version that all members support, where they differ
/// from the current ones. A failure is retried with the next reports.
async fn propose_limits_and_version(context: &StoreContext, local: &MemberStatus) {
    let peers = context.shared.peer_reports();
    let membership = Arc::clone(&context.raft.metrics().borrow_watched().membership_config);
    // One element per member, which is `None` if that member has not reported.
    let reports: Vec<_> = membership
        .nodes()
        .map(|(id, _)| {
            peers
                .iter()
                .chain([local])
                .find(|member| member.node == *id)
        })
        .collect();

    let current_quota = context.shared.applied.lock().quota;
    if let Some(configured_quota) = local.quota
        && let Some(quota) = status::next_quota(current_quota, configured_quota, &reports)
    {
        let command = Command::Limits(quota);
        let _ = context.command(command, PROPOSE_TIMEOUT).await;
    }

    if let Some(version) = status::next_version(local.version, &reports) {
        let command = Command::Version(version);
        if context.command(command, PROPOSE_TIMEOUT).await.is_ok() {
            tracing::info!(
                version,
                "raised the cluster version; releases without it can no longer use the store"
            );
        }
    }
}
