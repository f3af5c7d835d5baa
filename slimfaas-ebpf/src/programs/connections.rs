//! Counts the open inbound connections of functions' pods, for scaling and freezing.
//!
//! Only the guard can find a socket's pod and read a SYN's tag, and only `sock_ops` sees
//! connections open and close. So the guard notes the pod with the listener, from which accepted
//! sockets inherit it, and the caller with the handshake.

use core::arch::asm;

use aya_ebpf::bindings::{BPF_NOEXIST, bpf_sock};
use aya_ebpf::helpers::generated::bpf_sk_fullsock;
use slimfaas_ebpf::contract::{
    CallerConnections, ConnectionKey, ConnectionKind, ConnectionOrigin, CountedSocket, Identity,
    PortFlags, SocketRole, SourceAddress,
};
use slimfaas_ebpf::exchange::ConnectionUse;
use slimfaas_ebpf::policy::{self, SynSender};

use super::{maps, samples};

/// Marks a listener of a counted pod, and returns whether the pod is counted.
#[inline(always)]
pub(super) fn mark_listener(listener: *mut bpf_sock, pod: u64) -> bool {
    if maps::CONNECTIONS.get_ptr(&pod).is_none() {
        return false;
    }

    // SAFETY: the socket belongs to the context, and the caller has checked that it is not null.
    let listener = unsafe { bpf_sk_fullsock(listener) };
    if !listener.is_null()
        && let Some(stored) = maps::get_or_create_counted_socket(listener)
    {
        // SAFETY: the storage lives as long as the socket.
        unsafe { (*stored).origin.pod = pod };
    }
    true
}

/// Records the caller of a SYN that has passed the guard.
#[inline(always)]
pub(super) fn begin_handshake(connection: &ConnectionKey, sender: &SynSender<'_>, port: PortFlags) {
    let pod = connection.pod;
    let (Some(_), Some(guard)) = (maps::CONNECTIONS.get_ptr(&pod), maps::guard(pod)) else {
        return;
    };

    let kind = policy::kind_of_connection(sender, guard.function, port);
    let caller = sender.check.verified_identity();
    let state = CountedSocket {
        origin: ConnectionOrigin { pod, caller, kind },
        source: connection.source,
        ..CountedSocket::default()
    };
    // If the entry is lost, the connection counts as direct.
    let _ = maps::HANDSHAKES.insert(connection, &state, 0);
}

/// Counts an accepted connection. Returns whether [`closed`] must be called for it.
#[inline(always)]
pub(super) fn opened(
    socket: *mut bpf_sock,
    source: SourceAddress,
    destination: SourceAddress,
    ports: u64,
) -> bool {
    let Some(state) = maps::counted_socket(socket) else {
        return false;
    };
    // SAFETY: the storage lives as long as the socket, which is locked.
    let state = unsafe { &mut *state };
    // During an upgrade, the programs of two agents see the connection.
    if state.role != SocketRole::UNKNOWN {
        return false;
    }

    let pod = state.origin.pod;
    // The guard has recorded the caller when it saw the SYN.
    // SAFETY: the value is read once.
    if let Some(handshake) = unsafe { maps::HANDSHAKES.get(&ConnectionKey { pod, source, ports }) }
    {
        *state = *handshake;
    }
    state.source = source;

    // The container runtime enters the pod's network namespace, whereas probes use its address.
    if state.origin.caller == Identity::NODE && destination.is_localhost() {
        state.origin.caller = Identity::PORT_FORWARD;
        state.origin.kind = ConnectionKind::DIRECT;
    }

    begin_counting(state, SocketRole::ACCEPTED);
    samples::mark_counted(state);
    true
}

/// Adds a connection to the counts of its pod and its caller.
#[inline(always)]
pub(super) fn begin_counting(state: &mut CountedSocket, role: SocketRole) {
    if state.origin.kind == ConnectionKind::DIRECT && caller_counts(state).is_none() {
        add_caller(state);
    }

    state.role = role;
    // An adopted connection may have carried data, so it is no spare one of a pool.
    state.counted_as = if role == SocketRole::ADOPTED {
        ConnectionUse::BUSY
    } else {
        state.exchange.connection_use()
    };
    count(state, 1);
}

/// Removes a connection from those counts.
#[inline(always)]
pub(super) fn end_counting(state: &mut CountedSocket) {
    state.role = SocketRole::UNCOUNTED;
    count(state, -1);
}

/// Ends the use of a WebSocket whose client has closed its side. Some servers never close theirs.
#[inline(always)]
pub(super) fn closed_by_client(socket: *mut bpf_sock) {
    let Some(state) = maps::counted_socket(socket) else {
        return;
    };
    // SAFETY: the storage lives as long as the socket, which is locked.
    let state = unsafe { &mut *state };
    if state.exchange.receive_end() {
        update_use(state);
    }
}

/// Stops counting a connection, however it has ended.
#[inline(always)]
pub(super) fn closed(socket: *mut bpf_sock, has_data: bool) {
    let Some(state) = maps::counted_socket(socket) else {
        return;
    };
    // SAFETY: the storage lives as long as the socket, which is locked.
    let state = unsafe { &mut *state };
    if !state.role.is_counted() {
        return;
    }

    end_counting(state);
    // This includes data that `exchanges` has not followed.
    let was_busy = has_data && state.counted_as != ConnectionUse::IDLE;
    if was_busy && state.origin.kind == ConnectionKind::DIRECT {
        end_use(state);
    }
}

