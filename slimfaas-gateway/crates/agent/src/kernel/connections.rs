//! The maps in which the programs count the connections of functions' pods.

use std::sync::Arc;

use aya::Ebpf;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::{
    CALLERS_MAX, ConnectionKey, ConnectionKind, ConnectionOrigin, Connections, SOURCES_MAX,
    map_names,
};

use super::error::KernelError;
use super::maps::{KernelMap, address, source_address};
use crate::connections;
use crate::connections::{CallerCounts, CallerKey};

/// The open connections of pods, by the inode number of their cgroup. The main loop and the freezer
/// share a clone.
#[derive(Clone)]
pub(crate) struct ConnectionCounts(Arc<CountMaps>);

struct CountMaps {
    pods: Mutex<KernelMap<u64, [u8; size_of::<Connections>()]>>,
    callers: Mutex<KernelMap<[u8; size_of::<ConnectionOrigin>()], [u8; size_of::<Connections>()]>>,
    sources: Mutex<KernelMap<[u8; size_of::<ConnectionKey>()], [u8; size_of::<Connections>()]>>,
}

impl ConnectionCounts {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, KernelError> {
        let pods = Mutex::new(KernelMap::take(ebpf, map_names::CONNECTIONS)?);
        let callers = Mutex::new(KernelMap::take(ebpf, map_names::CALLER_COUNTS)?);
        let sources = Mutex::new(KernelMap::take(ebpf, map_names::SOURCES)?);
        Ok(Self(Arc::new(CountMaps {
            pods,
            callers,
            sources,
        })))
    }

    /// Starts to count `pods`. A count lasts while its cgroup `exists`, since a new one would miss
    /// open connections.
    pub(crate) fn reconcile(
        &self,
        pods: impl Iterator<Item = u64>,
        exists: impl Fn(u64) -> bool,
    ) -> Result<(), KernelError> {
        let mut map = self.0.pods.lock();
        let counted = map.read(|pod| pod, |_counts| ())?;

        for pod in counted.keys() {
            if !exists(*pod) {
                map.remove(pod)?;
            }
        }
        for pod in pods {
            if !counted.contains_key(&pod) {
                map.insert(&pod, &Connections::default().to_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns the counts of a pod; fails if it is not counted.
    pub(crate) fn read(&self, pod: u64) -> Result<Connections, KernelError> {
        Ok(Connections::from_bytes(&self.0.pods.lock().get(&pod)?))
    }

    /// Reads the callers of all pods, and removes those of pods that are no longer counted.
    pub(crate) fn callers(&self) -> Result<CallerCounts, KernelError> {
        let totals = self
            .0
            .pods
            .lock()
            .read(|pod| pod, |counts| Connections::from_bytes(&counts))?;
        let identified = self.0.callers.lock().sample(CALLERS_MAX)?;
        let unidentified = self.0.sources.lock().sample(SOURCES_MAX)?;
        let is_full = identified.len() >= CALLERS_MAX as usize;

        let identified = identified.into_iter().map(|(key, counts)| {
            let ConnectionOrigin { pod, caller, .. } = ConnectionOrigin::from_bytes(&key);
            (pod, CallerKey::Workload(caller), counts)
        });
        let unidentified = unidentified.into_iter().map(|(key, counts)| {
            let ConnectionKey { pod, source, .. } = ConnectionKey::from_bytes(&key);
            (pod, CallerKey::Address(address(source.to_bytes())), counts)
        });

        let mut all = CallerCounts::new();
        for (pod, caller, counts) in identified.chain(unidentified) {
            if totals.contains_key(&pod) {
                let counts = Connections::from_bytes(&counts);
                all.entry(pod).or_default().insert(caller, counts);
            } else {
                self.remove_caller(pod, caller)?;
            }
        }

        for (pod, total) in totals {
            let callers = all.entry(pod).or_default();
            let untracked = connections::untracked(total, callers);
            // A difference may also come from a connection that ended between the readings.
            if is_full || (untracked.direct > 0 && self.read(pod)? == total) {
                callers.insert(CallerKey::UNTRACKED, untracked);
            }
        }
        Ok(all)
    }

    pub(crate) fn remove_caller(&self, pod: u64, caller: CallerKey) -> Result<(), KernelError> {
        match caller {
            CallerKey::Workload(caller) => {
                let kind = ConnectionKind::DIRECT;
                let key = ConnectionOrigin { pod, caller, kind };
                self.0.callers.lock().remove(&key.to_bytes())
            }
            CallerKey::Address(ip) => {
                let key = ConnectionKey::without_ports(pod, source_address(ip));
                self.0.sources.lock().remove(&key.to_bytes())
            }
        }
    }
}
