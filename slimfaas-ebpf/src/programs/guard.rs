//! `cgroup_skb/ingress`: drops SYNs to guarded and unclassified pods unless their tag allows the
//! connection. The program runs for every packet to every pod; for established connections it only
//! reads the socket's state. It also reports the SYNs that it allows to `connections`.

use core::ptr;

use aya_ebpf::bindings::{__sk_buff, bpf_sock};
use aya_ebpf::helpers::generated::{bpf_skb_ancestor_cgroup_id, bpf_skb_load_bytes};
use aya_ebpf::macros::cgroup_skb;
use aya_ebpf::programs::SkBuffContext;
use slimfaas_ebpf::contract::{
    CGROUP_LEVELS, ConnectionKey, DenialKey, Identity, KernelSetting, OPTIONS_LEN_MAX,
    OPTIONS_ROOM, PortFlags, RuleFlags, SocketTag, SourceAddress,
};
use slimfaas_ebpf::policy::{self, GuardOutcome, SynSender};
use slimfaas_ebpf::segment::{Segment, read_segment};
use slimfaas_ebpf::tag::{self, TagCheck, TagOption};

use super::{connections, log, maps};

const PASS: i32 = 1;
const DROP: i32 = 0;
/// The state of a listening socket.
const TCP_LISTEN: u32 = 10;
/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;
/// No cgroup has this number.
pub(super) const NO_POD: u64 = 0;

// Offsets of the addresses in IP headers.
const IPV4_SOURCE_AT: u32 = 12;
const IPV4_DESTINATION_AT: u32 = 16;
const IPV6_SOURCE_AT: u32 = 8;
const IPV6_DESTINATION_LAST_WORD_AT: u32 = 36;

#[cgroup_skb(ingress)]
pub(crate) fn guard_ingress(context: SkBuffContext) -> i32 {
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let socket = unsafe { (*context.skb.skb).__bindgen_anon_2.sk };
    if is_listening(socket) {
        guard_listener(&context, socket)
    } else {
        PASS
    }
}

#[inline(always)]
pub(super) fn is_listening(socket: *mut bpf_sock) -> bool {
    // SAFETY: not null, and the kernel allows this field to be read.
    !socket.is_null() && unsafe { (*socket).state } == TCP_LISTEN
}

#[inline(always)]
pub(super) fn local_port(socket: *mut bpf_sock) -> u16 {
    // SAFETY: the caller has checked that the socket is not null, and the kernel allows this field
    // to be read.
    unsafe { (*socket).src_port as u16 }
}

/// Decides about a packet to a listening socket.
#[inline(always)]
fn guard_listener(context: &SkBuffContext, socket: *mut bpf_sock) -> i32 {
    let packet = context.skb.skb;
    let port = local_port(socket);
    let pod = find_pod(packet, |cgroup| maps::GUARDS.get_ptr(cgroup).is_some());
    let is_counted = connections::mark_listener(socket, pod);
    if !is_counted && is_open(pod, port) {
        return PASS;
    }

    let Some(segment) = read(packet) else {
        return if is_open(pod, port) { PASS } else { DROP };
    };
    if !policy::opens_connection(segment.flags) {
        // An ACK with a valid SYN cookie opens a connection without a SYN, and all pods of a node
        // share the secret of the cookies. So only handshakes whose SYN has passed may continue.
        let may_continue = is_open(pod, port) || is_admitted(packet, pod, segment);
        return if may_continue { PASS } else { DROP };
    }

    guard_syn(context, pod, port, segment)
}

/// Decides about a SYN, and records its connection if it passes.
#[inline(always)]
fn guard_syn(context: &SkBuffContext, pod: u64, port: u16, segment: Segment) -> i32 {
    let packet = context.skb.skb;
    let sender = sender(packet, pod, segment);
    let Some(connection) = connection(packet, pod, segment) else {
        return DROP;
    };

    if !is_open(pod, port) {
        let outcome = policy::decide_guard(&sender, maps::guard(pod), maps::port(pod, port));
        maps::count_outcome(outcome);
        if !outcome.allows() {
            record_denial(&connection, port, sender.check, outcome);
            log::dropped(context, connection.source, port, outcome);
            return DROP;
        }

        // `ADMITTED` is a set, so its value is unused; flags 0 is `BPF_ANY`. The caller retransmits
        // a SYN that could not be recorded.
        if maps::ADMITTED.insert(connection, 1_u8, 0).is_err() {
            return DROP;
        }
    }

    // The port is looked up again: a result kept across the checks multiplies the verifier's work.
    connections::begin_handshake(&connection, &sender, maps::port(pod, port));
    PASS
}

