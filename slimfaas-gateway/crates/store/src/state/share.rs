//! Applies [`fair_share`] to the number and the size of stored items, for the queue and the jobs.

use std::ops::{Add, Sub};

use slimfaas_model::codec::record;
use slimfaas_model::net::client::fair_share;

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

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            count: self.count.saturating_add(other.count),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

/// Saturates at zero, since more may be stored than a limit allows now.
impl Sub for Amount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            count: self.count.saturating_sub(other.count),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// Returns whether a holder of `held` items may add one where `free` more would fit.
pub(super) fn admits_another(held: u64, free: u64) -> bool {
    held < fair_share(free)
}

/// Returns whether a client that holds `held` may add an item of `bytes` where `free` is left.
pub(super) fn admits(held: Amount, free: Amount, bytes: u64) -> bool {
    let held_bytes_after = held.bytes.saturating_add(bytes);
    let free_bytes_after = free.bytes.saturating_sub(bytes);

    admits_another(held.count, free.count) && held_bytes_after <= fair_share(free_bytes_after)
}
