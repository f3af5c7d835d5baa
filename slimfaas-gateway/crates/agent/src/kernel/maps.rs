//! Typed access to the maps. Keys and values are converted to the bytes that the contract defines.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use aya::Ebpf;
use aya::maps::{HashMap, Map, MapData, MapError, PerCpuArray};
use slimfaas_ebpf::contract::{
    Counter, ExclusionKey, GuardEntry, GuardKey, Identity, IdentityEntry, TagKeys, map_names,
};
use slimfaas_ebpf::policy::GuardOutcome;

use super::KernelError;
use crate::desired::{MapChange, MapContents};

pub(super) struct KernelMap<K: aya::Pod, V: aya::Pod> {
    name: &'static str,
    map: HashMap<MapData, K, V>,
}

impl<K: aya::Pod, V: aya::Pod> KernelMap<K, V> {
    pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Self, KernelError> {
        let map = HashMap::try_from(take(ebpf, name)?).map_err(|error| KernelError::map(name, error))?;
        Ok(Self { name, map })
    }

    pub(super) fn insert(&mut self, key: &K, value: &V) -> Result<(), KernelError> {
        self.map.insert(key, value, 0).map_err(|error| KernelError::map(self.name, error))
    }

    /// Removes an entry; a missing key is not an error.
    pub(super) fn remove(&mut self, key: &K) -> Result<(), KernelError> {
        match self.map.remove(key) {
            Err(MapError::KeyNotFound) | Ok(()) => Ok(()),
            Err(error) => Err(KernelError::map(self.name, error)),
        }
    }

    fn read(&self) -> Result<Vec<(K, V)>, KernelError> {
        self.map.iter().map(|entry| entry.map_err(|error| KernelError::map(self.name, error))).collect()
    }
}

pub(super) struct Maps {
    cgroups: KernelMap<u64, u32>,
    known: KernelMap<u32, [u8; 8]>,
    guards: KernelMap<[u8; 16], [u8; 12]>,
    exclusions: KernelMap<[u8; 8], u8>,
    keys: KernelMap<u32, [u8; 56]>,
    forgers: KernelMap<[u8; 16], u64>,
    counters: PerCpuArray<MapData, u64>,
}

/// The cumulative counters of the eBPF programs.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct KernelCounters {
    /// Connections to guarded ports, by the guard's decision.
    pub outcomes: BTreeMap<GuardOutcome, u64>,
    /// Numbers of written, refused, verified and forged tags.
    pub counted: BTreeMap<Counter, u64>,
}

/// A source of forged tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Forger {
    /// Source IP address of the packets.
    pub address: IpAddr,
    /// Forged tags since the address was last evicted.
    pub count: u64,
}

impl Maps {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, KernelError> {
        let counters = PerCpuArray::try_from(take(ebpf, map_names::COUNTERS)?)
            .map_err(|error| KernelError::map(map_names::COUNTERS, error))?;
        Ok(Self {
            cgroups: KernelMap::take(ebpf, map_names::CGROUPS)?,
            known: KernelMap::take(ebpf, map_names::KNOWN)?,
            guards: KernelMap::take(ebpf, map_names::GUARDS)?,
            exclusions: KernelMap::take(ebpf, map_names::EXCLUSIONS)?,
            keys: KernelMap::take(ebpf, map_names::KEYS)?,
            forgers: KernelMap::take(ebpf, map_names::FORGERS)?,
            counters,
        })
    }

    pub(super) fn read(&self) -> Result<MapContents, KernelError> {
        let known = |(identity, entry): (u32, [u8; 8])| (Identity(identity), IdentityEntry::from_bytes(&entry));
        let guard = |(key, entry): ([u8; 16], [u8; 12])| (GuardKey::from_bytes(&key), GuardEntry::from_bytes(&entry));
        let keys = self.keys.read()?.first().map(|(_, keys)| TagKeys::from_bytes(keys));
        Ok(MapContents {
            cgroups: self.cgroups.read()?.into_iter().map(|(cgroup, identity)| (cgroup, Identity(identity))).collect(),
            known: self.known.read()?.into_iter().map(known).collect(),
            guards: self.guards.read()?.into_iter().map(guard).collect(),
            exclusions: self.exclusions.read()?.iter().map(|(key, _)| ExclusionKey::from_bytes(key)).collect(),
            keys: keys.unwrap_or_default(),
        })
    }

    pub(super) fn apply(&mut self, change: MapChange) -> Result<(), KernelError> {
        match change {
            MapChange::SetKeys(keys) => self.keys.insert(&0, &keys.to_bytes()),
            MapChange::SetGuard(key, guard) => self.guards.insert(&key.to_bytes(), &guard.to_bytes()),
            MapChange::RemoveGuard(key) => self.guards.remove(&key.to_bytes()),
            MapChange::AddExclusion(key) => self.exclusions.insert(&key.to_bytes(), &1),
            MapChange::RemoveExclusion(key) => self.exclusions.remove(&key.to_bytes()),
            MapChange::SetWorkload(identity, entry) => self.known.insert(&identity.0, &entry.to_bytes()),
            MapChange::RemoveWorkload(identity) => self.known.remove(&identity.0),
            MapChange::SetCgroup(cgroup, identity) => self.cgroups.insert(&cgroup, &identity.0),
            MapChange::RemoveCgroup(cgroup) => self.cgroups.remove(&cgroup),
        }
    }

    pub(super) fn counters(&self) -> Result<KernelCounters, KernelError> {
        let count = |index: usize| {
            let index = u32::try_from(index).expect("there are few counters");
            let values = self.counters.get(&index, 0).map_err(|error| KernelError::map(map_names::COUNTERS, error))?;
            Ok::<u64, KernelError>(values.iter().sum())
        };
        let mut counters = KernelCounters::default();
        for outcome in GuardOutcome::ALL {
            counters.outcomes.insert(outcome, count(outcome as usize)?);
        }
        for counter in Counter::ALL {
            counters.counted.insert(counter, count(GuardOutcome::ALL.len() + counter as usize)?);
        }
        Ok(counters)
    }

    pub(super) fn forgers(&self) -> Result<Vec<Forger>, KernelError> {
        let forger = |(address, count): ([u8; 16], u64)| Forger {
            address: IpAddr::from(Ipv6Addr::from(address)).to_canonical(),
            count,
        };
        let forgers: BTreeSet<Forger> = self.forgers.read()?.into_iter().map(forger).collect();
        Ok(forgers.into_iter().collect())
    }
}

pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Map, KernelError> {
    ebpf.take_map(name).ok_or(KernelError::Missing(name))
}
