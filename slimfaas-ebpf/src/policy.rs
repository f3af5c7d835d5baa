//! Decides which callers are trusted, and which may connect to a guarded port. Pure: the eBPF programs look up the
//! arguments and apply the results.

use crate::contract::{
    CallerReply, ExclusionKey, GuardEntry, GuardFlags, Identity, IdentityEntry, IdentityFlags, NamespaceId, Verdict,
};
use crate::tag::TagCheck;

const TCP_SYN: u8 = 0x02;
const TCP_RST: u8 = 0x04;
const TCP_ACK: u8 = 0x10;

/// Whether a segment with these TCP flags opens a connection. Only such segments are guarded.
#[inline(always)]
pub const fn opens_connection(tcp_flags: u8) -> bool {
    tcp_flags & (TCP_SYN | TCP_ACK | TCP_RST) == TCP_SYN
}

/// Classification of a packet to a pod, which decides whether the pod may be frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// A caller opens a connection.
    Call,
    /// One of the node's own processes connects or sends.
    Visit,
    /// Data on another connection, or of another protocol.
    Data,
}

/// Classifies a SYN that the guard allows.
#[inline(always)]
pub const fn arrival_of_connection(check: TagCheck) -> Arrival {
    match check {
        TagCheck::Valid(identity) if identity.0 == Identity::NODE.0 => Arrival::Visit,
        _ => Arrival::Call,
    }
}

/// The identity to look up in the map of known workloads, if any.
#[inline(always)]
pub const fn identity_to_look_up(check: TagCheck) -> Option<Identity> {
    match check {
        TagCheck::Valid(identity) if identity.0 > Identity::NODE.0 => Some(identity),
        TagCheck::Valid(_) | TagCheck::Forged(_) | TagCheck::Untagged => None,
    }
}

/// Classifies a caller by its tag and its `entry` in the map of known workloads.
#[inline(always)]
pub const fn decide_verdict(check: TagCheck, entry: Option<IdentityEntry>) -> Verdict {
    match check {
        TagCheck::Untagged => Verdict::Untagged,
        TagCheck::Forged(_) => Verdict::Forged,
        TagCheck::Valid(_) => match trusted_entry(check, entry) {
            Some(_) => Verdict::Known,
            None => Verdict::Foreign,
        },
    }
}

/// The reply to the gateway. It contains data of the entry only if the caller is `Known`.
#[inline(always)]
pub const fn answer_caller(check: TagCheck, entry: Option<IdentityEntry>) -> CallerReply {
    let identity = match check {
        TagCheck::Untagged => Identity::NONE,
        TagCheck::Valid(identity) | TagCheck::Forged(identity) => identity,
    };
    let verdict = decide_verdict(check, entry).as_u32();
    match trusted_entry(check, entry) {
        Some(entry) => CallerReply { identity, verdict, namespace: entry.namespace, flags: entry.flags },
        None => CallerReply { identity, verdict, namespace: NamespaceId::NONE, flags: IdentityFlags(0) },
    }
}

/// The entry, if the tag is valid and the identity is unique.
#[inline(always)]
const fn trusted_entry(check: TagCheck, entry: Option<IdentityEntry>) -> Option<IdentityEntry> {
    match (identity_to_look_up(check), entry) {
        (Some(_), Some(entry)) if !entry.flags.has(IdentityFlags::CONTESTED) => Some(entry),
        _ => None,
    }
}

#[inline(always)]
const fn same_namespace(a: NamespaceId, b: NamespaceId) -> bool {
    a.0 != NamespaceId::NONE.0 && a.0 == b.0
}

