//! `cgroup_skb/ingress` and `egress`: follow the requests and responses on direct connections, so
//! that idle ones let a pod sleep. Attached only to counted pods. No packet is changed or dropped.

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_CURRENT_NETNS, BPF_TCP_ESTABLISHED, bpf_sock, bpf_sock_tuple,
};
use aya_ebpf::helpers::generated::{
    bpf_sk_fullsock, bpf_sk_lookup_tcp, bpf_sk_release, bpf_tcp_sock,
};
use aya_ebpf::macros::cgroup_skb;
use aya_ebpf::programs::SkBuffContext;
use slimfaas_ebpf::contract::{
    ConnectionKey, ConnectionKind, CountedSocket, Identity, IdentityFlags, PortFlags, SocketRole,
    SourceAddress,
};
use slimfaas_ebpf::exchange::{ClientData, ConnectionUse, ExchangePhase, WINDOW_BYTES};
use slimfaas_ebpf::policy;
use slimfaas_ebpf::segment::SegmentData;
use slimfaas_ebpf::tag::TagCheck;

use super::skb::{load_last, read_data, source_address};
use super::sock_ops::read_address;
use super::{connections, guard, maps, samples};

const PASS: i32 = 1;
const IPPROTO_TCP: u32 = 6;
/// Lines or chunks that one call of [`follow_steps`] follows.
const STEPS_PER_BATCH: u32 = 8;
/// Number of those batches in one call of [`follow_response`].
const BATCHES_PER_CALL: u32 = 32;
/// Maximum number of those calls for one packet, which is enough for 64 KiB of the smallest chunks.
const CALLS_MAX: u32 = 128;
/// Bytes that are sampled of a POST request. No monitor sends one, so only its path is needed.
const POST_BYTES: u32 = 128;

#[cgroup_skb(ingress)]
pub(crate) fn track_requests(context: SkBuffContext) -> i32 {
    let packet = guard::packet(&context);
    if let Some((state, data)) = examine_incoming(packet) {
        receive(state, packet, data);
    }
    PASS
}

#[cgroup_skb(egress)]
pub(crate) fn track_responses(context: SkBuffContext) -> i32 {
    let packet = guard::packet(&context);
    if let Some((state, data)) = examine_outgoing(packet) {
        send(state, packet, data);
    }
    PASS
}

/// Returns the new data of a client's packet, if its connection is followed. A reset ends an
/// adopted connection.
#[inline(always)]
fn examine_incoming(packet: *mut __sk_buff) -> Option<(&'static mut CountedSocket, SegmentData)> {
    let socket = tcp_socket(packet)?;
    // SAFETY: the storage lives as long as the socket. `connections::update_use` describes races.
    let state = unsafe { &mut *maps::counted_socket(socket)? };
    if guard::is_listening(socket) {
        return handshake_data(packet, state.origin.pod);
    }
    if !state.role.is_counted() || !is_followed(state) {
        return None;
    }

    let data = read_data(packet)?;
    // SAFETY: the socket belongs to the context, and the kernel allows this field to be read.
    let next = unsafe { bpf_tcp_sock(socket).as_ref() }?.rcv_nxt;
    let is_reset = policy::resets_connection(data.flags) && data.sequence == next;
    if is_reset && state.role == SocketRole::ADOPTED {
        connections::closed(socket, state.exchange.phase != ExchangePhase::SILENT);
        return None;
    }
    Some((state, data.since(next)?))
}

/// Returns a request that completes a handshake, as it does with Apache's `TCP_DEFER_ACCEPT`.
#[inline(always)]
fn handshake_data(
    packet: *mut __sk_buff,
    pod: u64,
) -> Option<(&'static mut CountedSocket, SegmentData)> {
    let data = read_data(packet)?;
    if data.len == 0 {
        return None;
    }

    let key = ConnectionKey {
        pod,
        source: source_address(packet)?,
        ports: data.ports.into(),
    };
    // SAFETY: map elements stay writable while the program runs.
    let state = unsafe { &mut *maps::HANDSHAKES.get_ptr_mut(&key)? };
    is_followed(state).then_some((state, data))
}

