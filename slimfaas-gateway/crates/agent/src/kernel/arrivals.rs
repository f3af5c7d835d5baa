//! The eBPF program that counts incoming traffic of pods that may be frozen, and its maps.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use aya::Ebpf;
use aya::maps::{MapData, MapError, PerCpuHashMap, PerCpuValues, RingBuf};
use slimfaas_ebpf::contract::{Arrivals, map_names};

use super::connections::ConnectionCounts;
use super::error::KernelError;
use super::links;
use super::maps::{KernelMap, take};
use super::programs::ARRIVALS;

/// Counters of incoming traffic per pod. Pods are identified by the inode number of their cgroup.
pub(crate) struct ArrivalCounters {
    program: OwnedFd,
    /// The counters, with one value per CPU.
    arrivals: PerCpuHashMap<MapData, u64, [u8; size_of::<Arrivals>()]>,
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
        let reports = take(ebpf, map_names::THAWS)?;
        let arrivals = take(ebpf, map_names::ARRIVALS)?;
        let frozen = KernelMap::take(ebpf, map_names::FROZEN)?;
        let program = ARRIVALS
            .fd(ebpf)?
            .try_clone_to_owned()
            .map_err(|error| KernelError::program(ARRIVALS.name, "copy", error))?;

        let counters = Self {
            program,
            arrivals,
            frozen,
            connections,
            links: BTreeMap::new(),
        };
        Ok((counters, reports))
    }

    /// Starts counting a pod's incoming traffic.
    pub(crate) fn follow(&mut self, pod: u64, cgroup: &Path) -> Result<(), KernelError> {
        let zeroes = vec![Arrivals::default().to_bytes(); cpu_count()?];
        let per_cpu = PerCpuValues::try_from(zeroes).map_err(KernelError::CpuCount)?;
        self.arrivals.insert(&pod, per_cpu, 0).map_err(map_error)?;

        let link = links::attach(ARRIVALS, self.program.as_fd(), cgroup)?;
        self.links.insert(pod, link);
        Ok(())
    }

    pub(crate) fn forget(&mut self, pod: u64) -> Result<(), KernelError> {
        self.links.remove(&pod);
        self.frozen.remove(&pod)?;
        match self.arrivals.remove(&pod) {
            Ok(()) | Err(MapError::KeyNotFound) => Ok(()),
            Err(error) => Err(map_error(error)),
        }
    }

    pub(crate) fn read(&self, pod: u64) -> Result<Arrivals, KernelError> {
        let per_cpu = self.arrivals.get(&pod, 0).map_err(map_error)?;

        let mut sum = Arrivals::default();
        for part in per_cpu.iter().map(Arrivals::from_bytes) {
            sum.calls += part.calls;
            sum.visits += part.visits;
            sum.data += part.data;
        }
        Ok(sum)
    }

    /// Requests a thaw report for the pod's next arrival.
    pub(crate) fn report_next_arrival(&mut self, pod: u64) -> Result<(), KernelError> {
        self.frozen.insert(&pod, &1)
    }
}

fn map_error(error: MapError) -> KernelError {
    KernelError::map(map_names::ARRIVALS, error)
}

fn cpu_count() -> Result<usize, KernelError> {
    let count = aya::util::nr_cpus().map_err(|(_, error)| KernelError::CpuCount(error))?;
    Ok(count.get() as usize)
}
