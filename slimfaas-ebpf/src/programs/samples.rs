//! Passes the start of requests to the agent, which recognizes monitors and reports paths.
//!
//! A request without a sample counts as use. So a caller needs only a few slots: one that fills
//! them between two readings of the agent is not a monitor.

use aya_ebpf::bindings::{__sk_buff, BPF_NOEXIST};
use aya_ebpf::helpers::generated::{bpf_jiffies64, bpf_skb_load_bytes};
use slimfaas_ebpf::contract::{
    CountedSocket, REQUEST_HEAD_BYTES, RequestSlot, SAMPLES_PER_CALLER, SampledRequest,
};
use slimfaas_ebpf::segment::SegmentData;

use super::{maps, skb};

/// Time for which a connection is not sampled after it found no free slot, in jiffies: 0.1 to 1 s.
/// Unlike the clock, they cost nothing to read.
const PAUSE: u64 = 100;
/// Pauses that a connection may skip, so that a stream is sampled after the files of its page.
const BURST: u64 = 64;

/// Samples the request that an incoming packet begins. Returns whether it has replaced the sample
/// of an answered request, which then has to count as use.
#[inline(always)]
pub(super) fn take(state: &mut CountedSocket, packet: *mut __sk_buff, data: SegmentData) -> bool {
    // SAFETY: the helper has no arguments.
    let jiffies = unsafe { bpf_jiffies64() };
    if jiffies < state.samples_paused_until
        || maps::SAMPLED_PODS.get_ptr(&state.origin.pod).is_none()
    {
        return false;
    }
    let Some(entry) = maps::NEXT_SAMPLE.get_ptr_mut(0) else {
        return false;
    };
    // SAFETY: the value belongs to this CPU; nothing else writes it while this runs.
    let entry = unsafe { &mut *entry };

    let len = skb::bounded_len::<REQUEST_HEAD_BYTES>(data.len);
    // SAFETY: the context pointer is valid, and the buffer has at least this length.
    unsafe { bpf_skb_load_bytes(packet.cast(), data.at, entry.head.as_mut_ptr().cast(), len) };
    let now = maps::now();
    entry.request = SampledRequest {
        source: state.source,
        began_at: now,
        ended_at: 0,
        is_counted: state.role.is_counted().into(),
        len,
    };

    for number in 0..SAMPLES_PER_CALLER {
        let key = slot(state, number);
        // A lookup takes no lock.
        let is_free = maps::SAMPLES.get_ptr(&key).is_none();
        if is_free
            && maps::SAMPLES
                .insert(&key, &*entry, BPF_NOEXIST.into())
                .is_ok()
        {
            state.slot = number;
            state.sampled_at = now;
            return false;
        }
    }

    let earliest = jiffies.saturating_sub(BURST * PAUSE);
    state.samples_paused_until = state.samples_paused_until.max(earliest) + PAUSE;
    for number in 0..SAMPLES_PER_CALLER {
        let key = slot(state, number);
        // Unidentified callers share their slots, and the use must count for the right address.
        // SAFETY: map elements stay readable while the program runs.
        if let Some(former) = unsafe { maps::SAMPLES.get(&key) }
            && former.request.ended_at != 0
            && former.request.source == state.source
        {
            state.slot = number;
            state.sampled_at = now;
            return maps::SAMPLES.insert(&key, &*entry, 0).is_ok();
        }
    }
    false
}

/// Records that the handshake of a sampled request is complete.
#[inline(always)]
pub(super) fn mark_counted(state: &CountedSocket) {
    if let Some(request) = current(state) {
        request.is_counted = 1;
    }
}

/// Records the end of a request. Returns `false` if it has no sample, or the agent has removed that.
#[inline(always)]
pub(super) fn mark_ended(state: &mut CountedSocket) -> bool {
    let request = current(state);
    state.sampled_at = 0;

    let Some(request) = request else { return false };
    request.ended_at = maps::now();
    true
}

#[inline(always)]
fn current(state: &CountedSocket) -> Option<&'static mut SampledRequest> {
    if state.sampled_at == 0 {
        return None;
    }

    let entry = maps::SAMPLES.get_ptr_mut(&slot(state, state.slot))?;
    // SAFETY: map elements stay writable while the program runs.
    let request = unsafe { &mut (*entry).request };
    (request.began_at == state.sampled_at).then_some(request)
}

#[inline(always)]
fn slot(state: &CountedSocket, number: u32) -> RequestSlot {
    RequestSlot {
        pod: state.origin.pod,
        caller: state.origin.caller,
        number,
    }
}
