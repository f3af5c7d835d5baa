//! The contract between kernel and user space: the TCP option in a SYN, the maps, the socket
//! storage, and the reply to the gateway's getsockopt. The numbers are wire and map formats: they
//! are never changed, only replaced by new ones.
//!
//! Zeroed memory always means the least trust: no identity, untagged, no key, no namespace, no
//! flag.

use core::fmt;

use crate::exchange::{ConnectionUse, HttpExchange};
use crate::record::{flags, record, word};

/// TCP option kind: experimental, shared by all experiments (RFC 6994).
pub const OPTION_KIND: u8 = 254;
/// The length of the option, including kind and length. It fits the 40 bytes of a TCP header next
/// to the 20 bytes of the usual SYN options, or the 24 with MPTCP.
pub const OPTION_LEN: usize = 16;

/// `SO_PRIORITY` of a socket that connects without its process's identity. Setting it needs no
/// capability, and no `IP_TOS` implies it.
pub const ANONYMOUS_PRIORITY: u32 = 3;
/// The experiment's identifier (RFC 6994); big endian on the wire.
pub const OPTION_EXID: u16 = 0x5FA5;
/// Maximum length of the options of a TCP header, in bytes.
pub const OPTIONS_LEN_MAX: usize = 40;
/// Size of the options buffer in bytes. It fits an option at any offset, and as many words as four
/// bits can count, so the verifier need not know that an option past the header is never copied,
/// and that a header has at most ten words.
pub const OPTIONS_ROOM: usize = 64;
const _: () = assert!(OPTIONS_ROOM >= OPTIONS_LEN_MAX + OPTION_LEN);

/// The private getsockopt level that the agent's program handles. The kernel has no protocol with
/// this number, so without the agent the call fails, and the gateway knows that callers cannot be
/// identified.
pub const SOCKOPT_LEVEL: i32 = 0x5F;
/// The option that returns a [`CallerReply`]. Another layout gets another number, so that gateways
/// and agents of different versions cannot misread each other.
pub const SOCKOPT_CALLER: i32 = 2;

word! {
    /// Identifies the workload of a process; see `identity::identity_of`.
    pub struct Identity;
}

impl Identity {
    /// An unknown identity, which never appears in a tag.
    pub const NONE: Self = Self(0);
    /// A process outside of all pods, such as the kubelet.
    pub const NODE: Self = Self(1);
    /// First of the 65,536 forms of [`Self::NODE`] in a SYN; see `tag::on_wire`. No workload has
    /// one of them.
    pub const NODE_ON_WIRE: Self = Self(0xFFFF_0000);
    /// The caller that connections of `kubectl port-forward` are counted for. No tag decodes to it.
    pub const PORT_FORWARD: Self = Self(u32::MAX);
}

record! {
    /// An unkeyed digest that stands for a namespace, a workload or an installation; see
    /// `identity`.
    #[derive(Debug, PartialOrd, Ord, Hash)]
    pub struct NameDigest: 16 bytes {
        /// Bytes 0 to 3 of the digest.
        0 => a: u32,
        /// Bytes 4 to 7 of the digest.
        4 => b: u32,
        /// Bytes 8 to 11 of the digest.
        8 => c: u32,
        /// Bytes 12 to 15 of the digest.
        12 => d: u32,
    }
}

impl NameDigest {
    /// No name; `policy` treats it as different from every namespace, including itself.
    pub const NONE: Self = Self {
        a: 0,
        b: 0,
        c: 0,
        d: 0,
    };
}

flags! {
    /// Properties of a known workload.
    pub struct IdentityFlags;
}

impl IdentityFlags {
    /// A pod of a gateway. Its access follows from the rules for its installation.
    pub const GATEWAY: Self = Self(1);
    /// A pod of the agent: gateways accept its reports.
    pub const AGENT: Self = Self(1 << 1);
    /// A workload whose calls do not count as internal.
    pub const UNTRUSTED: Self = Self(1 << 2);
    /// A workload in a service mesh, whose connections are never redirected.
    pub const MESHED: Self = Self(1 << 3);
    /// An ingress controller, whose encrypted connections are taken for HTTP.
    pub const INGRESS: Self = Self(1 << 4);
}