/// Follows a client's new `data`: advances the exchange, and samples a request that it begins.
#[inline(always)]
fn receive(state: &mut CountedSocket, packet: *mut __sk_buff, data: SegmentData) {
    // The new data is the packet's last `data.len` bytes. Its first eight tell the kind of request.
    let start = u64::from_le_bytes(load_last::<_, 8>(packet, data.len));
    let caller = TagCheck::Valid(state.origin.caller);
    let is_ingress =
        || maps::known(caller).is_some_and(|entry| entry.flags.has(IdentityFlags::INGRESS));

    let was_busy = state.exchange.connection_use() == ConnectionUse::BUSY;
    let meaning = state.exchange.receive(start, is_ingress);
    if meaning == ClientData::Continuation {
        // What follows a monitor's request, as after an upgrade to HTTP/2, is not the monitor's.
        if state.exchange.may_hide_request(start) {
            samples::mark_ended(state);
        }
        return;
    }

    // A new request ends the previous exchange.
    if was_busy {
        connections::end_use(state);
    }

    // The agent tells from a sample whether the request is a monitor's, or counts as use.
    let len = match meaning {
        ClientData::SafeRequest => data.len,
        _ if state.exchange.is_post(start) => data.len.min(POST_BYTES),
        _ => 0,
    };
    if len > 0 && samples::take(state, packet, SegmentData { len, ..data }) {
        connections::note_use(state);
    }

    // The response begins after the last byte that the client has acknowledged.
    state.next_sent = data.acknowledged;
    connections::update_use(state);
}

/// Returns the new data of a server's packet, if its connection is followed. Adopts an unknown
/// connection, and ends an adopted one at its last packet.
#[inline(always)]
fn examine_outgoing(packet: *mut __sk_buff) -> Option<(*mut CountedSocket, SegmentData)> {
    let socket = tcp_socket(packet)?;
    // SAFETY: the storage lives as long as the socket, which is locked.
    let state = unsafe { &mut *maps::get_or_create_counted_socket(socket)? };
    if state.role == SocketRole::UNKNOWN {
        adopt(state, packet, socket);
    }
    if !state.role.is_counted() || !is_followed(state) {
        return None;
    }

    let data = read_data(packet)?;
    if state.role == SocketRole::ADOPTED && policy::ends_data(data.flags) {
        connections::closed(socket, state.exchange.phase != ExchangePhase::SILENT);
        return None;
    }

    // The connection of a collector or an operator may be older than the flags of its port.
    let is_unparsed = matches!(
        state.exchange.phase,
        ExchangePhase::SILENT | ExchangePhase::STREAM
    );
    if is_unparsed && maps::port(state.origin.pod, local_port(socket)).has(PortFlags::NO_CALLS) {
        connections::end_counting(state);
        samples::mark_ended(state);
        return None;
    }

    if is_unparsed {
        state.next_sent = data.sequence;
    }
    let data = data.since(state.next_sent)?;
    state.next_sent = data.end();
    Some((state, data))
}

#[inline(always)]
fn send(state: *mut CountedSocket, packet: *mut __sk_buff, data: SegmentData) {
    let mut left = data.len;
    for _ in 0..CALLS_MAX {
        left = follow_response(packet, left);
        if left == 0 {
            break;
        }
    }

    // SAFETY: the storage lives as long as the socket, and `follow_response` has returned.
    let state = unsafe { &mut *state };
    if left > 0 {
        state.exchange.phase = ExchangePhase::STREAM;
    }
    connections::update_use(state);
}

/// Follows the first of the last `len` bytes of a packet, and returns how many are left.
///
/// The verifier checks a global function once, instead of once for each pass of a loop. On Linux
/// 5.10 it can take only the context and numbers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn follow_response(packet: *mut __sk_buff, len: u32) -> u32 {
    let mut left = len;
    for _ in 0..BATCHES_PER_CALL {
        left = follow_steps(packet, left);
        if left == 0 {
            break;
        }
    }
    left
}

