//! `cgroup_skb/ingress`: counts what arrives for a pod that may be frozen, and reports the first
//! arrival for a frozen one. Attached only to such pods. Connections that the guard drops do not
//! count.

use aya_ebpf::bindings::{__sk_buff, bpf_sock};
use aya_ebpf::macros::cgroup_skb;
use aya_ebpf::programs::SkBuffContext;
use slimfaas_ebpf::contract::{ConnectionKey, PortFlags};
use slimfaas_ebpf::policy::{self, Arrival};
use slimfaas_ebpf::segment::Segment;

use super::{connections, guard, maps};

const PASS: i32 = 1;

#[cgroup_skb(ingress)]
pub(crate) fn count_arrivals(context: SkBuffContext) -> i32 {
    let packet = context.skb.skb;
    let pod = guard::find_pod(packet, |cgroup| maps::ARRIVALS.get_ptr(cgroup).is_some());
    if pod != guard::NO_POD
        && let Some(arrival) = classify(packet, pod)
    {
        // The agent freezes a pod, and then reads the counters once more. So they change before
        // this program reads whether the pod is frozen.
        count(pod, arrival);
        report(pod);
    }
    PASS
}

/// Classifies a packet. Returns `None` if the pod need not react to it.
#[inline(always)]
fn classify(packet: *mut __sk_buff, pod: u64) -> Option<Arrival> {
    // Datagrams, and what the guard could not read either.
    let Some(segment) = guard::read(packet) else {
        return Some(Arrival::Data);
    };
    let connection = guard::connection(packet, pod, segment)?;
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let socket = unsafe { (*packet).__bindgen_anon_2.sk };

    if policy::opens_connection(segment.flags) {
        return classify_syn(packet, socket, segment, connection);
    }

    // SAFETY: the kernel gives the context, and allows this field to be read.
    let packet_len = unsafe { (*packet).len };
    if !segment.has_data(packet_len) {
        return None;
    }
    classify_data(socket, connection)
}

/// Classifies a SYN, and records whether its connection is a visit (a probe or a scrape). Returns
/// `None` if it has no socket or the guard drops it, since such a SYN must not thaw the pod.
#[inline(always)]
fn classify_syn(
    packet: *mut __sk_buff,
    socket: *mut bpf_sock,
    segment: Segment,
    connection: ConnectionKey,
) -> Option<Arrival> {
    if socket.is_null() {
        return None;
    }

    // Read before the long tag check: older verifiers cannot prune states that hold a socket
    // pointer.
    let port = guard::local_port(socket);
    let pod = connection.pod;
    let sender = guard::sender(packet, pod, segment);
    let port_flags = maps::port(pod, port);
    let is_dropped = guard::is_guarded(pod, port_flags)
        && !policy::decide_guard(&sender, maps::guard(pod), port_flags).allows();
    if is_dropped {
        return None;
    }

    let arrival = policy::arrival_of_connection(&sender, port_flags);
    // `VISITS` is a set, so its value is unused; flags 0 is `BPF_ANY`. Errors are ignored: a visit
    // then counts as data, or the other way round, and both thaw the pod.
    let _ = match arrival {
        Arrival::Visit => maps::VISITS.insert(connection, 1_u8, 0),
        _ => maps::VISITS.remove(connection),
    };
    Some(arrival)
}

/// Classifies a segment with a payload.
#[inline(always)]
fn classify_data(socket: *mut bpf_sock, connection: ConnectionKey) -> Option<Arrival> {
    if maps::VISITS.get_ptr(connection).is_some() {
        return Some(Arrival::Visit);
    }

    // Any client can send data without a connection. If it is part of a handshake, the SYN has
    // already been counted.
    if guard::is_listening(socket) {
        return None;
    }

    // A collector's connection may be older than this program, which is attached once the pod is
    // ready.
    if !socket.is_null() && serves_visits(socket, connection.pod) {
        let _ = maps::VISITS.insert(connection, 1_u8, 0);
        return Some(Arrival::Visit);
    }
    Some(Arrival::Data)
}

#[inline(always)]
fn serves_visits(socket: *mut bpf_sock, pod: u64) -> bool {
    let port_flags = maps::port(pod, guard::local_port(socket));
    port_flags.has(PortFlags::NO_CALLS) || connections::is_scrape(socket)
}

#[inline(always)]
fn count(pod: u64, arrival: Arrival) {
    let Some(arrivals) = maps::ARRIVALS.get_ptr_mut(pod) else {
        return;
    };

    // SAFETY: the value belongs to this CPU.
    unsafe {
        match arrival {
            Arrival::Call => (*arrivals).calls += 1,
            Arrival::Visit => (*arrivals).visits += 1,
            Arrival::Data => (*arrivals).data += 1,
        }
    }
}

#[inline(always)]
fn report(cgroup: u64) {
    let Some(frozen) = maps::FROZEN.get_ptr_mut(cgroup) else {
        return;
    };

    // SAFETY: map elements stay writable while the program runs. Two CPUs may both report the pod.
    unsafe {
        if *frozen == 0 {
            return;
        }
        *frozen = 0;
    }

    // Fails if the buffer is full; the agent also reads the counters.
    let _ = maps::THAWS.output(cgroup, 0);
}
