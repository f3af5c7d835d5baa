//! `cgroup/connect4` and `connect6`: store the identity of the connecting process with its socket. These hooks run in
//! the context of the process; the SYN is sent in another one.

use aya_ebpf::macros::cgroup_sock_addr;
use aya_ebpf::programs::SockAddrContext;
use slimfaas_ebpf::contract::{ANONYMOUS_PRIORITY, Identity};
use slimfaas_ebpf::tag::TagCheck;

use super::{cgroup, maps};

const PROCEED: i32 = 1;
const SOCK_STREAM: u32 = 1;
const IPPROTO_TCP: u32 = 6;

#[cgroup_sock_addr(connect4)]
pub(crate) fn tag_connect4(context: SockAddrContext) -> i32 {
    remember_identity(&context)
}

#[cgroup_sock_addr(connect6)]
pub(crate) fn tag_connect6(context: SockAddrContext) -> i32 {
    remember_identity(&context)
}

#[inline(always)]
fn remember_identity(context: &SockAddrContext) -> i32 {
    let address = context.sock_addr;
    // SAFETY: the kernel gives the context, and allows these fields to be read.
    let (kind, protocol, socket) = unsafe { ((*address).type_, (*address).protocol, (*address).__bindgen_anon_1.sk) };
    if kind != SOCK_STREAM || protocol != IPPROTO_TCP || socket.is_null() {
        return PROCEED;
    }
    // SAFETY: the socket is not null, and the kernel allows this field to be read.
    let is_anonymous = unsafe { (*socket).priority } == ANONYMOUS_PRIORITY;
    let identity = if is_anonymous { Identity::NONE } else { cgroup::identity_of_current_process() };
    // Unidentified processes need no storage, unless they use a socket with an identity.
    if identity != Identity::NONE || maps::socket_tag(socket).is_some() {
        maps::keep_socket_tag(socket, TagCheck::Valid(identity).store());
    }
    PROCEED
}
