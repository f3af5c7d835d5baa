//! The maps in which the programs count the connections of functions' pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use aya::Ebpf;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::{CALLERS_MAX, ConnectionOrigin, Connections, Identity, map_names};

use super::KernelError;
use super::maps::KernelMap;

/// The open connections of pods, by the inode number of their cgroup. The main loop and the freezer
/// share a clone.
#[derive(Clone)]
pub(crate) struct ConnectionCounts(Arc<CountMaps>);

struct CountMaps {
    pods: Mutex<KernelMap<u64, [u8; 32]>>,
    callers: Mutex<KernelMap<[u8; 16], [u8; 32]>>,
}

/// The direct connections of each pod's callers.
pub(crate) type CallerCounts = BTreeMap<u64, Vec<(Identity, Connections)>>;

impl ConnectionCounts {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, KernelError> {
        let pods = Mutex::new(KernelMap::take(ebpf, map_names::CONNECTIONS)?);
        Ok(Self(Arc::new(CountMaps {
            pods,
            callers: Mutex::new(KernelMap::take(ebpf, map_names::CALLERS)?),
        })))
    }

    /// Starts to count `pods`. A count lasts while its cgroup `exists`, since a new one would miss
    /// open connections.
    pub(crate) fn follow(
        &self,
        pods: impl Iterator<Item = u64>,
        exists: impl Fn(u64) -> bool,
    ) -> Result<(), KernelError> {
        let mut map = self.0.pods.lock();
        let counted = map.read(|pod, _| (pod, ()))?;
        counted
            .keys()
            .filter(|pod| !exists(**pod))
            .try_for_each(|pod| map.remove(pod))?;
        pods.filter(|pod| !counted.contains_key(pod))
            .try_for_each(|pod| map.insert(&pod, &Connections::default().to_bytes()))
    }

    /// Returns the counts of a pod; fails if it is not counted.
    pub(crate) fn read(&self, pod: u64) -> Result<Connections, KernelError> {
        Ok(Connections::from_bytes(&self.0.pods.lock().get(&pod)?))
    }

    /// Reads the callers of all pods, and removes those of pods that are no longer counted.
    pub(crate) fn callers(&self) -> Result<CallerCounts, KernelError> {
        let (mut map, mut callers) = (self.0.callers.lock(), CallerCounts::new());
        for (key, counts) in map.sample(CALLERS_MAX)? {
            let ConnectionOrigin { pod, caller, .. } = ConnectionOrigin::from_bytes(&key);
            if callers.contains_key(&pod) || self.read(pod).is_ok() {
                callers
                    .entry(pod)
                    .or_default()
                    .push((caller, Connections::from_bytes(&counts)));
            } else {
                map.remove(&key)?;
            }
        }
        Ok(callers)
    }
}
