//! Finds the commands among the processes of a pod, and leaves exec probes out of its CPU time.
//! Pure.
//!
//! `celery inspect ping` starts an interpreter every ten seconds, which takes more CPU time than a
//! busy pod needs. The cgroup cannot tell that time from the program's. But the container runtime
//! is the parent of a probe, so no process of the pod inherits the probe's time when it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::commands::{HOOK_DELAY, may_be_probe};

/// The unit of the times in `/proc/PID/stat`, in milliseconds (`USER_HZ` is 100).
const CLOCK_TICK_MILLIS: u64 = 10;

/// The bit of signal 17 in a set of signals.
const SIGCHLD_MASK: u64 = 1 << 16;

/// The fields of `/proc/PID/stat` that tell a program from a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessStat {
    pub(crate) id: u32,
    parent: u32,
    /// The ID of the process that has started this one's session.
    session: u32,
    /// The CPU time of the process, and of the children that it has waited for.
    used: Duration,
    /// Time from the boot of the node to the start of the process.
    started_at: Duration,
    /// The process ignores `SIGCHLD`, so the time of its children is lost when they end.
    ignores_children: bool,
}

impl ProcessStat {
    /// Parses the fields 1, 4, 6, 14 to 17, 22 and 33 of `proc_pid_stat(5)`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        // The name of the command, in parentheses, may contain any character.
        let (id, rest) = text.split_once(" (")?;
        let (_name, rest) = rest.rsplit_once(") ")?;
        let fields: Vec<&str> = rest.split(' ').collect();
        let field = |number: usize| fields.get(number - 3).copied();
        let time = |number: usize| {
            let ticks: u64 = field(number)?.parse().ok()?;
            Some(Duration::from_millis(
                ticks.saturating_mul(CLOCK_TICK_MILLIS),
            ))
        };

        Some(Self {
            id: id.parse().ok()?,
            parent: field(4)?.parse().ok()?,
            session: field(6)?.parse().ok()?,
            used: (14..=17).map(time).sum::<Option<Duration>>()?,
            started_at: time(22)?,
            ignores_children: field(33)?.parse::<u64>().ok()? & SIGCHLD_MASK != 0,
        })
    }
}

/// The processes of one pod, without and with its probes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PodProcesses {
    /// The CPU time of all processes other than probes.
    pub(crate) used_by_programs: Duration,
    /// The IDs of the probes and of their descendants.
    pub(crate) probes: BTreeSet<u32>,
}

impl PodProcesses {
    /// Sorts the processes of a pod's `containers`, `uptime` after the boot of the node. Returns
    /// `None` if they do not account for the time of the programs.
    pub(crate) fn sort(
        containers: &[Vec<ProcessStat>],
        probe_timeout: Duration,
        uptime: Duration,
    ) -> Option<Self> {
        let processes = || containers.iter().flatten();
        if processes().next().is_none() || processes().any(|process| process.ignores_children) {
            return None;
        }

        let mut pending: Vec<u32> = commands(containers)
            .iter()
            .filter(|command| may_be_probe(command.started_at, probe_timeout, uptime))
            .map(|probe| probe.id)
            .collect();

        let mut children = BTreeMap::<u32, Vec<u32>>::new();
        for process in processes() {
            children.entry(process.parent).or_default().push(process.id);
        }
        let mut probes = BTreeSet::new();
        while let Some(id) = pending.pop() {
            probes.insert(id);
            pending.extend(children.remove(&id).unwrap_or_default());
        }

        let programs = processes().filter(|process| !probes.contains(&process.id));
        Some(Self {
            used_by_programs: programs.map(|process| process.used).sum(),
            probes,
        })
    }
}

/// Returns the processes that the runtime has added to a pod's `containers`: `kubectl exec`, probes
/// and hooks. Only those, and the main process of a container, have a parent outside of the pod.
pub(crate) fn commands(containers: &[Vec<ProcessStat>]) -> Vec<ProcessStat> {
    let processes = containers.iter().flatten();
    let ids: BTreeSet<u32> = processes.map(|process| process.id).collect();

    let mut commands = Vec::new();
    for container in containers {
        let mut started_by_runtime = container.clone();
        started_by_runtime.retain(|process| !ids.contains(&process.parent));
        started_by_runtime.sort_by_key(|process| process.started_at);
        commands.extend(started_by_runtime.into_iter().skip(1));
    }
    commands
}

/// Returns whether one of the [`commands`] is too old for a probe.
pub(crate) fn has_command(
    containers: &[Vec<ProcessStat>],
    probe_timeout: Duration,
    uptime: Duration,
) -> bool {
    commands(containers)
        .iter()
        .any(|command| !may_be_probe(command.started_at, probe_timeout, uptime))
}