/// Follows one batch of [`follow_response`], and is a global function for the same reason.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn follow_steps(packet: *mut __sk_buff, len: u32) -> u32 {
    let Some(state) = socket_state(packet) else {
        return 0;
    };

    let mut left = len;
    for _ in 0..STEPS_PER_BATCH {
        left -= state
            .exchange
            .send(left, || load_last::<_, WINDOW_BYTES>(packet, left));
        if left == 0 {
            break;
        }
    }
    left
}

#[inline(always)]
fn socket_state(packet: *mut __sk_buff) -> Option<&'static mut CountedSocket> {
    // SAFETY: the storage lives as long as the socket, which is locked for an outgoing packet.
    unsafe { maps::counted_socket(tcp_socket(packet)?)?.as_mut() }
}

/// A person's `kubectl port-forward` stays silent, so it counts for as long as it is open.
#[inline(always)]
fn is_followed(state: &CountedSocket) -> bool {
    state.origin.kind == ConnectionKind::DIRECT && state.origin.caller != Identity::PORT_FORWARD
}

/// Starts to count an inbound connection whose handshake was not seen. Its caller is known only by
/// its address.
#[inline(always)]
fn adopt(state: &mut CountedSocket, packet: *mut __sk_buff, socket: *mut bpf_sock) {
    if guard::is_listening(socket) {
        return;
    }
    state.role = SocketRole::UNCOUNTED;

    // SAFETY: the socket is a full one, and the kernel allows these fields to be read.
    let (tcp_state, local, remote) = unsafe {
        let family = (*socket).family;
        (
            (*socket).state,
            read_address(
                family,
                &raw const (*socket).src_ip4,
                &raw const (*socket).src_ip6,
            ),
            read_address(
                family,
                &raw const (*socket).dst_ip4,
                &raw const (*socket).dst_ip6,
            ),
        )
    };
    let is_within_pod = local == remote;
    if tcp_state != BPF_TCP_ESTABLISHED
        || is_within_pod
        || !has_listener(packet, local, local_port(socket))
    {
        return;
    }

    state.origin.pod = guard::find_pod(packet, |cgroup| {
        maps::CONNECTIONS.get_ptr(&cgroup).is_some()
    });
    state.source = remote;
    connections::begin_counting(state, SocketRole::ADOPTED);
}

/// Looks up a connection from the unspecified address, which only a listener matches.
#[inline(always)]
fn has_listener(packet: *mut __sk_buff, address: SourceAddress, port: u16) -> bool {
    let SourceAddress { a, b, c, d } = address;
    let ports = u32::from(port).to_be();

    // Both forms of `bpf_sock_tuple` have the source, the destination, and then their ports.
    if address == SourceAddress::from_ipv4(d) {
        finds_listener(packet, [0, d, ports])
    } else {
        finds_listener(packet, [0, 0, 0, 0, a, b, c, d, ports])
    }
}

#[inline(always)]
fn finds_listener<const N: usize>(packet: *mut __sk_buff, mut tuple: [u32; N]) -> bool {
    let size = size_of_val(&tuple) as u32;
    let tuple = tuple.as_mut_ptr().cast::<bpf_sock_tuple>();

    // SAFETY: the context pointer is valid, the tuple has this size, and the socket is released.
    unsafe {
        let found = bpf_sk_lookup_tcp(packet.cast(), tuple, size, BPF_F_CURRENT_NETNS as u64, 0);
        if found.is_null() {
            return false;
        }
        bpf_sk_release(found.cast());
    }
    true
}

#[inline(always)]
fn tcp_socket(packet: *mut __sk_buff) -> Option<*mut bpf_sock> {
    // SAFETY: the kernel gives the context, and allows these fields to be read.
    unsafe {
        let socket = (*packet).__bindgen_anon_2.sk;
        if socket.is_null() {
            return None;
        }
        let socket = bpf_sk_fullsock(socket);
        (!socket.is_null() && (*socket).protocol == IPPROTO_TCP).then_some(socket)
    }
}

#[inline(always)]
fn local_port(socket: *mut bpf_sock) -> u16 {
    // SAFETY: not null, and the kernel allows this field to be read.
    unsafe { (*socket).src_port as u16 }
}
