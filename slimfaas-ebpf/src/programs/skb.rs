//! Reads the bytes of a packet, which starts with its IP header.

use core::ptr;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use slimfaas_ebpf::contract::SourceAddress;
use slimfaas_ebpf::segment::{SegmentData, find_tcp_header, is_plain_ipv4};

#[inline(always)]
pub(super) fn load<const N: usize>(packet: *mut __sk_buff, at: u32) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    // SAFETY: the context pointer is valid, and the buffer has the given length.
    let result =
        unsafe { bpf_skb_load_bytes(packet.cast(), at, bytes.as_mut_ptr().cast(), N as u32) };
    if result == 0 { Some(bytes) } else { None }
}

#[inline(always)]
pub(super) fn source_address(packet: *mut __sk_buff) -> Option<SourceAddress> {
    let [first] = load::<1>(packet, 0)?;
    if first >> 4 == 6 {
        let word = |at| load::<4>(packet, at).map(u32::from_ne_bytes);
        Some(SourceAddress::from_ipv6([
            word(8)?,
            word(12)?,
            word(16)?,
            word(20)?,
        ]))
    } else {
        Some(SourceAddress::from_ipv4(u32::from_ne_bytes(load::<4>(
            packet, 12,
        )?)))
    }
}

#[inline(always)]
pub(super) fn read_data(packet: *mut __sk_buff) -> Option<SegmentData> {
    // SAFETY: the kernel gives the context, and allows this field to be read.
    let len = unsafe { (*packet).len };

    // One call reads both headers of most packets.
    let [ip @ .., ports, sequence, acknowledged, control] = load_words::<9>(packet, 0)?;
    if is_plain_ipv4(ip) {
        return Some(SegmentData::new(
            [ports, sequence, acknowledged, control],
            size_of_val(&ip) as u32,
            len,
        ));
    }

    let at = find_tcp_header(&|at| load::<1>(packet, at).map(|[byte]| byte))?;
    Some(SegmentData::new(load_words(packet, at)?, at, len))
}

#[inline(always)]
fn load_words<const N: usize>(packet: *mut __sk_buff, at: u32) -> Option<[u32; N]> {
    let mut words = [0; N];
    let size = size_of_val(&words) as u32;
    // SAFETY: the context pointer is valid, and the buffer has the given length.
    let result = unsafe { bpf_skb_load_bytes(packet.cast(), at, words.as_mut_ptr().cast(), size) };
    (result == 0).then_some(words)
}

/// Reads the first `N` of the last `len` bytes of a packet into an array of numbers, and pads it with
/// zeroes. `len` is not zero.
#[inline(always)]
pub(super) fn load_last<T: Default, const N: usize>(packet: *mut __sk_buff, len: u32) -> T {
    const { assert!(size_of::<T>() == N) };
    let mut buffer = T::default();
    let wanted = bounded_len::<N>(len);

    // SAFETY: the context pointer is valid, and the buffer has at least this length.
    unsafe {
        bpf_skb_load_bytes(
            packet.cast(),
            (*packet).len - len,
            (&raw mut buffer).cast(),
            wanted,
        )
    };
    buffer
}

/// Limits a length that is not zero to `MAX`, a power of two, in a form whose bounds all verifiers
/// recognize.
#[inline(always)]
pub(super) fn bounded_len<const MAX: usize>(len: u32) -> u32 {
    let last = (len as usize).min(MAX).wrapping_sub(1);
    // SAFETY: a local value. The volatile read keeps the compiler from simplifying the expression.
    let last = unsafe { ptr::read_volatile(&raw const last) };
    (last & (MAX - 1)) as u32 + 1
}