/// Reason for allowing or dropping a connection to a guarded port. The number is the index of its counter.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GuardOutcome {
    /// The caller is a gateway.
    Gateway = 0,
    /// An agent connects to the gateway's peer port.
    Agent = 1,
    /// The caller is a workload in the function's namespace.
    Neighbour = 2,
    /// The caller is a process outside of all pods, such as the kubelet.
    Node = 3,
    /// The SYN has no tag.
    Untagged = 4,
    /// The tag is malformed or has an invalid MAC.
    Forged = 5,
    /// A valid tag of an unknown or contested workload.
    Foreign = 6,
    /// The caller is a workload in another namespace.
    OtherNamespace = 7,
    /// The caller is in the function's namespace, but untrusted.
    Untrusted = 8,
    /// The function excludes this workload.
    Excluded = 9,
    /// The caller of the peer port is neither a gateway nor an agent.
    NotAPeer = 10,
    /// The port admits only gateways, and the caller is another known workload.
    NotAGateway = 11,
}

impl GuardOutcome {
    /// All outcomes, in the order of their counters.
    pub const ALL: [Self; 12] = [
        Self::Gateway,
        Self::Agent,
        Self::Neighbour,
        Self::Node,
        Self::Untagged,
        Self::Forged,
        Self::Foreign,
        Self::OtherNamespace,
        Self::Untrusted,
        Self::Excluded,
        Self::NotAPeer,
        Self::NotAGateway,
    ];

    /// Returns whether the SYN passes; otherwise it is dropped.
    #[inline(always)]
    pub const fn allows(self) -> bool {
        match self {
            Self::Gateway | Self::Agent | Self::Neighbour | Self::Node => true,
            Self::Untagged
            | Self::Forged
            | Self::Foreign
            | Self::OtherNamespace
            | Self::Untrusted
            | Self::Excluded
            | Self::NotAPeer
            | Self::NotAGateway => false,
        }
    }

    /// The label in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Agent => "agent",
            Self::Neighbour => "neighbour",
            Self::Node => "node",
            Self::Untagged => "untagged",
            Self::Forged => "forged",
            Self::Foreign => "foreign",
            Self::OtherNamespace => "other_namespace",
            Self::Untrusted => "untrusted",
            Self::Excluded => "excluded",
            Self::NotAPeer => "not_a_peer",
            Self::NotAGateway => "not_a_gateway",
        }
    }
}

/// The key to look up in the map of exclusions.
#[inline(always)]
pub const fn exclusion_key(guard: GuardEntry, caller: Identity) -> ExclusionKey {
    ExclusionKey { function: guard.function, caller }
}

/// Decides whether a SYN may reach a guarded port.
///
/// `entry` is the caller's entry in the map of known workloads; `excluded` says whether [`exclusion_key`] is in the
/// map of exclusions.
#[inline(always)]
pub const fn decide_guard(
    check: TagCheck,
    entry: Option<IdentityEntry>,
    guard: GuardEntry,
    excluded: bool,
) -> GuardOutcome {
    let identity = match check {
        TagCheck::Untagged => return GuardOutcome::Untagged,
        TagCheck::Forged(_) => return GuardOutcome::Forged,
        TagCheck::Valid(identity) => identity,
    };
    let entry = trusted_entry(check, entry);
    if guard.flags.has(GuardFlags::PEER_PORT) {
        return decide_peer_port(entry);
    }
    if identity.0 == Identity::NODE.0 {
        return GuardOutcome::Node;
    }
    let Some(entry) = entry else { return GuardOutcome::Foreign };
    if entry.flags.has(IdentityFlags::GATEWAY) {
        GuardOutcome::Gateway
    } else if guard.flags.has(GuardFlags::GATEWAYS_ONLY) {
        GuardOutcome::NotAGateway
    } else if !same_namespace(entry.namespace, guard.namespace) {
        GuardOutcome::OtherNamespace
    } else if entry.flags.has(IdentityFlags::UNTRUSTED) {
        GuardOutcome::Untrusted
    } else if excluded {
        GuardOutcome::Excluded
    } else {
        GuardOutcome::Neighbour
    }
}

#[inline(always)]
const fn decide_peer_port(entry: Option<IdentityEntry>) -> GuardOutcome {
    match entry {
        Some(entry) if entry.flags.has(IdentityFlags::GATEWAY) => GuardOutcome::Gateway,
        Some(entry) if entry.flags.has(IdentityFlags::AGENT) => GuardOutcome::Agent,
        _ => GuardOutcome::NotAPeer,
    }
}

#[cfg(test)]
mod tests;
