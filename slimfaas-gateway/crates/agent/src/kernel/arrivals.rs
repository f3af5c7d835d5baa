//! The eBPF program that counts incoming traffic of pods that may be frozen, and its maps.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use aya::Ebpf;
use aya::maps::{MapData, MapError, PerCpuHashMap, PerCpuValues, RingBuf};
use slimfaas_ebpf::contract::{Arrivals, map_names};

use super::maps::{KernelMap, take};
use super::{ARRIVALS, ConnectionCounts, KernelError, attachable};
use crate::bpf;

/// Counters of incoming traffic per pod. Pods are identified by the inode number of their cgroup.
pub(crate) struct ArrivalCounters {
    program: OwnedFd,
    /// The counters, with one value per CPU.
    arrivals: PerCpuHashMap<MapData, u64, [u8; 24]>,
    frozen: KernelMap<u64, u32>,
    pub(crate) connections: ConnectionCounts,
    /// Links by pod. They are not pinned, since nothing is frozen without an agent.
    links: BTreeMap<u64, OwnedFd>,
}

/// Ring buffer with the cgroup inode numbers of frozen pods that received traffic.
pub(crate) type ThawReports = RingBuf<MapData>;

impl ArrivalCounters {
    pub(super) fn take(
        ebpf: &mut Ebpf,
        connections: ConnectionCounts,
    ) -> Result<(Self, ThawReports), KernelError> {
        let reports = RingBuf::try_from(take(ebpf, map_names::THAWS)?);
        let fail = |source| KernelError::Link {
            name: ARRIVALS.0,
            operation: "copy",
            source,
        };
        let counters = Self {
            arrivals: PerCpuHashMap::try_from(take(ebpf, map_names::ARRIVALS)?)
                .map_err(fail_to_use)?,
            frozen: KernelMap::take(ebpf, map_names::FROZEN)?,
            connections,
            program: attachable(ebpf, ARRIVALS)?
                .program
                .try_clone_to_owned()
                .map_err(fail)?,
            links: BTreeMap::new(),
        };
        Ok((
            counters,
            reports.map_err(|error| KernelError::map(map_names::THAWS, error))?,
        ))
    }

    /// Starts counting a pod's incoming traffic.
    pub(crate) fn follow(&mut self, pod: u64, cgroup: &Path) -> Result<(), KernelError> {
        let none = vec![Arrivals::default().to_bytes(); cpu_count()?];
        let none = PerCpuValues::try_from(none).map_err(KernelError::CpuCount)?;
        self.arrivals.insert(pod, none, 0).map_err(fail_to_use)?;
        let file = File::open(cgroup).map_err(|source| KernelError::Cgroup {
            path: cgroup.to_owned(),
            source,
        })?;
        let link = bpf::create_link(self.program.as_fd(), file.as_fd(), ARRIVALS.1);
        let link = link.map_err(|source| KernelError::Link {
            name: ARRIVALS.0,
            operation: "attach",
            source,
        })?;
        self.links.insert(pod, link);
        Ok(())
    }

    pub(crate) fn forget(&mut self, pod: u64) -> Result<(), KernelError> {
        self.links.remove(&pod);
        self.frozen.remove(&pod)?;
        match self.arrivals.remove(&pod) {
            Ok(()) | Err(MapError::KeyNotFound) => Ok(()),
            Err(error) => Err(fail_to_use(error)),
        }
    }

    pub(crate) fn read(&self, pod: u64) -> Result<Arrivals, KernelError> {
        let parts = self.arrivals.get(&pod, 0).map_err(fail_to_use)?;
        Ok(parts
            .iter()
            .map(Arrivals::from_bytes)
            .fold(Arrivals::default(), |sum, part| Arrivals {
                calls: sum.calls + part.calls,
                visits: sum.visits + part.visits,
                data: sum.data + part.data,
            }))
    }

    /// Requests a thaw report for the pod's next arrival.
    pub(crate) fn report_next(&mut self, pod: u64) -> Result<(), KernelError> {
        self.frozen.insert(&pod, &1)
    }
}

fn fail_to_use(error: MapError) -> KernelError {
    KernelError::map(map_names::ARRIVALS, error)
}

fn cpu_count() -> Result<usize, KernelError> {
    aya::util::nr_cpus().map_err(|(_, error)| KernelError::CpuCount(error))
}
