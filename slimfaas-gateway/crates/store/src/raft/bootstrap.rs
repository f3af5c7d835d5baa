//! Initializes a node without a log: it bootstraps a cluster, or waits until the leader of an
//! existing one adds it.
//!
//! Two nodes must never both bootstrap. A node does so only if no other node is listed, or if its
//! own name is the first of all that are listed and no other node has a log. The first node is
//! waited for however long it is away: it may have a log, and what it stored would be lost to a
//! cluster that the others bootstrap meanwhile. The first node waits in the same way for the voters
//! of a store that the orchestrator has on record, and for other nodes only while they run: there
//! may be no room for them. Nodes that are not desired never bootstrap.
//!
//! Lists may lag, so that two new nodes each have one without the other. A node therefore counts
//! the peers that called it too, and reports that it has a log as soon as it has decided to
//! bootstrap. Of two nodes that decide at the same time, one calls the other before or after the
//! other's decision.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngCore;
use slimfaas_model::peer::{DesiredNodes, NOWHERE, Peer, RecordedStore};
use slimfaas_platform::clock;

use super::files;
use super::links::PeerLinks;
use super::proposer::StoreContext;
use super::types::{Entropy, RaftMember};
use crate::status::{ProblemKind, StoreProblem};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum wait of the first new node for listed peers that are not running: their pods may be
/// unschedulable.
const ABSENT_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Time after which the reason for waiting is reported as a problem. New nodes find each other
/// sooner.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Peers that called within this time, several of their polls, may be about to bootstrap.
const RECENT_HELLO: Duration = Duration::from_secs(2);

/// State of a peer, as seen by a node without a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BootstrapPeer {
    HasLog,
    HasNone,
    Silent,
    /// The peer is not running, and its grace period is over.
    Absent,
}

/// The peers that keep this node from bootstrapping a cluster.
fn blocked_by<'a>(
    name: &str,
    peers: &'a BTreeMap<String, BootstrapPeer>,
    desired: &'a DesiredNodes,
) -> Vec<&'a str> {
    let blocks = |(peer, state): &(&String, &BootstrapPeer)| match state {
        BootstrapPeer::HasLog | BootstrapPeer::Silent => true,
        BootstrapPeer::Absent if desired.recorded_voters().any(|voter| voter == *peer) => true,
        BootstrapPeer::HasNone | BootstrapPeer::Absent => peer.as_str() < name,
    };
    // Waiting for a voter that cannot return with its volume would block a new installation
    // forever.
    let may_return = |voter: &&String| !desired.are_ephemeral && !desired.exclude(voter);
    let unlisted = desired
        .recorded_voters()
        .filter(|voter| *voter != name && !peers.contains_key(*voter));
    peers
        .iter()
        .filter(blocks)
        .map(|(peer, _)| peer)
        .chain(unlisted.filter(may_return))
        .map(String::as_str)
        .collect()
}

/// Returns why this node must not bootstrap a cluster now, and the next step.
fn reason_to_wait(
    name: &str,
    peers: &BTreeMap<String, BootstrapPeer>,
    desired: &DesiredNodes,
) -> Option<String> {
    if desired.exclude(name) {
        return Some(
            "not in the list of gateways; nothing is stored here until it is added".to_owned(),
        );
    }
    if peers.values().any(|peer| *peer == BootstrapPeer::HasLog) {
        return Some(
            "not a member yet: see `slimfaas store status` for the state of the peers".to_owned(),
        );
    }
    if desired.store == RecordedStore::Unknown {
        return Some(
            "store not initialized; cannot read whether one exists: check the API server"
                .to_owned(),
        );
    }
    let awaited = blocked_by(name, peers, desired).join(", ");
    let reason = format!(
        "store not initialized; waiting for peers that may have it: {awaited}. Check that they run and are reachable \
         on the peer port. If their volumes are lost, run `slimfaas store restore FILE`, or start with an empty store \
         with `slimfaas store recover --force`"
    );
    (!awaited.is_empty()).then_some(reason)
}

pub(super) struct BootstrapOptions {
    /// Time during which an empty list of peers may still be incomplete.
    pub(super) after: Duration,
    /// Corrupt files with this node's former content. If there are any, the node never bootstraps.
    pub(super) corrupt_files: Vec<PathBuf>,
}

