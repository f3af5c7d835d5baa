//! The faults of the other scenarios in random order, often on two nodes at once.

use std::time::Duration;

use anyhow::Result;
use slimfaas_tests::process::Signal;

use super::cluster::NODES;
use super::disk_faults::DiskFault;
use super::namespaces::Namespaces;
use super::partitions::{PARTITIONS, Partition};
use super::scenario::{Scenario, in_namespaces};

#[derive(Clone, Copy, Debug)]
enum CrashFault {
    Kill,
    Stop,
    Partition(Partition),
    Disk(DiskFault),
    /// Loses the disk of one node at a time, since a committed entry may be on only two disks.
    LoseDisk,
}

impl CrashFault {
    fn any(scenario: &mut Scenario, may_lose_disk: bool) -> Self {
        match scenario.random.below(if may_lose_disk { 5 } else { 4 }) {
            0 => Self::Kill,
            1 => Self::Stop,
            2 => Self::Partition(PARTITIONS[scenario.random.below(PARTITIONS.len())]),
            3 => Self::Disk(DiskFault::ALL[scenario.random.below(DiskFault::ALL.len())]),
            _ => Self::LoseDisk,
        }
    }

    fn inject(self, scenario: &mut Scenario, namespaces: &Namespaces, node: usize) -> Result<()> {
        scenario.record_fault(node, &format!("{self:?}"));
        match self {
            Self::Kill => scenario.cluster.kill(node),
            Self::Stop => scenario.cluster.signal(node, Signal::STOP),
            Self::Partition(cut) => cut.inject(namespaces, node),
            Self::Disk(fault) => fault.inject(&scenario.cluster.nodes[node]),
            Self::LoseDisk => {
                scenario.cluster.kill(node)?;
                Ok(std::fs::remove_dir_all(&scenario.cluster.nodes[node].dir)?)
            }
        }
    }

    fn end(self, scenario: &mut Scenario, namespaces: &Namespaces, node: usize) -> Result<()> {
        match self {
            Self::Kill | Self::LoseDisk => scenario.restart(node),
            Self::Stop => {
                scenario.record_note(node, "SIGCONT");
                scenario.cluster.signal(node, Signal::CONT)
            }
            Self::Disk(_) => {
                scenario.record_note(node, "disk healed");
                DiskFault::end(&scenario.cluster.nodes[node])
            }
            Self::Partition(_) => {
                scenario.record_note(node, "healed");
                namespaces.heal()?;
                namespaces.plug(node, true)
            }
        }
    }
}

#[test]
fn survives_concurrent_faults() -> Result<()> {
    in_namespaces(
        "survives_concurrent_faults",
        "mixed",
        |scenario, namespaces| {
            while scenario.has_time_left()? {
                let node = scenario.random.below(NODES);
                let first = CrashFault::any(scenario, true);
                first.inject(scenario, namespaces, node)?;
                std::thread::sleep(scenario.random.millis(0, 1500));
                let other = (node + 1 + scenario.random.below(NODES - 1)) % NODES;
                let second =
                    (scenario.random.below(2) == 0).then(|| CrashFault::any(scenario, false));
                if let Some(second) = second {
                    second.inject(scenario, namespaces, other)?;
                    std::thread::sleep(scenario.random.millis(0, 3000));
                }
                // If both nodes are partitioned, this heals both.
                first.end(scenario, namespaces, node)?;
                std::thread::sleep(scenario.random.millis(0, 1000));
                if let Some(second) = second {
                    second.end(scenario, namespaces, other)?;
                }
                scenario.cluster.wait_until_healthy()?;
                std::thread::sleep(Duration::from_millis(300));
            }
            Ok(())
        },
    )
}