/// Records that a direct connection was in use until now, unless the agent decides about that.
#[inline(always)]
pub(super) fn end_use(state: &mut CountedSocket) {
    end_use_of(state, caller_counts(state));
}

/// Records a use by the caller of a direct connection, whatever the agent decides.
#[inline(always)]
pub(super) fn note_use(state: &CountedSocket) {
    if let Some(caller) = caller_counts(state) {
        // SAFETY: map elements stay writable while the program runs.
        unsafe { (*caller).used_at = maps::now() };
    }
}

#[inline(always)]
fn end_use_of(state: &mut CountedSocket, caller: Option<*mut CallerConnections>) {
    if !samples::mark_ended(state)
        && let Some(caller) = caller
    {
        // SAFETY: map elements stay writable while the program runs.
        unsafe { (*caller).used_at = maps::now() };
    }
}

/// Updates the counts of a direct connection's caller after the connection has carried data.
///
/// Incoming packets are seen without the socket's lock. They make a connection of HTTP/1 busy and
/// never idle, so a race can only keep a pod awake.
#[inline(always)]
pub(super) fn update_use(state: &mut CountedSocket) {
    let before = state.counted_as;
    let after = state.exchange.connection_use();
    let stays_busy = before == after && after == ConnectionUse::BUSY;
    if stays_busy || !state.role.is_counted() {
        return;
    }

    state.counted_as = after;
    let caller = caller_counts(state);
    if let Some(caller) = caller
        && before != after
    {
        count_use(caller, after, 1);
        count_use(caller, before, -1);
    }
    if after == ConnectionUse::IDLE {
        end_use_of(state, caller);
    }
}

/// Returns the counts of one caller. An unidentified one is counted by its address, which the agent
/// may later find to be that of a member of the pod's group.
#[inline(always)]
fn caller_counts(state: &CountedSocket) -> Option<*mut CallerConnections> {
    if state.origin.caller == Identity::NONE {
        maps::SOURCES.get_ptr_mut(&ConnectionKey::without_ports(
            state.origin.pod,
            state.source,
        ))
    } else {
        maps::CALLER_COUNTS.get_ptr_mut(&state.origin)
    }
}

#[inline(always)]
fn add_caller(state: &CountedSocket) {
    let counts = CallerConnections::default();
    // Fails if another CPU has just added the entry, or the map is full.
    let _ = if state.origin.caller == Identity::NONE {
        let key = ConnectionKey::without_ports(state.origin.pod, state.source);
        maps::SOURCES.insert(&key, &counts, BPF_NOEXIST.into())
    } else {
        maps::CALLER_COUNTS.insert(&state.origin, &counts, BPF_NOEXIST.into())
    };
}

/// Returns whether a socket was counted as the connection of a collector.
#[inline(always)]
pub(super) fn is_scrape(socket: *mut bpf_sock) -> bool {
    // SAFETY: the socket belongs to the context, and the caller has checked that it is not null.
    let socket = unsafe { bpf_sk_fullsock(socket) };
    if socket.is_null() {
        return false;
    }

    maps::counted_socket(socket).is_some_and(|stored| {
        // SAFETY: the storage lives as long as the socket.
        unsafe { (*stored).origin.kind == ConnectionKind::SCRAPE }
    })
}

#[inline(always)]
fn count(state: &CountedSocket, change: i64) {
    let Some(counts) = maps::CONNECTIONS.get_ptr_mut(&state.origin.pod) else {
        return;
    };

    // SAFETY: map elements stay writable while the program runs, and their fields are aligned.
    unsafe {
        match state.origin.kind {
            ConnectionKind::PASSIVE => add(&raw mut (*counts).passive, change),
            ConnectionKind::SCRAPE => add(&raw mut (*counts).scrapes, change),
            _ => {
                let now = maps::now();
                (*counts).changed_at = now;
                add(&raw mut (*counts).direct, change);
                if let Some(caller) = caller_counts(state) {
                    (*caller).changed_at = now;
                    match state.role {
                        SocketRole::ACCEPTED => (*caller).accepted_at = now,
                        SocketRole::ADOPTED => (*caller).adopted_at = now,
                        _ => {}
                    }
                    add(&raw mut (*caller).open, change);
                    count_use(caller, state.counted_as, change);
                }
            }
        }
    }
}

#[inline(always)]
fn count_use(caller: *mut CallerConnections, counted_as: ConnectionUse, change: i64) {
    // SAFETY: map elements stay writable while the program runs, and their fields are aligned.
    unsafe {
        match counted_as {
            ConnectionUse::IDLE => add(&raw mut (*caller).idle, change),
            ConnectionUse::SILENT => add(&raw mut (*caller).silent, change),
            _ => {}
        }
    }
}

/// Adds atomically, for which `core` has no function on this target. One lost update would keep a
/// function awake for good, and per-CPU counters can lose one to an interrupt.
///
/// # Safety
/// `counter` must point to an aligned field of a map's value.
#[inline(always)]
pub(super) unsafe fn add(counter: *mut u64, change: i64) {
    // SAFETY: the caller guarantees the pointer.
    unsafe { asm!("lock *(u64 *)({} + 0) += {}", in(reg) counter, in(reg) change) };
}