flags! {
    /// The kind of a pod's guard. Without a flag, all TCP ports are closed to other namespaces.
    pub struct GuardFlags;
}

impl GuardFlags {
    /// The pod is not guarded, except for a peer port.
    pub const OPEN: Self = Self(1);
    /// The pod is closed to its own namespace too.
    pub const GATEWAYS_ONLY: Self = Self(1 << 1);
}

flags! {
    /// Properties of one port of a pod.
    pub struct PortFlags;
}

impl PortFlags {
    /// The port is exempt from the pod's guard.
    pub const OPEN: Self = Self(1);
    /// The port serves metrics: monitors may connect, and their traffic counts as visits.
    pub const SCRAPE: Self = Self(1 << 1);
    /// The port serves no calls, so all of its traffic counts as visits.
    pub const NO_CALLS: Self = Self(1 << 2);
    /// A gateway's peer port: admits only peers, not the node, whatever the other flags are.
    pub const PEER: Self = Self(1 << 3);
}

flags! {
    /// The relation of a caller to a pod.
    pub struct RuleFlags;
}

impl RuleFlags {
    /// An installation with authority over the pod's namespace.
    pub const GATEWAY: Self = Self(1);
    /// The installation that the pod is a gateway of.
    pub const PEER: Self = Self(1 << 1);
    /// A caller that may connect to all ports.
    pub const ALLOWED: Self = Self(1 << 2);
    /// A caller that may connect to scrape ports.
    pub const MONITOR: Self = Self(1 << 3);
    /// A caller that is rejected, even if it is allowed or a monitor.
    pub const EXCLUDED: Self = Self(1 << 4);
}

/// The result of checking the caller of an accepted connection.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Verdict {
    /// No tag: a caller outside of the cluster, a proxy, a node without the agent, or a SYN cookie.
    #[default]
    Untagged = 0,
    /// A valid tag of a workload that the agent knows.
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
        Self {
            k0: both as u64,
            k1: (both >> 64) as u64,
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}

record! {
    /// The only value of the map of tag keys. `present` marks the valid keys, since a zeroed key is
    /// publicly known.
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
        if self.present & bit != 0 {
            Some(key)
        } else {
            None
        }
    }
}

record! {
    /// The value in socket storage. On a connecting socket: the identity to put into its SYN. On an
    /// accepted one: the result of checking the SYN's tag. The verdict is computed on request, so
    /// that changes of the policy apply to open connections.
    #[derive(Debug)]
    pub struct SocketTag: 8 bytes {
        /// Identity of the connecting process.
        0 => identity: Identity,
        /// `tag::TagCheck` as a number, with a further bit on a connecting socket.
        4 => check: u32,
    }
}

record! {
    /// The reply to [`SOCKOPT_CALLER`].
    #[derive(Debug)]
    pub struct CallerReply: 76 bytes {
        /// Identity in the tag; unverified if the verdict is `Forged`.
        0 => identity: Identity,
        /// A [`Verdict`]; unknown numbers mean an unknown caller.
        4 => verdict: u32,
        /// Names and flags of the caller; zero unless it is `Known`.
        8 => entry: IdentityEntry,
    }
}

record! {
    /// Value of the map of known identities, whose key is an [`Identity`].
    #[derive(Debug)]
    pub struct IdentityEntry: 68 bytes {
        /// Namespace of the workload.
        0 => namespace: NameDigest,
        /// Namespace and name, by which annotations refer to workloads of any kind.
        16 => name: NameDigest,
        /// Namespace, kind and name.
        32 => workload: NameDigest,
        /// Installation of a gateway; `NONE` for other workloads.
        48 => installation: NameDigest,
        /// Role and trust of the workload.
        64 => flags: IdentityFlags,
    }
}

