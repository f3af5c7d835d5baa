//! Configures glibc's allocator for small memory limits, and reports memory pressure.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::{self, Instant};

/// Time for which a thread reuses a measurement of the heap, which locks all arenas.
const MEASUREMENT_TTL: Duration = Duration::from_millis(10);

/// Size of the heap in bytes from which memory is under pressure; the initial value applies without
/// a memory limit.
static PRESSURE_BYTES: AtomicU64 = AtomicU64::new(2 << 30);

/// Memory limit in bytes up to which freed memory matters more than the speed of allocations.
const SMALL_MEMORY_BYTES: u64 = 256 << 20;

/// Makes the allocator retain less freed memory, if the limit of `memory` bytes is small, and sets
/// the threshold of [`is_under_memory_pressure`].
pub fn fit_allocator(memory: Option<u64>) {
    let Some(memory) = memory else { return };
    PRESSURE_BYTES.store(memory / 2, Ordering::Relaxed);
    if memory <= SMALL_MEMORY_BYTES {
        retain_less();
    }
}

/// Returns whether live allocations exceed half of the memory limit. Always false without glibc.
pub fn is_under_memory_pressure() -> bool {
    cached_heap_bytes() > PRESSURE_BYTES.load(Ordering::Relaxed)
}

fn cached_heap_bytes() -> u64 {
    thread_local!(static LAST: Cell<Option<(Instant, u64)>> = const { Cell::new(None) });

    if let Some((measured_at, bytes)) = LAST.get()
        && clock::now() < measured_at + MEASUREMENT_TTL
    {
        return bytes;
    }

    let bytes = heap_bytes();
    LAST.set(Some((clock::now(), bytes)));
    bytes
}

/// Unlike the resident size, this falls as soon as memory is freed.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "mallinfo2 has no safe wrapper")]
fn heap_bytes() -> u64 {
    // SAFETY: the call takes no arguments and returns plain numbers.
    let heap = unsafe { libc::mallinfo2() };
    (heap.uordblks + heap.hblkhd) as u64
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn heap_bytes() -> u64 {
    0
}

/// By default, each thread gets an arena whose free memory other threads cannot use, and the size
/// from which blocks are returned to the kernel rises to that of the largest freed one
/// (`mallopt(3)`).
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "mallopt has no safe wrapper")]
fn retain_less() {
    for (parameter, value) in [(libc::M_ARENA_MAX, 2), (libc::M_MMAP_THRESHOLD, 128 << 10)] {
        // SAFETY: the call takes no pointers, and both parameters affect only later allocations.
        unsafe { libc::mallopt(parameter, value) };
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn retain_less() {}
