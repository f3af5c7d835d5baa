//! The map of redirects. Its entries expire unless they are renewed, and an agent starts with an
//! empty one.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{MapData, PerCpuArray};
use slimfaas_ebpf::contract::{Destination, Identity, RedirectEntry, SourceAddress, map_names};

use super::KernelError;
use super::maps::{KernelMap, now, take};

/// Lifetime of an entry: longer than a restart of the agent, and short if it does not come back.
const TTL: Duration = Duration::from_secs(20);
const RENEW_AFTER: Duration = Duration::from_secs(2);

/// The gateway for a destination, and the function if the destination is one of its pods.
pub(crate) type Redirect = (SocketAddr, Identity);

pub(crate) struct Redirects {
    map: KernelMap<[u8; 20], [u8; 32]>,
    redirected: PerCpuArray<MapData, u64>,
    /// The map's entries, each with the time at which it was written.
    held: BTreeMap<SocketAddr, (Redirect, Duration)>,
}

impl Redirects {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, KernelError> {
        let redirected = PerCpuArray::try_from(take(ebpf, map_names::REDIRECTED)?)
            .map_err(|error| KernelError::map(map_names::REDIRECTED, error))?;
        Ok(Self {
            map: KernelMap::take(ebpf, map_names::REDIRECTS)?,
            redirected,
            held: BTreeMap::new(),
        })
    }

    /// Makes the map contain exactly these redirects. Call it at least every few seconds.
    pub(crate) fn set(
        &mut self,
        wanted: &BTreeMap<SocketAddr, Redirect>,
    ) -> Result<(), KernelError> {
        for (from, _) in self
            .held
            .extract_if(.., |from, _| !wanted.contains_key(from))
        {
            self.map.remove(&destination(from).to_bytes())?;
        }
        let now = now();
        for (from, redirect @ (to, function)) in wanted {
            if self
                .held
                .get(from)
                .is_none_or(|(held, at)| held != redirect || now >= *at + RENEW_AFTER)
            {
                let until = (now + TTL).as_nanos().try_into().unwrap_or(u64::MAX);
                let entry = RedirectEntry {
                    until,
                    to: destination(*to),
                    function: *function,
                };
                self.map
                    .insert(&destination(*from).to_bytes(), &entry.to_bytes())?;
                self.held.insert(*from, (*redirect, now));
            }
        }
        Ok(())
    }

    /// Returns the number of entries, and of the connections that were redirected so far.
    pub(crate) fn counts(&self) -> (usize, u64) {
        (
            self.held.len(),
            self.redirected
                .get(&0, 0)
                .map_or(0, |parts| parts.iter().sum()),
        )
    }
}

fn destination(address: SocketAddr) -> Destination {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    Destination {
        address: SourceAddress::from_bytes(&ip.octets()),
        port: address.port().into(),
    }
}
