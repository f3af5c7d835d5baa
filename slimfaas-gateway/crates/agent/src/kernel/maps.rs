//! Typed access to the maps. Keys and values are converted to the bytes that the contract defines.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{Array, HashMap, Map, MapData, MapError, PerCpuArray};
use rustix::time::{ClockId, clock_gettime};
use slimfaas_ebpf::contract::{
    Counter, DENIALS_MAX, DenialEntry, DenialKey, FORGERS_MAX, GuardEntry, Identity, IdentityEntry,
    KernelSetting, PortFlags, PortKey, RuleFlags, RuleKey, TagKeys, map_names,
};
use slimfaas_ebpf::policy::GuardOutcome;

use super::KernelError;
use crate::denials::KernelDenial;
use crate::desired::{MapChange, MapContents};

pub(super) struct KernelMap<K: aya::Pod, V: aya::Pod> {
    name: &'static str,
    map: HashMap<MapData, K, V>,
}

impl<K: aya::Pod, V: aya::Pod> KernelMap<K, V> {
    pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Self, KernelError> {
        let map =
            HashMap::try_from(take(ebpf, name)?).map_err(|error| KernelError::map(name, error))?;
        Ok(Self { name, map })
    }

    pub(super) fn insert(&mut self, key: &K, value: &V) -> Result<(), KernelError> {
        self.map
            .insert(key, value, 0)
            .map_err(|error| KernelError::map(self.name, error))
    }

    /// Removes an entry; a missing key is not an error.
    pub(super) fn remove(&mut self, key: &K) -> Result<(), KernelError> {
        match self.map.remove(key) {
            Err(MapError::KeyNotFound) | Ok(()) => Ok(()),
            Err(error) => Err(KernelError::map(self.name, error)),
        }
    }

    fn entries(&self) -> impl Iterator<Item = Result<(K, V), KernelError>> {
        self.map
            .iter()
            .map(|entry| entry.map_err(|error| KernelError::map(self.name, error)))
    }

    pub(super) fn get(&self, key: &K) -> Result<V, KernelError> {
        self.map
            .get(key, 0)
            .map_err(|error| KernelError::map(self.name, error))
    }

    pub(super) fn read<A: Ord, B>(
        &self,
        decode: fn(K, V) -> (A, B),
    ) -> Result<BTreeMap<A, B>, KernelError> {
        self.entries()
            .map(|entry| entry.map(|(key, value)| decode(key, value)))
            .collect()
    }

    /// Reads a map that the programs write. Iteration restarts when its current key is evicted, so
    /// it can repeat entries, and needs a `limit` to end during a flood.
    pub(super) fn sample(&self, limit: u32) -> Result<BTreeMap<K, V>, KernelError>
    where
        K: Ord,
    {
        self.entries().take(limit as usize).collect()
    }
}

