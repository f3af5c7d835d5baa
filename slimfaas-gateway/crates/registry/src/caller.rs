//! The interfaces through which the proxy identifies callers. Orchestrators implement them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::future::BoxFuture;
use slimfaas_ebpf::contract::{IdentityEntry, NameDigest};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::Tenant;
use slimfaas_platform::clock::Instant;

/// The pod at the other end of a connection. Its namespace need not be served.
#[derive(Clone, Debug)]
pub struct PeerPod {
    /// The workload that owns the pod.
    pub workload: FunctionId,
    /// The pod's Job. The `workload` is then the CronJob or SlimFaas job that has created it, if any.
    pub job: Option<FunctionId>,
    /// Trust level of the pod's calls.
    pub trust: Trust,
    /// The pod has the labels of a well-known ingress controller, as any pod can.
    pub is_ingress: bool,
}

/// A connection that the gateway would forward in place of the network.
#[derive(Clone, Copy)]
pub struct PolicyQuery<'a> {
    /// The client's address.
    pub address: IpAddr,
    /// The client's identity, if the kernel has authenticated it.
    pub identity: Option<&'a IdentityEntry>,
    /// The called function.
    pub function: &'a FunctionId,
    /// The TCP port of its pods.
    pub port: u16,
    /// The address that the client has called.
    pub entrance: Entrance,
}

/// The kind of address by which a client has reached the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entrance {
    /// A route of the gateway, which the function's owner has asked for.
    Route,
    /// A Service that leads straight to the pods while they are awake.
    Service,
}

/// The answer of NetworkPolicies to one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyOutcome {
    /// The policies admit the client.
    Allowed,
    /// The policies reject the client, or depend on facts that no gateway has.
    Denied,
    /// The policies of the function exceed the gateway's limits, or could not be listed.
    Unreadable,
}

/// The decision of NetworkPolicies on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolicyVerdict {
    /// Whether the client could connect to the pods directly.
    pub outcome: PolicyOutcome,
    /// The client may be a new pod, for which the decision would be the opposite.
    pub is_provisional: bool,
}

impl PolicyVerdict {
    /// The final decision to allow a connection.
    pub const ALLOW: Self = Self {
        outcome: PolicyOutcome::Allowed,
        is_provisional: false,
    };
    /// The final decision to close a connection.
    pub const DENY: Self = Self {
        outcome: PolicyOutcome::Denied,
        is_provisional: false,
    };

    /// Returns whether the connection may go on.
    pub fn is_allowed(self) -> bool {
        self.outcome == PolicyOutcome::Allowed
    }
}

/// Identifies the caller of an accepted connection by its addresses, for connections without an
/// identity tag. May take milliseconds, so it is only asked when the answer matters.
pub trait CallerIndex: Send + Sync + 'static {
    /// Identifies the caller of the connection from `peer` to `local`.
    fn identify(&self, peer: SocketAddr, local: SocketAddr) -> BoxFuture<'_, Caller>;

    /// Identifies the caller without waiting, or returns `None` if [`Self::identify`] is required.
    fn identify_now(&self, _peer: SocketAddr) -> Option<Caller> {
        None
    }

    /// Returns the pod of any watched namespace that has this identity, or else this address.
    fn peer_pod(&self, _address: IpAddr, _identity: Option<NameDigest>) -> Option<PeerPod> {
        None
    }

    /// Returns the namespace of the pod with this address, whether or not it is served.
    fn tenant_at(&self, _address: IpAddr) -> Option<Tenant> {
        None
    }

    /// Records a call from an address without a pod, and returns the time of its first one. The end
    /// of a pod with that address resets it.
    fn record_unknown_call(&self, _address: IpAddr, now: Instant) -> Instant {
        now
    }

    /// Returns whether the cluster routes this address to a function that has private paths,
    /// guarded pods or no routes.
    fn leads_to_private_function(&self, _address: IpAddr) -> bool {
        false
    }

    /// Returns whether the requests of this function's replicas can be told from those of external
    /// callers.
    fn identifies_replicas(&self, _function: &FunctionId) -> bool {
        false
    }

    /// Returns whether a pod of the namespace may run without its address being known yet.
    fn awaits_addresses(&self, _namespace: &Arc<str>) -> bool {
        false
    }

    /// Returns whether a namespace other than the gateway's has opted in, even if it is not listed
    /// or not evaluable.
    fn is_tenant(&self, _namespace: &str) -> bool {
        false
    }

    /// Returns whether a pod of any tenant may run without its address being known yet.
    fn awaits_tenant_addresses(&self) -> bool {
        false
    }

    /// Evaluates the NetworkPolicies of the caller and of the function.
    fn check_policies(&self, _query: PolicyQuery<'_>) -> PolicyVerdict {
        PolicyVerdict::ALLOW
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
