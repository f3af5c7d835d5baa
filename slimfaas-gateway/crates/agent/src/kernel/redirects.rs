//! The map of redirects. Its entries expire unless they are renewed, and an agent starts with an
//! empty one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{MapData, PerCpuArray};
use slimfaas_ebpf::contract::{Destination, Identity, NameDigest, RedirectEntry, map_names};
use slimfaas_ebpf::identity::group_digest;
use slimfaas_model::scaling::group::GroupId;

use super::error::KernelError;
use super::maps::{KernelMap, now, source_address, take};

/// Lifetime of an entry: longer than a restart of the agent, and short if it does not come back.
const TTL: Duration = Duration::from_secs(20);
const RENEW_AFTER: Duration = Duration::from_secs(2);

/// The target of the connections to one destination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KernelRedirect {
    pub(crate) to: SocketAddr,
    /// The function if the destination is one of its pods, and `NONE` for a Service.
    pub(crate) function: Identity,
    pub(crate) handover: Option<Handover>,
}

/// The target of a group's members, which bypass the gateway.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handover {
    group: NameDigest,
    to: SocketAddr,
}

impl Handover {
    /// `to` must have the address family of the redirected destination, and may be equal to it.
    pub(crate) fn new(group: &GroupId, to: SocketAddr) -> Self {
        Self {
            group: group_digest(&group.namespace, &group.name),
            to,
        }
    }
}

pub(crate) struct Redirects {
    map: KernelMap<[u8; size_of::<Destination>()], [u8; size_of::<RedirectEntry>()]>,
    redirected: PerCpuArray<MapData, u64>,
    /// The map's entries, each with the time at which it was written.
    written: BTreeMap<SocketAddr, (KernelRedirect, Duration)>,
}

impl Redirects {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, KernelError> {
        Ok(Self {
            redirected: take(ebpf, map_names::REDIRECTED)?,
            map: KernelMap::take(ebpf, map_names::REDIRECTS)?,
            written: BTreeMap::new(),
        })
    }

    /// Makes the map contain exactly these redirects. Call it at least every few seconds.
    pub(crate) fn set(
        &mut self,
        desired: &BTreeMap<SocketAddr, KernelRedirect>,
    ) -> Result<(), KernelError> {
        let obsolete = self
            .written
            .extract_if(.., |from, _| !desired.contains_key(from));
        for (from, _) in obsolete {
            self.map.remove(&destination(from).to_bytes())?;
        }

        let now = now();
        for (&from, &redirect) in desired {
            if !self.is_fresh(from, redirect, now) {
                self.write(from, redirect, now)?;
            }
        }
        Ok(())
    }

    fn is_fresh(&self, from: SocketAddr, redirect: KernelRedirect, now: Duration) -> bool {
        self.written
            .get(&from)
            .is_some_and(|&(written, at)| written == redirect && now < at + RENEW_AFTER)
    }

    fn write(
        &mut self,
        from: SocketAddr,
        redirect: KernelRedirect,
        now: Duration,
    ) -> Result<(), KernelError> {
        let mut entry = RedirectEntry {
            until: (now + TTL).as_nanos().try_into().unwrap_or(u64::MAX),
            to: destination(redirect.to),
            function: redirect.function,
            ..RedirectEntry::default()
        };
        if let Some(handover) = redirect.handover {
            entry.group = handover.group;
            entry.members_to = destination(handover.to);
        }

        self.map
            .insert(&destination(from).to_bytes(), &entry.to_bytes())?;
        self.written.insert(from, (redirect, now));
        Ok(())
    }

    /// Returns the number of redirected destinations.
    pub(crate) fn destinations(&self) -> usize {
        self.written.len()
    }

    /// Returns the number of connections that were redirected so far.
    pub(crate) fn connections(&self) -> u64 {
        self.redirected
            .get(&0, 0)
            .map_or(0, |per_cpu| per_cpu.iter().sum())
    }
}

fn destination(address: SocketAddr) -> Destination {
    Destination {
        address: source_address(address.ip()),
        port: address.port().into(),
    }
}
