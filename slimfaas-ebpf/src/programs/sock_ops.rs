//! `sock_ops`: writes the tag into the SYN of a connecting socket, and checks and counts accepted
//! connections. Its callbacks are enabled only for the handshake and for changes of state.

use core::ptr;

use aya_ebpf::bindings::{
    BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB, BPF_SOCK_OPS_HDR_OPT_LEN_CB,
    BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB, BPF_SOCK_OPS_STATE_CB, BPF_SOCK_OPS_STATE_CB_FLAG,
    BPF_SOCK_OPS_TCP_CONNECT_CB, BPF_SOCK_OPS_WRITE_HDR_OPT_CB, BPF_SOCK_OPS_WRITE_HDR_OPT_CB_FLAG,
    BPF_TCP_CLOSE, BPF_TCP_CLOSE_WAIT, bpf_sock, bpf_sock_ops,
};
use aya_ebpf::helpers::generated::{
    bpf_load_hdr_opt, bpf_reserve_hdr_opt, bpf_sock_ops_cb_flags_set, bpf_store_hdr_opt,
};
use aya_ebpf::macros::sock_ops;
use aya_ebpf::programs::SockOpsContext;
use slimfaas_ebpf::contract::{
    Counter, Identity, OPTION_EXID, OPTION_KIND, OPTION_LEN, SocketTag, SourceAddress,
};
use slimfaas_ebpf::policy;
use slimfaas_ebpf::tag::{self, TagCheck, TagOption};

use super::{connections, maps};

const AF_INET6: u32 = 10;
/// The kernel ignores this result for the operations used here.
const DONE: u32 = 1;
/// Search the SYN that the listening socket saved; from the kernel's `bpf.h`.
const BPF_LOAD_HDR_OPT_TCP_SYN: u64 = 1;
/// The option is longer than the buffer.
const NO_SPACE: i64 = -28;
/// Result of loading an option that has exactly the length of a tag.
const WHOLE_TAG: i64 = OPTION_LEN as i64;

#[sock_ops]
pub(crate) fn tag_sock_ops(context: SockOpsContext) -> u32 {
    let ops = context.ops;
    match context.op() {
        BPF_SOCK_OPS_TCP_CONNECT_CB => enable_header_callbacks(ops),
        BPF_SOCK_OPS_HDR_OPT_LEN_CB => reserve_tag(ops),
        BPF_SOCK_OPS_WRITE_HDR_OPT_CB => write_tag(ops),
        BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB => disable_header_callbacks(&context),
        BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB => {
            count_accepted(ops);
            check_tag(ops);
        }
        BPF_SOCK_OPS_STATE_CB if context.arg(1) == BPF_TCP_CLOSE => {
            if let Some(socket) = socket(ops) {
                // SAFETY: the kernel gives the context, and allows these fields to be read.
                let has_data = unsafe { (*ops).data_segs_in | (*ops).data_segs_out } != 0;
                connections::closed(socket, has_data);
            }
        }
        BPF_SOCK_OPS_STATE_CB if context.arg(1) == BPF_TCP_CLOSE_WAIT => {
            if let Some(socket) = socket(ops) {
                connections::closed_by_client(socket);
            }
        }
        _ => {}
    }
    DONE
}

#[inline(always)]
fn socket(ops: *mut bpf_sock_ops) -> Option<*mut bpf_sock> {
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let socket = unsafe { (*ops).__bindgen_anon_2.sk };
    if socket.is_null() { None } else { Some(socket) }
}

/// The identity of a connecting socket, as stored by the connect programs.
#[inline(always)]
fn stored_identity(ops: *mut bpf_sock_ops) -> Option<Identity> {
    maps::socket_tag(socket(ops)?)?.identity_to_sign()
}

#[inline(always)]
fn enable_callbacks(ops: *mut bpf_sock_ops, flag: u32) {
    // SAFETY: the context pointer is valid; flags of other programs on this socket stay.
    unsafe {
        let flags = (*ops).bpf_sock_ops_cb_flags | flag;
        bpf_sock_ops_cb_flags_set(ops, flags as i32);
    }
}

#[inline(always)]
fn enable_header_callbacks(ops: *mut bpf_sock_ops) {
    if stored_identity(ops).is_some() {
        enable_callbacks(ops, BPF_SOCK_OPS_WRITE_HDR_OPT_CB_FLAG);
    }
}

#[inline(always)]
fn disable_header_callbacks(context: &SockOpsContext) {
    let flags = context.cb_flags();
    if flags & BPF_SOCK_OPS_WRITE_HDR_OPT_CB_FLAG != 0 && stored_identity(context.ops).is_some() {
        let others = flags & !BPF_SOCK_OPS_WRITE_HDR_OPT_CB_FLAG;
        // SAFETY: the context pointer is valid.
        unsafe { bpf_sock_ops_cb_flags_set(context.ops, others as i32) };
    }
}

/// Whether the current packet opens a connection.
#[inline(always)]
fn is_syn(ops: *mut bpf_sock_ops) -> bool {
    // SAFETY: the kernel gives the context, and allows this field to be read.
    policy::opens_connection(unsafe { (*ops).skb_tcp_flags } as u8)
}

#[inline(always)]
fn reserve_tag(ops: *mut bpf_sock_ops) {
    if is_syn(ops) && stored_identity(ops).is_some() {
        // SAFETY: the context pointer is valid.
        if unsafe { bpf_reserve_hdr_opt(ops, OPTION_LEN as u32, 0) } != 0 {
            maps::count(Counter::TagRefused);
        }
    }
}