record! {
    /// Value of the map of guards, whose key is a pod's cgroup. A pod without an entry is
    /// unclassified.
    #[derive(Debug)]
    pub struct GuardEntry: 24 bytes {
        /// Identity of the pod's own processes.
        0 => function: Identity,
        /// Namespace of the pod.
        4 => namespace: NameDigest,
        /// Kind of the guard.
        20 => flags: GuardFlags,
    }
}

record! {
    /// Key of the map of ports with [`PortFlags`].
    #[derive(Debug, PartialOrd, Ord)]
    pub struct PortKey: 16 bytes {
        /// Inode number of the pod's cgroup v2 directory.
        0 => pod: u64,
        /// Listening port in host byte order, widened so that the key has no padding.
        8 => port: u64,
    }
}

impl PortKey {
    /// Returns the key of a pod's port.
    pub const fn new(pod: u64, port: u16) -> Self {
        Self {
            pod,
            port: port as u64,
        }
    }
}

record! {
    /// Key of the map of callers with [`RuleFlags`]. A caller has the flags of all rules that match
    /// it.
    #[derive(Debug, PartialOrd, Ord)]
    pub struct RuleKey: 24 bytes {
        /// Inode number of the pod's cgroup v2 directory.
        0 => pod: u64,
        /// The `namespace`, `name` or `installation` of an [`IdentityEntry`].
        8 => caller: NameDigest,
    }
}

record! {
    /// Key of the map of denials. It holds nothing that an unauthenticated caller can choose
    /// freely.
    #[derive(Debug)]
    pub struct DenialKey: 12 bytes {
        /// Workload of the guarded pod.
        0 => function: Identity,
        /// Workload of the caller; `NONE` without a valid tag.
        4 => caller: Identity,
        /// Listening port, in host byte order.
        8 => port: u16,
        /// `policy::GuardOutcome` as a number.
        10 => outcome: u16,
    }
}

record! {
    /// Value of the map of denials.
    #[derive(Debug)]
    pub struct DenialEntry: 32 bytes {
        /// Dropped SYNs, including retransmissions.
        0 => count: u64,
        /// Time of the latest one, in nanoseconds of `CLOCK_MONOTONIC`.
        8 => at: u64,
        /// Source address of the latest one.
        16 => source: SourceAddress,
    }
}

/// Indexes into the array of settings.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KernelSetting {
    /// Time until which unclassified pods admit only the node, in nanoseconds of `CLOCK_MONOTONIC`.
    HoldUntil = 0,
    /// Enables the log of dropped connections, unless it is zero.
    Logging = 1,
}

record! {
    /// The source address of a packet: 16 bytes in network order, IPv4 as `::ffff:a.b.c.d`.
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
        Self {
            a: 0,
            b: 0,
            c: 0xFFFF_u32.to_be(),
            d: word,
        }
    }

    /// Converts the address field of an IPv6 header.
    pub const fn from_ipv6([a, b, c, d]: [u32; 4]) -> Self {
        Self { a, b, c, d }
    }

    /// Returns whether the address is `127.0.0.1` or `::1`.
    #[inline(always)]
    pub fn is_localhost(self) -> bool {
        self == Self::from_ipv4(0x7F00_0001_u32.to_be())
            || self == Self::from_ipv6([0, 0, 0, 1_u32.to_be()])
    }
}

record! {
    /// Value of the map of pods whose packets are counted, since they may be frozen. The numbers
    /// only grow.
    #[derive(Debug)]
    pub struct Arrivals: 24 bytes {
        /// Connections that the guard lets through, other than visits.
        0 => calls: u64,
        /// Connections and data of scrapes and of the node's own processes, such as the kubelet's
        /// probes.
        8 => visits: u64,
        /// Other data, such as answers on connections that the pod has opened.
        16 => data: u64,
    }
}

record! {
    /// Identifies a connection to a pod.
    #[derive(Debug)]
    pub struct ConnectionKey: 32 bytes {
        /// Inode number of the pod's cgroup v2 directory.
        0 => pod: u64,
        /// Source address of the connection.
        8 => source: SourceAddress,
        /// The first word of the TCP header, which has both ports, widened so that the key has no
        /// padding.
        24 => ports: u64,
    }
}