/// Returns when the node has a log.
pub(super) async fn run(context: StoreContext, options: BootstrapOptions) {
    let links = &context.links;
    let started = clock::now();
    let name = links.name.to_string();
    loop {
        match context.raft.is_initialized().await {
            Ok(false) => {}
            Ok(true) => return elect_single_voter(&context).await,
            Err(_ended) => return,
        }
        let waited = clock::now().saturating_duration_since(started);
        let listed = links.peers.borrow().clone();
        let mut peers = query_peers(links, &listed, waited >= ABSENT_GRACE_PERIOD).await;
        let is_listed = !peers.is_empty() || waited >= options.after;
        for (peer, has_log) in links.recent_hellos(RECENT_HELLO) {
            let known = peers.entry(peer).or_insert(BootstrapPeer::HasNone);
            *known = if has_log {
                BootstrapPeer::HasLog
            } else {
                *known
            };
        }
        let reason = reason_to_wait(&name, &peers, &links.desired.borrow());
        if !is_listed || reason.is_some() {
            let reason = reason.filter(|_| waited >= REPORT_AFTER);
            *context.shared.lost.lock() =
                reason.map(|reason| StoreProblem::new(ProblemKind::NoLeader, reason));
        } else if options.corrupt_files.is_empty() {
            // No await between the decision and this.
            links.is_bootstrapping.store(true, Ordering::Release);
            return bootstrap(&context, name).await;
        } else {
            let (files, advice) = (
                files::listed(&options.corrupt_files),
                files::CORRUPTION_ADVICE,
            );
            let message = format!("no peer has the content of the corrupt files {files}. {advice}");
            *context.shared.lost.lock() = Some(StoreProblem::new(ProblemKind::Corrupt, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The only voter of a cluster need not wait for an election timeout.
async fn elect_single_voter(context: &StoreContext) {
    let is_alone = {
        let metrics = context.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .membership_config
            .voter_ids()
            .eq([context.links.node])
    };
    if is_alone && context.raft.trigger().elect().await.is_err() {
        tracing::warn!("failed to trigger an election");
    }
}

async fn query_peers(
    links: &PeerLinks,
    listed: &[Peer],
    is_grace_over: bool,
) -> BTreeMap<String, BootstrapPeer> {
    let mut peers = BTreeMap::new();
    for peer in listed.iter().filter(|peer| peer.name != links.name) {
        let state = match links.hello(peer, false).await {
            Some(status) if status.has_log => BootstrapPeer::HasLog,
            Some(_) => BootstrapPeer::HasNone,
            // A peer that runs may bootstrap as soon as it can.
            None if is_grace_over && !peer.ready && peer.address == NOWHERE => {
                BootstrapPeer::Absent
            }
            None => BootstrapPeer::Silent,
        };
        peers.insert(peer.name.to_string(), state);
    }
    peers
}

async fn bootstrap(context: &StoreContext, name: String) {
    let recorded = context.links.desired.borrow().store.clone();
    if let RecordedStore::Found(former) = recorded {
        tracing::error!(
            cluster = format!("{:016x}", former.cluster),
            voters = ?former.voters,
            "the former store is lost: no gateway has its files; starting an empty one. If there is a backup, run \
             `slimfaas store restore FILE`"
        );
    }
    if context.join(Entropy.next_u64().max(1)).await.is_err() {
        return;
    }
    let members = BTreeMap::from([(context.links.node, RaftMember { name })]);
    match context.raft.initialize(members).await {
        Ok(()) => tracing::info!("bootstrapped a cluster of one node"),
        Err(error) => {
            tracing::warn!(%error, "bootstrap failed: the cluster was already initialized by a peer")
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::peer::StoreRecord;

    use super::*;

    #[track_caller]
    fn check(peers: &[(&str, BootstrapPeer)], expected: &[&str]) {
        let peers = peers
            .iter()
            .map(|(name, peer)| ((*name).to_owned(), *peer))
            .collect();
        assert_eq!(
            blocked_by("b", &peers, &DesiredNodes::default()),
            expected,
            "{peers:?}"
        );
    }

    #[test]
    fn waits_for_recorded_voters_that_can_return_with_a_log() {
        use BootstrapPeer::{Absent, HasNone};
        let names = ["a", "b", "c", "d"];
        let check = |replicas: usize, are_ephemeral, peers: &[BootstrapPeer], expected: &[&str]| {
            let mut desired = DesiredNodes::named(names.into_iter().take(replicas).map(Into::into));
            let record = StoreRecord {
                cluster: 7,
                voters: ["a", "b", "c"].map(str::to_owned).into(),
            };
            (desired.store, desired.are_ephemeral) = (RecordedStore::Found(record), are_ephemeral);
            let peers = names
                .into_iter()
                .skip(1)
                .map(str::to_owned)
                .zip(peers.iter().copied())
                .collect();
            assert_eq!(
                blocked_by("a", &peers, &desired),
                expected,
                "{peers:?} {desired:?}"
            );
        };
        check(3, false, &[], &["b", "c"]);
        check(3, false, &[HasNone, Absent], &["c"]);
        check(3, false, &[HasNone, HasNone], &[]);
        check(4, false, &[HasNone, HasNone, Absent], &[]);
        check(1, false, &[], &[]);
        check(3, true, &[], &[]);
        // An emptyDir outlives a crashed container.
        check(3, true, &[Absent], &["b"]);
    }

    #[test]
    fn waits_until_the_record_was_read() {
        let mut desired = DesiredNodes::default();
        assert_eq!(reason_to_wait("a", &BTreeMap::new(), &desired), None);
        desired.store = RecordedStore::Unknown;
        assert!(reason_to_wait("a", &BTreeMap::new(), &desired).is_some());
    }

    #[test]
    fn only_one_of_several_new_nodes_bootstraps() {
        check(&[], &[]);
        check(&[("c", BootstrapPeer::HasNone)], &[]);
        check(
            &[("a", BootstrapPeer::HasNone), ("c", BootstrapPeer::HasNone)],
            &["a"],
        );
        check(&[("c", BootstrapPeer::HasLog)], &["c"]);
        check(
            &[("c", BootstrapPeer::HasNone), ("d", BootstrapPeer::Silent)],
            &["d"],
        );
        check(
            &[("c", BootstrapPeer::HasNone), ("d", BootstrapPeer::Absent)],
            &[],
        );
        // It may be the one that has the log.
        check(
            &[("a", BootstrapPeer::Absent), ("c", BootstrapPeer::HasNone)],
            &["a"],
        );
    }
}
