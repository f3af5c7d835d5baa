//! `cgroup_skb/ingress`: drops SYNs to guarded ports unless their tag allows the connection. The program runs for every
//! packet to the sockets of a pod; for established connections it only reads the socket's state.

use core::ptr;

use aya_ebpf::bindings::{__sk_buff, bpf_sock};
use aya_ebpf::helpers::generated::{bpf_skb_ancestor_cgroup_id, bpf_skb_load_bytes};
use aya_ebpf::macros::cgroup_skb;
use aya_ebpf::programs::SkBuffContext;
use slimfaas_ebpf::contract::{CGROUP_LEVELS, GuardEntry, GuardKey, OPTIONS_LEN_MAX, SourceAddress};
use slimfaas_ebpf::policy::{self, GuardOutcome};
use slimfaas_ebpf::segment::{Segment, read_segment};
use slimfaas_ebpf::tag::{self, TagCheck, TagOption};

use super::{log, maps};

const PASS: i32 = 1;
const DROP: i32 = 0;
/// The state of a listening socket.
const TCP_LISTEN: u32 = 10;

#[cgroup_skb(ingress)]
pub(crate) fn guard_ingress(context: SkBuffContext) -> i32 {
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let socket = unsafe { (*context.skb.skb).__bindgen_anon_2.sk };
    if is_listening(socket) { guard_listener(&context, socket) } else { PASS }
}

#[inline(always)]
pub(super) fn is_listening(socket: *mut bpf_sock) -> bool {
    // SAFETY: not null, and the kernel allows this field to be read.
    !socket.is_null() && unsafe { (*socket).state } == TCP_LISTEN
}

#[inline(always)]
fn guard_listener(context: &SkBuffContext, socket: *mut bpf_sock) -> i32 {
    let packet = context.skb.skb;
    // SAFETY: not null, and the kernel allows this field to be read.
    let port = unsafe { (*socket).src_port } as u16;
    let Some(guard) = guard_of(packet, port) else { return PASS };
    // Unreadable packets are dropped.
    let Some(segment) = read(packet) else { return conclude(context, port, GuardOutcome::Untagged) };
    if !policy::opens_connection(segment.flags) {
        return PASS;
    }
    let check = check(packet, segment);
    if let TagCheck::Forged(_) = check
        && let Some(address) = source_address(packet)
    {
        maps::count_forger(address);
    }
    conclude(context, port, decide(check, guard))
}

#[inline(always)]
fn decide(check: TagCheck, guard: GuardEntry) -> GuardOutcome {
    policy::decide_guard(check, maps::known(check), guard, maps::excluded(guard, check))
}

/// Whether the guard lets a SYN with this tag through to a pod.
#[inline(always)]
pub(super) fn allows(pod: u64, port: u16, check: TagCheck) -> bool {
    let key = GuardKey { cgroup: pod, port, reserved_a: 0, reserved_b: 0 };
    // SAFETY: words of four bytes; the agent replaces the whole element.
    unsafe { maps::GUARDS.get(key) }.is_none_or(|guard| decide(check, *guard).allows())
}

#[inline(always)]
fn conclude(context: &SkBuffContext, port: u16, outcome: GuardOutcome) -> i32 {
    maps::count_outcome(outcome);
    if outcome.allows() {
        return PASS;
    }
    log::dropped(context, port, outcome);
    DROP
}

/// The guard of a port, by the cgroups in which the listening socket was created.
#[inline(always)]
fn guard_of(packet: *mut __sk_buff, port: u16) -> Option<GuardEntry> {
    for level in 0..CGROUP_LEVELS {
        // SAFETY: the context pointer is valid; the helper takes any number.
        let cgroup = unsafe { bpf_skb_ancestor_cgroup_id(packet, level) };
        if cgroup == 0 {
            break;
        }
        let key = GuardKey { cgroup, port, reserved_a: 0, reserved_b: 0 };
        // SAFETY: words of four bytes; the agent replaces the whole element.
        if let Some(guard) = unsafe { maps::GUARDS.get(key) } {
            return Some(*guard);
        }
    }
    None
}

#[inline(always)]
pub(super) fn load<const N: usize>(packet: *mut __sk_buff, at: u32) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    // SAFETY: the context pointer is valid, and the buffer has the given length.
    let result = unsafe { bpf_skb_load_bytes(packet.cast(), at, bytes.as_mut_ptr().cast(), N as u32) };
    if result == 0 { Some(bytes) } else { None }
}

#[inline(always)]
pub(super) fn read(packet: *mut __sk_buff) -> Option<Segment> {
    let byte = |at| load::<1>(packet, at).map(|[byte]| byte);
    let word = |at| load::<4>(packet, at).map(u32::from_be_bytes);
    let segment = read_segment(byte, word)?;
    let scratch = maps::SCRATCH.get_ptr_mut(0)?;
    let options_at = forget(scratch, segment.options_at as usize) as u32;
    let options_len = forget(scratch, segment.options_len as usize) as u32;
    Some(Segment { options_at, options_len, ..segment })
}

/// Returns `number` without the bounds that the verifier knows for it, so that paths that differ only in them merge.
#[inline(always)]
fn forget(scratch: *mut u64, number: usize) -> usize {
    // SAFETY: the value of `SCRATCH` belongs to this CPU; nothing else writes it while this runs.
    unsafe {
        ptr::write_volatile(scratch, number as u64);
        ptr::read_volatile(scratch) as usize
    }
}

#[inline(always)]
pub(super) fn check(packet: *mut __sk_buff, segment: Segment) -> TagCheck {
    let (Some(keys), Some(options), Some(scratch)) =
        (maps::keys(), maps::OPTIONS.get_ptr_mut(0), maps::SCRATCH.get_ptr_mut(0))
    else {
        return TagCheck::Untagged;
    };
    let forget = |number| forget(scratch, number);
    let (at, len) = (segment.options_at, segment.options_len);
    let found = if len == 0 || len > OPTIONS_LEN_MAX as u32 {
        TagOption::Nothing
    } else {
        // SAFETY: the context pointer is valid, and the value of the map has as many bytes.
        let result = unsafe { bpf_skb_load_bytes(packet.cast(), at, options.cast(), plainly_some(len)) };
        // SAFETY: the value belongs to this CPU; nothing else writes it while this runs.
        if result == 0 { tag::find(unsafe { &*options }, len as usize, forget) } else { TagOption::Nothing }
    };
    tag::verify(found, segment.sequence, keys)
}

/// Returns `len`, a multiple of four from 4 to 64, in a form that older verifiers recognize as not zero. They do not
/// learn that from a comparison.
#[inline(always)]
fn plainly_some(len: u32) -> u32 {
    // SAFETY: a local value. The volatile read keeps the compiler from simplifying the expression.
    let words = unsafe { ptr::read_volatile(&raw const len) } / 4;
    (words.wrapping_sub(1) & 15) * 4 + 4
}

#[inline(always)]
pub(super) fn source_address(packet: *mut __sk_buff) -> Option<SourceAddress> {
    let [first] = load::<1>(packet, 0)?;
    if first >> 4 == 6 {
        let word = |at| load::<4>(packet, at).map(u32::from_ne_bytes);
        Some(SourceAddress::from_ipv6([word(8)?, word(12)?, word(16)?, word(20)?]))
    } else {
        Some(SourceAddress::from_ipv4(u32::from_ne_bytes(load::<4>(packet, 12)?)))
    }
}
