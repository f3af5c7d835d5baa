//! Tells the commands of people from probes, by the time for which they run. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_ebpf::contract::ExecCommand;

use crate::observed::CgroupId;

/// Time that a runtime may take to end a probe after its timeout.
const KILL_DELAY: Duration = Duration::from_secs(2);
/// One container's share of the kernel's map of commands.
const COMMANDS_PER_CONTAINER: usize = 16;

/// The commands that a runtime has executed in one container, the oldest first.
#[derive(Default)]
pub(crate) struct ContainerCommands(Vec<RunningCommand>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RunningCommand {
    started_at: Duration,
    pid: u32,
}

impl ContainerCommands {
    /// Groups the kernel's entries, whose key is a process ID, by the cgroup of their container.
    pub(crate) fn group(entries: BTreeMap<u32, ExecCommand>) -> BTreeMap<CgroupId, Self> {
        let mut containers = BTreeMap::<_, Self>::new();
        for (pid, entry) in entries {
            let started_at = Duration::from_nanos(entry.started_at);
            let commands = containers.entry(entry.container).or_default();
            commands.0.push(RunningCommand { started_at, pid });
        }

        for commands in containers.values_mut() {
            commands.0.sort_unstable();
        }
        containers
    }

    /// Returns whether a command has run for longer than a probe with this timeout can.
    pub(crate) fn outlasts_probe(&self, timeout: Duration, now: Duration) -> bool {
        self.0
            .first()
            .is_some_and(|oldest| oldest.started_at + timeout + KILL_DELAY < now)
    }

    /// Returns the process IDs beyond the container's share.
    pub(crate) fn surplus(&self) -> impl Iterator<Item = u32> {
        self.0
            .iter()
            .skip(COMMANDS_PER_CONTAINER)
            .map(|command| command.pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_command_decides_and_the_newest_exceed_the_share() {
        let entries = (0..18).map(|pid| {
            let started_at = u64::from(20 - pid) * 1_000_000_000;
            (
                pid,
                ExecCommand {
                    container: 7,
                    started_at,
                },
            )
        });
        let commands = &ContainerCommands::group(entries.collect())[&7];

        let now = Duration::from_secs(20);
        assert!(commands.outlasts_probe(Duration::from_secs(14), now));
        assert!(!commands.outlasts_probe(Duration::from_secs(15), now));
        assert_eq!(commands.surplus().collect::<Vec<_>>(), [1, 0]);
    }
}
