//! The maps in which the programs count the connections of functions' pods.

use std::collections::BTreeSet;
use std::sync::Arc;

use aya::Ebpf;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::{
    CALLERS_MAX, CallerConnections, ConnectionKey, ConnectionKind, ConnectionOrigin, Connections,
    Identity, REQUEST_HEAD_BYTES, RequestSlot, SAMPLES_MAX, SOURCES_MAX, SampledRequest, map_names,
};

use super::error::KernelError;
use super::maps::{KernelMap, address, now, source_address};
use crate::connections;
use crate::connections::{CallerCounts, CallerKey};
use crate::requests::RequestSample;

type CallerBytes = [u8; size_of::<CallerConnections>()];
type SampleBytes = [u8; size_of::<SampledRequest>() + REQUEST_HEAD_BYTES];

/// The open connections of pods, by the inode number of their cgroup. The main loop and the freezer
/// share a clone.
#[derive(Clone)]
pub(crate) struct ConnectionCounts(Arc<CountMaps>);

struct CountMaps {
    pods: Mutex<KernelMap<u64, [u8; size_of::<Connections>()]>>,
    callers: Mutex<KernelMap<[u8; size_of::<ConnectionOrigin>()], CallerBytes>>,
    sources: Mutex<KernelMap<[u8; size_of::<ConnectionKey>()], CallerBytes>>,
    samples: Mutex<KernelMap<[u8; size_of::<RequestSlot>()], SampleBytes>>,
    sampled_pods: Mutex<KernelMap<u64, u8>>,
}

impl ConnectionCounts {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, KernelError> {
        Ok(Self(Arc::new(CountMaps {
            pods: Mutex::new(KernelMap::take(ebpf, map_names::CONNECTIONS)?),
            callers: Mutex::new(KernelMap::take(ebpf, map_names::CALLER_COUNTS)?),
            sources: Mutex::new(KernelMap::take(ebpf, map_names::SOURCES)?),
            samples: Mutex::new(KernelMap::take(ebpf, map_names::SAMPLES)?),
            sampled_pods: Mutex::new(KernelMap::take(ebpf, map_names::SAMPLED_PODS)?),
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

    /// Samples the requests to exactly these pods.
    pub(crate) fn set_sampled(&self, pods: &BTreeSet<u64>) -> Result<(), KernelError> {
        let mut map = self.0.sampled_pods.lock();
        let former: BTreeSet<_> = map.read(|pod| pod, drop)?.into_keys().collect();

        for pod in former.difference(pods) {
            map.remove(pod)?;
        }
        for pod in pods.difference(&former) {
            map.insert(pod, &1)?;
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
        let sources = unidentified.len();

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
                let counts = CallerConnections::from_bytes(&counts);
                all.entry(pod).or_default().insert(caller, counts);
            } else {
                self.remove_caller(pod, caller)?;
            }
        }

        for (pod, total) in totals {
            let callers = all.entry(pod).or_default();
            let untracked = connections::untracked(total, callers);
            let lacks_caller =
                is_full || connections::has_evicted_caller(total, callers, sources, now());
            // A difference may also come from a connection that ended between the readings.
            if lacks_caller || (untracked.open > 0 && self.read(pod)? == total) {
                callers.insert(CallerKey::UNTRACKED, untracked);
            }
        }
        Ok(all)
    }

    /// Reads the requests that the programs have sampled, oldest first.
    pub(crate) fn samples(&self) -> Result<Vec<RequestSample>, KernelError> {
        let entries = self.0.samples.lock().sample(SAMPLES_MAX)?;

        let mut samples = Vec::new();
        for (key, value) in &entries {
            let (request, head) = value.split_first_chunk().expect("the value has both parts");
            let slot = RequestSlot::from_bytes(key);
            let request = SampledRequest::from_bytes(request);
            let caller = match slot.caller {
                Identity::NONE => CallerKey::Address(address(request.source.to_bytes())),
                identity => CallerKey::Workload(identity),
            };
            let head = head
                .get(..request.len as usize)
                .unwrap_or_default()
                .to_vec();
            samples.push(RequestSample {
                slot,
                caller,
                request,
                head,
            });
        }
        samples.sort_by_key(|sample| sample.request.began_at);
        Ok(samples)
    }

    pub(crate) fn remove_sample(&self, slot: RequestSlot) -> Result<(), KernelError> {
        self.0.samples.lock().remove(&slot.to_bytes())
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
            CallerKey::Command => Ok(()),
        }
    }
}
