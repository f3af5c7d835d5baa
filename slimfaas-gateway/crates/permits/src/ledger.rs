//! The record of permits that were transferred to and from peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_model::codec::record;
use slimfaas_platform::clock::Instant;

/// The record of one function's permit transfers.
#[derive(Debug, Default)]
pub(crate) struct PermitLedger {
    pub(crate) transfer_count: u64,
    pub(crate) reservation_count: u64,
    pub(crate) received_at: Option<Instant>,
    pub(crate) borrowers: BTreeSet<Arc<str>>,
    pub(crate) borrowed: Vec<Borrowed>,
    /// Borrowed permits that return to their owner once no request needs them.
    pub(crate) revoked: Vec<Borrowed>,
    /// Owned permits that go to a peer once no request needs them.
    pub(crate) reserved: BTreeMap<ReservationId, PermitScope>,
}

/// Identifies a permit that is reserved for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReservationId(pub(crate) u64);

record! {
    /// A number of permits under one limit, which a borrower has not returned.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct UnreturnedPermits {
        /// The CRC-32 of the pod's name, or `None` for the per-function limit. A collision only
        /// delays a reclaim.
        pub pod: Option<u32>,
        /// Number of permits.
        pub count: u32,
    }
}

#[derive(Debug)]
pub(crate) struct Borrowed {
    pub(crate) from: Arc<str>,
    pub(crate) scope: PermitScope,
}

/// The limit that a permit counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermitScope {
    /// The per-function limit.
    Function,
    /// The per-pod limit of the endpoint with this id.
    Endpoint(u64),
}

impl PermitScope {
    /// Counts the permits that fall under this limit.
    pub(crate) fn count(self, permits: impl Iterator<Item = Self>) -> u32 {
        let count = permits.filter(|scope| *scope == self).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

impl PermitLedger {
    pub(crate) fn borrowed_under(&self, limit: PermitScope) -> u32 {
        limit.count(self.borrowed.iter().map(|permit| permit.scope))
    }

    pub(crate) fn reserved_under(&self, limit: PermitScope) -> u32 {
        limit.count(self.reserved.values().copied())
    }

    /// Counts the permits that cover requests in flight, but admit no new ones.
    pub(crate) fn draining_under(&self, limit: PermitScope) -> u32 {
        self.reserved_under(limit) + limit.count(self.revoked.iter().map(|permit| permit.scope))
    }
}
