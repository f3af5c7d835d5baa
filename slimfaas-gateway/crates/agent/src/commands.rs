//! Tells the commands of people from probes, by the time for which they run. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_ebpf::contract::ExecCommand;

use crate::observed::CgroupId;

/// Time that a runtime may take to end a probe after its timeout.
const KILL_DELAY: Duration = Duration::from_secs(2);
/// Time after the start of a container within which a kubelet starts its `postStart` command.
pub(crate) const HOOK_DELAY: Duration = Duration::from_secs(30);

/// Returns whether a command is young enough to be a probe with this `timeout`.
pub(crate) fn may_be_probe(started_at: Duration, timeout: Duration, now: Duration) -> bool {
    now <= started_at + timeout + KILL_DELAY
}

/// The start times of the commands that a runtime has executed in one container.
#[derive(Default)]
pub(crate) struct ContainerCommands(Vec<Duration>);

impl ContainerCommands {
    /// Groups the kernel's entries, whose key is a process ID, by the cgroup of their container.
    pub(crate) fn group(entries: BTreeMap<u32, ExecCommand>) -> BTreeMap<CgroupId, Self> {
        let mut containers = BTreeMap::<_, Self>::new();
        for entry in entries.into_values() {
            let commands = containers.entry(entry.container).or_default();
            commands.0.push(Duration::from_nanos(entry.started_at));
        }
        containers
    }

    /// Returns whether a command has run for longer than a probe with this timeout can.
    pub(crate) fn outlasts_probe(&self, timeout: Duration, now: Duration) -> bool {
        self.0
            .iter()
            .any(|started_at| !may_be_probe(*started_at, timeout, now))
    }

    /// Removes the commands that may be the hooks of containers with these `starts`. Those and
    /// `booted_at` are Unix times.
    pub(crate) fn remove_hooks(&mut self, starts: &[Duration], booted_at: Duration) {
        self.0.retain(|started_at| {
            let command = booted_at + *started_at;
            starts
                .iter()
                .all(|start| start.abs_diff(command) > HOOK_DELAY)
        });
    }

    /// Returns the number of the container's entries in the kernel's map.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::COMMANDS_PER_POD;

    use super::*;

    #[test]
    fn the_oldest_command_decides() {
        let entries = (0..COMMANDS_PER_POD).map(|pid| {
            let started_at = u64::from(COMMANDS_PER_POD + 2 - pid) * 1_000_000_000;
            (
                pid,
                ExecCommand {
                    container: 7,
                    started_at,
                    pod: 6,
                },
            )
        });
        let commands = &ContainerCommands::group(entries.collect())[&7];

        let now = Duration::from_secs(20);
        assert!(commands.outlasts_probe(Duration::from_secs(14), now));
        assert!(!commands.outlasts_probe(Duration::from_secs(15), now));
        assert_eq!(commands.count(), COMMANDS_PER_POD as usize);
    }
}