impl ConnectionKey {
    /// Returns the key that stands for all connections from `source` to a pod.
    #[inline(always)]
    pub const fn without_ports(pod: u64, source: SourceAddress) -> Self {
        Self {
            pod,
            source,
            ports: 0,
        }
    }
}

word! {
    /// The meaning of an inbound connection for scaling and freezing.
    pub struct ConnectionKind;
}

impl ConnectionKind {
    /// A caller bypasses the gateways. The connection may keep the function awake.
    pub const DIRECT: Self = Self(0);
    /// A connection of a gateway, the node or a replica. It only prevents freezing.
    pub const PASSIVE: Self = Self(1);
    /// A connection for scrapes. It prevents nothing, since collectors never close it.
    pub const SCRAPE: Self = Self(2);
}

record! {
    /// Value of the map of counted pods: the open inbound connections of each [`ConnectionKind`].
    #[derive(Debug)]
    pub struct Connections: 32 bytes {
        /// Open connections of the kind `DIRECT`.
        0 => direct: u64,
        /// Open connections of the kind `PASSIVE`.
        8 => passive: u64,
        /// Open connections of the kind `SCRAPE`.
        16 => scrapes: u64,
        /// Time at which a direct connection last began or ended, in nanoseconds of
        /// `CLOCK_MONOTONIC`; zero if none has.
        24 => changed_at: u64,
    }
}

record! {
    /// The direct connections of one caller to one pod. Those that are neither idle nor silent are
    /// busy. Times are nanoseconds of `CLOCK_MONOTONIC`, or zero.
    #[derive(Debug)]
    pub struct CallerConnections: 56 bytes {
        /// All open connections.
        0 => open: u64,
        /// Open connections that are [`ConnectionUse::IDLE`].
        8 => idle: u64,
        /// Open connections that are [`ConnectionUse::SILENT`].
        16 => silent: u64,
        /// Time at which a connection last began or ended.
        24 => changed_at: u64,
        /// Time of the last use, without the requests that are left to the agent as a
        /// [`SampledRequest`].
        32 => used_at: u64,
        /// Time at which a connection was last [`SocketRole::ACCEPTED`].
        40 => accepted_at: u64,
        /// Time at which a connection was last [`SocketRole::ADOPTED`].
        48 => adopted_at: u64,
    }
}

record! {
    /// The origin of a connection to a counted pod.
    #[derive(Debug, PartialOrd, Ord)]
    pub struct ConnectionOrigin: 16 bytes {
        /// Inode number of the pod's cgroup v2 directory.
        0 => pod: u64,
        /// Workload of the caller; `NONE` without a valid tag.
        8 => caller: Identity,
        /// Classification of the connection.
        12 => kind: ConnectionKind,
    }
}

word! {
    /// The part of a socket in its pod's [`Connections`].
    pub struct SocketRole;
}

impl SocketRole {
    /// The socket listens, or has not been examined yet.
    pub const UNKNOWN: Self = Self(0);
    /// The connection has been counted since its handshake.
    pub const ACCEPTED: Self = Self(1);
    /// The connection is older than the count, and has been added to it. Its changes of state are
    /// not reported, so only its packets show its end.
    pub const ADOPTED: Self = Self(2);
    /// The connection is outbound, or has ended.
    pub const UNCOUNTED: Self = Self(3);

    /// Returns whether the socket is part of [`Connections`].
    #[inline(always)]
    pub fn is_counted(self) -> bool {
        self == Self::ACCEPTED || self == Self::ADOPTED
    }
}

