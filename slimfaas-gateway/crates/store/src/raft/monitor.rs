//! Watches the disk and the peers, whether or not the files are open, and acts on the conclusions
//! of `status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use slimfaas_platform::clock;
use slimfaas_platform::workers::{changed_or_pending, wait_or_pending};

use super::files::{self, StoreFiles};
use super::handle::{NodeState, StoreInner};
use super::links::PeerLinks;
use super::maintenance::{POLL_INTERVAL, PROPOSE_TIMEOUT};
use super::node::StoreNode;
use super::writer::StateChange;
use crate::Role;
use crate::state::queue::command::Command;
use crate::state::tables;
use crate::status::{self, MemberStatus, ProblemKind, StoreProblem, UNSET};

/// A write that takes longer is a problem. Slow network volumes need a second.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Opening that takes longer is a problem. It verifies the files, at about a gigabyte per second.
const OPENING_MAX: Duration = Duration::from_secs(30);

/// Time without a leader after which that is a problem; several elections.
const LEADERLESS_AFTER: Duration = Duration::from_secs(5);

/// A replaced store is deleted after it was empty for this long, so that its other members have the
/// last commit too.
const EMPTY_FOR: Duration = Duration::from_secs(2);

/// Free bytes that compaction needs for its own commits.
const RECLAIM_FREE_BYTES: u64 = 256 << 10;

/// Poll interval of a node without peers, and of a volume with ample space, so that an idle laptop
/// can sleep.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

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

async fn poll_peers(inner: &StoreInner) {
    let links = PeerLinks::new(&inner.options, UNSET, UNSET);
    let (mut peers, mut node) = (links.peers.clone(), inner.node.subscribe());
    loop {
        let (listed, has_log) = (peers.borrow_and_update().clone(), inner.status().has_log);
        let others = listed.iter().filter(|peer| peer.name != links.name);
        let reports = join_all(others.map(|peer| links.hello(peer, has_log))).await;
        let interval = if reports.is_empty() {
            IDLE_INTERVAL
        } else {
            POLL_INTERVAL
        };
        inner
            .shared
            .reports
            .send_replace(Some(reports.into_iter().flatten().collect()));
        tokio::select! {
            biased;
            () = changed_or_pending(&mut peers) => {}
            () = changed_or_pending(&mut node) => {}
            () = tokio::time::sleep(interval) => {}
        }
    }
}

async fn report_problems(inner: &StoreInner) {
    let shared = &inner.shared;
    let (mut reports, mut node, mut me) = (
        shared.reports.subscribe(),
        inner.node.subscribe(),
        shared.me.subscribe(),
    );
    let (mut digests, mut opening_since, mut logged) =
        (DigestComparison::default(), clock::now(), Vec::new());
    loop {
        let peers = reports.borrow_and_update().clone();
        if !matches!(*node.borrow(), NodeState::Opening) {
            opening_since = clock::now();
        }
        let state = match (&*node.borrow_and_update(), peers) {
            (NodeState::Open(node), Some(peers)) => Ok((Arc::clone(node), peers)),
            (NodeState::Closed(problem), _) => Err(problem.clone()),
            _ if clock::now() > opening_since + OPENING_MAX => Err(StoreProblem::new(
                ProblemKind::DiskStalled,
                format!(
                    "the files are not open after {OPENING_MAX:?}: check the volume and its node"
                ),
            )),
            // Also until the peers were asked, as one may have another store.
            _ => Err(StoreProblem::opening()),
        };
        let mut problems = match state {
            Ok((node, peers)) => problems_of(&node, &inner.status(), &peers, &mut digests),
            Err(problem) => vec![problem],
        };
        problems.sort_by_key(|problem| problem.kind);
        // Whether a problem has ended is known only after opening.
        if problems
            .iter()
            .all(|problem| problem.kind != ProblemKind::Opening)
        {
            log_changes(&logged, &problems);
            logged.clone_from(&problems);
        }
        shared
            .problems
            .send_if_modified(|known| std::mem::replace(known, problems) != *known);
        tokio::select! {
            biased;
            () = changed_or_pending(&mut node) => {}
            () = changed_or_pending(&mut me) => {}
            () = changed_or_pending(&mut reports) => {}
        }
    }
}

