//! `cgroup_skb/ingress`: drops SYNs to guarded and unclassified pods unless their tag allows the
//! connection. The program runs for every packet to every pod; for established connections it only
//! reads the socket's state. It also reports the SYNs that it allows to `connections`.

use core::ptr;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{__sk_buff, bpf_sock};
use aya_ebpf::helpers::generated::{bpf_skb_ancestor_cgroup_id, bpf_skb_load_bytes};
use aya_ebpf::macros::cgroup_skb;
use aya_ebpf::programs::SkBuffContext;
use slimfaas_ebpf::contract::{
    CGROUP_LEVELS, ConnectionKey, DenialKey, Identity, KernelSetting, OPTIONS_LEN_MAX, PortFlags,
    RuleFlags, SocketTag,
};
use slimfaas_ebpf::policy::{self, GuardOutcome, SynSender};
use slimfaas_ebpf::segment::{Segment, read_segment};
use slimfaas_ebpf::tag::{self, TagCheck, TagOption};

use super::skb::{load, source_address};
use super::{connections, log, maps};

const PASS: i32 = 1;
const DROP: i32 = 0;
/// The state of a listening socket.
const TCP_LISTEN: u32 = 10;
/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;
/// No cgroup has this number.
pub(super) const NO_POD: u64 = 0;

#[cgroup_skb(ingress)]
pub(crate) fn guard_ingress(context: SkBuffContext) -> i32 {
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let socket = unsafe { (*packet(&context)).__bindgen_anon_2.sk };
    if is_listening(socket) {
        guard_listener(&context, socket)
    } else {
        PASS
    }
}

#[inline(always)]
pub(super) fn packet(context: &SkBuffContext) -> *mut __sk_buff {
    context.as_ptr().cast()
}

#[inline(always)]
pub(super) fn is_listening(socket: *mut bpf_sock) -> bool {
    // SAFETY: not null, and the kernel allows this field to be read.
    !socket.is_null() && unsafe { (*socket).state } == TCP_LISTEN
}

