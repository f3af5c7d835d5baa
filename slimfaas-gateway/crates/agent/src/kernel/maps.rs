//! Typed access to the maps. Keys and values are converted to the bytes that the contract defines.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{Array, HashMap, Map, MapData, MapError, PerCpuArray};
use rustix::time::{ClockId, clock_gettime};
use slimfaas_ebpf::contract::{
    Counter, DENIALS_MAX, DenialEntry, DenialKey, FORGERS_MAX, GuardEntry, Identity, IdentityEntry,
    KernelSetting, NameDigest, PortFlags, PortKey, RuleFlags, RuleKey, SourceAddress, TagKeys,
    map_names,
};
use slimfaas_ebpf::policy::GuardOutcome;

use super::error::KernelError;
use crate::denials::KernelDenial;
use crate::desired::{MapChange, MapContents};

pub(super) struct KernelMap<K: aya::Pod, V: aya::Pod> {
    name: &'static str,
    map: HashMap<MapData, K, V>,
}

impl<K: aya::Pod, V: aya::Pod> KernelMap<K, V> {
    pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Self, KernelError> {
        let map = take(ebpf, name)?;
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
            Err(MapError::SyscallError(error))
                if error.io_error.kind() == io::ErrorKind::NotFound =>
            {
                Ok(())
            }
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
        decode_key: fn(K) -> A,
        decode_value: fn(V) -> B,
    ) -> Result<BTreeMap<A, B>, KernelError> {
        self.entries()
            .map(|entry| entry.map(|(key, value)| (decode_key(key), decode_value(value))))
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
    known: KernelMap<u32, [u8; size_of::<IdentityEntry>()]>,
    members: KernelMap<u32, [u8; size_of::<NameDigest>()]>,
    guards: KernelMap<u64, [u8; size_of::<GuardEntry>()]>,
    ports: KernelMap<[u8; size_of::<PortKey>()], u32>,
    rules: KernelMap<[u8; size_of::<RuleKey>()], u32>,
    denials: KernelMap<[u8; size_of::<DenialKey>()], [u8; size_of::<DenialEntry>()]>,
    settings: Array<MapData, u64>,
    keys: KernelMap<u32, [u8; size_of::<TagKeys>()]>,
    forgers: KernelMap<[u8; size_of::<SourceAddress>()], u64>,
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
        Ok(Self {
            counters: take(ebpf, map_names::COUNTERS)?,
            cgroups: KernelMap::take(ebpf, map_names::CGROUPS)?,
            known: KernelMap::take(ebpf, map_names::KNOWN)?,
            members: KernelMap::take(ebpf, map_names::MEMBERS)?,
            guards: KernelMap::take(ebpf, map_names::GUARDS)?,
            ports: KernelMap::take(ebpf, map_names::PORTS)?,
            rules: KernelMap::take(ebpf, map_names::RULES)?,
            denials: KernelMap::take(ebpf, map_names::DENIALS)?,
            settings: take(ebpf, map_names::SETTINGS)?,
            keys: KernelMap::take(ebpf, map_names::KEYS)?,
            forgers: KernelMap::take(ebpf, map_names::FORGERS)?,
        })
    }