record! {
    /// The value in the socket storage of counted pods, and in the map of handshakes. Accepted
    /// sockets inherit it from their listener.
    #[derive(Debug)]
    pub struct CountedSocket: 80 bytes {
        /// The pod; for a connection also its caller and kind.
        0 => origin: ConnectionOrigin,
        /// Address of the caller.
        16 => source: SourceAddress,
        /// Whether and how the socket is counted.
        32 => role: SocketRole,
        /// The part of [`CallerConnections`] that includes the connection.
        36 => counted_as: ConnectionUse,
        /// Progress of the current request.
        40 => exchange: HttpExchange,
        /// [`SampledRequest::began_at`] of that request; zero if it was not sampled.
        56 => sampled_at: u64,
        /// Time in jiffies until which no request is sampled, because the caller's slots were taken.
        64 => samples_paused_until: u64,
        /// [`RequestSlot::number`] of the sample.
        72 => slot: u32,
        /// Sequence number of the next byte of the response, which exposes retransmissions.
        76 => next_sent: u32,
    }
}

record! {
    /// Key of the map of sampled requests.
    #[derive(Debug, PartialOrd, Ord)]
    pub struct RequestSlot: 16 bytes {
        /// Inode number of the pod's cgroup v2 directory.
        0 => pod: u64,
        /// Workload of the caller; `NONE` without a valid tag.
        8 => caller: Identity,
        /// A number below [`SAMPLES_PER_CALLER`].
        12 => number: u32,
    }
}

record! {
    /// A GET or HEAD request that may come from a monitor. The agent decides whether it is use.
    /// Times are nanoseconds of `CLOCK_MONOTONIC`.
    #[derive(Debug)]
    pub struct SampledRequest: 40 bytes {
        /// Address of the caller.
        0 => source: SourceAddress,
        /// Time of its first packet.
        16 => began_at: u64,
        /// Time at which it was answered or its connection ended; zero before that.
        24 => ended_at: u64,
        /// Zero while its handshake is incomplete, so that no [`CallerConnections`] include it.
        32 => is_counted: u32,
        /// Number of sampled bytes.
        36 => len: u32,
    }
}

record! {
    /// A process that a runtime has added to a running container: `kubectl exec`, a probe or a hook.
    #[derive(Debug)]
    pub struct ExecCommand: 24 bytes {
        /// Inode number of the container's cgroup v2 directory.
        0 => container: u64,
        /// Time of its start, in nanoseconds of `CLOCK_MONOTONIC`.
        8 => started_at: u64,
        /// Identifies the pod whose [`COMMANDS_PER_POD`] the entry counts against.
        16 => pod: u64,
    }
}

record! {
    /// Offsets in the running kernel's structures, in bytes.
    #[derive(Debug)]
    pub struct TaskLayout: 28 bytes {
        /// `task_struct.real_parent`.
        0 => parent: u32,
        /// `task_struct.cgroups`.
        4 => cgroups: u32,
        /// `task_struct.nsproxy`.
        8 => namespaces: u32,
        /// `nsproxy.pid_ns_for_children`.
        12 => pid_namespace: u32,
        /// `pid_namespace.child_reaper`.
        16 => init: u32,
        /// `task_struct.tgid`.
        20 => process_id: u32,
        /// `nsproxy.net_ns`.
        24 => network_namespace: u32,
    }
}

record! {
    /// Key of the map of redirects: the destination of a `connect()`.
    #[derive(Debug, PartialOrd, Ord)]
    pub struct Destination: 20 bytes {
        /// IP address.
        0 => address: SourceAddress,
        /// Port in host byte order, widened so that the key has no padding.
        16 => port: u32,
    }
}

