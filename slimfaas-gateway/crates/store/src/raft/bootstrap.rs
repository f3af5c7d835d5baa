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

use slimfaas_model::net::peer::{DesiredNodes, NOWHERE, Peer, RecordedStore};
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

/// The reason why a node does not bootstrap a cluster now. The text names the next step.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum BootstrapWait {
    #[error("not in the list of gateways; nothing is stored here until it is added")]
    NotDesired,
    #[error("not a member yet: see `slimfaas store status` for the state of the peers")]
    PeerHasLog,
    #[error("store not initialized; cannot read whether one exists: check the API server")]
    RecordUnknown,
    #[error(
        "store not initialized; waiting for peers that may have it: {names}. Check that they run \
         and are reachable on the peer port. If their volumes are lost, run \
         `slimfaas store restore FILE`, or start with an empty store with \
         `slimfaas store recover --force`"
    )]
    Peers { names: String },
}

/// Returns the peers that keep the node `local_name` from bootstrapping a cluster: those that may
/// have a store already, and those whose turn it is to create one.
fn blocking_peers<'a>(
    local_name: &str,
    peers: &'a BTreeMap<String, BootstrapPeer>,
    desired: &'a DesiredNodes,
) -> Vec<&'a str> {
    let mut blocking = Vec::new();
    for (peer, state) in peers {
        // Among nodes without a log, only the one with the lowest name bootstraps.
        let has_lower_name = peer.as_str() < local_name;
        let blocks = match state {
            BootstrapPeer::HasLog | BootstrapPeer::Silent => true,
            BootstrapPeer::HasNone => has_lower_name,
            // A former voter that does not run may still have the store on its volume.
            BootstrapPeer::Absent => {
                has_lower_name || desired.recorded_voters().any(|voter| voter == peer)
            }
        };
        if blocks {
            blocking.push(peer.as_str());
        }
    }

    // A former voter may have the store even if discovery does not list it.
    for voter in desired.recorded_voters() {
        let is_unlisted = voter != local_name && !peers.contains_key(voter);
        // Waiting for a voter that cannot return with its volume would block a new installation
        // forever.
        let may_return = !desired.are_ephemeral && !desired.exclude(voter);
        if is_unlisted && may_return {
            blocking.push(voter.as_str());
        }
    }
    blocking
}

/// Returns why this node must not bootstrap a cluster now, and the next step.
fn reason_to_wait(
    name: &str,
    peers: &BTreeMap<String, BootstrapPeer>,
    desired: &DesiredNodes,
) -> Option<BootstrapWait> {
    if desired.exclude(name) {
        return Some(BootstrapWait::NotDesired);
    }
    if peers.values().any(|peer| *peer == BootstrapPeer::HasLog) {
        return Some(BootstrapWait::PeerHasLog);
    }
    if desired.store == RecordedStore::Unknown {
        return Some(BootstrapWait::RecordUnknown);
    }

    let names = blocking_peers(name, peers, desired).join(", ");
    if names.is_empty() {
        return None;
    }
    Some(BootstrapWait::Peers { names })
}

pub(super) struct BootstrapOptions {
    /// Time during which an empty list of peers may still be incomplete.
    pub(super) after: Duration,
    /// Corrupt files with this node's former content. If there are any, the node never bootstraps.
    pub(super) corrupt_files: Vec<PathBuf>,
}

