//! Reads information about processes from `/proc`; finds nothing on other systems.

use std::fs;

use procfs_core::FromRead as _;
use procfs_core::process::{LimitValue, Limits, Stat};

fn stat(pid: i32) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/stat")).ok()
}

pub(crate) fn all() -> impl Iterator<Item = Stat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| stat(entry.file_name().to_str()?.parse().ok()?))
}

/// Returns the soft limit `RLIMIT_LOCKS` of a process; `None` if it is unlimited or not readable.
pub(crate) fn lock_limit(pid: i32) -> Option<u64> {
    let limits = Limits::from_file(format!("/proc/{pid}/limits")).ok()?;
    match limits.max_file_locks.soft_limit {
        LimitValue::Value(limit) => Some(limit),
        LimitValue::Unlimited => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn finds_this_process() {
        let pid = i32::try_from(std::process::id()).unwrap();

        let found = stat(pid).unwrap();

        assert!(found.starttime > 0);
        assert!(found.pgrp > 0);
        assert!(all().any(|stat| stat.pid == pid));
    }
}
