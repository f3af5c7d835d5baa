//! Older kernels from Debian's packages, which the kernel suite boots in an emulator to run their
//! verifiers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::packages::{DEBIAN_KEYRING, debian_mirror, output};
use crate::terminal::progress;
use crate::tools;

/// Binaries that boot the kernels, each with its Debian package.
pub(super) const BINARIES: &[(&str, &str)] = &[
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("busybox", "busybox-static"),
    ("cpio", "cpio"),
    ("xz", "xz-utils"),
];
/// Kernel modules needed for zram swap. Some kernels have some of them built in.
const MODULES: [&str; 4] = [
    "lib/lz4/lz4_compress",
    "lib/lz4/lz4hc_compress",
    "mm/zsmalloc",
    "drivers/block/zram/zram",
];
/// Debian releases and their kernel versions.
const RELEASES: &[(&str, &str)] = &[
    ("bullseye", "5.10"),
    ("bookworm", "6.1"),
    ("trixie", "6.12"),
    ("trixie-backports", "6.18"),
];

/// Downloads missing kernels.
pub(super) fn install() -> Result<()> {
    let dir = tools::dir()?.join("kernels");
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;

    for (release, version) in RELEASES {
        let has_kernel = has_file_with_prefix(&dir, &format!("vmlinuz-{version}."))?;
        let has_modules = has_file_with_prefix(&dir, &format!("zram-{version}."))?;
        if !has_kernel || !has_modules {
            download(&dir, release, version)
                .with_context(|| format!("cannot download Linux {version} of {release}"))?;
        }
    }
    Ok(())
}

fn has_file_with_prefix(dir: &Path, prefix: &str) -> Result<bool> {
    let mut entries = fs::read_dir(dir)?.flatten();
    Ok(entries.any(|entry| entry.file_name().to_string_lossy().starts_with(prefix)))
}

/// Downloads one kernel and its [`MODULES`] into `dir`.
fn download(dir: &Path, release: &str, version: &str) -> Result<()> {
    progress(&format!("downloading Linux {version} of {release}"));
    let work_dir = dir.join(format!("{release}.partial"));
    configure_apt(&work_dir, release)?;
    let package = download_package(&work_dir, version)?;

    let package_root = work_dir.join("tree");
    let mut extract = Command::new("dpkg-deb");
    extract.arg("-x").arg(package).arg(&package_root);
    output(&mut extract)?;

    let boot_files = fs::read_dir(package_root.join("boot"))?;
    for entry in boot_files.filter_map(Result::ok) {
        let file_name = entry.file_name();
        let is_kernel_image = file_name.to_string_lossy().starts_with("vmlinuz-");
        if is_kernel_image {
            fs::rename(entry.path(), dir.join(file_name))?;
        }
    }

    // Newer releases keep the modules below `/usr`.
    for parent in ["lib/modules", "usr/lib/modules"] {
        let Ok(version_dirs) = fs::read_dir(package_root.join(parent)) else {
            continue;
        };
        for version_dir in version_dirs.filter_map(Result::ok) {
            extract_modules(&version_dir, dir)?;
        }
    }

    fs::remove_dir_all(&work_dir).context("cannot remove temporary files")
}

/// Sets up private package lists in `work`, so that the system's are left unchanged.
fn configure_apt(work: &Path, release: &str) -> Result<()> {
    for part in ["lists/partial", "cache/archives/partial", "tree"] {
        fs::create_dir_all(work.join(part))?;
    }

    let site = debian_mirror()?;
    fs::write(
        work.join("list"),
        format!("deb [signed-by={DEBIAN_KEYRING}] {site} {release} main\n"),
    )?;

    let settings = format!(
        "Dir::Etc::sourcelist \"{work}/list\"; Dir::Etc::sourceparts \"/dev/null\"; \
         Dir::State::lists \"{work}/lists\"; Dir::Cache \"{work}/cache\";\n",
        work = work.display()
    );
    fs::write(work.join("apt.conf"), settings)?;
    Ok(())
}

/// Runs one of apt's binaries with the configuration in `work`, and returns its output.
fn apt(work: &Path, binary: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(binary);
    command.arg("-c").arg(work.join("apt.conf"));
    output(command.args(arguments).current_dir(work))
}

/// Downloads the package of a kernel version into `work`, and returns its path.
fn download_package(work: &Path, version: &str) -> Result<PathBuf> {
    apt(work, "apt-get", &["-q", "update"])?;

    let pattern = format!("^linux-image-{}.*cloud-amd64$", version.replace('.', "\\."));
    let listed = apt(work, "apt-cache", &["search", "--names-only", &pattern])?;
    let mut names = listed.lines().filter_map(|line| line.split(' ').next());
    let name = names.next_back().context("no kernel package found")?;
    apt(work, "apt-get", &["-q", "download", name])?;

    let mut files = fs::read_dir(work)?.flatten().map(|entry| entry.path());
    files
        .find(|path| path.extension().is_some_and(|end| end == "deb"))
        .context("no package downloaded")
}

/// Moves the [`MODULES`] of one kernel version into `dir`, as `{name}-{version}.ko`.
fn extract_modules(modules: &fs::DirEntry, dir: &Path) -> Result<()> {
    let version = modules.file_name();

    for module in MODULES {
        let file = modules.path().join("kernel").join(format!("{module}.ko"));
        let compressed = file.with_extension("ko.xz");
        if compressed.is_file() {
            output(Command::new("xz").arg("--decompress").arg(&compressed))?;
        }

        if file.is_file() {
            let name = module.rsplit('/').next().unwrap_or(module);
            fs::rename(file, dir.join(format!("{name}-{}.ko", version.display())))?;
        }
    }
    Ok(())
}