/// Returns whether a port is open to all. Call it for each use: a result that is kept across the
/// tag check multiplies the verifier's work.
#[inline(always)]
fn is_open(pod: u64, port: u16) -> bool {
    !is_guarded(pod, maps::port(pod, port))
}

/// Returns whether the SYN of the packet's connection has passed the guard.
#[inline(always)]
fn is_admitted(packet: *mut __sk_buff, pod: u64, segment: Segment) -> bool {
    connection(packet, pod, segment).is_some_and(|key| maps::ADMITTED.get_ptr(key).is_some())
}

/// Returns whether SYNs to a port are checked. Unclassified pods are closed only while an agent
/// renews the deadline, so that a node without a working agent can still start other workloads.
#[inline(always)]
pub(super) fn is_guarded(pod: u64, port: PortFlags) -> bool {
    match maps::guard(pod) {
        Some(guard) => policy::is_guarded(guard.flags, port),
        None => maps::now() < maps::setting(KernelSetting::HoldUntil),
    }
}

#[inline(always)]
pub(super) fn sender(packet: *mut __sk_buff, pod: u64, segment: Segment) -> SynSender<'static> {
    let (check, is_translated) = check_tag(packet, segment);
    let entry = maps::known(check);
    let rules = entry.map_or(RuleFlags(0), |entry| maps::rules(pod, entry));
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let is_loopback = unsafe { (*packet).ifindex } == LOOPBACK;

    SynSender {
        check,
        entry,
        rules,
        is_translated,
        is_loopback,
    }
}

#[inline(always)]
fn record_denial(connection: &ConnectionKey, port: u16, check: TagCheck, outcome: GuardOutcome) {
    if let TagCheck::Forged(_) = check {
        maps::count_forger(connection.source);
    }

    let Some(guard) = maps::guard(connection.pod) else {
        return;
    };
    let key = DenialKey {
        function: guard.function,
        caller: check.verified_identity(),
        port,
        outcome: outcome as u16,
    };
    maps::count_denial(key, connection.source);
}

/// Finds the pod that a packet is for, among the cgroups in which its socket was created. Returns a
/// plain number, since older verifiers would go through the rest of the program once for each level
/// with a pointer.
#[inline(always)]
pub(super) fn find_pod(packet: *mut __sk_buff, is_pod: impl Fn(u64) -> bool) -> u64 {
    for level in 0..CGROUP_LEVELS {
        // SAFETY: the context pointer is valid; the helper takes any number.
        let cgroup = unsafe { bpf_skb_ancestor_cgroup_id(packet, level) };
        if cgroup == NO_POD || is_pod(cgroup) {
            return cgroup;
        }
    }
    NO_POD
}

#[inline(always)]
pub(super) fn connection(
    packet: *mut __sk_buff,
    pod: u64,
    segment: Segment,
) -> Option<ConnectionKey> {
    let ports = load_word(packet, segment.starts_at())?.into();
    Some(ConnectionKey {
        pod,
        source: source_address(packet)?,
        ports,
    })
}

#[inline(always)]
fn load<const N: usize>(packet: *mut __sk_buff, at: u32) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    // SAFETY: the context pointer is valid, and the buffer has the given length.
    let result =
        unsafe { bpf_skb_load_bytes(packet.cast(), at, bytes.as_mut_ptr().cast(), N as u32) };
    if result == 0 { Some(bytes) } else { None }
}

/// Loads four bytes, and keeps them in network byte order.
#[inline(always)]
fn load_word(packet: *mut __sk_buff, at: u32) -> Option<u32> {
    load::<4>(packet, at).map(u32::from_ne_bytes)
}

#[inline(always)]
pub(super) fn read(packet: *mut __sk_buff) -> Option<Segment> {
    let segment = read_segment(
        |at| load::<1>(packet, at).map(|[byte]| byte),
        |at| load::<4>(packet, at).map(u32::from_be_bytes),
    )?;

    let scratch = maps::SCRATCH.get_ptr_mut(0)?;
    let options_at = hide_word(scratch, segment.options_at);
    let options_len = hide_word(scratch, segment.options_len);
    Some(Segment {
        options_at,
        options_len,
        ..segment
    })
}