#[inline(always)]
fn guard_listener(context: &SkBuffContext, socket: *mut bpf_sock) -> i32 {
    let packet = packet(context);
    // SAFETY: not null, and the kernel allows this field to be read.
    let port = unsafe { (*socket).src_port } as u16;
    let pod = find_pod(packet, |cgroup| maps::GUARDS.get_ptr(&cgroup).is_some());
    // Looked up for each use: a result that is kept across the tag check multiplies the verifier's
    // work.
    let is_open = || !is_guarded(pod, maps::port(pod, port));
    if !connections::mark_listener(socket, pod) && is_open() {
        return PASS;
    }
    let Some(segment) = read(packet) else {
        return if is_open() { PASS } else { DROP };
    };
    if !policy::opens_connection(segment.flags) {
        // An ACK with a valid SYN cookie opens a connection without a SYN, and all pods of a node
        // share the secret of the cookies. So only handshakes whose SYN has passed may continue.
        let is_admitted = || {
            connection(packet, pod, segment)
                .is_some_and(|key| maps::ADMITTED.get_ptr(&key).is_some())
        };
        return if is_open() || is_admitted() {
            PASS
        } else {
            DROP
        };
    }
    let sender = sender(packet, pod, segment);
    let Some(connection) = connection(packet, pod, segment) else {
        return DROP;
    };
    if !is_open() {
        let outcome = policy::decide_guard(&sender, maps::guard(pod), maps::port(pod, port));
        maps::count_outcome(outcome);
        if !outcome.allows() {
            record_denial(&connection, port, sender.check, outcome);
            log::dropped(context, connection.source, port, outcome);
            return DROP;
        }
        // The caller retransmits a SYN that could not be recorded.
        if maps::ADMITTED.insert(&connection, &1_u8, 0).is_err() {
            return DROP;
        }
    }
    connections::begin_handshake(&connection, &sender, maps::port(pod, port));
    PASS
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
    let (check, is_translated) = check(packet, segment);
    let entry = maps::known(check);
    let rules = entry.map_or(RuleFlags(0), |entry| maps::rules(pod, entry));
    // SAFETY: the kernel gives the context, and allows this field to be read.
    SynSender {
        check,
        entry,
        rules,
        is_translated,
        // SAFETY: the kernel allows this field to be read.
        is_loopback: unsafe { (*packet).ifindex } == LOOPBACK,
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
    let caller = if let TagCheck::Valid(identity) = check {
        identity
    } else {
        Identity::NONE
    };
    let key = DenialKey {
        function: guard.function,
        caller,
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
    let ports = u32::from_ne_bytes(load::<4>(packet, segment.starts_at())?).into();
    Some(ConnectionKey {
        pod,
        source: source_address(packet)?,
        ports,
    })
}

#[inline(always)]
pub(super) fn read(packet: *mut __sk_buff) -> Option<Segment> {
    let byte = |at| load::<1>(packet, at).map(|[byte]| byte);
    let word = |at| load::<4>(packet, at).map(u32::from_be_bytes);
    let segment = read_segment(byte, word)?;
    let scratch = maps::SCRATCH.get_ptr_mut(0)?;
    let options_at = forget(scratch, segment.options_at as usize) as u32;
    let options_len = forget(scratch, segment.options_len as usize) as u32;
    Some(Segment {
        options_at,
        options_len,
        ..segment
    })
}

/// Returns `number` without the bounds that the verifier knows for it, so that paths that differ
/// only in them merge.
#[inline(always)]
fn forget(scratch: *mut u64, number: usize) -> usize {
    // SAFETY: the value of `SCRATCH` belongs to this CPU; nothing else writes it while this runs.
    unsafe {
        ptr::write_volatile(scratch, number as u64);
        ptr::read_volatile(scratch) as usize
    }
}

/// Checks the tag, and returns the result of [`tag::is_translated`] too.
#[inline(always)]
fn check(packet: *mut __sk_buff, segment: Segment) -> (TagCheck, bool) {
    let (Some(keys), Some(options), Some(scratch)) = (
        maps::keys(),
        maps::OPTIONS.get_ptr_mut(0),
        maps::SCRATCH.get_ptr_mut(0),
    ) else {
        return (TagCheck::Untagged, false);
    };
    let forget = |number| forget(scratch, number);
    let (at, len) = (segment.options_at, segment.options_len);
    let found = if len == 0 || len > OPTIONS_LEN_MAX as u32 {
        TagOption::Nothing
    } else {
        // SAFETY: the context pointer is valid, and the value of the map has as many bytes.
        let result =
            unsafe { bpf_skb_load_bytes(packet.cast(), at, options.cast(), plainly_some(len)) };
        if result == 0 {
            // SAFETY: the value belongs to this CPU; nothing else writes it while this runs.
            tag::find(unsafe { &*options }, len as usize, forget)
        } else {
            TagOption::Nothing
        }
    };
    let SocketTag { identity, check } = tag::verify(found, segment.sequence, keys).store();
    let forget = |word: u32| forget(word as usize) as u32;
    let (identity, check) = (Identity(forget(identity.0)), forget(check));
    let is_translated = forget(
        destination(packet)
            .is_some_and(|word| tag::is_translated(identity, word))
            .into(),
    ) != 0;
    (
        TagCheck::load(SocketTag {
            identity: Identity(forget(tag::from_wire(identity).0)),
            check,
        }),
        is_translated,
    )
}

/// Returns the last word of the packet's destination address.
#[inline(always)]
fn destination(packet: *mut __sk_buff) -> Option<u32> {
    let [first] = load::<1>(packet, 0)?;
    load::<4>(packet, if first >> 4 == 6 { 36 } else { 16 }).map(u32::from_ne_bytes)
}

/// Returns `len`, a multiple of four from 4 to 64, in a form that older verifiers recognize as not
/// zero. They do not learn that from a comparison.
#[inline(always)]
fn plainly_some(len: u32) -> u32 {
    // SAFETY: a local value. The volatile read keeps the compiler from simplifying the expression.
    let words = unsafe { ptr::read_volatile(&raw const len) } / 4;
    (words.wrapping_sub(1) & 15) * 4 + 4
}
