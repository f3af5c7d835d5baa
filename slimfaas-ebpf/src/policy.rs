//! Decides which callers are trusted, and which may connect to a guarded port. Pure: the eBPF
//! programs look up the arguments and apply the results.
//!
//! Optional entries are references: the compiler may read the uninitialized payload of a `None`,
//! which older verifiers reject.

use crate::contract::{
    CallerReply, ConnectionKind, Destination, GuardEntry, GuardFlags, Identity, IdentityEntry,
    IdentityFlags, LOG_LINES_PER_SECOND, NameDigest, PortFlags, RedirectEntry, RuleFlags, Verdict,
};
use crate::tag::TagCheck;

const TCP_FIN: u8 = 0x01;
const TCP_SYN: u8 = 0x02;
const TCP_RST: u8 = 0x04;
const TCP_ACK: u8 = 0x10;

/// Whether a segment with these TCP flags opens a connection.
#[inline(always)]
pub const fn opens_connection(tcp_flags: u8) -> bool {
    tcp_flags & (TCP_SYN | TCP_ACK | TCP_RST) == TCP_SYN
}

/// Whether a segment with these TCP flags aborts a connection.
#[inline(always)]
pub const fn resets_connection(tcp_flags: u8) -> bool {
    tcp_flags & TCP_RST != 0
}

/// Whether the sender of a segment with these TCP flags has no more data.
#[inline(always)]
pub const fn ends_data(tcp_flags: u8) -> bool {
    tcp_flags & (TCP_FIN | TCP_RST) != 0
}

/// Classification of a packet to a pod, which decides whether the pod may be frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// A caller opens a connection.
    Call,
    /// A scraper or one of the node's own processes connects or sends.
    Visit,
    /// Data on another connection, or of another protocol.
    Data,
}

/// The sender of a SYN, as seen from the pod that receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SynSender<'a> {
    /// Result of checking the SYN's tag.
    pub check: TagCheck,
    /// The sender's entry in the map of known workloads.
    pub entry: Option<&'a IdentityEntry>,
    /// Result of [`matching_rules`] for that entry.
    pub rules: RuleFlags,
    /// Whether the SYN arrived on the loopback interface.
    pub is_loopback: bool,
    /// Whether a process of a node has sent it to another address, such as that of a Service.
    pub is_translated: bool,
}

impl SynSender<'_> {
    /// Returns whether the sender is a process of a node, outside of all pods.
    #[inline(always)]
    pub fn is_node(&self) -> bool {
        self.check == TagCheck::Valid(Identity::NODE)
    }

    /// Returns whether the sender may be the kubelet, which addresses the pod itself.
    #[inline(always)]
    fn may_probe(&self) -> bool {
        self.is_node() && !self.is_translated
    }

    #[inline(always)]
    const fn scrapes(&self, port: PortFlags) -> bool {
        self.rules.has(RuleFlags::MONITOR) && port.has(PortFlags::SCRAPE)
    }
}

/// Combines a pod's rules for a workload. `rule` looks up the pod's rule for one digest.
#[inline(always)]
pub fn matching_rules(entry: &IdentityEntry, rule: impl Fn(NameDigest) -> RuleFlags) -> RuleFlags {
    rule(entry.namespace)
        .with(rule(entry.name))
        .with(rule(entry.installation))
}

/// Classifies a SYN that the guard allows.
#[inline(always)]
pub fn arrival_of_connection(sender: &SynSender<'_>, port: PortFlags) -> Arrival {
    // A gateway makes calls even if it runs in a namespace of monitors.
    let is_scrape = sender.scrapes(port) && !sender.rules.has(RuleFlags::GATEWAY);
    if sender.may_probe() || is_scrape || port.has(PortFlags::NO_CALLS) {
        Arrival::Visit
    } else {
        Arrival::Call
    }
}

/// Classifies the connection that a SYN opens to a pod of `function`.
#[inline(always)]
pub fn kind_of_connection(
    sender: &SynSender<'_>,
    function: Identity,
    port: PortFlags,
) -> ConnectionKind {
    if sender.may_probe() {
        ConnectionKind::PASSIVE
    } else if arrival_of_connection(sender, port) == Arrival::Visit {
        ConnectionKind::SCRAPE
    } else if sender.rules.has(RuleFlags::GATEWAY) || sender.check == TagCheck::Valid(function) {
        ConnectionKind::PASSIVE
    } else {
        ConnectionKind::DIRECT
    }
}

