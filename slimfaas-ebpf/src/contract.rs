//! The contract between kernel and user space: the TCP option in a SYN, the maps, the socket storage, and the reply to
//! the gateway's getsockopt. The numbers are wire and map formats: they are never changed, only replaced by new ones.
//!
//! Zeroed memory always means the least trust: no identity, untagged, no key, no namespace, no flag.

use core::fmt;

use crate::record::{record, word};

/// TCP option kind: experimental, shared by all experiments (RFC 6994).
pub const OPTION_KIND: u8 = 254;
/// The length of the option, including kind and length. It fits the 40 bytes of a TCP header next to the 20 bytes of
/// the usual SYN options, or the 24 with MPTCP.
pub const OPTION_LEN: usize = 16;
/// The experiment's identifier (RFC 6994); big endian on the wire.
pub const OPTION_EXID: u16 = 0x5FA5;
/// Maximum length of the options of a TCP header, in bytes.
pub const OPTIONS_LEN_MAX: usize = 40;
/// Size of the options buffer in bytes. It fits an option at any offset, and as many words as four bits can
/// count, so the verifier need not know that an option past the header is never copied, and that a header has at most
/// ten words.
pub const OPTIONS_ROOM: usize = 64;
const _: () = assert!(OPTIONS_ROOM >= OPTIONS_LEN_MAX + OPTION_LEN);

/// The private getsockopt level that the agent's program handles. The kernel has no protocol with this number, so
/// without the agent the call fails, and the gateway knows that callers cannot be identified.
pub const SOCKOPT_LEVEL: i32 = 0x5F;
/// The option that returns a [`CallerReply`]. Another layout gets another number, so that gateways and agents of
/// different versions cannot misread each other.
pub const SOCKOPT_CALLER: i32 = 1;

word! {
    /// Identifies the workload of a process; see `identity::identity_of`.
    pub struct Identity;
}

impl Identity {
    /// An unknown identity, which never appears in a tag.
    pub const NONE: Self = Self(0);
    /// A process outside of all pods, such as the kubelet.
    pub const NODE: Self = Self(1);
}

word! {
    /// Identifies the namespace of a workload; see `identity::namespace_of`.
    pub struct NamespaceId;
}

impl NamespaceId {
    /// No namespace; `policy` treats it as different from every namespace, including itself.
    pub const NONE: Self = Self(0);
}

word! {
    /// Properties of a known workload.
    pub struct IdentityFlags;
}

impl IdentityFlags {
    /// A pod of the gateway: may connect to every guarded port.
    pub const GATEWAY: Self = Self(1);
    /// A pod of the agent: may connect to the gateway's peer port.
    pub const AGENT: Self = Self(1 << 1);
    /// A workload whose calls do not count as internal.
    pub const UNTRUSTED: Self = Self(1 << 2);
    /// Two workloads have this identity, so neither is trusted.
    pub const CONTESTED: Self = Self(1 << 3);

    /// Returns whether all of `flags` are set.
    pub const fn has(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns the union with `flags`.
    pub const fn with(self, flags: Self) -> Self {
        Self(self.0 | flags.0)
    }
}

word! {
    /// Restrictions on the callers of a guarded port.
    pub struct GuardFlags;
}

impl GuardFlags {
    /// The gateway's peer port: only gateways and agents from any namespace, not the node.
    pub const PEER_PORT: Self = Self(1);
    /// Admits only gateways and the node, not the function's namespace.
    pub const GATEWAYS_ONLY: Self = Self(1 << 1);

    /// Returns whether all of `flags` are set.
    pub const fn has(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }
}

/// The result of checking the caller of an accepted connection.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Verdict {
    /// No tag: a caller outside of the cluster, a proxy, a node without the agent, or a SYN cookie.
    #[default]
    Untagged = 0,
    /// A valid tag of a workload that the gateways know.
    Known = 1,
    /// A valid tag of the node, or of a workload that is not watched.
    Foreign = 2,
    /// An invalid tag.
    Forged = 3,
}

impl Verdict {
    /// Decodes a verdict, or returns `None` for an unknown number.
    pub const fn from_u32(number: u32) -> Option<Self> {
        match number {
            0 => Some(Self::Untagged),
            1 => Some(Self::Known),
            2 => Some(Self::Foreign),
            3 => Some(Self::Forged),
            _ => None,
        }
    }

    /// Encodes the verdict for a [`CallerReply`].
    pub const fn as_u32(self) -> u32 {
        self as u32
    }
}

/// The keys during a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySlot {
    /// The key that signs new tags.
    Current,
    /// The upcoming key, which is already accepted.
    Next,
    /// The retired key, which is still accepted.
    Previous,
}