record! {
    /// Value of the map of redirects.
    #[derive(Debug)]
    pub struct RedirectEntry: 72 bytes {
        /// Expiry in nanoseconds of `CLOCK_MONOTONIC`, so that no redirect outlives its agent or
        /// its gateway.
        0 => until: u64,
        /// The gateway's port for the function.
        8 => to: Destination,
        /// The function, if the key is the address of one of its pods; `NONE` for the address of a
        /// Service.
        28 => function: Identity,
        /// The group whose members bypass the gateway; `NONE` if there is none.
        32 => group: NameDigest,
        /// The destination for these members.
        48 => members_to: Destination,
        /// Zero; takes the place of padding.
        68 => reserved: u32,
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
    pub const ALL: [Self; 4] = [
        Self::TagWritten,
        Self::TagRefused,
        Self::TagVerified,
        Self::TagForged,
    ];
}

/// The version of the pinned maps' layout. An agent reuses the maps of an earlier one only if they
/// have the same version.
pub const MAPS_VERSION: u32 = 5;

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
    /// Follows what clients send to counted pods.
    pub const REQUESTS: &str = "track_requests";
    /// Follows what those pods answer.
    pub const RESPONSES: &str = "track_responses";
    /// Records the commands that a runtime executes in running containers.
    pub const COMMAND_START: &str = "command_started";
    /// Records the descendants of those commands.
    pub const COMMAND_FORK: &str = "command_forked";
    /// Removes the commands and descendants that have ended.
    pub const COMMAND_END: &str = "command_ended";
}

/// The names of the maps in the object file.
pub mod map_names {
    /// Inode number of a cgroup v2 directory (`u64`) to [`super::Identity`].
    pub const CGROUPS: &str = "CGROUPS";
    /// [`super::Identity`] to [`super::IdentityEntry`].
    pub const KNOWN: &str = "KNOWN";
    /// Inode number of a pod's cgroup to [`super::GuardEntry`].
    pub const GUARDS: &str = "GUARDS";
    /// [`super::PortKey`] to [`super::PortFlags`].
    pub const PORTS: &str = "PORTS";
    /// [`super::RuleKey`] to [`super::RuleFlags`].
    pub const RULES: &str = "RULES";
    /// [`super::KernelSetting`] to a `u64`.
    pub const SETTINGS: &str = "SETTINGS";
    /// [`super::DenialKey`] to [`super::DenialEntry`]; evicts the least recently used entry.
    pub const DENIALS: &str = "DENIALS";
    /// The set of [`super::ConnectionKey`] whose SYN passed a guard; evicts the least recently used
    /// entry.
    pub const ADMITTED: &str = "ADMITTED";
    /// One [`super::TagKeys`] with the key 0. A hash map replaces its elements atomically; an array
    /// does not.
    pub const KEYS: &str = "KEYS";
    /// [`super::SocketTag`] of a socket.
    pub const SOCKETS: &str = "SOCKETS";
    /// Per-CPU `u64`, by `policy::GuardOutcome` and then [`super::Counter`].
    pub const COUNTERS: &str = "COUNTERS";
    /// [`super::SourceAddress`] to its number of forged tags; evicts the least recently used
    /// address.
    pub const FORGERS: &str = "FORGERS";
    /// Per CPU: inode number of a pod's cgroup to [`super::Arrivals`].
    pub const ARRIVALS: &str = "ARRIVALS";
    /// Inode number of a pod's cgroup to 1 if the next arrival is to be reported in [`THAWS`]; then
    /// it becomes 0.
    pub const FROZEN: &str = "FROZEN";
    /// A ring buffer of inode numbers: cgroups of frozen pods with an arrival.
    pub const THAWS: &str = "THAWS";
    /// Inode number of a pod's cgroup to [`super::Connections`]. Pods without an entry are not
    /// counted.
    pub const CONNECTIONS: &str = "CONNECTIONS";
    /// [`super::ConnectionOrigin`] of an identified caller to its [`super::CallerConnections`].
    /// The agent removes the entries, since an eviction would hit the idle pools of members first.
    pub const CALLER_COUNTS: &str = "CALLER_COUNTS";
    /// [`super::ConnectionKey`] without ports to the [`super::CallerConnections`] of unidentified
    /// callers; evicts the least recently used entry.
    pub const SOURCES: &str = "SOURCES";
    /// [`super::CountedSocket`] of a socket.
    pub const COUNTED: &str = "COUNTED";
    /// [`super::RequestSlot`] to a [`super::SampledRequest`], which is followed by
    /// [`super::REQUEST_HEAD_BYTES`] for the start of the request. The agent removes the entries.
    pub const SAMPLES: &str = "SAMPLES";
    /// The set of pods whose requests are sampled, by the inode number of their cgroup.
    pub const SAMPLED_PODS: &str = "SAMPLED_PODS";
    /// Process ID (`u32`) to [`super::ExecCommand`].
    pub const COMMANDS: &str = "COMMANDS";
    /// Process ID (`u32`) to the [`super::ExecCommand`] that the process descends from. The map is
    /// separate, so that a fork bomb cannot crowd out the commands themselves.
    pub const DESCENDANTS: &str = "DESCENDANTS";
    /// A pod's cgroup (`u64`) to its numbers of entries in those two maps (`[u64; 2]`).
    pub const COMMAND_COUNTS: &str = "COMMAND_COUNTS";
    /// One [`super::TaskLayout`].
    pub const TASK_LAYOUT: &str = "TASK_LAYOUT";
    /// [`super::Destination`] to [`super::RedirectEntry`].
    pub const REDIRECTS: &str = "REDIRECTS";
    /// [`super::Identity`] of a local pod to the [`super::NameDigest`] of its group.
    pub const MEMBERS: &str = "MEMBERS";
    /// One per-CPU `u64`: the number of redirected connections.
    pub const REDIRECTED: &str = "REDIRECTED";
}

