//! Remembers since when each address without a pod has been calling.
//!
//! A process of a node looks like a new pod, but never becomes one. If each of its calls waited for
//! that pod, a tenant could delay them all with one pod that never gets an address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use slimfaas_platform::clock::Instant;

/// Maximum number of addresses: several for each node of a very large cluster.
const ADDRESSES_MAX: usize = 16_384;

/// The addresses that have called without a known pod, each with the time of its first call.
#[derive(Default)]
pub(crate) struct UnknownAddresses(Mutex<BTreeMap<IpAddr, Instant>>);

impl UnknownAddresses {
    /// Records a call from `address`, and returns the time of its first one.
    pub(crate) fn record_call(&self, address: IpAddr, now: Instant) -> Instant {
        let mut first_calls = self.0.lock();
        // A node may then wait once more, which is safer than no longer waiting for new pods.
        if first_calls.len() >= ADDRESSES_MAX && !first_calls.contains_key(&address) {
            first_calls.clear();
        }
        *first_calls.entry(address).or_insert(now)
    }

    /// Forgets an address, so that the next pod that gets it counts as new.
    pub(super) fn forget(&self, address: IpAddr) {
        self.0.lock().remove(&address);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use slimfaas_platform::clock;

    use super::*;

    #[test]
    fn keeps_the_first_call_of_a_limited_number_of_addresses() {
        let addresses = UnknownAddresses::default();
        let address = |number: usize| IpAddr::V4(Ipv4Addr::from_bits(number as u32));
        let first = clock::now();
        let later = first + Duration::from_secs(60);

        for number in 0..ADDRESSES_MAX {
            addresses.record_call(address(number), first);
        }
        assert_eq!(addresses.record_call(address(0), later), first);

        addresses.record_call(address(ADDRESSES_MAX), later);
        assert_eq!(addresses.0.lock().len(), 1);
    }
}