/// Returns `number` without the bounds that the verifier knows for it, so that paths that differ
/// only in them merge.
#[inline(always)]
fn hide_bounds(scratch: *mut u64, number: usize) -> usize {
    // SAFETY: the value of `SCRATCH` belongs to this CPU; nothing else writes it while this runs.
    unsafe {
        ptr::write_volatile(scratch, number as u64);
        ptr::read_volatile(scratch) as usize
    }
}

/// Like [`hide_bounds`], for 32 bits.
#[inline(always)]
fn hide_word(scratch: *mut u64, word: u32) -> u32 {
    hide_bounds(scratch, word as usize) as u32
}

/// Checks the tag, and returns the result of [`tag::is_translated`] too.
#[inline(always)]
fn check_tag(packet: *mut __sk_buff, segment: Segment) -> (TagCheck, bool) {
    let keys = maps::keys();
    let buffer = maps::OPTIONS.get_ptr_mut(0);
    let scratch = maps::SCRATCH.get_ptr_mut(0);
    let (Some(keys), Some(buffer), Some(scratch)) = (keys, buffer, scratch) else {
        return (TagCheck::Untagged, false);
    };

    let option = find_tag_option(packet, segment, buffer, scratch);
    let verified = tag::verify(option, segment.sequence, keys).store();

    // Each result is hidden from the verifier, so that the many paths of the search merge here.
    let on_wire = Identity(hide_word(scratch, verified.identity.0));
    let check = hide_word(scratch, verified.check);
    let is_translated = destination(packet).is_some_and(|word| tag::is_translated(on_wire, word));
    let is_translated = hide_word(scratch, is_translated.into()) != 0;
    let identity = Identity(hide_word(scratch, tag::from_wire(on_wire).0));

    (TagCheck::load(SocketTag { identity, check }), is_translated)
}

/// Copies the TCP options into `buffer`, and searches them for the tag.
#[inline(always)]
fn find_tag_option(
    packet: *mut __sk_buff,
    segment: Segment,
    buffer: *mut [u8; OPTIONS_ROOM],
    scratch: *mut u64,
) -> TagOption {
    let at = segment.options_at;
    let len = segment.options_len;
    if len == 0 || len > OPTIONS_LEN_MAX as u32 {
        return TagOption::Nothing;
    }

    // SAFETY: the context pointer is valid, and the value of the map has as many bytes.
    let result =
        unsafe { bpf_skb_load_bytes(packet.cast(), at, buffer.cast(), provably_nonzero(len)) };
    if result != 0 {
        return TagOption::Nothing;
    }

    // SAFETY: the value belongs to this CPU; nothing else writes it while this runs.
    let options = unsafe { &*buffer };
    tag::find(options, len as usize, |offset| hide_bounds(scratch, offset))
}

#[inline(always)]
fn is_ipv6(packet: *mut __sk_buff) -> Option<bool> {
    let [first] = load::<1>(packet, 0)?;
    Some(first >> 4 == 6)
}

/// Returns the last word of the packet's destination address.
#[inline(always)]
fn destination(packet: *mut __sk_buff) -> Option<u32> {
    let at = if is_ipv6(packet)? {
        IPV6_DESTINATION_LAST_WORD_AT
    } else {
        IPV4_DESTINATION_AT
    };
    load_word(packet, at)
}

/// Returns `len`, a multiple of four from 4 to 64, in a form that older verifiers recognize as not
/// zero. They do not learn that from a comparison.
#[inline(always)]
fn provably_nonzero(len: u32) -> u32 {
    // SAFETY: a local value. The volatile read keeps the compiler from simplifying the expression.
    let words = unsafe { ptr::read_volatile(&raw const len) } / 4;
    (words.wrapping_sub(1) & 15) * 4 + 4
}

#[inline(always)]
fn source_address(packet: *mut __sk_buff) -> Option<SourceAddress> {
    if is_ipv6(packet)? {
        Some(SourceAddress::from_ipv6([
            load_word(packet, IPV6_SOURCE_AT)?,
            load_word(packet, IPV6_SOURCE_AT + 4)?,
            load_word(packet, IPV6_SOURCE_AT + 8)?,
            load_word(packet, IPV6_SOURCE_AT + 12)?,
        ]))
    } else {
        Some(SourceAddress::from_ipv4(load_word(packet, IPV4_SOURCE_AT)?))
    }
}