/// Maximum number of cgroups with an identity: the pods of a node, and some at other levels.
pub const CGROUPS_MAX: u32 = 8192;
/// Maximum number of known workloads in the cluster.
pub const KNOWN_MAX: u32 = 65_536;
/// Maximum number of classified pods on a node; a kubelet runs 110 by default.
pub const GUARDS_MAX: u32 = 2048;
/// One pod's share of the map of ports.
pub const PORTS_PER_POD: u32 = 32;
/// One pod's share of the map of rules.
pub const RULES_PER_POD: u32 = 128;
/// Maximum number of tracked combinations of function, caller, port and outcome.
pub const DENIALS_MAX: u32 = 4096;
/// Maximum number of tracked connections to guarded ports. An entry is needed only during the
/// handshake.
pub const ADMITTED_MAX: u32 = 32_768;
/// Maximum number of dropped connections that a node logs per second.
pub const LOG_LINES_PER_SECOND: u64 = 10;
/// Maximum number of tracked addresses that sent forged tags.
pub const FORGERS_MAX: u32 = 1024;
/// Maximum number of freezable pods on a node.
pub const FREEZABLE_MAX: u32 = 1024;
/// Maximum number of tracked visits to freezable pods.
pub const VISITS_MAX: u32 = 8192;
/// Maximum number of tracked handshakes with counted pods. A connection whose entry was evicted
/// counts as direct.
pub const HANDSHAKES_MAX: u32 = 16_384;
/// Maximum number of tracked pairs of a pod and an identified caller. Further callers count as
/// outside of any group.
pub const CALLERS_MAX: u32 = 16_384;
/// Maximum number of tracked pairs of a pod and the address of an unidentified caller.
pub const SOURCES_MAX: u32 = 8192;
/// Maximum number of sampled requests. Further requests count as use.
pub const SAMPLES_MAX: u32 = 1024;
/// Maximum number of sampled requests of one caller to one pod.
pub const SAMPLES_PER_CALLER: u32 = 8;
/// Bytes of a request that are sampled: enough for a scrape with a ServiceAccount's token.
pub const REQUEST_HEAD_BYTES: usize = 2048;
/// Maximum number of commands that run in the containers of a node, and of their descendants.
pub const COMMANDS_MAX: u32 = 4096;
/// One pod's share of [`COMMANDS_MAX`], which the kubelet's default of 110 pods cannot exhaust.
pub const COMMANDS_PER_POD: u32 = 32;
/// Maximum number of redirected destinations.
pub const REDIRECTS_MAX: u32 = 32_768;
/// Bytes of the ring buffer: a page, which has room for a hundred pods. The agent also looks at the
/// counters.
pub const THAWS_BYTES: u32 = 4096;
/// Searched levels of the cgroup hierarchy. Pods are at the levels 2 to 4 below the root, and
/// deeper if the node runs in a container.
pub const CGROUP_LEVELS: i32 = 16;

