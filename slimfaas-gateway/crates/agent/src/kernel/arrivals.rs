//! The program that counts what arrives for pods that may be frozen, and its maps.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use aya::Ebpf;
use aya::maps::{MapData, MapError, PerCpuHashMap, PerCpuValues, RingBuf};
use slimfaas_ebpf::contract::{Arrivals, map_names};

use super::maps::{KernelMap, take};
use super::{ARRIVALS, KernelError, attach, attachable};

/// Pods are named by the inode number of their cgroup.
pub struct ArrivalCounters {
    program: OwnedFd,
    /// One value for each processor.
    arrivals: PerCpuHashMap<MapData, u64, [u8; 24]>,
    frozen: KernelMap<u64, u32>,
    /// Not pinned: without an agent, nothing is frozen.
    links: BTreeMap<u64, OwnedFd>,
}

/// Inode numbers of frozen pods for which something has arrived.
pub type ThawReports = RingBuf<MapData>;

impl ArrivalCounters {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<(Self, ThawReports), KernelError> {
        let reports = RingBuf::try_from(take(ebpf, map_names::THAWS)?);
        let fail = |source| KernelError::Link { name: ARRIVALS.0, doing: "copy", source };
        let counters = Self {
            arrivals: PerCpuHashMap::try_from(take(ebpf, map_names::ARRIVALS)?).map_err(fail_to_use)?,
            frozen: KernelMap::take(ebpf, map_names::FROZEN)?,
            program: attachable(ebpf, ARRIVALS)?.program.try_clone_to_owned().map_err(fail)?,
            links: BTreeMap::new(),
        };
        Ok((counters, reports.map_err(|error| KernelError::map(map_names::THAWS, error))?))
    }

    /// Counts what arrives for a pod from now on.
    pub fn follow(&mut self, pod: u64, cgroup: &Path) -> Result<(), KernelError> {
        let none = vec![Arrivals::default().to_bytes(); processors()?];
        let none = PerCpuValues::try_from(none).map_err(KernelError::Processors)?;
        self.arrivals.insert(pod, none, 0).map_err(fail_to_use)?;
        let file = File::open(cgroup).map_err(|source| KernelError::Cgroup { path: cgroup.to_owned(), source })?;
        let link = attach::create_link(self.program.as_fd(), file.as_fd(), ARRIVALS.1);
        let link = link.map_err(|source| KernelError::Link { name: ARRIVALS.0, doing: "attach", source })?;
        self.links.insert(pod, link);
        Ok(())
    }

    pub fn forget(&mut self, pod: u64) -> Result<(), KernelError> {
        self.links.remove(&pod);
        self.frozen.remove(&pod)?;
        match self.arrivals.remove(&pod) {
            Ok(()) | Err(MapError::KeyNotFound) => Ok(()),
            Err(error) => Err(fail_to_use(error)),
        }
    }

    pub fn read(&self, pod: u64) -> Result<Arrivals, KernelError> {
        let parts = self.arrivals.get(&pod, 0).map_err(fail_to_use)?;
        Ok(parts.iter().map(Arrivals::from_bytes).fold(Arrivals::default(), |sum, part| Arrivals {
            calls: sum.calls + part.calls,
            visits: sum.visits + part.visits,
            data: sum.data + part.data,
        }))
    }

    /// Has the next arrival for the pod reported.
    pub(crate) fn report_next(&mut self, pod: u64) -> Result<(), KernelError> {
        self.frozen.insert(&pod, &1)
    }
}

fn fail_to_use(error: MapError) -> KernelError {
    KernelError::map(map_names::ARRIVALS, error)
}

fn processors() -> Result<usize, KernelError> {
    aya::util::nr_cpus().map_err(|(_, error)| KernelError::Processors(error))
}
