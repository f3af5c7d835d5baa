//! Marks the descendants of a gateway, to find those that have left their process group.
//!
//! The mark is a number in the soft limit `RLIMIT_LOCKS`, which Linux has not enforced since 2.4.25,
//! and which every child inherits. A variable would not do: a daemon may clear its environment, or
//! overwrite it with its title, as nginx and Redis do.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io;
use std::ops::RangeInclusive;

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};

use crate::procfs;

/// The lowest bits of a mark number the processes that one gateway has started.
const PROCESS_BITS: u32 = 20;
/// The next bits tell a gateway from its predecessor, whose reaper may still be at work.
const GATEWAY_BITS: u32 = 10;
/// The next 32 bits are a hash of the state directory. This one is above any real limit.
const MARKED: u64 = 1 << 62;

/// Maximum number of searches for marked processes, which may fork meanwhile.
const SWEEPS_MAX: usize = 10;

/// The marks of one state directory, of one gateway in it, or of one of its processes.
pub(crate) type Marks = RangeInclusive<u64>;

/// Returns the marks of all gateways that use the state directory with this `id`.
pub(crate) fn of_directory(id: impl Hash) -> Marks {
    let mut hasher = DefaultHasher::new();
    id.hash(&mut hasher);
    let hash = hasher.finish() >> 32;

    let free_bits = GATEWAY_BITS + PROCESS_BITS;
    block(MARKED | (hash << free_bits), free_bits)
}

/// Returns the marks of the gateway with this `pid`.
pub(crate) fn of_gateway(directory: &Marks, pid: u32) -> Marks {
    let number = u64::from(pid) % (1 << GATEWAY_BITS);
    block(directory.start() | (number << PROCESS_BITS), PROCESS_BITS)
}

/// Returns the mark of a gateway's process with this `number`.
pub(crate) fn of_process(gateway: &Marks, number: u64) -> u64 {
    gateway.start() | (number % (1 << PROCESS_BITS))
}

fn block(first: u64, free_bits: u32) -> Marks {
    first..=first + ((1 << free_bits) - 1)
}

/// Returns whether a mark can be set. The hard limit must leave room for it, as it does by default,
/// and a sandbox may reject any change of this limit.
pub(crate) fn is_supported() -> bool {
    let limit = getrlimit(Resource::Locks);
    limit.maximum.is_none() && setrlimit(Resource::Locks, limit).is_ok()
}

/// Marks this process and its future descendants.
pub(crate) fn set_own(mark: u64) -> io::Result<()> {
    let limit = Rlimit {
        current: Some(mark),
        maximum: None,
    };
    Ok(setrlimit(Resource::Locks, limit)?)
}

/// Returns whether this process has one of the `marks`.
pub(crate) fn has_own(marks: &Marks) -> bool {
    let limit = getrlimit(Resource::Locks);
    limit.current.is_some_and(|mark| marks.contains(&mark))
}

/// Kills the processes with one of the `marks`, and returns their number.
pub(crate) fn kill(marks: &Marks) -> usize {
    let mut killed = BTreeSet::new();
    for _ in 0..SWEEPS_MAX {
        let killed_before = killed.len();
        // A zombie keeps its limits.
        for stat in procfs::all().filter(|stat| stat.state != 'Z') {
            if procfs::lock_limit(stat.pid).is_some_and(|mark| marks.contains(&mark))
                && let Some(pid) = Pid::from_raw(stat.pid)
                && kill_process(pid, Signal::KILL).is_ok()
            {
                killed.insert(stat.pid);
            }
        }
        if killed.len() == killed_before {
            break;
        }
    }
    killed.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_belongs_only_to_its_gateway_and_its_directory() {
        let directory = of_directory("shop");
        let gateway = of_gateway(&directory, u32::MAX);

        for number in [0, 1, u64::MAX] {
            let mark = of_process(&gateway, number);

            assert!(gateway.contains(&mark) && directory.contains(&mark));
            assert!(!of_gateway(&directory, u32::MAX - 1).contains(&mark));
            assert!(!of_directory("bank").contains(&mark));
        }
    }
}
