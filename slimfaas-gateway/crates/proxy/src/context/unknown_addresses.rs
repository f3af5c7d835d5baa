//! Limits the wait for a new pod to the first seconds of its address.
//!
//! A process of a node looks like a new pod, but never becomes one. If each of its calls waited, a
//! tenant could delay them all with one pod that never gets an address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use slimfaas_platform::clock::Instant;

/// Maximum number of addresses: several for each node of a very large cluster.
const ADDRESSES_MAX: usize = 16_384;

/// The addresses without a pod that have called from inside the cluster, each with the end of its wait.
#[derive(Default)]
pub struct UnknownAddresses(Mutex<BTreeMap<IpAddr, Instant>>);

impl UnknownAddresses {
    /// Returns the end of the wait for `address`, which is `if_new` at its first call.
    pub(crate) fn deadline(&self, address: IpAddr, if_new: Instant) -> Instant {
        let mut deadlines = self.0.lock();
        if deadlines.len() >= ADDRESSES_MAX && !deadlines.contains_key(&address) {
            deadlines.clear();
        }
        *deadlines.entry(address).or_insert(if_new)
    }

    /// Forgets an address that belongs to a pod, so that the next pod with it is awaited too.
    pub(crate) fn forget(&self, address: IpAddr) {
        self.0.lock().remove(&address);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use slimfaas_platform::clock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keeps_the_first_deadline_of_a_limited_number_of_addresses() {
        let addresses = UnknownAddresses::default();
        let address = |number: usize| IpAddr::V4(Ipv4Addr::from_bits(number as u32));
        let first = clock::now();
        let later = first + Duration::from_secs(60);

        for number in 0..ADDRESSES_MAX {
            addresses.deadline(address(number), first);
        }
        assert_eq!(addresses.deadline(address(0), later), first);

        addresses.forget(address(0));
        assert_eq!(addresses.deadline(address(0), later), later);

        addresses.deadline(address(ADDRESSES_MAX), later);
        assert_eq!(addresses.0.lock().len(), 1);
    }
}
