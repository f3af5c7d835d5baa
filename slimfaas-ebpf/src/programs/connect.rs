//! `cgroup/connect4` and `connect6`: store the identity of the connecting process with its socket,
//! and redirect connections for sleeping functions to a gateway. These hooks run in the context of
//! the process; the SYN is sent in another one.

use core::ptr::{read_volatile, write_volatile};

use aya_ebpf::bindings::bpf_sock_addr;
use aya_ebpf::macros::cgroup_sock_addr;
use aya_ebpf::programs::SockAddrContext;
use slimfaas_ebpf::contract::{
    ANONYMOUS_PRIORITY, Destination, Identity, SocketTag, SourceAddress,
};
use slimfaas_ebpf::policy;
use slimfaas_ebpf::tag::{self, TagCheck};

use super::{cgroup, maps};

const PROCEED: i32 = 1;
const SOCK_STREAM: u32 = 1;
const IPPROTO_TCP: u32 = 6;

#[cgroup_sock_addr(connect4)]
pub(crate) fn tag_connect4(context: SockAddrContext) -> i32 {
    let call = context.sock_addr;
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let last_word = unsafe { read_volatile(&raw const (*call).user_ip4) };
    let Some(identity) = remember_identity(call, last_word) else {
        return PROCEED;
    };

    // SAFETY: the kernel gives the context, and allows this field to be read and written.
    unsafe {
        if let Some(to) = redirect(call, SourceAddress::from_ipv4((*call).user_ip4), identity) {
            (*call).user_ip4 = to.d;
        }
    }
    PROCEED
}

#[cgroup_sock_addr(connect6)]
pub(crate) fn tag_connect6(context: SockAddrContext) -> i32 {
    let call = context.sock_addr;
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let last_word = unsafe { read_volatile(&raw const (*call).user_ip6[3]) };
    let Some(identity) = remember_identity(call, last_word) else {
        return PROCEED;
    };

    // SAFETY: the kernel gives the context, and allows these fields to be read and written; each
    // word by itself.
    unsafe {
        let address = SourceAddress::from_ipv6([
            read_volatile(&raw const (*call).user_ip6[0]),
            read_volatile(&raw const (*call).user_ip6[1]),
            read_volatile(&raw const (*call).user_ip6[2]),
            read_volatile(&raw const (*call).user_ip6[3]),
        ]);
        if let Some(to) = redirect(call, address, identity) {
            write_volatile(&raw mut (*call).user_ip6[0], to.a);
            write_volatile(&raw mut (*call).user_ip6[1], to.b);
            write_volatile(&raw mut (*call).user_ip6[2], to.c);
            write_volatile(&raw mut (*call).user_ip6[3], to.d);
        }
    }
    PROCEED
}

/// Returns the identity of the process, or `None` if it does not open a TCP connection.
///
/// `destination` is the last word of the address that the process has named. A network plugin such
/// as Cilium replaces that of a Service in a later program of this hook.
#[inline(always)]
fn remember_identity(call: *mut bpf_sock_addr, destination: u32) -> Option<Identity> {
    // SAFETY: the kernel gives the context, and allows these fields to be read.
    let (kind, protocol, socket) =
        unsafe { ((*call).type_, (*call).protocol, (*call).__bindgen_anon_1.sk) };
    if kind != SOCK_STREAM || protocol != IPPROTO_TCP || socket.is_null() {
        return None;
    }

    let process = cgroup::identity_of_current_process();
    // SAFETY: the socket is not null, and the kernel allows this field to be read.
    let is_anonymous = unsafe { (*socket).priority } == ANONYMOUS_PRIORITY;
    let identity = if is_anonymous {
        Identity::NONE
    } else {
        tag::on_wire(process, destination)
    };

    // Unidentified processes need no storage, unless they use a socket with an identity.
    if identity != Identity::NONE || maps::socket_tag(socket).is_some() {
        maps::keep_socket_tag(socket, SocketTag::of_process(identity));
    }
    Some(process)
}

/// If the connection is redirected, replaces its port and returns its new address, which has the
/// same family.
#[inline(always)]
fn redirect(
    call: *mut bpf_sock_addr,
    address: SourceAddress,
    caller: Identity,
) -> Option<&'static SourceAddress> {
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let port_field = unsafe { read_volatile(&raw const (*call).user_port) };
    // The 32-bit field holds a 16-bit port in network byte order.
    let port = u16::from_be(port_field as u16).into();
    // SAFETY: the agent replaces the whole element.
    let rule = unsafe { maps::REDIRECTS.get(&Destination { address, port }) }?;

    let now = maps::now();
    let caller_entry = maps::known(TagCheck::Valid(caller));
    if !policy::is_redirected(rule, now, caller, caller_entry) {
        return None;
    }

    // The array's only element counts the redirected connections.
    if let Some(count) = maps::REDIRECTED.get_ptr_mut(0) {
        // SAFETY: the value belongs to this CPU.
        unsafe { *count += 1 };
    }

    // SAFETY: the agent replaces the whole element.
    let group = unsafe { maps::MEMBERS.get(&caller) };
    let to = policy::redirect_target(rule, group);

    let new_port = (to.port as u16).to_be();
    // SAFETY: the kernel allows this field to be written.
    unsafe { write_volatile(&raw mut (*call).user_port, new_port.into()) };
    Some(&to.address)
}
