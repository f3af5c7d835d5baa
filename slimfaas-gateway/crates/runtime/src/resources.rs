//! The process's limits of open files and memory, and the number of connections that they allow.

use std::path::Path;

/// A connection, and what its request opens: a connection to a function, or the file of a stored body.
const FILES_PER_CONNECTION: u64 = 2;

/// Of the container's memory. A connection with the longest head and a request in flight takes about 75 KiB; the rest
/// is for everything else.
const MEMORY_PER_CONNECTION: u64 = 128 << 10;

/// Version 1 of cgroups reports a value a little below `i64::MAX` if there is no limit.
const UNLIMITED_MEMORY: u64 = 1 << 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessResources {
    /// Open file descriptors (`ulimit -n`).
    pub files: u64,
    /// The lowest limit of the process's cgroups.
    pub memory: Option<u64>,
}

impl ProcessResources {
    pub fn of_process() -> Self {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self { files: files.unwrap_or(u64::MAX), memory: memory_limit(&groups, Path::new("/sys/fs/cgroup")) }
    }

    /// Client connections, each with a request in flight, that fit the limits. They may use three quarters of the
    /// files.
    pub fn connections(&self) -> u64 {
        let by_files = self.files / 4 * 3 / FILES_PER_CONNECTION;
        let by_memory = self.memory.map_or(u64::MAX, |memory| memory / MEMORY_PER_CONNECTION);
        by_files.min(by_memory).max(1)
    }

    /// Idle connections to functions: an eighth of the files. The remaining eighth is for listeners, the store, other
    /// gateways, probes and deliveries.
    pub fn kept_upstream(&self) -> u64 {
        self.files / 8
    }
}

/// The lowest limit of the process's cgroup and those above it. `groups` is the text of `/proc/self/cgroup`.
fn memory_limit(groups: &str, mounted_at: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (_, line) = line.split_once(':')?;
        let (controllers, group) = line.split_once(':')?;
        let (dir, file) = match controllers {
            "" => (mounted_at.to_owned(), "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (mounted_at.join("memory"), "memory.limit_in_bytes")
            }
            _ => return None,
        };
        // In a container the path may be the host's, of which only the root is visible here.
        let group = Path::new(group.trim_start_matches('/'));
        let all = group.ancestors().filter_map(|group| std::fs::read_to_string(dir.join(group).join(file)).ok());
        all.filter_map(|text| text.trim().parse().ok()).min()
    });
    limits.min().filter(|limit| *limit < UNLIMITED_MEMORY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_fit_files_and_memory() {
        for (files, memory, connections) in [
            (1024, None, 384),
            (65_536, None, 24_576),
            (1_048_576, Some(256 << 20), 2048),
            (1024, Some(1 << 40), 384),
            (0, Some(0), 1),
        ] {
            let resources = ProcessResources { files, memory };
            assert_eq!(resources.connections(), connections, "{resources:?}");
            assert!(resources.connections() * 2 + resources.kept_upstream() <= files.max(2), "{resources:?}");
        }
    }

    #[test]
    fn the_lowest_memory_limit_above_the_process_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("pod/memory.max", "1000\n");
        write("pod/container/memory.max", "max\n");
        write("pod/small/memory.max", "500\n");
        write("memory/memory.limit_in_bytes", "9223372036854771712\n");
        write("memory/old/memory.limit_in_bytes", "700\n");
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
