//! A cgroup with a memory limit and without swap, in a hierarchy of either version.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// A memory cgroup. Drop it after its processes have exited, which removes it.
pub struct MemoryCgroup {
    path: PathBuf,
    is_v1: bool,
}

impl MemoryCgroup {
    /// Creates a cgroup with a limit of `bytes`.
    ///
    /// # Errors
    /// Without root, or without the memory controller.
    pub fn create(bytes: u64) -> Result<Self> {
        let is_v1 = Path::new("/sys/fs/cgroup/memory/memory.limit_in_bytes").is_file();
        let root = Path::new(if is_v1 {
            "/sys/fs/cgroup/memory"
        } else {
            "/sys/fs/cgroup"
        });
        let group = Self {
            path: root.join(format!("slimfaas-memory-{}", std::process::id())),
            is_v1,
        };
        fs::create_dir(&group.path)
            .with_context(|| format!("cannot create {}", group.path.display()))?;
        let (limit, optional) = match is_v1 {
            // Version 1 counts socket buffers separately, and only once they have a limit.
            true => (
                "limit_in_bytes",
                vec![
                    ("memsw.limit_in_bytes", bytes),
                    ("kmem.tcp.limit_in_bytes", 1 << 40),
                ],
            ),
            false => ("max", vec![("swap.max", 0)]),
        };
        fs::write(group.file(limit), bytes.to_string())
            .context("the memory controller is not enabled")?;
        for (name, value) in optional {
            let _unsupported = fs::write(group.file(name), value.to_string());
        }
        Ok(group)
    }

    /// Returns the directory of the cgroup.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the number of processes that the OOM killer has ended.
    ///
    /// # Errors
    /// When the kernel does not report it.
    pub fn oom_kills(&self) -> Result<u64> {
        let events =
            fs::read_to_string(self.file(if self.is_v1 { "oom_control" } else { "events" }))?;
        Ok(events
            .lines()
            .find_map(|line| line.strip_prefix("oom_kill "))
            .context("no oom_kill")?
            .parse()?)
    }

    /// Describes the peaks that this kernel reports. They include the reclaimable page cache.
    pub fn peaks(&self) -> String {
        let peak = |name: &str| {
            let bytes: u64 = fs::read_to_string(self.file(name))
                .ok()?
                .trim()
                .parse()
                .ok()?;
            Some(format!("memory.{name} {} MiB", bytes >> 20))
        };
        let names = ["peak", "max_usage_in_bytes", "kmem.tcp.max_usage_in_bytes"];
        names
            .into_iter()
            .filter_map(peak)
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn file(&self, name: &str) -> PathBuf {
        self.path.join(format!("memory.{name}"))
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _still_in_use = fs::remove_dir(&self.path);
    }
}