/// Returns whether a container runs a process that a command may have left behind.
///
/// The runtime starts each command in a new session, which its descendants keep or replace with an
/// orphaned one. A session is the program's if it began with the container, or if its leader is a
/// child of another process in the container.
pub(crate) fn has_leftover(
    container: &[ProcessStat],
    probe_timeout: Duration,
    uptime: Duration,
) -> bool {
    let Some(started_at) = container.iter().map(|process| process.started_at).min() else {
        return false;
    };
    let ids: BTreeSet<u32> = container.iter().map(|process| process.id).collect();

    let mut program_sessions = BTreeSet::new();
    for process in container {
        let is_early = process.started_at <= started_at + HOOK_DELAY;
        let leads_session = process.id == process.session;
        if is_early || (leads_session && ids.contains(&process.parent)) {
            program_sessions.insert(process.session);
        }
    }

    container
        .iter()
        .filter(|process| !program_sessions.contains(&process.session))
        .any(|process| !may_be_probe(process.started_at, probe_timeout, uptime))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The container runtime.
    const SHIM: u32 = 1;
    const UPTIME: Duration = Duration::from_secs(1000);

    /// Returns a process that has used one second of CPU time.
    fn process(id: u32, parent: u32, age_secs: u64) -> ProcessStat {
        ProcessStat {
            id,
            parent,
            session: id,
            used: Duration::from_secs(1),
            started_at: UPTIME - Duration::from_secs(age_secs),
            ignores_children: false,
        }
    }

    #[track_caller]
    fn check(containers: &[Vec<ProcessStat>], expected_probes: &[u32]) {
        let sorted = PodProcesses::sort(containers, Duration::from_secs(10), UPTIME).unwrap();
        assert_eq!(Vec::from_iter(sorted.probes), expected_probes);

        let programs = containers.iter().flatten().count() - expected_probes.len();
        assert_eq!(sorted.used_by_programs.as_secs(), programs as u64);
    }

    #[test]
    fn a_probe_is_a_young_child_of_the_runtime_beside_the_main_process() {
        let main = process(10, SHIM, 500);

        // A shell that runs `celery inspect ping`, beside a new child of the worker.
        let ping = [process(20, SHIM, 3), process(21, 20, 3)];
        check(
            &[vec![main, process(11, 10, 1), ping[0], ping[1]]],
            &[20, 21],
        );

        // A command of `kubectl exec` that has outlasted every probe.
        check(
            &[vec![main, process(20, SHIM, 13), process(21, 20, 1)]],
            &[],
        );

        // A sidecar that has just been restarted.
        check(&[vec![main], vec![process(30, SHIM, 1)]], &[]);

        // With `shareProcessNamespace`, the pause container adopts orphans.
        check(
            &[vec![process(9, SHIM, 501)], vec![main, process(12, 9, 1)]],
            &[],
        );
    }

    #[test]
    fn a_command_is_an_old_child_of_the_runtime_beside_the_main_process() {
        let pause = vec![process(9, SHIM, 501)];
        let main = process(10, SHIM, 500);

        for (case, other, expected) in [
            ("a worker", process(11, 10, 500), false),
            (
                "a daemon that pause has adopted",
                process(11, 9, 400),
                false,
            ),
            ("a probe", process(11, SHIM, 12), false),
            ("a command", process(11, SHIM, 13), true),
        ] {
            let containers = [pause.clone(), vec![other, main]];
            let found = has_command(&containers, Duration::from_secs(10), UPTIME);
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn a_leftover_is_in_a_late_session_that_the_program_has_not_started() {
        const PAUSE: u32 = 9;
        const MAIN: u32 = 10;
        const ENDED: u32 = 19;

        for (case, parent, session, age_secs, expected) in [
            ("a worker", MAIN, MAIN, 60, false),
            ("an orphan of the program", PAUSE, MAIN, 60, false),
            ("a backend of PostgreSQL", MAIN, 20, 60, false),
            ("a daemon of the entrypoint", PAUSE, ENDED, 490, false),
            ("a probe", SHIM, 20, 12, false),
            ("nohup with shareProcessNamespace", PAUSE, ENDED, 60, true),
            ("tmux with shareProcessNamespace", PAUSE, 20, 60, true),
            ("a command with hostPID", SHIM, 20, 60, true),
            ("nohup without BTF", MAIN, ENDED, 60, true),
        ] {
            let other = ProcessStat {
                session,
                ..process(20, parent, age_secs)
            };
            let container = [other, process(MAIN, SHIM, 500)];
            let found = has_leftover(&container, Duration::from_secs(10), UPTIME);
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn parses_a_process_with_any_name() {
        let text = "42 (a) S 9 (b) R 7 42 42 0 -1 4194304 95 0 0 0 100 20 3 4 20 0 1 0 5000 27 0 0 0 0 0 0 0 0 0 65536 0\n";
        let expected = ProcessStat {
            id: 42,
            parent: 7,
            session: 42,
            used: Duration::from_millis(1270),
            started_at: Duration::from_secs(50),
            ignores_children: true,
        };
        assert_eq!(ProcessStat::parse(text), Some(expected));
        assert_eq!(ProcessStat::parse("42 (a) R 7"), None);
        assert_eq!(
            PodProcesses::sort(&[vec![expected]], Duration::MAX, UPTIME),
            None
        );
    }
}
