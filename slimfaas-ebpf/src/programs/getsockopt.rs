//! `cgroup/getsockopt`: returns to the gateway the identity of a caller. The gateway needs neither
//! privileges nor maps.

use core::ptr;

use aya_ebpf::macros::cgroup_sockopt;
use aya_ebpf::programs::SockoptContext;
use slimfaas_ebpf::contract::{CallerReply, SOCKOPT_CALLER, SOCKOPT_LEVEL, SocketTag};
use slimfaas_ebpf::policy;
use slimfaas_ebpf::tag::TagCheck;

use super::maps;

/// Return the result of the system call.
const PROCEED: i32 = 1;
const REPLY_LEN: usize = size_of::<CallerReply>();

/// Answers the gateway's `getsockopt` for the caller of an accepted connection, and leaves all
/// other options to the kernel.
#[cgroup_sockopt(getsockopt)]
pub(crate) fn answer_caller(context: SockoptContext) -> i32 {
    let option = context.sockopt;

    // SAFETY: the kernel gives the context, and allows these fields to be read and written. Written
    // one by one: merged into one store of eight bytes, the verifier would reject them.
    unsafe {
        if (*option).level != SOCKOPT_LEVEL || (*option).optname != SOCKOPT_CALLER {
            // Zero keeps the kernel's own result. Otherwise results longer than a page would fail.
            ptr::write_volatile(&raw mut (*option).optlen, 0);
            return PROCEED;
        }

        // The verifier requires this bounds check before a write to the caller's buffer.
        let socket = (*option).__bindgen_anon_1.sk;
        let start = (*option).__bindgen_anon_2.optval as usize;
        let end = (*option).__bindgen_anon_3.optval_end as usize;
        if socket.is_null() || start + REPLY_LEN > end {
            return PROCEED;
        }

        let check = maps::socket_tag(socket).map_or(TagCheck::Untagged, SocketTag::caller);
        *(start as *mut CallerReply) = policy::answer_caller(check, maps::known(check));
        // Replaces the kernel's error for the unknown option with success.
        ptr::write_volatile(&raw mut (*option).retval, 0);
        // Last, as in the other branch: the compiler merges the last two stores into one, and the
        // verifier accepts that only at a single place.
        ptr::write_volatile(&raw mut (*option).optlen, REPLY_LEN as i32);
    }
    PROCEED
}
