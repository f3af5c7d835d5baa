//! Injects faults into the disks of nodes: through a preloaded library (`disk_faults.c`), or by
//! filling a tmpfs.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use slimfaas_tests::process::{Scratch, run};

use super::cluster::{Cluster, Node};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/crash/disk_faults.c");
const COMPILE_TIMEOUT: Duration = Duration::from_secs(120);

/// A fault of all files in a store's directory. The library knows the variants by name.
#[derive(Clone, Copy, Debug)]
pub(super) enum DiskFault {
    /// Each sync takes 500 ms.
    SlowSyncs,
    /// Syncs do not return.
    HangingSyncs,
    /// Reads, writes and syncs do not return.
    HangingIo,
    /// Writes fail with `ENOSPC`, although the file system reports free space.
    NoSpace,
}

impl DiskFault {
    pub(super) const ALL: [Self; 4] = [
        Self::SlowSyncs,
        Self::HangingSyncs,
        Self::HangingIo,
        Self::NoSpace,
    ];

    /// Builds the library, and preloads it into the nodes from their next start on.
    pub(super) fn prepare(cluster: &mut Cluster) -> Result<()> {
        let library = cluster.dir.join("disk_faults.so");
        let mut command = Command::new("cc");
        command
            .args(["-std=c23", "-shared", "-fPIC", SOURCE, "-o"])
            .arg(&library);
        let (succeeded, output) = run("cc", &mut command, COMPILE_TIMEOUT, &cluster.dir)?;
        ensure!(succeeded, "failed to compile {SOURCE}: {output}");
        for node in &mut cluster.nodes {
            node.environment
                .push(("LD_PRELOAD".to_owned(), library.display().to_string()));
        }
        Ok(())
    }

    /// Starts the fault, which outlasts restarts of the node.
    pub(super) fn inject(self, node: &Node) -> Result<()> {
        Ok(std::os::unix::fs::symlink(
            format!("{self:?}"),
            node.dir.with_extension("fault"),
        )?)
    }

    /// Ends the node's fault, and with it the operations that hang.
    pub(super) fn end(node: &Node) -> Result<()> {
        Ok(std::fs::remove_file(node.dir.with_extension("fault"))?)
    }
}

/// A tmpfs of 64 MiB, which is unmounted when dropped.
pub(super) struct SmallDisk(Scratch);

impl SmallDisk {
    /// Bytes that a gateway keeps free on it by default.
    pub(super) const RESERVE_BYTES: u64 = 4 << 20;

    /// Mounts the file system, which needs root.
    pub(super) fn mount() -> Result<Self> {
        let scratch = Scratch::new("disk")?;
        mount(
            "tmpfs",
            scratch.path(),
            "tmpfs",
            MountFlags::empty(),
            c"size=64m",
        )?;
        Ok(Self(scratch))
    }

    pub(super) fn store_dir(&self) -> PathBuf {
        self.0.path().join("store")
    }

    /// Fills the disk with another file, except for `free_bytes`.
    pub(super) fn fill(&self, free_bytes: u64) -> Result<()> {
        let ballast = std::fs::File::create(self.0.path().join("ballast"))?;
        loop {
            let system = fstatvfs(&ballast)?;
            match fallocate(
                &ballast,
                FallocateFlags::empty(),
                0,
                system.f_bavail * system.f_frsize - free_bytes,
            ) {
                // The node has written something meanwhile.
                Err(rustix::io::Errno::NOSPC) => {}
                filled => return Ok(filled?),
            }
        }
    }

    /// Removes the file of [`Self::fill`].
    pub(super) fn free(&self) -> Result<()> {
        Ok(std::fs::remove_file(self.0.path().join("ballast"))?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Detached at once; the file system goes when the last open file is closed.
        let _unmounted = unmount(self.0.path(), UnmountFlags::DETACH);
    }
}
