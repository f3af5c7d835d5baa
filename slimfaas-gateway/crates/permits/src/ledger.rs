//! The record of permits that were transferred to and from peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use slimfaas_platform::clock::Instant;

/// The record of one function's permit transfers.
#[derive(Debug, Default)]
pub(crate) struct PermitLedger {
    pub(crate) transfer_count: u64,
    pub(crate) reclaim_count: u64,
    pub(crate) received_at: Option<Instant>,
    pub(crate) borrowers: BTreeSet<Arc<str>>,
    pub(crate) borrowed: Vec<Borrowed>,
}

#[derive(Debug)]
pub(crate) struct Borrowed {
    pub(crate) from: Arc<str>,
    pub(crate) scope: PermitScope,
}

/// The limits that a permit counts against: the function's, an endpoint's, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PermitScope {
    /// The permit counts against the per-function limit.
    pub per_function: bool,
    /// Id of the endpoint whose per-pod limit the permit counts against.
    pub endpoint: Option<u64>,
}

/// One of a function's limits.
#[derive(Clone, Copy)]
pub(crate) enum LimitId {
    Function,
    Endpoint(u64),
}

impl PermitScope {
    fn includes(self, limit: LimitId) -> bool {
        match limit {
            LimitId::Function => self.per_function,
            LimitId::Endpoint(id) => self.endpoint == Some(id),
        }
    }
}

impl PermitLedger {
    /// Counts the borrowed permits under one limit.
    pub(crate) fn borrowed_under(&self, limit: LimitId) -> u32 {
        let count = self
            .borrowed
            .iter()
            .filter(|borrowed| borrowed.scope.includes(limit))
            .count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}