/// Polls the peers until this node has a log: a leader has added it, or it has bootstrapped a
/// cluster because no peer can have one. Meanwhile it publishes why it waits.
pub(super) async fn run(context: StoreContext, options: BootstrapOptions) {
    let links = &context.links;
    let started = clock::now();
    let name = links.name.to_string();

    loop {
        match context.raft.is_initialized().await {
            Ok(false) => {}
            // An error means that Raft has stopped.
            Ok(true) | Err(_) => return,
        }

        let waited = clock::now().saturating_duration_since(started);
        let discovered_peers = links.peers.borrow().clone();
        let mut peers = query_peers(links, &discovered_peers, waited).await;
        let is_discovery_pending = peers.is_empty() && waited < options.after;
        add_recent_callers(links, &mut peers);

        let wait_reason = reason_to_wait(&name, &peers, &links.desired.borrow());
        let is_own_turn = wait_reason.is_none() && !is_discovery_pending;
        // An empty store must not silently replace the content of corrupt files.
        if is_own_turn && options.corrupt_files.is_empty() {
            // No await may come between the decision and this flag: a peer that calls meanwhile
            // would be told that there is no log, and might bootstrap too.
            links.is_bootstrapping.store(true, Ordering::Release);
            return bootstrap(&context, name).await;
        }

        let problem = if is_own_turn {
            // Only the corrupt files prevent the bootstrap.
            Some(content_lost(&options.corrupt_files))
        } else if waited >= REPORT_AFTER {
            wait_reason.map(|reason| StoreProblem::new(ProblemKind::NoLeader, reason.to_string()))
        } else {
            // A short wait is part of every start, and is not reported.
            None
        };

        *context.shared.health.bootstrap_problem.lock() = problem;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Adds the peers that have called this node, which its list may not have yet.
fn add_recent_callers(links: &PeerLinks, peers: &mut BTreeMap<String, BootstrapPeer>) {
    for (name, has_log) in links.recent_hellos(RECENT_HELLO) {
        if has_log {
            peers.insert(name, BootstrapPeer::HasLog);
        } else {
            peers.entry(name).or_insert(BootstrapPeer::HasNone);
        }
    }
}

fn content_lost(corrupt_files: &[PathBuf]) -> StoreProblem {
    let paths = files::listed(corrupt_files);
    let advice = files::CORRUPTION_ADVICE;
    let message = format!("no peer has the content of the corrupt files {paths}. {advice}");
    StoreProblem::new(ProblemKind::Corrupt, message)
}

async fn query_peers(
    links: &PeerLinks,
    listed: &[Peer],
    waited: Duration,
) -> BTreeMap<String, BootstrapPeer> {
    let has_log = false;
    let mut peers = BTreeMap::new();

    for peer in listed.iter().filter(|peer| peer.name != links.name) {
        // A peer that runs is never given up, as it may bootstrap as soon as it can.
        let is_running = peer.ready || peer.address != NOWHERE;
        let state = match links.hello(peer, has_log).await {
            Some(status) if status.has_log => BootstrapPeer::HasLog,
            Some(_) => BootstrapPeer::HasNone,
            None if !is_running && waited >= ABSENT_GRACE_PERIOD => BootstrapPeer::Absent,
            None => BootstrapPeer::Silent,
        };
        peers.insert(peer.name.to_string(), state);
    }
    peers
}

/// Creates a cluster with this node as its only voter.
async fn bootstrap(context: &StoreContext, name: String) {
    let recorded_store = context.links.desired.borrow().store.clone();
    if let RecordedStore::Found(former) = recorded_store {
        tracing::error!(
            cluster = format!("{:016x}", former.cluster),
            voters = ?former.voters,
            "the former store is lost: no gateway has its files; starting an empty one. If there \
             is a backup, run `slimfaas store restore FILE`"
        );
    }

    // Saving the cluster's id fails only if the writer has stopped, which closes the store.
    if context.join(Entropy::cluster_id()).await.is_err() {
        return;
    }
    let members = BTreeMap::from([(context.links.node, RaftMember { name })]);
    match context.raft.initialize(members).await {
        Ok(()) => tracing::info!("bootstrapped a cluster of one node"),
        Err(error) => {
            tracing::warn!(
                %error,
                "bootstrap failed: the cluster was already initialized by a peer"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::net::peer::StoreRecord;

    use super::*;

    #[track_caller]
    fn check(peers: &[(&str, BootstrapPeer)], expected: &[&str]) {
        let peers = peers
            .iter()
            .map(|(name, peer)| ((*name).to_owned(), *peer))
            .collect();
        assert_eq!(
            blocking_peers("b", &peers, &DesiredNodes::default()),
            expected,
            "{peers:?}"
        );
    }

    const NAMES: [&str; 4] = ["a", "b", "c", "d"];

    /// Returns `replicas` nodes with persistent volumes, and a store of a, b and c on record.
    fn persistent(replicas: usize) -> DesiredNodes {
        let mut desired = DesiredNodes::named(NAMES.into_iter().take(replicas).map(Into::into));
        desired.store = RecordedStore::Found(StoreRecord {
            cluster: 7,
            voters: ["a", "b", "c"].map(str::to_owned).into(),
        });
        desired.are_ephemeral = false;
        desired
    }

    fn ephemeral(replicas: usize) -> DesiredNodes {
        let mut desired = persistent(replicas);
        desired.are_ephemeral = true;
        desired
    }

    /// Checks what blocks node a. `peers` has the states of b and the following nodes.
    #[track_caller]
    fn check_recorded(desired: DesiredNodes, peers: &[BootstrapPeer], expected: &[&str]) {
        let names = NAMES.into_iter().skip(1).map(str::to_owned);
        let peers = names.zip(peers.iter().copied()).collect();
        assert_eq!(
            blocking_peers("a", &peers, &desired),
            expected,
            "{peers:?} {desired:?}"
        );
    }

    #[test]
    fn waits_for_recorded_voters_that_can_return_with_a_log() {
        use BootstrapPeer::{Absent, HasNone};

        check_recorded(persistent(3), &[], &["b", "c"]);
        check_recorded(persistent(3), &[HasNone, Absent], &["c"]);
        check_recorded(persistent(3), &[HasNone, HasNone], &[]);
        check_recorded(persistent(4), &[HasNone, HasNone, Absent], &[]);
        check_recorded(persistent(1), &[], &[]);

        check_recorded(ephemeral(3), &[], &[]);
        // An emptyDir outlives a crashed container.
        check_recorded(ephemeral(3), &[Absent], &["b"]);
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