fn problems_of(
    node: &StoreNode,
    me: &MemberStatus,
    peers: &[MemberStatus],
    digests: &mut DigestComparison,
) -> Vec<StoreProblem> {
    let (context, shared) = (&node.context, &node.context.shared);
    let mut problems =
        Vec::from_iter(status::other_cluster(me, peers).or_else(|| missing_peers(node, me, peers)));
    if shared.is_catching_up() {
        let message = "this gateway may lack requests or large bodies, and copies them once there is a leader: keep \
                       the other gateways and their volumes until then";
        problems.push(StoreProblem::new(ProblemKind::CatchingUp, message));
    }
    if shared.is_below_reserve() {
        let message = format!(
            "the volume has less than {} KiB free; new requests are rejected: enlarge it, or remove other files",
            shared.budget.reserve >> 10
        );
        problems.push(StoreProblem::new(ProblemKind::DiskFull, message));
    }
    if shared.disk.writing_for() > STALLED_AFTER {
        let message = format!(
            "a write has not returned for {STALLED_AFTER:?}: check the volume and its node"
        );
        problems.push(StoreProblem::new(ProblemKind::DiskStalled, message));
    }
    let lost = shared.lost.lock().clone().filter(|_| !me.has_log);
    if lost.is_some() {
        problems.extend(lost);
    } else if clock::now()
        > context.last_quorum_contact().unwrap_or(node.opened_at) + LEADERLESS_AFTER
    {
        problems.push(status::no_leader(me, peers, &context.voters()));
    }
    digests.compare(me, peers, |index| shared.applied.lock().digest_at(index));
    problems.extend(status::diverged(digests.differing.keys()));
    problems
}

fn missing_peers(
    node: &StoreNode,
    me: &MemberStatus,
    peers: &[MemberStatus],
) -> Option<StoreProblem> {
    let (links, voters) = (&node.context.links, node.context.voters());
    let mut missing: Vec<String> = Vec::new();
    if node.is_recovering.load(Ordering::Relaxed) && voters.contains_key(&me.node) {
        let (listed, desired) = (links.peers.borrow().clone(), links.desired.borrow().clone());
        missing.extend(
            listed
                .iter()
                .map(|peer| &peer.name)
                .chain(desired.names())
                .map(ToString::to_string),
        );
        missing.retain(|name| {
            *name != me.name && !desired.exclude(name) && voters.values().all(|voter| voter != name)
        });
    }
    node.is_recovering
        .store(!missing.is_empty(), Ordering::Relaxed);
    status::missing_peers(me, peers, voters.len(), &missing)
}

fn log_changes(before: &[StoreProblem], now: &[StoreProblem]) {
    let matters = |problem: &&StoreProblem| problem.kind != ProblemKind::CatchingUp;
    for StoreProblem { kind, message } in now
        .iter()
        .filter(matters)
        .filter(|problem| !before.contains(problem))
    {
        tracing::error!(problem = kind.as_str(), "store impaired: {message}");
    }
    for ended in before
        .iter()
        .filter(matters)
        .filter(|ended| now.iter().all(|problem| problem.kind != ended.kind))
    {
        tracing::info!(problem = ended.kind.as_str(), "store problem resolved");
    }
}

/// Compares the digests that peers report with this node's at the same index.
#[derive(Default)]
struct DigestComparison {
    me: u64,
    /// The previous reports, whose index this node may have reached only since.
    previous: Vec<MemberStatus>,
    /// Names and ids of the peers that differed. They stay until one of the two nodes is reset:
    /// states that are equal again were still reached by different rules.
    differing: BTreeMap<String, u64>,
}

impl DigestComparison {
    fn compare(
        &mut self,
        me: &MemberStatus,
        peers: &[MemberStatus],
        digest_at: impl Fn(u64) -> Option<u64>,
    ) {
        if self.me != me.node {
            *self = Self {
                me: me.node,
                ..Self::default()
            };
        }
        let previous = std::mem::replace(&mut self.previous, peers.to_vec());
        for peer in previous
            .iter()
            .chain(peers)
            .filter(|peer| peer.node != UNSET)
        {
            self.differing
                .retain(|name, node| *name != peer.name || *node == peer.node);
            let is_comparable = peer.cluster == me.cluster && peer.applied > 0;
            if is_comparable && digest_at(peer.applied).is_some_and(|digest| digest != peer.digest)
            {
                self.differing.insert(peer.name.clone(), peer.node);
            }
        }
    }
}

