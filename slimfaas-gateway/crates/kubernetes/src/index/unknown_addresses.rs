//! Remembers since when each address without a pod has been calling.
//!
//! A process of a node looks like a new pod, but never becomes one. If each of its calls waited for
//! that pod, a tenant could delay them all with one pod that never gets an address.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::share::Tally;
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
        if first_calls.len() >= ADDRESSES_MAX && !first_calls.contains_key(&address) {
            evict_half(&mut first_calls);
        }
        *first_calls.entry(address).or_insert(now)
    }

    /// Forgets an address, so that the next pod that gets it counts as new.
    pub(super) fn forget(&self, address: IpAddr) {
        self.0.lock().remove(&address);
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().len()
    }
}

/// Forgets half of the addresses: first those of the clients that have the most, then the oldest.
/// A node may then wait once more, which is safer than no longer waiting for new pods.
fn evict_half(first_calls: &mut BTreeMap<IpAddr, Instant>) {
    let mut by_client: Tally<ClientId> = Tally::default();
    for &address in first_calls.keys() {
        by_client.add(ClientId::of(address), 1);
    }

    let mut entries: Vec<_> = std::mem::take(first_calls).into_iter().collect();
    entries.sort_by_cached_key(|&(address, time)| {
        (by_client.held(&ClientId::of(address)), Reverse(time))
    });
    first_calls.extend(entries.into_iter().take(ADDRESSES_MAX / 2));
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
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
        assert_eq!(addresses.count(), ADDRESSES_MAX / 2 + 1);
    }

    #[test]
    fn a_client_with_many_addresses_displaces_only_its_own() {
        let addresses = UnknownAddresses::default();
        let node = IpAddr::from([10, 0, 0, 1]);
        let first = clock::now();
        let later = first + Duration::from_secs(60);
        addresses.record_call(node, first);

        let network = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0).to_bits();
        for host in 0..2 * ADDRESSES_MAX {
            let address = Ipv6Addr::from_bits(network + host as u128);
            addresses.record_call(address.into(), later);
        }

        assert_eq!(addresses.record_call(node, later), first);
    }
}
