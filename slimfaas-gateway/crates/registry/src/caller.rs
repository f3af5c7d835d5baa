//! The interfaces through which the proxy identifies callers. Orchestrators implement them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::future::BoxFuture;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_model::caller::Caller;

/// Identifies the caller of an accepted connection by its addresses, for connections without an
/// identity tag. May take milliseconds, so it is only asked when the answer matters.
pub trait CallerIndex: Send + Sync + 'static {
    /// Identifies the caller of the connection from `peer` to `local`.
    fn identify(&self, peer: SocketAddr, local: SocketAddr) -> BoxFuture<'_, Caller>;

    /// Identifies the caller without waiting, or returns `None` if [`Self::identify`] is required.
    fn identify_now(&self, _peer: SocketAddr) -> Option<Caller> {
        None
    }

    /// Returns whether the cluster routes this address to a function that has private paths or
    /// guarded pods.
    fn leads_to_private_function(&self, _address: IpAddr) -> bool {
        false
    }
}

/// Maps identities that the kernel has authenticated to callers. Must not block: it runs for every
/// request to a private path.
pub trait IdentityIndex: Send + Sync + 'static {
    /// Returns the caller with this workload digest, or [`Caller::Outside`] if it is unknown.
    fn caller(&self, workload: NameDigest) -> Caller;

    /// Returns the node of the pod with this address, or `None` unless exactly one known pod has
    /// it.
    fn node_of(&self, address: IpAddr) -> Option<Arc<str>>;
}