/// Adds the TCP option with the sender's identity to an outgoing SYN. Without an identity or keys,
/// the SYN leaves untagged.
#[inline(always)]
fn write_tag(ops: *mut bpf_sock_ops) {
    if !is_syn(ops) {
        return;
    }
    let (Some(identity), Some(keys)) = (stored_identity(ops), maps::keys()) else {
        return;
    };

    // The initial sequence number, also for a retransmitted SYN.
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let isn = unsafe { (*ops).snd_una };
    let Some(option) = tag::option_for(identity, isn, keys) else {
        return;
    };

    // The helper's flags must be 0. It fails if the header has no room, or has the option already.
    // SAFETY: the context pointer is valid, and the buffer has the given length.
    let status = unsafe { bpf_store_hdr_opt(ops, option.as_ptr().cast(), OPTION_LEN as u32, 0) };
    let counter = if status == 0 {
        Counter::TagWritten
    } else {
        Counter::TagRefused
    };
    maps::count(counter);
}

/// Counts an accepted connection if its pod is counted, and asks for its changes of state.
#[inline(always)]
fn count_accepted(ops: *mut bpf_sock_ops) {
    let Some(socket) = socket(ops) else { return };

    // SAFETY: the kernel gives the context, and allows this field to be read.
    let remote_port = u32::from_be(unsafe { (*ops).remote_port });
    // SAFETY: as above. This field is in host byte order.
    let local_port = unsafe { (*ops).local_port };
    let source = remote_address(ops);
    let ports = ((remote_port << 16) | local_port).to_be();

    if connections::opened(socket, source, local_address(ops), ports.into()) {
        enable_callbacks(ops, BPF_SOCK_OPS_STATE_CB_FLAG);
    }
}

/// Finds a tag only on listening sockets that save the SYN (`TCP_SAVE_SYN`), like the gateway's.
#[inline(always)]
fn check_tag(ops: *mut bpf_sock_ops) {
    let found = load_option(ops);
    if found == TagOption::Nothing {
        return;
    }
    let (Some(socket), Some(keys)) = (socket(ops), maps::keys()) else {
        return;
    };

    // SAFETY: the kernel gives the context, and allows this field to be read.
    let isn = unsafe { (*ops).rcv_nxt }.wrapping_sub(1);
    let checked = tag::verify(found, isn, keys);
    if let TagCheck::Forged(_) = checked {
        maps::count(Counter::TagForged);
        maps::count_forger(remote_address(ops));
    } else {
        maps::count(Counter::TagVerified);
    }

    let stored = checked.store();
    let identity = tag::from_wire(stored.identity);
    maps::keep_socket_tag(socket, SocketTag { identity, ..stored });
}

#[inline(always)]
fn load_option(ops: *mut bpf_sock_ops) -> TagOption {
    let [high, low] = OPTION_EXID.to_be_bytes();
    // The search pattern: kind, length of the pattern, and the experiment's identifier.
    let mut option = [0_u8; OPTION_LEN];
    [option[0], option[1], option[2], option[3]] = [OPTION_KIND, 4, high, low];

    // SAFETY: the context pointer is valid, and the buffer has the given length.
    let len = unsafe {
        bpf_load_hdr_opt(
            ops,
            option.as_mut_ptr().cast(),
            OPTION_LEN as u32,
            BPF_LOAD_HDR_OPT_TCP_SYN,
        )
    };
    match len {
        WHOLE_TAG => TagOption::Option(option),
        NO_SPACE => TagOption::Malformed,
        // No such option, or no saved SYN: a SYN cookie, or a listener that does not save SYNs.
        ..0 => TagOption::Nothing,
        _ => TagOption::Malformed,
    }
}

#[inline(always)]
fn local_address(ops: *mut bpf_sock_ops) -> SourceAddress {
    // SAFETY: the kernel gives the context, and allows these fields to be read.
    unsafe {
        read_address(
            (*ops).family,
            &raw const (*ops).local_ip4,
            &raw const (*ops).local_ip6,
        )
    }
}

#[inline(always)]
fn remote_address(ops: *mut bpf_sock_ops) -> SourceAddress {
    // SAFETY: the kernel gives the context, and allows these fields to be read.
    unsafe {
        read_address(
            (*ops).family,
            &raw const (*ops).remote_ip4,
            &raw const (*ops).remote_ip6,
        )
    }
}

/// Reads the address of a socket's `family`. Each word of both is read by itself, since the verifier
/// rejects wider reads and computed offsets.
///
/// # Safety
/// Both pointers must be to readable fields of a context or a socket.
#[inline(always)]
pub(super) unsafe fn read_address(
    family: u32,
    ipv4: *const u32,
    ipv6: *const [u32; 4],
) -> SourceAddress {
    // SAFETY: the caller guarantees the pointers.
    let word = |at: *const u32| unsafe { ptr::read_volatile(at) };
    let ipv4 = word(ipv4);
    let ipv6 = [0, 1, 2, 3].map(|index| word(ipv6.cast::<u32>().wrapping_add(index)));

    if family == AF_INET6 {
        SourceAddress::from_ipv6(ipv6)
    } else {
        SourceAddress::from_ipv4(ipv4)
    }
}
