//! The process's limits of open files and memory, and the budgets that follow from them.

mod allocator;
mod budget;

use std::path::Path;

pub use self::allocator::{fit_allocator, is_under_memory_pressure};
pub use self::budget::{CONNECTION_BYTES, MEMORY_BYTES_MIN, ProcessBudget};

/// File descriptors per client connection: its socket, plus an upstream connection or a body file.
const FILES_PER_CONNECTION: u64 = 2;

/// Limits from this value up mean unlimited: cgroup v1 reports a little below `i64::MAX` in that
/// case.
const UNLIMITED_MEMORY: u64 = 1 << 60;

/// The resource limits of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessResources {
    /// Maximum open file descriptors (`ulimit -n`).
    pub files: u64,
    /// Lowest memory limit of the process's cgroups, in bytes.
    pub memory: Option<u64>,
}

impl ProcessResources {
    /// Reads the limits of the current process.
    pub fn of_process() -> Self {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self {
            files: files.unwrap_or(u64::MAX),
            memory: memory_limit(&groups, Path::new("/sys/fs/cgroup")),
        }
    }

    /// Returns how many client connections fit three quarters of the file descriptors, each with a
    /// request in flight.
    pub fn connections(&self) -> u64 {
        (self.files / 4 * 3 / FILES_PER_CONNECTION).max(1)
    }

    /// Returns the limit on idle upstream connections: an eighth of the file descriptors. The
    /// remaining eighth is for listeners, the store, peers, probes and deliveries.
    pub fn idle_upstream_max(&self) -> u64 {
        self.files / 8
    }
}

/// Returns the lowest limit of the process's cgroup and those above it. `groups` is the text of
/// `/proc/self/cgroup`.
fn memory_limit(groups: &str, mounted_at: &Path) -> Option<u64> {
    groups
        .lines()
        .filter_map(|line| memory_limit_in_hierarchy(line, mounted_at))
        .min()
        .filter(|limit| *limit < UNLIMITED_MEMORY)
}

/// Returns the lowest limit for one line of `/proc/self/cgroup`: `ID:CONTROLLERS:PATH`.
fn memory_limit_in_hierarchy(line: &str, mounted_at: &Path) -> Option<u64> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, group) = rest.split_once(':')?;

    let is_cgroup_v2 = controllers.is_empty();
    let (dir, file) = if is_cgroup_v2 {
        (mounted_at.to_owned(), "memory.max")
    } else if controllers.split(',').any(|name| name == "memory") {
        (mounted_at.join("memory"), "memory.limit_in_bytes")
    } else {
        return None;
    };

    // In a container the path may be the host's, of which only the root is visible here.
    Path::new(group.trim_start_matches('/'))
        .ancestors()
        .filter_map(|ancestor| std::fs::read_to_string(dir.join(ancestor).join(file)).ok())
        .filter_map(|text| text.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_fit_the_file_descriptors() {
        for (files, connections) in [(1024, 384), (65_536, 24_576), (0, 1)] {
            let resources = ProcessResources {
                files,
                memory: None,
            };
            assert_eq!(resources.connections(), connections, "{resources:?}");
            assert!(
                resources.connections() * 2 + resources.idle_upstream_max() <= files.max(2),
                "{resources:?}"
            );
        }
    }

    #[test]
    fn the_lowest_memory_limit_above_the_process_counts() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("pod/memory.max", "1000\n"),
            ("pod/container/memory.max", "max\n"),
            ("pod/small/memory.max", "500\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/old/memory.limit_in_bytes", "700\n"),
        ];
        for (file, text) in files {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }

        for (groups, limit) in [
            ("0::/pod/container\n", Some(1000)),
            ("0::/pod/small\n", Some(500)),
            ("0::/\n", None),
            ("5:cpu,memory:/old/unseen\n4:pids:/\n0::/\n", Some(700)),
            ("5:memory:/unseen/here\n", None),
            ("", None),
        ] {
            assert_eq!(memory_limit(groups, root.path()), limit, "{groups:?}");
        }
        assert!(ProcessResources::of_process().files > 0);
    }
}
