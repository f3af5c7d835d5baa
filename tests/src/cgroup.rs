//! A cgroup with a memory limit and without swap, in a hierarchy of either version.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

/// A limit in bytes that no test reaches.
const UNREACHABLE_LIMIT: u64 = 1 << 40;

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
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);

        let is_v1 = Path::new("/sys/fs/cgroup/memory/memory.limit_in_bytes").is_file();
        let root = Path::new(if is_v1 {
            "/sys/fs/cgroup/memory"
        } else {
            "/sys/fs/cgroup"
        });
        let group = Self {
            path: root.join(format!("slimfaas-memory-{}-{number}", std::process::id())),
            is_v1,
        };

        fs::create_dir(&group.path)
            .with_context(|| format!("cannot create {}", group.path.display()))?;
        group
            .set_limit(bytes)
            .context("the memory controller is not enabled")?;
        Ok(group)
    }

    /// Limits the memory. Swap and socket accounting are optional, since not all kernels have them.
    fn set_limit(&self, bytes: u64) -> std::io::Result<()> {
        if self.is_v1 {
            self.write("limit_in_bytes", bytes)?;
            let _ = self.write("memsw.limit_in_bytes", bytes);
            // Version 1 counts socket buffers separately, and only once they have a limit.
            let _ = self.write("kmem.tcp.limit_in_bytes", UNREACHABLE_LIMIT);
        } else {
            self.write("max", bytes)?;
            let _ = self.write("swap.max", 0);
        }
        Ok(())
    }

    fn write(&self, name: &str, value: u64) -> std::io::Result<()> {
        fs::write(self.file(name), value.to_string())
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
        let name = if self.is_v1 { "oom_control" } else { "events" };
        let events = fs::read_to_string(self.file(name))?;
        let count = events
            .lines()
            .find_map(|line| line.strip_prefix("oom_kill "))
            .context("no oom_kill")?;
        Ok(count.parse()?)
    }

    /// Describes the peaks that this kernel reports. They include the reclaimable page cache.
    pub fn peaks(&self) -> String {
        let names = ["peak", "max_usage_in_bytes", "kmem.tcp.max_usage_in_bytes"];
        names
            .into_iter()
            .filter_map(|name| self.describe_peak(name))
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn describe_peak(&self, name: &str) -> Option<String> {
        let text = fs::read_to_string(self.file(name)).ok()?;
        let bytes: u64 = text.trim().parse().ok()?;
        Some(format!("memory.{name} {} MiB", bytes >> 20))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.path.join(format!("memory.{name}"))
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // Fails while the cgroup still has processes.
        let _ = fs::remove_dir(&self.path);
    }
}