record! {
    /// A key of SipHash: a tag key or the identity salt. `Debug` does not print it.
    pub struct Key: 16 bytes {
        /// Low 64 bits of the key.
        0 => k0: u64,
        /// High 64 bits of the key.
        8 => k1: u64,
    }
}

impl Key {
    /// Reads 16 bytes as SipHash does: two little-endian words.
    pub const fn from_secret(secret: [u8; 16]) -> Self {
        let both = u128::from_le_bytes(secret);
        Self { k0: both as u64, k1: (both >> 64) as u64 }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}

record! {
    /// The only value of the map of tag keys. `present` marks the valid keys, since a zeroed key is publicly known.
    #[derive(Debug)]
    pub struct TagKeys: 56 bytes {
        /// The key that signs new tags.
        0 => current: Key,
        /// The upcoming key, which is already accepted.
        16 => next: Key,
        /// The retired key, which is still accepted.
        32 => previous: Key,
        /// Bit set of `HAS_CURRENT`, `HAS_NEXT` and `HAS_PREVIOUS`.
        48 => present: u32,
        /// Changes with each rotation.
        52 => generation: u32,
    }
}

impl TagKeys {
    /// Bit of `present` that marks the current key as valid.
    pub const HAS_CURRENT: u32 = 1;
    /// Bit of `present` that marks the next key as valid.
    pub const HAS_NEXT: u32 = 1 << 1;
    /// Bit of `present` that marks the previous key as valid.
    pub const HAS_PREVIOUS: u32 = 1 << 2;

    /// The key of a slot, if it is set.
    #[inline(always)]
    pub const fn key(&self, slot: KeySlot) -> Option<Key> {
        let (bit, key) = match slot {
            KeySlot::Current => (Self::HAS_CURRENT, self.current),
            KeySlot::Next => (Self::HAS_NEXT, self.next),
            KeySlot::Previous => (Self::HAS_PREVIOUS, self.previous),
        };
        if self.present & bit != 0 { Some(key) } else { None }
    }
}

record! {
    /// The value in socket storage. On a connecting socket: the identity to put into its SYN. On an accepted one: the
    /// result of checking the SYN's tag. The verdict is computed on request, so that changes of the policy apply to
    /// open connections.
    #[derive(Debug)]
    pub struct SocketTag: 8 bytes {
        /// Identity of the connecting process.
        0 => identity: Identity,
        /// `tag::TagCheck` as a number.
        4 => check: u32,
    }
}

record! {
    /// The reply to [`SOCKOPT_CALLER`].
    #[derive(Debug)]
    pub struct CallerReply: 16 bytes {
        /// Identity in the tag; unverified if the verdict is `Forged`.
        0 => identity: Identity,
        /// A [`Verdict`]; unknown numbers mean an unknown caller.
        4 => verdict: u32,
        /// Namespace of the caller; set only if it is `Known`.
        8 => namespace: NamespaceId,
        /// Flags of the caller; set only if it is `Known`.
        12 => flags: IdentityFlags,
    }
}

record! {
    /// Value of the map of known identities, whose key is an [`Identity`].
    #[derive(Debug)]
    pub struct IdentityEntry: 8 bytes {
        /// Namespace of the workload.
        0 => namespace: NamespaceId,
        /// Role and trust of the workload.
        4 => flags: IdentityFlags,
    }
}

record! {
    /// Key of the map of guarded ports: a pod's cgroup and the port inside the pod.
    #[derive(Debug, PartialOrd, Ord)]
    pub struct GuardKey: 16 bytes {
        /// The inode number of the pod's cgroup v2 directory.
        0 => cgroup: u64,
        /// Listening port, in host byte order.
        8 => port: u16,
        /// Padding, which must be zero since it is part of the key.
        10 => reserved_a: u16,
        /// Padding, which must be zero since it is part of the key.
        12 => reserved_b: u32,
    }
}

record! {
    /// Value of the map of guarded ports.
    #[derive(Debug)]
    pub struct GuardEntry: 12 bytes {
        /// The guarded function's workload.
        0 => function: Identity,
        /// Namespace of the guarded function.
        4 => namespace: NamespaceId,
        /// Restrictions on the port's callers.
        8 => flags: GuardFlags,
    }
}

record! {
    /// Key of the set of callers that a private function excludes.
    #[derive(Debug, PartialOrd, Ord)]
    pub struct ExclusionKey: 8 bytes {
        /// Workload of the private function.
        0 => function: Identity,
        /// Workload that must not connect to the function.
        4 => caller: Identity,
    }
}

record! {
    /// Key of the map of addresses that sent forged tags: 16 bytes in network order, IPv4 as `::ffff:a.b.c.d`.
    #[derive(Debug, PartialOrd, Ord)]
    pub struct SourceAddress: 16 bytes {
        /// Bytes 0 to 3 of the address.
        0 => a: u32,
        /// Bytes 4 to 7 of the address.
        4 => b: u32,
        /// Bytes 8 to 11 of the address.
        8 => c: u32,
        /// Bytes 12 to 15 of the address.
        12 => d: u32,
    }
}

impl SourceAddress {
    /// Converts the address field of an IPv4 header.
    pub const fn from_ipv4(word: u32) -> Self {
        Self { a: 0, b: 0, c: 0xFFFF_u32.to_be(), d: word }
    }