/// Returns whether a redirect applies to a process with this identity and `entry`. Gateways would
/// reach themselves, and so might an unidentified pod: it may be the gateway of a node that shares
/// the kernel, as in kind. Probes and replicas mean the very pod whose address they use. A mesh
/// chooses routes and policies by the original destination.
#[inline(always)]
pub fn is_redirected(
    redirect: &RedirectEntry,
    now: u64,
    caller: Identity,
    entry: Option<&IdentityEntry>,
) -> bool {
    let means_pod = redirect.function != Identity::NONE
        && (caller == Identity::NODE || caller == redirect.function);
    let may_be_gateway = caller == Identity::NONE
        || entry.is_some_and(|entry| entry.flags.has(IdentityFlags::GATEWAY));
    let is_meshed = entry.is_some_and(|entry| entry.flags.has(IdentityFlags::MESHED));

    now < redirect.until && !means_pod && !may_be_gateway && !is_meshed
}

/// Returns the new destination of a redirected connection, whose caller is a member of `group`.
#[inline(always)]
pub fn redirect_target<'a>(
    redirect: &'a RedirectEntry,
    group: Option<&NameDigest>,
) -> &'a Destination {
    match group {
        Some(group) if same_name(*group, redirect.group) => &redirect.members_to,
        _ => &redirect.to,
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
pub const fn decide_verdict(check: TagCheck, entry: Option<&IdentityEntry>) -> Verdict {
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
pub fn answer_caller(check: TagCheck, entry: Option<&IdentityEntry>) -> CallerReply {
    let identity = match check {
        TagCheck::Untagged => Identity::NONE,
        TagCheck::Valid(identity) | TagCheck::Forged(identity) => identity,
    };
    let verdict = decide_verdict(check, entry).as_u32();

    CallerReply {
        identity,
        verdict,
        entry: trusted_entry(check, entry).copied().unwrap_or_default(),
    }
}

/// The entry, if the tag is valid and names a workload.
#[inline(always)]
const fn trusted_entry(check: TagCheck, entry: Option<&IdentityEntry>) -> Option<&IdentityEntry> {
    if identity_to_look_up(check).is_some() {
        entry
    } else {
        None
    }
}

#[inline(always)]
fn same_name(a: NameDigest, b: NameDigest) -> bool {
    a == b && a != NameDigest::NONE
}

/// Reason for allowing or dropping a connection to a guarded port. The number is the index of its
/// counter.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GuardOutcome {
    /// The caller is a gateway with authority over the pod, or a peer on the peer port.
    Gateway = 0,
    /// The caller is a workload in the function's namespace.
    Neighbour = 1,
    /// The caller is a process outside of all pods, such as the kubelet.
    Node = 2,
    /// The connection is within the pod.
    SamePod = 3,
    /// The function allows the caller's workload or namespace.
    Allowed = 4,
    /// A monitor connects to a scrape port.
    Monitor = 5,
    /// The SYN has no tag.
    Untagged = 6,
    /// The tag is malformed or has an invalid MAC.
    Forged = 7,
    /// A valid tag of an unknown workload.
    Foreign = 8,
    /// The caller is a workload in another namespace.
    OtherNamespace = 9,
    /// The caller would have access, but is untrusted.
    Untrusted = 10,
    /// The function excludes this workload.
    Excluded = 11,
    /// The caller of the peer port is not a gateway of the same installation.
    NotAPeer = 12,
    /// The pod admits only gateways, and the caller is another known workload.
    NotAGateway = 13,
    /// The agent has not classified the pod yet.
    Unclassified = 14,
}

impl GuardOutcome {
    /// All outcomes, in the order of their counters.
    pub const ALL: [Self; 15] = [
        Self::Gateway,
        Self::Neighbour,
        Self::Node,
        Self::SamePod,
        Self::Allowed,
        Self::Monitor,
        Self::Untagged,
        Self::Forged,
        Self::Foreign,
        Self::OtherNamespace,
        Self::Untrusted,
        Self::Excluded,
        Self::NotAPeer,
        Self::NotAGateway,
        Self::Unclassified,
    ];

    /// Returns whether the SYN passes; otherwise it is dropped.
    #[inline(always)]
    pub const fn allows(self) -> bool {
        matches!(
            self,
            Self::Gateway
                | Self::Neighbour
                | Self::Node
                | Self::SamePod
                | Self::Allowed
                | Self::Monitor
        )
    }

    /// The label in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Neighbour => "neighbour",
            Self::Node => "node",
            Self::SamePod => "same_pod",
            Self::Allowed => "allowed",
            Self::Monitor => "monitor",
            Self::Untagged => "untagged",
            Self::Forged => "forged",
            Self::Foreign => "foreign",
            Self::OtherNamespace => "other_namespace",
            Self::Untrusted => "untrusted",
            Self::Excluded => "excluded",
            Self::NotAPeer => "not_a_peer",
            Self::NotAGateway => "not_a_gateway",
            Self::Unclassified => "unclassified",
        }
    }
}

