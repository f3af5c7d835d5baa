//! A CPU cgroup for a test run.
//!
//! In the root cgroup every thread has the weight of a whole child cgroup, unless the scheduler
//! groups its session (autogroup). A suite with hundreds of threads would then leave almost no CPU
//! to the test cluster, which is one child.

use std::fs;
use std::path::{Path, PathBuf};

/// The cgroup v1 hierarchy of the CPU controller. With cgroup v2, init systems keep processes out
/// of the root.
const ROOT: &str = "/sys/fs/cgroup/cpu";

/// Keeps this process and its future children in a cgroup of their own until it is dropped.
pub(super) struct CpuCgroup(PathBuf);

impl CpuCgroup {
    /// Returns `None` if the process is not in the root cgroup, or may not leave it.
    pub(super) fn enter() -> Option<Self> {
        let pid = std::process::id().to_string();
        let members = fs::read_to_string(Path::new(ROOT).join("cgroup.procs")).ok()?;
        if !members.lines().any(|member| member == pid) {
            return None;
        }

        let group = Self(Path::new(ROOT).join("slimfaas-test-run"));
        fs::create_dir_all(&group.0).ok()?;
        fs::write(group.0.join("cgroup.procs"), pid).ok()?;
        Some(group)
    }
}

impl Drop for CpuCgroup {
    fn drop(&mut self) {
        // Fails while another run uses the cgroup, which then removes it.
        let _ = fs::write(Path::new(ROOT).join("cgroup.procs"), "0")
            .and_then(|()| fs::remove_dir(&self.0));
    }
}
