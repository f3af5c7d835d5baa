//! The rule of fair shares for what cannot be evicted, which the queue and the jobs have in common:
//! a holder may have at most [`HELD_PER_FREE`] times what it leaves free.

use slimfaas_model::codec::record;

/// Ratio of what a client may hold to what it must leave free.
pub const HELD_PER_FREE: u64 = 8;

record! {
    /// A number of stored items, and their size.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Amount {
        /// Number of items.
        pub count: u64,
        /// Their size in bytes.
        pub bytes: u64,
    }
}

impl Amount {
    pub(super) fn add_item(&mut self, bytes: u64) {
        self.count += 1;
        self.bytes += bytes;
    }

    pub(super) fn remove_item(&mut self, bytes: u64) {
        self.count -= 1;
        self.bytes -= bytes;
    }
}

/// Returns whether a client that holds `held` may add an item of `bytes` where `free` is left.
pub(super) fn admits(held: Amount, free: Amount, bytes: u64) -> bool {
    let held_bytes_after = held.bytes.saturating_add(bytes);
    let free_bytes_after = free.bytes.saturating_sub(bytes);

    held.count < free.count.saturating_mul(HELD_PER_FREE)
        && held_bytes_after <= free_bytes_after.saturating_mul(HELD_PER_FREE)
}