#[cfg(test)]
mod tests {
    extern crate std;

    use std::format;

    use super::*;

    fn key(k0: u64) -> Key {
        Key { k0, k1: k0 + 1 }
    }

    fn digest(a: u32) -> NameDigest {
        NameDigest {
            a,
            ..NameDigest::NONE
        }
    }

    #[test]
    fn verdict_numbers_are_stable() {
        let numbers = [
            (Verdict::Untagged, 0),
            (Verdict::Known, 1),
            (Verdict::Foreign, 2),
            (Verdict::Forged, 3),
        ];

        for (verdict, number) in numbers {
            assert_eq!(verdict.as_u32(), number);
            assert_eq!(Verdict::from_u32(number), Some(verdict));
        }
        assert_eq!(Verdict::from_u32(4), None);
        assert_eq!(Verdict::from_u32(u32::MAX), None);
    }

    #[test]
    fn zeroed_memory_grants_nothing() {
        let reply = CallerReply::from_bytes(&[0; 76]);
        assert_eq!(reply.identity, Identity::NONE);
        assert_eq!(Verdict::from_u32(reply.verdict), Some(Verdict::Untagged));

        let keys = TagKeys::from_bytes(&[0; 56]);
        for slot in [KeySlot::Current, KeySlot::Next, KeySlot::Previous] {
            assert_eq!(keys.key(slot), None);
        }
    }

    #[test]
    fn each_bit_enables_its_own_key() {
        let slots = [
            (KeySlot::Current, TagKeys::HAS_CURRENT, key(1)),
            (KeySlot::Next, TagKeys::HAS_NEXT, key(2)),
            (KeySlot::Previous, TagKeys::HAS_PREVIOUS, key(3)),
        ];
        let all_bits = TagKeys::HAS_CURRENT | TagKeys::HAS_NEXT | TagKeys::HAS_PREVIOUS;
        let mut keys = TagKeys {
            current: key(1),
            next: key(2),
            previous: key(3),
            ..TagKeys::default()
        };

        for (slot, bit, expected) in slots {
            keys.present = bit;
            assert_eq!(keys.key(slot), Some(expected), "{slot:?}");

            keys.present = all_bits & !bit;
            assert_eq!(keys.key(slot), None, "{slot:?}");
        }
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn record_layout_is_stable() {
        let entry = IdentityEntry {
            namespace: digest(6),
            name: digest(7),
            workload: digest(8),
            installation: digest(9),
            flags: IdentityFlags::GATEWAY.with(IdentityFlags::UNTRUSTED),
        };
        let reply = CallerReply {
            identity: Identity(0xAABB_CCDD),
            verdict: Verdict::Known.as_u32(),
            entry,
        };

        let mut bytes = [0; 76];
        bytes[..5].copy_from_slice(&[0xDD, 0xCC, 0xBB, 0xAA, 1]);
        for (offset, value) in [(8, 6), (24, 7), (40, 8), (56, 9), (72, 5)] {
            bytes[offset] = value;
        }

        assert_eq!(reply.to_bytes(), bytes);
        assert_eq!(CallerReply::from_bytes(&bytes), reply);
    }

    #[test]
    fn nested_records_round_trip() {
        let keys = TagKeys {
            current: key(1),
            next: key(3),
            previous: key(5),
            present: 7,
            generation: 9,
        };

        assert_eq!(TagKeys::from_bytes(&keys.to_bytes()), keys);
    }

    #[test]
    fn key_is_two_little_endian_words_and_not_printed() {
        let key = Key::from_secret([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);

        assert_eq!(key.k0, 0x0706_0504_0302_0100);
        assert_eq!(key.k1, 0x0F0E_0D0C_0B0A_0908);
        assert_eq!(format!("{key:?}"), "Key(…)");
    }
}
