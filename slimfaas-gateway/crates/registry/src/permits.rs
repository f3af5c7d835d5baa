//! Permit accounting for concurrency limits that hold across all gateways.
//!
//! A permit allows one request in flight. Each permit is owned by one gateway, which uses it
//! without coordination. The gateway's `concurrency_limit` module transfers permits between
//! gateways; this module only counts them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use slimfaas_platform::clock::Instant;

/// The gateways that share every limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateways {
    /// Sorted gateway names, always including this gateway's.
    names: Arc<[Arc<str>]>,
    own: usize,
}

impl Gateways {
    /// Creates the set from the names of this gateway and its peers.
    pub fn new(own: &Arc<str>, others: impl IntoIterator<Item = Arc<str>>) -> Self {
        let names: BTreeSet<Arc<str>> = others.into_iter().chain([Arc::clone(own)]).collect();
        let at = names
            .iter()
            .position(|name| name == own)
            .expect("it was inserted");
        Self {
            names: names.into_iter().collect(),
            own: at,
        }
    }

    /// Returns all names, sorted.
    pub fn names(&self) -> &[Arc<str>] {
        &self.names
    }

    /// Returns the names of the peers.
    pub fn others(&self) -> impl Iterator<Item = &Arc<str>> {
        self.names
            .iter()
            .enumerate()
            .filter(|(at, _)| *at != self.own)
            .map(|(_, name)| name)
    }

    /// Returns this gateway's share of `limit`; all shares add up to it. The hash of `key` assigns
    /// the remainder, so that the same gateway does not get it for every function.
    pub(crate) fn share(&self, limit: u32, key: &str) -> u32 {
        let count = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
        let at = u32::try_from(self.own).unwrap_or(0);
        let rank = (crc32fast::hash(key.as_bytes()) % count + at) % count;
        limit / count + u32::from(rank < limit % count)
    }
}

/// This gateway's permits under one limit. Their number changes only while the function's
/// [`PermitLedger`] is locked.
#[derive(Debug, Default)]
pub struct Permits {
    /// Number of requests that may be in flight.
    usable: AtomicU32,
    /// Number of permits that this gateway owns, including those transferred to peers.
    own: AtomicU32,
    /// Number of requests in flight that count against the limit; only the proxy changes it.
    pub used: AtomicU32,
}

impl Permits {
    /// Returns how many requests this gateway may have in flight.
    pub fn usable(&self) -> u32 {
        self.usable.load(Ordering::SeqCst)
    }

    /// Returns how many requests in flight count against the limit.
    pub fn used(&self) -> u32 {
        self.used.load(Ordering::SeqCst)
    }

    /// Returns whether no permit is free.
    pub fn is_exhausted(&self) -> bool {
        self.used() >= self.usable()
    }

    pub(crate) fn own(&self) -> u32 {
        self.own.load(Ordering::SeqCst)
    }

    pub(crate) fn replace_own(&self, own: u32) -> u32 {
        self.own.swap(own, Ordering::SeqCst)
    }

    pub(crate) fn set_usable(&self, usable: u32) {
        self.usable.store(usable, Ordering::SeqCst);
    }
}

/// The record of one function's permit transfers.
#[derive(Debug, Default)]
pub struct PermitLedger {
    /// Number of transfers to peers so far.
    pub transferred: u64,
    /// Number of reclaims so far. A reclaim cancels the transfers of permits that were reserved
    /// before it.
    pub reclaimed: u64,
    /// Time at which this gateway last received or reclaimed permits.
    pub received: Option<Instant>,
    /// Peers that may be using permits of this gateway.
    pub borrowers: BTreeSet<Arc<str>>,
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

/// The exhausted limits that block a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage<'a> {
    /// No permit is free under the per-function limit.
    pub per_function: bool,
    /// No eligible pod has a free permit under the per-pod limit.
    pub per_pod: bool,
    /// Pod that the request must go to; `None` allows any.
    pub pod: Option<&'a str>,
}

impl PermitLedger {
    /// Counts the borrowed permits under an endpoint's limit, or under the function's if `endpoint`
    /// is `None`.
    pub(crate) fn borrowed_at(&self, endpoint: Option<u64>) -> u32 {
        let counts = |borrowed: &&Borrowed| match endpoint {
            Some(_) => borrowed.scope.endpoint == endpoint,
            None => borrowed.scope.per_function,
        };
        u32::try_from(self.borrowed.iter().filter(counts).count()).unwrap_or(u32::MAX)
    }

    /// Returns whether permits are borrowed from the peer `from`, or from any peer if it is `None`.
    pub fn has_borrowed(&self, from: Option<&str>) -> bool {
        self.borrowed
            .iter()
            .any(|borrowed| from.is_none_or(|from| *borrowed.from == *from))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shares_add_up_to_the_limit(count in 1..8_usize, limit in 0..1000_u32, key in "[a-z]{1,8}") {
            let names: Vec<Arc<str>> = (0..count).map(|number| format!("slimfaas-{number}").into()).collect();
            let shares = names.iter().map(|own| Gateways::new(own, names.clone()).share(limit, &key));
            let shares: Vec<u32> = shares.collect();
            prop_assert_eq!(shares.iter().sum::<u32>(), limit);
            prop_assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
        }
    }
}