    /// Converts the address field of an IPv6 header.
    pub const fn from_ipv6([a, b, c, d]: [u32; 4]) -> Self {
        Self { a, b, c, d }
    }
}

record! {
    /// Value of the map of pods whose packets are counted, since they may be frozen. The numbers only grow.
    #[derive(Debug)]
    pub struct Arrivals: 24 bytes {
        /// Connections that the guard lets through, other than visits.
        0 => calls: u64,
        /// Packets of the node's own processes, such as the kubelet's probes: connections and data.
        8 => visits: u64,
        /// Other data, such as answers on connections that the pod has opened.
        16 => data: u64,
    }
}

record! {
    /// Key of the map of connections from the node's own processes.
    #[derive(Debug)]
    pub struct VisitKey: 20 bytes {
        /// Source address of the connection.
        0 => source: SourceAddress,
        /// The first word of the TCP header: source and destination port.
        16 => ports: u32,
    }
}

/// Further counters of the eBPF programs. In the map they follow those of `policy::GuardOutcome`.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Counter {
    /// SYNs sent with a tag, including retransmissions.
    TagWritten = 0,
    /// SYNs without room for the tag, or whose tag the kernel rejected.
    TagRefused = 1,
    /// Accepted connections with a valid tag, on sockets that save the SYN.
    TagVerified = 2,
    /// Accepted connections with a forged tag, on sockets that save the SYN.
    TagForged = 3,
}

impl Counter {
    /// All counters, in map order.
    pub const ALL: [Self; 4] = [Self::TagWritten, Self::TagRefused, Self::TagVerified, Self::TagForged];
}

/// The version of the maps' layout. An agent reuses the maps of an earlier one only if they have the same version.
pub const MAPS_VERSION: u32 = 1;

/// The names of the programs in the object file.
pub mod program_names {
    /// Stores the identity of a process that connects over IPv4.
    pub const CONNECT4: &str = "tag_connect4";
    /// Stores the identity of a process that connects over IPv6.
    pub const CONNECT6: &str = "tag_connect6";
    /// Tags outgoing SYNs and verifies the tags of accepted connections.
    pub const SOCK_OPS: &str = "tag_sock_ops";
    /// Answers the gateway's query for the caller of a connection.
    pub const GETSOCKOPT: &str = "answer_caller";
    /// Drops unauthorized SYNs to guarded ports.
    pub const GUARD: &str = "guard_ingress";
    /// Counts packets to pods that may be frozen.
    pub const ARRIVALS: &str = "count_arrivals";
}

/// The names of the maps in the object file.
pub mod map_names {
    /// Inode number of a cgroup v2 directory (`u64`) to [`super::Identity`].
    pub const CGROUPS: &str = "CGROUPS";
    /// [`super::Identity`] to [`super::IdentityEntry`].
    pub const KNOWN: &str = "KNOWN";
    /// [`super::GuardKey`] to [`super::GuardEntry`].
    pub const GUARDS: &str = "GUARDS";
    /// The set of [`super::ExclusionKey`].
    pub const EXCLUSIONS: &str = "EXCLUSIONS";
    /// One [`super::TagKeys`] with the key 0. A hash map replaces its elements atomically; an array does not.
    pub const KEYS: &str = "KEYS";
    /// [`super::SocketTag`] of a socket.
    pub const SOCKETS: &str = "SOCKETS";
    /// Per-CPU `u64`, by `policy::GuardOutcome` and then [`super::Counter`].
    pub const COUNTERS: &str = "COUNTERS";
    /// [`super::SourceAddress`] to its number of forged tags; evicts the least recently used address.
    pub const FORGERS: &str = "FORGERS";
    /// Per CPU: inode number of a pod's cgroup to [`super::Arrivals`].
    pub const ARRIVALS: &str = "ARRIVALS";
    /// Inode number of a pod's cgroup to 1 if the next arrival is to be reported in [`THAWS`]; then it becomes 0.
    pub const FROZEN: &str = "FROZEN";
    /// A ring buffer of inode numbers: cgroups of frozen pods with an arrival.
    pub const THAWS: &str = "THAWS";
}

