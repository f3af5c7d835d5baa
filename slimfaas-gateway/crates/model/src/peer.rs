//! The other gateways.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// The address of a peer that exists but has no address yet. It still counts as a peer, so that a gateway that starts
/// first does not assume to be alone.
pub const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Another gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Does not change at a restart.
    pub name: Arc<str>,
    /// Of its peer port, or [`NOWHERE`].
    pub address: SocketAddr,
    /// It serves requests.
    pub ready: bool,
}

/// The names of all gateways that should exist, running or not. By default they are unknown, and every gateway that
/// stops is expected to return.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredNodes {
    names: Option<Arc<BTreeSet<Arc<str>>>>,
    /// Some of the present gateways are successors of others. One that does not run now may have a store.
    pub have_run: bool,
}

impl DesiredNodes {
    /// An empty list counts as unknown: at least one gateway has to keep the store.
    pub fn named(names: impl IntoIterator<Item = Arc<str>>) -> Self {
        let names: BTreeSet<Arc<str>> = names.into_iter().collect();
        Self { names: (!names.is_empty()).then(|| Arc::new(names)), have_run: false }
    }

    /// Whether a gateway was removed permanently.
    pub fn exclude(&self, name: &str) -> bool {
        self.names.as_ref().is_some_and(|names| !names.contains(name))
    }
}
