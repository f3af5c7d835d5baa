//! Configures glibc's allocator for small memory limits.

/// Memory limit in bytes up to which freed memory matters more than the speed of allocations.
const SMALL_MEMORY_BYTES: u64 = 256 << 20;

/// Makes the allocator retain less freed memory, if the limit of `memory` bytes is small.
pub fn fit_allocator(memory: Option<u64>) {
    if memory.is_some_and(|memory| memory <= SMALL_MEMORY_BYTES) {
        retain_less();
    }
}

/// By default, each thread gets an arena whose free memory other threads cannot use, and the size from which blocks are
/// returned to the kernel rises to that of the largest freed one (`mallopt(3)`).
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