/// Maximum number of cgroups with an identity: the pods of a node, and some at other levels.
pub const CGROUPS_MAX: u32 = 8192;
/// Maximum number of known workloads in the cluster.
pub const KNOWN_MAX: u32 = 65_536;
/// Maximum number of guarded ports on a node.
pub const GUARDS_MAX: u32 = 16_384;
/// Maximum number of pairs of a function and an excluded caller on a node.
pub const EXCLUSIONS_MAX: u32 = 65_536;
/// Maximum number of tracked addresses that sent forged tags.
pub const FORGERS_MAX: u32 = 1024;
/// Maximum number of freezable pods on a node.
pub const FREEZABLE_MAX: u32 = 1024;
/// Maximum number of tracked connections from the node's own processes to freezable pods.
pub const VISITS_MAX: u32 = 8192;
/// Bytes of the ring buffer: a page, which has room for a hundred pods. The agent also looks at the counters.
pub const THAWS_BYTES: u32 = 4096;
/// Searched levels of the cgroup hierarchy. Pods are at the levels 2 to 4 below the root, and deeper if the node runs
/// in a container.
pub const CGROUP_LEVELS: i32 = 16;

#[cfg(test)]
mod tests {
    extern crate std;

    use std::format;

    use super::*;

    #[test]
    fn verdict_numbers_are_stable() {
        let numbers = [(Verdict::Untagged, 0), (Verdict::Known, 1), (Verdict::Foreign, 2), (Verdict::Forged, 3)];
        for (verdict, number) in numbers {
            assert_eq!(verdict.as_u32(), number);
            assert_eq!(Verdict::from_u32(number), Some(verdict));
        }
        assert_eq!(Verdict::from_u32(4), None);
        assert_eq!(Verdict::from_u32(u32::MAX), None);
    }

    #[test]
    fn zeroed_memory_grants_nothing() {
        let reply = CallerReply::from_bytes(&[0; 16]);
        assert_eq!(reply.identity, Identity::NONE);
        assert_eq!(Verdict::from_u32(reply.verdict), Some(Verdict::Untagged));
        let keys = TagKeys::from_bytes(&[0; 56]);
        for slot in [KeySlot::Current, KeySlot::Next, KeySlot::Previous] {
            assert_eq!(keys.key(slot), None);
        }
    }

    #[test]
    fn each_bit_enables_its_own_key() {
        let key = |k0| Key { k0, k1: 0 };
        let keys = |present| TagKeys { current: key(1), next: key(2), previous: key(3), present, generation: 0 };
        assert_eq!(keys(TagKeys::HAS_CURRENT).key(KeySlot::Current), Some(key(1)));
        assert_eq!(keys(TagKeys::HAS_NEXT).key(KeySlot::Next), Some(key(2)));
        assert_eq!(keys(TagKeys::HAS_PREVIOUS).key(KeySlot::Previous), Some(key(3)));
        assert_eq!(keys(TagKeys::HAS_NEXT | TagKeys::HAS_PREVIOUS).key(KeySlot::Current), None);
        assert_eq!(keys(TagKeys::HAS_CURRENT | TagKeys::HAS_PREVIOUS).key(KeySlot::Next), None);
        assert_eq!(keys(TagKeys::HAS_CURRENT | TagKeys::HAS_NEXT).key(KeySlot::Previous), None);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn record_layout_is_stable() {
        let reply = CallerReply {
            identity: Identity(0xAABB_CCDD),
            verdict: Verdict::Known.as_u32(),
            namespace: NamespaceId(7),
            flags: IdentityFlags::GATEWAY.with(IdentityFlags::UNTRUSTED),
        };
        let bytes = [0xDD, 0xCC, 0xBB, 0xAA, 1, 0, 0, 0, 7, 0, 0, 0, 5, 0, 0, 0];
        assert_eq!(reply.to_bytes(), bytes);
        assert_eq!(CallerReply::from_bytes(&bytes), reply);
    }

    #[test]
    fn nested_records_round_trip() {
        let key = |first| Key { k0: first, k1: first + 1 };
        let keys = TagKeys { current: key(1), next: key(3), previous: key(5), present: 7, generation: 9 };
        assert_eq!(TagKeys::from_bytes(&keys.to_bytes()), keys);
    }

    #[test]
    fn key_is_two_little_endian_words_and_not_printed() {
        let key = Key::from_secret([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
        assert_eq!((key.k0, key.k1), (0x0706_0504_0302_0100, 0x0F0E_0D0C_0B0A_0908));
        assert_eq!(format!("{key:?}"), "Key(…)");
    }
}
