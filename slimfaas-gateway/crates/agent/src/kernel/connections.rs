//! The maps in which the programs count the connections of functions' pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use aya::Ebpf;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::{CALLERS_MAX, ConnectionOrigin, Connections, Identity, map_names};

use super::error::KernelError;
use super::maps::KernelMap;

/// The open connections of pods, by the inode number of their cgroup. The main loop and the freezer
/// share a clone.
#[derive(Clone)]
pub(crate) struct ConnectionCounts(Arc<CountMaps>);

struct CountMaps {
    pods: Mutex<KernelMap<u64, [u8; size_of::<Connections>()]>>,
    callers: Mutex<KernelMap<[u8; size_of::<ConnectionOrigin>()], [u8; size_of::<Connections>()]>>,
}

/// The direct connections of each pod's callers.
pub(crate) type CallerCounts = BTreeMap<u64, Vec<(Identity, Connections)>>;

impl ConnectionCounts {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, KernelError> {
        let pods = Mutex::new(KernelMap::take(ebpf, map_names::CONNECTIONS)?);
        let callers = Mutex::new(KernelMap::take(ebpf, map_names::CALLERS)?);
        Ok(Self(Arc::new(CountMaps { pods, callers })))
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
        let mut map = self.0.callers.lock();
        let mut callers = CallerCounts::new();

        for (key, counts) in map.sample(CALLERS_MAX)? {
            let ConnectionOrigin { pod, caller, .. } = ConnectionOrigin::from_bytes(&key);
            let is_counted = callers.contains_key(&pod) || self.read(pod).is_ok();
            if is_counted {
                let counts = Connections::from_bytes(&counts);
                callers.entry(pod).or_default().push((caller, counts));
            } else {
                map.remove(&key)?;
            }
        }
        Ok(callers)
    }
}
