//! Peers: the other gateways of the same installation.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// The address of a peer that exists but has no address yet. It still counts as a peer, so that a
/// gateway that starts first does not assume to be alone.
pub const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Another gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Name of the gateway, stable across restarts.
    pub name: Arc<str>,
    /// Address of the peer port, or [`NOWHERE`].
    pub address: SocketAddr,
    /// The peer is ready to serve requests.
    pub ready: bool,
}

/// The names of all gateways that should exist, running or not. By default they are unknown, and
/// every gateway that stops is expected to return.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredNodes {
    names: Option<Arc<BTreeSet<Arc<str>>>>,
    /// Gateways lose their volume with their pod, so one that is not listed as a peer has no store.
    pub are_ephemeral: bool,
    /// The store that the orchestrator has on record for these gateways.
    pub store: RecordedStore,
}

/// The result of looking up the [`StoreRecord`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RecordedStore {
    /// The installation is new, or its orchestrator keeps no record.
    #[default]
    Absent,
    /// The orchestrator has not responded yet.
    Unknown,
    /// A store exists, or has existed.
    Found(StoreRecord),
}

/// The identity of a store, kept outside of its volumes so that a gateway with an empty one
/// bootstraps no second store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreRecord {
    /// Id of the Raft cluster.
    pub cluster: u64,
    /// Names of its voters.
    pub voters: BTreeSet<String>,
}

impl DesiredNodes {
    /// Creates the set from gateway names. An empty list counts as unknown: at least one gateway
    /// has to keep the store.
    pub fn named(names: impl IntoIterator<Item = Arc<str>>) -> Self {
        let names: BTreeSet<Arc<str>> = names.into_iter().collect();
        if names.is_empty() {
            return Self::default();
        }

        Self {
            names: Some(Arc::new(names)),
            ..Self::default()
        }
    }

    /// Returns the names; none if they are unknown.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.names.as_deref().into_iter().flatten()
    }

    /// Returns whether a gateway was removed permanently.
    pub fn exclude(&self, name: &str) -> bool {
        self.names
            .as_ref()
            .is_some_and(|names| !names.contains(name))
    }

    /// Returns the voters of the recorded store.
    pub fn recorded_voters(&self) -> impl Iterator<Item = &String> {
        let voters = if let RecordedStore::Found(record) = &self.store {
            Some(&record.voters)
        } else {
            None
        };
        voters.into_iter().flatten()
    }
}
