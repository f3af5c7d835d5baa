//! Divides each concurrency limit among the gateways.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::counter::Permits;
use crate::limits::{FunctionLimits, LimitedPod};

/// The gateways that share every limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateways {
    /// Sorted gateway names, always including this gateway's.
    names: Arc<[Arc<str>]>,
    local_index: usize,
}

impl Gateways {
    /// Creates the set from the names of this gateway and its peers.
    pub fn new(local: &Arc<str>, peers: impl IntoIterator<Item = Arc<str>>) -> Self {
        let mut names = BTreeSet::from_iter(peers);
        names.insert(Arc::clone(local));

        let local_index = names
            .iter()
            .position(|name| name == local)
            .expect("the local name was inserted");
        Self {
            names: names.into_iter().collect(),
            local_index,
        }
    }

    /// Returns all names, sorted.
    pub fn names(&self) -> &[Arc<str>] {
        &self.names
    }

    /// Returns the names of the peers.
    pub fn others(&self) -> impl Iterator<Item = &Arc<str>> {
        let local = &self.names[self.local_index];
        self.names.iter().filter(move |name| *name != local)
    }

    /// Returns this gateway's share of `limit`; all shares add up to it. The hash of `key` assigns
    /// the remainder, so that the same gateway does not get it for every function.
    fn share(&self, limit: u32, key: &str) -> u32 {
        let count = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
        let index = u32::try_from(self.local_index).unwrap_or(0);
        let rank = (crc32fast::hash(key.as_bytes()) % count + index) % count;
        limit / count + u32::from(rank < limit % count)
    }
}

/// The allocation of concurrency limits to gateways.
#[derive(Debug)]
pub struct Allocation {
    gateways: Gateways,
    /// All peers agree on the set of gateways, so no peer uses this gateway's permits for a new
    /// function or pod.
    is_agreed: bool,
}

impl Default for Allocation {
    /// Allocates all permits to this gateway.
    fn default() -> Self {
        Self {
            gateways: Gateways::new(&"".into(), []),
            is_agreed: true,
        }
    }
}

impl Allocation {
    /// Creates an allocation that the peers have not confirmed yet.
    pub fn proposed(gateways: Gateways) -> Self {
        Self {
            gateways,
            is_agreed: false,
        }
    }

    /// Returns the gateways that share the limits.
    pub fn gateways(&self) -> &Gateways {
        &self.gateways
    }

    /// Records that all of `gateways` agree on the set that shares limits.
    pub fn agree(&mut self, gateways: &Gateways) {
        self.is_agreed = self.gateways == *gateways;
    }

    /// Divides the limits of a function that appeared or changed, or after a change of the
    /// gateways.
    pub fn apply(&self, name: &str, limits: &FunctionLimits<'_, impl LimitedPod>) {
        let concurrency = limits.concurrency;
        let mut ledger = limits.lock();
        if !concurrency.is_set() {
            ledger.clear();
        } else if !self.is_agreed {
            ledger.restart_with(self.gateways.others().cloned().collect());
        }

        self.resize(
            &limits.function.per_function,
            concurrency.per_function,
            name,
        );
        for pod in limits.pods {
            self.resize(pod.permits(), concurrency.per_pod, pod.name());
        }
    }

    fn resize(&self, permits: &Permits, limit: Option<u32>, key: &str) {
        let owned = limit.map_or(0, |limit| self.gateways.share(limit, key));
        let owned_before = permits.replace_owned(owned);

        let usable = if self.is_agreed {
            (permits.usable() + owned).saturating_sub(owned_before)
        } else {
            // Peers may still use the additional permits, so the share can only shrink.
            permits.usable().min(owned)
        };
        permits.set_usable(usable);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shares_add_up_to_the_limit(
            count in 1..8_usize,
            limit in 0..1000_u32,
            key in "[a-z]{1,8}",
        ) {
            let names: Vec<Arc<str>> = (0..count)
                .map(|number| format!("slimfaas-{number}").into())
                .collect();

            let shares: Vec<u32> = names
                .iter()
                .map(|local| Gateways::new(local, names.clone()).share(limit, &key))
                .collect();

            prop_assert_eq!(shares.iter().sum::<u32>(), limit);
            prop_assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
        }
    }

    #[test]
    fn resizing_a_limit_preserves_transfers() {
        let permits = Permits::default();
        let mut allocation = Allocation::default();
        allocation.resize(&permits, Some(4), "");
        permits.set_usable(3);

        allocation.resize(&permits, Some(6), "");
        assert_eq!(permits.owned(), 6);
        assert_eq!(permits.usable(), 5);

        allocation.resize(&permits, Some(2), "");
        assert_eq!(permits.owned(), 2);
        assert_eq!(permits.usable(), 1);

        allocation.is_agreed = false;
        allocation.resize(&permits, Some(5), "");
        assert_eq!(permits.owned(), 5);
        assert_eq!(permits.usable(), 1, "peers may use the additional ones");
    }
}