pub(super) struct Maps {
    cgroups: KernelMap<u64, u32>,
    known: KernelMap<u32, [u8; 68]>,
    guards: KernelMap<u64, [u8; 24]>,
    ports: KernelMap<[u8; 16], u32>,
    rules: KernelMap<[u8; 24], u32>,
    denials: KernelMap<[u8; 12], [u8; 32]>,
    settings: Array<MapData, u64>,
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
            ports: KernelMap::take(ebpf, map_names::PORTS)?,
            rules: KernelMap::take(ebpf, map_names::RULES)?,
            denials: KernelMap::take(ebpf, map_names::DENIALS)?,
            settings: Array::try_from(take(ebpf, map_names::SETTINGS)?)
                .map_err(|error| KernelError::map(map_names::SETTINGS, error))?,
            keys: KernelMap::take(ebpf, map_names::KEYS)?,
            forgers: KernelMap::take(ebpf, map_names::FORGERS)?,
            counters,
        })
    }

    pub(super) fn read(&self) -> Result<MapContents, KernelError> {
        Ok(MapContents {
            cgroups: self
                .cgroups
                .read(|cgroup, identity| (cgroup, Identity(identity)))?,
            known: self
                .known
                .read(|identity, entry| (Identity(identity), IdentityEntry::from_bytes(&entry)))?,
            guards: self
                .guards
                .read(|pod, guard| (pod, GuardEntry::from_bytes(&guard)))?,
            ports: self
                .ports
                .read(|key, flags| (PortKey::from_bytes(&key), PortFlags(flags)))?,
            rules: self
                .rules
                .read(|key, flags| (RuleKey::from_bytes(&key), RuleFlags(flags)))?,
            keys: self
                .keys
                .read(|index, keys| (index, TagKeys::from_bytes(&keys)))?
                .remove(&0)
                .unwrap_or_default(),
        })
    }

    pub(super) fn apply(&mut self, change: MapChange) -> Result<(), KernelError> {
        match change {
            MapChange::SetKeys(keys) => self.keys.insert(&0, &keys.to_bytes()),
            MapChange::SetGuard(pod, guard) => self.guards.insert(&pod, &guard.to_bytes()),
            MapChange::RemoveGuard(pod) => self.guards.remove(&pod),
            MapChange::SetPort(key, flags) => self.ports.insert(&key.to_bytes(), &flags.0),
            MapChange::RemovePort(key) => self.ports.remove(&key.to_bytes()),
            MapChange::SetRule(key, flags) => self.rules.insert(&key.to_bytes(), &flags.0),
            MapChange::RemoveRule(key) => self.rules.remove(&key.to_bytes()),
            MapChange::SetWorkload(identity, entry) => {
                self.known.insert(&identity.0, &entry.to_bytes())
            }
            MapChange::RemoveWorkload(identity) => self.known.remove(&identity.0),
            MapChange::SetCgroup(cgroup, identity) => self.cgroups.insert(&cgroup, &identity.0),
            MapChange::RemoveCgroup(cgroup) => self.cgroups.remove(&cgroup),
        }
    }

    pub(super) fn counters(&self) -> Result<KernelCounters, KernelError> {
        let count = |index: usize| {
            let index = u32::try_from(index).expect("there are few counters");
            let values = self
                .counters
                .get(&index, 0)
                .map_err(|error| KernelError::map(map_names::COUNTERS, error))?;
            Ok::<u64, KernelError>(values.iter().sum())
        };
        let mut counters = KernelCounters::default();
        for outcome in GuardOutcome::ALL {
            counters.outcomes.insert(outcome, count(outcome as usize)?);
        }
        for counter in Counter::ALL {
            counters
                .counted
                .insert(counter, count(GuardOutcome::ALL.len() + counter as usize)?);
        }
        Ok(counters)
    }

    pub(super) fn forgers(&self) -> Result<Vec<Forger>, KernelError> {
        let forger = |(source, count)| Forger {
            address: address(source),
            count,
        };
        Ok(self
            .forgers
            .sample(FORGERS_MAX)?
            .into_iter()
            .map(forger)
            .collect())
    }

    pub(super) fn denials(&self) -> Result<Vec<KernelDenial>, KernelError> {
        let now = now();
        let denial = |(key, entry)| {
            let DenialKey {
                function,
                caller,
                port,
                outcome,
            } = DenialKey::from_bytes(key);
            let DenialEntry { count, at, source } = DenialEntry::from_bytes(entry);
            let outcome = *GuardOutcome::ALL.get(usize::from(outcome))?;
            let age = now.saturating_sub(Duration::from_nanos(at));
            Some(KernelDenial {
                function,
                caller,
                port,
                outcome,
                count,
                source: address(source.to_bytes()),
                age,
            })
        };
        let mut denials: Vec<_> = self
            .denials
            .sample(DENIALS_MAX)?
            .iter()
            .filter_map(denial)
            .collect();
        denials.sort_unstable();
        Ok(denials)
    }

    pub(super) fn set(&mut self, setting: KernelSetting, value: u64) -> Result<(), KernelError> {
        self.settings
            .set(setting as u32, value, 0)
            .map_err(|error| KernelError::map(map_names::SETTINGS, error))
    }
}

fn address(bytes: [u8; 16]) -> IpAddr {
    Ipv6Addr::from(bytes).to_canonical()
}

/// Reads the clock of the eBPF programs.
pub(crate) fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic))
        .expect("the monotonic clock is not negative")
}

pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Map, KernelError> {
    ebpf.take_map(name).ok_or(KernelError::Missing(name))
}