/// Returns whether [`decide_guard`] applies to a port of a classified pod; otherwise the port is
/// open to all.
#[inline(always)]
pub const fn is_guarded(guard: GuardFlags, port: PortFlags) -> bool {
    port.has(PortFlags::PEER) || !(guard.has(GuardFlags::OPEN) || port.has(PortFlags::OPEN))
}

/// Decides whether a SYN may reach a guarded port. An unclassified pod has no `guard`.
#[inline(always)]
pub fn decide_guard(
    sender: &SynSender<'_>,
    guard: Option<&GuardEntry>,
    port: PortFlags,
) -> GuardOutcome {
    // The kubelet's probes must pass even before the pod is classified.
    if sender.is_node() && !port.has(PortFlags::PEER) {
        return GuardOutcome::Node;
    }

    let Some(guard) = guard else {
        return GuardOutcome::Unclassified;
    };
    let identity = match sender.check {
        TagCheck::Untagged => return GuardOutcome::Untagged,
        TagCheck::Forged(_) => return GuardOutcome::Forged,
        TagCheck::Valid(identity) => identity,
    };

    // A connection from the pod itself needs both signs: other replicas have the same identity, and
    // other pods in the host's network have the same loopback interface.
    if sender.is_loopback && identity == guard.function {
        return GuardOutcome::SamePod;
    }

    // A peer port carries the traffic between gateways, so it admits only gateways of the pod's own
    // installation.
    let entry = trusted_entry(sender.check, sender.entry);
    let is_peer_port = port.has(PortFlags::PEER);
    match (entry, is_peer_port) {
        (Some(_), true) if sender.rules.has(RuleFlags::PEER) => GuardOutcome::Gateway,
        (_, true) => GuardOutcome::NotAPeer,
        (Some(entry), false) => decide_workload(sender, entry, guard, port),
        (None, false) => GuardOutcome::Foreign,
    }
}

/// Decides about a known workload on an ordinary port.
#[inline(always)]
fn decide_workload(
    sender: &SynSender<'_>,
    entry: &IdentityEntry,
    guard: &GuardEntry,
    port: PortFlags,
) -> GuardOutcome {
    if sender.rules.has(RuleFlags::GATEWAY) {
        return GuardOutcome::Gateway;
    }

    let grant = if sender.rules.has(RuleFlags::ALLOWED) {
        GuardOutcome::Allowed
    } else if sender.scrapes(port) {
        GuardOutcome::Monitor
    } else if guard.flags.has(GuardFlags::GATEWAYS_ONLY) {
        return GuardOutcome::NotAGateway;
    } else if same_name(entry.namespace, guard.namespace) {
        GuardOutcome::Neighbour
    } else {
        return GuardOutcome::OtherNamespace;
    };

    // Distrust and exclusions override every grant except that of a gateway.
    if entry.flags.has(IdentityFlags::UNTRUSTED) {
        GuardOutcome::Untrusted
    } else if sender.rules.has(RuleFlags::EXCLUDED) {
        GuardOutcome::Excluded
    } else {
        grant
    }
}

/// Limits the log to [`LOG_LINES_PER_SECOND`] with bursts of as many, by the generic cell rate
/// algorithm. Returns the next value of `due` if a line may be written. Times are in nanoseconds.
#[inline(always)]
pub fn admit_log_line(due: u64, now: u64) -> Option<u64> {
    const SECOND: u64 = 1_000_000_000;
    let next = due.max(now) + SECOND / LOG_LINES_PER_SECOND;
    (next <= now + SECOND).then_some(next)
}

#[cfg(test)]
mod tests;