    pub(super) fn read(&self) -> Result<MapContents, KernelError> {
        let Self {
            cgroups,
            known,
            members,
            guards,
            ports,
            rules,
            keys,
            ..
        } = self;
        // This map has a single entry, once an agent has written it.
        let tag_keys = keys.read(|index| index, |value| TagKeys::from_bytes(&value))?;

        Ok(MapContents {
            cgroups: cgroups.read(|cgroup| cgroup, Identity)?,
            known: known.read(Identity, |value| IdentityEntry::from_bytes(&value))?,
            members: members.read(Identity, |value| NameDigest::from_bytes(&value))?,
            guards: guards.read(|pod| pod, |value| GuardEntry::from_bytes(&value))?,
            ports: ports.read(|key| PortKey::from_bytes(&key), PortFlags)?,
            rules: rules.read(|key| RuleKey::from_bytes(&key), RuleFlags)?,
            keys: tag_keys.get(&0).copied().unwrap_or_default(),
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
            MapChange::SetMember(identity, group) => {
                self.members.insert(&identity.0, &group.to_bytes())
            }
            MapChange::RemoveMember(identity) => self.members.remove(&identity.0),
            MapChange::SetCgroup(cgroup, identity) => self.cgroups.insert(&cgroup, &identity.0),
            MapChange::RemoveCgroup(cgroup) => self.cgroups.remove(&cgroup),
        }
    }

    pub(super) fn counters(&self) -> Result<KernelCounters, KernelError> {
        let mut counters = KernelCounters::default();
        for outcome in GuardOutcome::ALL {
            let count = self.sum_over_cpus(outcome as u32)?;
            counters.outcomes.insert(outcome, count);
        }

        // In the map, the other counters follow the outcomes.
        for counter in Counter::ALL {
            let count = self.sum_over_cpus(GuardOutcome::ALL.len() as u32 + counter as u32)?;
            counters.counted.insert(counter, count);
        }
        Ok(counters)
    }

    fn sum_over_cpus(&self, index: u32) -> Result<u64, KernelError> {
        match self.counters.get(&index, 0) {
            Ok(per_cpu) => Ok(per_cpu.iter().sum()),
            Err(error) => Err(KernelError::map(map_names::COUNTERS, error)),
        }
    }

    pub(super) fn forgers(&self) -> Result<Vec<Forger>, KernelError> {
        let counts = self.forgers.sample(FORGERS_MAX)?;
        let forgers = counts.into_iter().map(|(source, count)| Forger {
            address: address(source),
            count,
        });
        Ok(forgers.collect())
    }

    /// Returns the counts of connections that the guard has dropped, in a stable order.
    pub(super) fn denials(&self) -> Result<Vec<KernelDenial>, KernelError> {
        let now = now();
        let mut denials = Vec::new();

        for (key_bytes, entry_bytes) in self.denials.sample(DENIALS_MAX)? {
            let key = DenialKey::from_bytes(&key_bytes);
            let entry = DenialEntry::from_bytes(&entry_bytes);
            // The pinned map may have outcomes that only another version knows.
            let Some(&outcome) = GuardOutcome::ALL.get(usize::from(key.outcome)) else {
                continue;
            };

            denials.push(KernelDenial {
                function: key.function,
                caller: key.caller,
                port: key.port,
                outcome,
                count: entry.count,
                source: address(entry.source.to_bytes()),
                age: now.saturating_sub(Duration::from_nanos(entry.at)),
            });
        }

        denials.sort_unstable();
        Ok(denials)
    }

    pub(super) fn set(&mut self, setting: KernelSetting, value: u64) -> Result<(), KernelError> {
        self.settings
            .set(setting as u32, &value, 0)
            .map_err(|error| KernelError::map(map_names::SETTINGS, error))
    }
}

pub(super) fn source_address(ip: IpAddr) -> SourceAddress {
    let ip = match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    SourceAddress::from_bytes(&ip.octets())
}

pub(super) fn address(bytes: [u8; 16]) -> IpAddr {
    Ipv6Addr::from(bytes).to_canonical()
}

/// Reads the clock of the eBPF programs.
pub(crate) fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic))
        .expect("the monotonic clock is not negative")
}

/// Takes a map out of the loaded object, as the type `M`.
pub(super) fn take<M>(ebpf: &mut Ebpf, name: &'static str) -> Result<M, KernelError>
where
    M: TryFrom<Map, Error = MapError>,
{
    let map = ebpf.take_map(name).ok_or(KernelError::Missing(name))?;
    M::try_from(map).map_err(|error| KernelError::map(name, error))
}
