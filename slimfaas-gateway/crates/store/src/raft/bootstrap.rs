//! Initializes a node without a log: it bootstraps a cluster, or waits until the leader of an existing one adds it.
//!
//! Two nodes must never both bootstrap. A node does so only if no other node is listed, or if its own name is the first
//! of all that are listed and no other node has a log. The first node is waited for however long it is away: it may
//! have a log, and what it stored would be lost to a cluster that the others bootstrap meanwhile. The first node waits
//! in the same way for the others, unless all are new: then there may be no room for them. Nodes that are not desired
//! never bootstrap.
//!
//! Lists may lag, so that two new nodes each have one without the other. A node therefore counts the peers that called
//! it too, and reports that it has a log as soon as it has decided to bootstrap. Of two nodes that decide at the same
//! time, one calls the other before or after the other's decision.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use rand::RngCore;
use slimfaas_model::peer::{NOWHERE, Peer};
use slimfaas_runtime::clock;

use super::corruption;
use super::database::row;
use super::links::PeerLinks;
use super::members::hello;
use super::proposer::StoreContext;
use super::types::{Entropy, RaftMember};
use super::writer::{Job, WriterHandle};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum wait of the first new node for listed peers that are not running: their pods may be unschedulable.
const ABSENT_GRACE_PERIOD: Duration = Duration::from_secs(30);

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
fn blocked_by<'a>(name: &str, peers: &'a BTreeMap<String, BootstrapPeer>) -> Vec<&'a str> {
    let blocks = |(peer, state): &(&String, &BootstrapPeer)| match state {
        BootstrapPeer::HasLog | BootstrapPeer::Silent => true,
        BootstrapPeer::HasNone | BootstrapPeer::Absent => peer.as_str() < name,
    };
    peers.iter().filter(blocks).map(|(peer, _)| peer.as_str()).collect()
}

pub(super) struct BootstrapOptions {
    /// Time during which an empty list of peers may still be incomplete.
    pub(super) after: Duration,
    /// Corrupt files with this node's former content. If there are any, the node never bootstraps.
    pub(super) corrupt_files: Vec<PathBuf>,
}

/// Returns when the node has a log.
pub(super) async fn run(context: StoreContext, disk: Arc<WriterHandle>, options: BootstrapOptions) {
    let links = &context.links;
    let started = clock::now();
    let name = links.name.to_string();
    let mut has_warned = false;
    loop {
        match context.raft.is_initialized().await {
            Ok(false) => {}
            Ok(true) => return elect_single_voter(&context).await,
            Err(_ended) => return,
        }
        let waited = clock::now().saturating_duration_since(started);
        let listed = links.peers.borrow().clone();
        let is_grace_over = waited >= ABSENT_GRACE_PERIOD && !links.desired.borrow().have_run;
        let mut peers = query_peers(links, &listed, is_grace_over).await;
        let is_listed = !peers.is_empty() || waited >= options.after;
        for (peer, has_log) in links.recent_hellos(RECENT_HELLO) {
            let known = peers.entry(peer).or_insert(BootstrapPeer::HasNone);
            *known = if has_log { BootstrapPeer::HasLog } else { *known };
        }
        let blocked_by = blocked_by(&name, &peers);
        let is_excluded = links.desired.borrow().exclude(&name);
        if !is_listed || !blocked_by.is_empty() || is_excluded {
            let is_late = waited >= ABSENT_GRACE_PERIOD && (is_excluded || !blocked_by.is_empty());
            if is_late && !std::mem::replace(&mut has_warned, true) {
                if is_excluded {
                    tracing::warn!(
                        node = name,
                        "not in the list of gateways; nothing is stored here until it is added"
                    );
                } else {
                    tracing::warn!(
                        peers = blocked_by.join(", "),
                        "store not initialized; waiting for peers: check that they run and are reachable on the peer port"
                    );
                }
            }
        } else if options.corrupt_files.is_empty() {
            // No await between the decision and this.
            links.is_bootstrapping.store(true, Ordering::Release);
            return bootstrap(&context, &disk, name).await;
        } else if !context.shared.lost.send_replace(true) {
            tracing::error!(
                files = corruption::listed(&options.corrupt_files),
                "this node's store was corrupt, and no peer has its content. To restore a backup, put its store.redb and \
                 store.log beside these files; to start with an empty store, move these files away. Then restart this \
                 gateway"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The only voter of a cluster need not wait for an election timeout.
async fn elect_single_voter(context: &StoreContext) {
    let is_alone = {
        let metrics = context.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.voter_ids().eq([context.links.node])
    };
    if is_alone && context.raft.trigger().elect().await.is_err() {
        tracing::warn!("failed to trigger an election");
    }
}

async fn query_peers(links: &PeerLinks, listed: &[Peer], is_grace_over: bool) -> BTreeMap<String, BootstrapPeer> {
    let mut peers = BTreeMap::new();
    for peer in listed.iter().filter(|peer| peer.name != links.name) {
        let state = match hello(links, peer, false).await {
            Some(hello) if hello.is_initialized => BootstrapPeer::HasLog,
            Some(_) => BootstrapPeer::HasNone,
            // A peer that runs may bootstrap as soon as it can.
            None if is_grace_over && !peer.ready && peer.address == NOWHERE => BootstrapPeer::Absent,
            None => BootstrapPeer::Silent,
        };
        peers.insert(peer.name.to_string(), state);
    }
    peers
}

async fn bootstrap(context: &StoreContext, disk: &WriterHandle, name: String) {
    let cluster = Entropy.next_u64().max(1);
    let value = Bytes::copy_from_slice(&cluster.to_be_bytes());
    if disk.ask(|done| Job::SaveRow { name: row::CLUSTER, value, done }).await.is_err() {
        return;
    }
    context.links.set_cluster(cluster);
    let members = BTreeMap::from([(context.links.node, RaftMember { name })]);
    match context.raft.initialize(members).await {
        Ok(()) => tracing::info!("bootstrapped a cluster of one node"),
        Err(error) => tracing::warn!(%error, "bootstrap failed: the cluster was already initialized by a peer"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(peers: &[(&str, BootstrapPeer)], expected: &[&str]) {
        let peers = peers.iter().map(|(name, peer)| ((*name).to_owned(), *peer)).collect();
        assert_eq!(blocked_by("b", &peers), expected, "{peers:?}");
    }

    #[test]
    fn only_one_of_several_new_nodes_bootstraps() {
        check(&[], &[]);
        check(&[("c", BootstrapPeer::HasNone)], &[]);
        check(&[("a", BootstrapPeer::HasNone), ("c", BootstrapPeer::HasNone)], &["a"]);
        check(&[("c", BootstrapPeer::HasLog)], &["c"]);
        check(&[("c", BootstrapPeer::HasNone), ("d", BootstrapPeer::Silent)], &["d"]);
        check(&[("c", BootstrapPeer::HasNone), ("d", BootstrapPeer::Absent)], &[]);
        // It may be the one that has the log.
        check(&[("a", BootstrapPeer::Absent), ("c", BootstrapPeer::HasNone)], &["a"]);
    }
}
