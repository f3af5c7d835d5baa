//! Boots other Linux kernels in QEMU.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::process::{Scratch, run};
use crate::tools::kernels;

/// Default time limit for booting and running a script, without hardware acceleration and beside
/// other tests.
const TIMEOUT: Duration = Duration::from_secs(1200);
/// First lines of the init script.
const MOUNTS: &str = "#!/bin/busybox sh
/bin/busybox mount -t proc proc /proc
/bin/busybox mount -t sysfs sys /sys
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox mount -t cgroup2 cgroup /sys/fs/cgroup
/bin/busybox mount -t bpf bpf /sys/fs/bpf
";

/// Returns the image of the kernel series `version`, for example `6.1`.
///
/// # Errors
/// Fails if a kernel or a tool needed to boot it is not installed.
pub fn kernel(version: &str) -> Result<PathBuf> {
    for (binary, package) in [
        ("qemu-system-x86_64", "qemu-system-x86"),
        ("busybox", "busybox-static"),
        ("cpio", "cpio"),
    ] {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let is_there = std::env::split_paths(&paths).any(|dir| dir.join(binary).is_file());
        ensure!(is_there, "{binary} is missing: install {package}");
    }

    let prefix = format!("vmlinuz-{version}.");
    kernels()?
        .into_iter()
        .find(|path| {
            let name = path.file_name().unwrap_or_default();
            name.to_string_lossy().starts_with(&prefix)
        })
        .with_context(|| format!("Linux {version} is not installed"))
}

/// The source of time of an emulated machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum GuestClock {
    /// The host's clock.
    Host,
    /// One nanosecond for each instruction, so that no timeout in the guest depends on the load of
    /// the host.
    Instructions,
}

/// An emulated machine whose initramfs contains busybox and the added files.
pub struct Machine {
    scratch: Scratch,
    root: PathBuf,
    memory_mib: u32,
    timeout: Duration,
    clock: GuestClock,
}

impl Machine {
    /// Creates a machine with 1 GiB of memory.
    pub fn new() -> Result<Self> {
        let scratch = Scratch::new("machine")?;
        let root = scratch.path().join("root");
        for dir in ["bin", "proc", "sys", "dev"] {
            fs::create_dir_all(root.join(dir))?;
        }

        let machine = Self {
            scratch,
            root,
            memory_mib: 1024,
            timeout: TIMEOUT,
            clock: GuestClock::Host,
        };

        let busybox = Command::new("sh")
            .args(["-c", "command -v busybox"])
            .output()?;
        let busybox_path = String::from_utf8(busybox.stdout)?;
        machine.add(Path::new(busybox_path.trim()), "busybox")?;
        Ok(machine)
    }

    /// Sets the memory in MiB, and the time limit of each boot.
    pub fn with(self, memory_mib: u32, timeout: Duration) -> Self {
        Self {
            memory_mib,
            timeout,
            ..self
        }
    }

    /// Sets the source of time.
    #[must_use]
    pub fn with_clock(self, clock: GuestClock) -> Self {
        Self { clock, ..self }
    }

    /// Copies a file into `/bin`.
    pub fn add(&self, file: &Path, name: &str) -> Result<()> {
        fs::copy(file, self.root.join("bin").join(name))
            .with_context(|| file.display().to_string())?;
        Ok(())
    }

    /// Copies a binary into `/bin`, together with its shared libraries.
    pub fn add_binary(&self, binary: &Path, name: &str) -> Result<()> {
        let to = self.root.join("bin").join(name);
        let status = Command::new("strip")
            .arg("-o")
            .arg(to)
            .arg(binary)
            .status()?;
        ensure!(status.success(), "strip failed");

        let linked = String::from_utf8(Command::new("ldd").arg(binary).output()?.stdout)?;
        let libraries = linked
            .split_whitespace()
            .filter(|word| word.starts_with('/'));

        // Without its cache, the loader searches only its default directories.
        for file in libraries.chain(["/etc/ld.so.cache"]) {
            let target = self.root.join(file.trim_start_matches('/'));
            fs::create_dir_all(target.parent().context("a file is in a directory")?)?;
            fs::copy(file, target)?;
        }
        Ok(())
    }

    /// Packs the added files, with `script` as the init process. Returns the path of the image.
    fn pack_initramfs(&self, script: &str) -> Result<PathBuf> {
        let init = self.root.join("init");
        fs::write(
            &init,
            format!("{MOUNTS}{script}\n/bin/busybox poweroff -f\n"),
        )?;
        fs::set_permissions(&init, fs::Permissions::from_mode(0o755))?;

        let image = self.scratch.path().join("initrd");
        let archive = format!("find . | cpio --quiet -o -H newc > {}", image.display());
        let packed = Command::new("sh")
            .args(["-c", &archive])
            .current_dir(&self.root)
            .status()?;
        ensure!(packed.success(), "cpio failed");
        Ok(image)
    }

    /// Runs a script of busybox's shell with this kernel; returns all output.
    pub fn boot(&self, kernel: &Path, script: &str) -> Result<String> {
        let image = self.pack_initramfs(script)?;

        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(["-accel", "tcg", "-cpu", "Nehalem"]);
        if self.clock == GuestClock::Instructions {
            qemu.args(["-icount", "shift=0"]);
        }
        qemu.args(["-nographic", "-no-reboot"]);
        qemu.arg("-m").arg(self.memory_mib.to_string());
        qemu.arg("-kernel").arg(kernel);
        qemu.arg("-initrd").arg(&image);
        // On a busy host, the kernel's check of its timer interrupt fails with a panic.
        qemu.arg("-append");
        qemu.arg("console=ttyS0 panic=-1 edd=off nokaslr no_timer_check quiet");

        let (_, console) = run("qemu", &mut qemu, self.timeout, self.scratch.path())
            .with_context(|| kernel.display().to_string())?;
        Ok(console)
    }
}