/// Measures the free space, and shrinks the files when it runs out.
async fn watch_volume(inner: &StoreInner) {
    let (Some(volume), shared) = (inner.volume(), &inner.shared) else {
        return;
    };
    loop {
        // A voter has the log again. Its body files are not waited for, as they need this space.
        let has_rejoined = matches!(
            *shared.role.borrow(),
            Role {
                votes: true,
                leader: Some(_),
                ..
            }
        );
        if has_rejoined && shared.is_below_reserve() {
            let dir = volume.dir.clone();
            let _retried_next_time = shared
                .blocking(move || files::delete_aside(&dir))
                .await
                .is_err();
        }
        let (volume, began) = (volume.clone(), clock::now());
        let free = shared.blocking(move || volume.free()).await.ok();
        let pause = MEASURE_PAUSE_FACTOR * clock::now().saturating_duration_since(began);
        *shared.free.lock() = free;
        // Has the problems assessed again.
        shared.reports.send_modify(|_| {});
        if shared.is_below_reserve()
            && free >= Some(RECLAIM_FREE_BYTES)
            && let Ok(node) = inner.node()
        {
            let _closed = node
                .context
                .disk
                .change(StateChange::Reclaim)
                .await
                .is_err();
        }
        let interval = if free > Some(shared.budget.reserve.saturating_add(1 << 30)) {
            IDLE_INTERVAL
        } else {
            POLL_INTERVAL
        };
        tokio::time::sleep(pause.clamp(interval, STALLED_AFTER)).await;
    }
}

/// Proposes the cluster version and the limits of the queue that suit all members, if this node
/// leads.
async fn agree(inner: &StoreInner) {
    let (mut registered, mut reports) = (
        inner.shared.peers.subscribe(),
        inner.shared.reports.subscribe(),
    );
    loop {
        tokio::select! {
            biased;
            // A process registers before it stores requests, to which the limits should apply.
            () = changed_or_pending(&mut registered) => {}
            () = changed_or_pending(&mut reports) => {}
        }
        let Some(node) = inner.node().ok().filter(|node| node.context.leads()) else {
            continue;
        };
        let (me, peers) = (inner.status(), inner.shared.peer_reports());
        let membership = Arc::clone(&node.context.raft.metrics().borrow().membership_config);
        let report = |id: u64| peers.iter().chain([&me]).find(|member| member.node == id);
        let members: Vec<_> = membership.nodes().map(|(id, _)| report(*id)).collect();
        let current = inner.shared.applied.lock().quota;
        let quota = me
            .quota
            .and_then(|own| status::next_quota(current, own, &members));
        if let Some(quota) = quota {
            let _retried_next_time = node
                .context
                .command(Command::Limits(quota), PROPOSE_TIMEOUT)
                .await
                .is_err();
        }
        if let Some(version) = status::next_version(me.version, &members)
            && node
                .context
                .command(Command::Version(version), PROPOSE_TIMEOUT)
                .await
                .is_ok()
        {
            tracing::info!(
                version,
                "raised the cluster version; releases without it can no longer use the store"
            );
        }
    }
}

/// Deletes a store that was replaced and holds no work, so that this node joins its successor.
async fn join_successor(inner: &StoreInner) {
    let mut problems = inner.shared.problems.subscribe();
    loop {
        wait_or_pending(&mut problems, |all| {
            all.iter()
                .any(|problem| problem.kind == ProblemKind::Replaced)
        })
        .await;
        tokio::time::sleep(POLL_INTERVAL).await;
        if !is_replaced_and_empty(inner).await {
            continue;
        }
        tokio::time::sleep(EMPTY_FOR).await;
        let (options, node) = (inner.options.clone(), inner.status().node);
        if !is_replaced_and_empty(inner).await {
            continue;
        }
        let deleted = inner.with_closed_files(move |volume| -> tables::Result<()> {
            // A request or a restore may have come before the files were closed.
            let closed = StoreFiles::open(&volume.dir, &options.name, &options.budget)?;
            if closed.log.identity()?.node == node && !closed.has_work()? {
                drop(closed);
                files::reset(&volume.dir)?;
                tracing::info!("deleted the empty former store; joining the restored one");
            }
            Ok(())
        });
        if let Ok(Err(error)) = deleted.await {
            tracing::warn!(%error, "failed to delete the empty former store; will retry");
        }
    }
}

async fn is_replaced_and_empty(inner: &StoreInner) -> bool {
    let (me, Ok(node)) = (inner.status(), inner.node()) else {
        return false;
    };
    if !me.has(ProblemKind::Replaced) || me.requests > 0 {
        return false;
    }
    let files = Arc::clone(&node.source.files);
    matches!(
        inner.shared.blocking(move || files.has_work()).await,
        Ok(false)
    )
}
