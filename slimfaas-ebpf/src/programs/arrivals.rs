//! `cgroup_skb/ingress`: counts what arrives for a pod that may be frozen, and reports the first
//! arrival for a frozen one. Attached only to such pods. Connections that the guard drops do not
//! count.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::macros::cgroup_skb;
use aya_ebpf::programs::SkBuffContext;
use slimfaas_ebpf::contract::PortFlags;
use slimfaas_ebpf::policy::{self, Arrival};

use super::{connections, guard, maps};

const PASS: i32 = 1;

#[cgroup_skb(ingress)]
pub(crate) fn count_arrivals(context: SkBuffContext) -> i32 {
    let packet = guard::packet(&context);
    let pod = guard::find_pod(packet, |cgroup| maps::ARRIVALS.get_ptr(&cgroup).is_some());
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
    let visit = guard::connection(packet, pod, segment)?;
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let socket = unsafe { (*packet).__bindgen_anon_2.sk };
    if policy::opens_connection(segment.flags) {
        if socket.is_null() {
            return None;
        }
        // Read before the long tag check: older verifiers cannot prune states that hold a socket
        // pointer.
        // SAFETY: not null, and the kernel allows this field to be read.
        let port = unsafe { (*socket).src_port } as u16;
        let sender = guard::sender(packet, pod, segment);
        let port = maps::port(pod, port);
        if guard::is_guarded(pod, port)
            && !policy::decide_guard(&sender, maps::guard(pod), port).allows()
        {
            return None;
        }
        let arrival = policy::arrival_of_connection(&sender, port);
        // Losing an entry makes a visit count as data, or the other way round; both thaw the pod.
        let _ = match arrival {
            Arrival::Visit => maps::VISITS.insert(&visit, &1_u8, 0),
            _ => maps::VISITS.remove(&visit),
        };
        return Some(arrival);
    }
    // SAFETY: the kernel gives the context, and allows this field to be read.
    if !segment.has_data(unsafe { (*packet).len }) {
        return None;
    }
    if maps::VISITS.get_ptr(&visit).is_some() {
        return Some(Arrival::Visit);
    }
    // Data without a connection, which any client can send. A handshake began with a SYN, which has
    // counted.
    if guard::is_listening(socket) {
        return None;
    }
    // A collector's connection may be older than this program, which is attached once the pod is
    // ready.
    // SAFETY: called only if the socket is not null, and the kernel allows this field to be read.
    let port = || maps::port(pod, unsafe { (*socket).src_port } as u16);
    if !socket.is_null() && (port().has(PortFlags::NO_CALLS) || connections::is_scrape(socket)) {
        let _ = maps::VISITS.insert(&visit, &1_u8, 0);
        return Some(Arrival::Visit);
    }
    Some(Arrival::Data)
}

#[inline(always)]
fn count(pod: u64, arrival: Arrival) {
    let Some(arrivals) = maps::ARRIVALS.get_ptr_mut(&pod) else {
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
    let Some(frozen) = maps::FROZEN.get_ptr_mut(&cgroup) else {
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
    let _ = maps::THAWS.output(&cgroup, 0);
}
