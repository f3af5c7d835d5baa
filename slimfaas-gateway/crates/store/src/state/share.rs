//! The two units in which the queue and the jobs have limits and shares.

use std::ops::{Add, Sub};

use slimfaas_model::codec::record;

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
    /// Describes one item of this size.
    pub(super) fn item(bytes: u64) -> Self {
        Self { count: 1, bytes }
    }

    /// Describes data whose number has no limit.
    pub(super) fn bytes(bytes: u64) -> Self {
        Self { count: 0, bytes }
    }

    #[cfg(test)]
    pub(super) fn add_item(&mut self, bytes: u64) {
        self.count += 1;
        self.bytes += bytes;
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

/// One of the two measures of an [`Amount`]. Each has shares of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AmountUnit {
    Count,
    Bytes,
}

impl AmountUnit {
    pub(super) const ALL: [Self; 2] = [Self::Count, Self::Bytes];

    pub(super) fn of(self, amount: Amount) -> u64 {
        match self {
            Self::Count => amount.count,
            Self::Bytes => amount.bytes,
        }
    }
}
