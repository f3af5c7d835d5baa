//! Peers: the other gateways of the same installation.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// The address of a peer that exists but has no address yet. It still counts as a peer, so that a gateway that starts
/// first does not assume to be alone.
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

/// The names of all gateways that should exist, running or not. By default they are unknown, and every gateway that
/// stops is expected to return.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredNodes {
    names: Option<Arc<BTreeSet<Arc<str>>>>,
    /// Some current gateways replace earlier ones, so a gateway that is not running may already have a store.
    pub have_run: bool,
}

impl DesiredNodes {
    /// Creates the set from gateway names. An empty list counts as unknown: at least one gateway has to keep the store.
    pub fn named(names: impl IntoIterator<Item = Arc<str>>) -> Self {
        let names: BTreeSet<Arc<str>> = names.into_iter().collect();
        Self { names: (!names.is_empty()).then(|| Arc::new(names)), have_run: false }
    }

    /// Returns whether a gateway was removed permanently.
    pub fn exclude(&self, name: &str) -> bool {
        self.names.as_ref().is_some_and(|names| !names.contains(name))
    }
}
