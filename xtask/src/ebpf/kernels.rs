//! Older kernels from Debian's packages, which the kernel suite boots in an emulator to run their
//! verifiers.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::packages::output;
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
const KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Downloads missing kernels.
pub(super) fn install() -> Result<()> {
    let dir = tools::dir()?.join("kernels");
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    for (release, version) in RELEASES {
        let has = |name: &str| -> Result<bool> {
            let prefix = format!("{name}-{version}.");
            Ok(fs::read_dir(&dir)?
                .flatten()
                .any(|entry| entry.file_name().to_string_lossy().starts_with(&prefix)))
        };
        if !(has("vmlinuz")? && has("zram")?) {
            download(&dir, release, version)
                .with_context(|| format!("cannot download Linux {version} of {release}"))?;
        }
    }
    Ok(())
}

/// Downloads one kernel, using private package lists so that the system's are left unchanged.
fn download(dir: &Path, release: &str, version: &str) -> Result<()> {
    progress(&format!("downloading Linux {version} of {release}"));
    let work = dir.join(format!("{release}.partial"));
    for part in ["lists/partial", "cache/archives/partial", "tree"] {
        fs::create_dir_all(work.join(part))?;
    }
    let sites = output(Command::new("apt-get").args(["indextargets", "--format", "$(SITE)"]))?;
    let site = sites
        .lines()
        .find(|site| site.ends_with("/debian"))
        .context("apt has no Debian mirror configured")?;
    fs::write(
        work.join("list"),
        format!("deb [signed-by={KEYS}] {site} {release} main\n"),
    )?;
    let settings = format!(
        "Dir::Etc::sourcelist \"{work}/list\"; Dir::Etc::sourceparts \"/dev/null\"; Dir::State::lists \"{work}/lists\"; \
         Dir::Cache \"{work}/cache\";\n",
        work = work.display()
    );
    fs::write(work.join("apt.conf"), settings)?;
    let apt = |binary: &str, arguments: &[&str]| {
        output(
            Command::new(binary)
                .arg("-c")
                .arg(work.join("apt.conf"))
                .args(arguments)
                .current_dir(&work),
        )
    };
    apt("apt-get", &["-q", "update"])?;
    let pattern = format!("^linux-image-{}.*cloud-amd64$", version.replace('.', "\\."));
    let listed = apt("apt-cache", &["search", "--names-only", &pattern])?;
    let name = listed
        .lines()
        .filter_map(|line| line.split(' ').next())
        .next_back()
        .context("no kernel package found")?;
    apt("apt-get", &["-q", "download", name])?;
    let mut files = fs::read_dir(&work)?.flatten().map(|entry| entry.path());
    let package = files
        .find(|path| path.extension().is_some_and(|end| end == "deb"))
        .context("no package downloaded")?;
    output(
        Command::new("dpkg-deb")
            .arg("-x")
            .arg(package)
            .arg(work.join("tree")),
    )?;
    for entry in fs::read_dir(work.join("tree/boot"))?.flatten() {
        if entry.file_name().to_string_lossy().starts_with("vmlinuz-") {
            fs::rename(entry.path(), dir.join(entry.file_name()))?;
        }
    }
    let versions =
        ["tree/lib/modules", "tree/usr/lib/modules"].map(|dir| fs::read_dir(work.join(dir)));
    for modules in versions.into_iter().flatten().flatten().flatten() {
        for module in MODULES {
            let file = modules.path().join("kernel").join(format!("{module}.ko"));
            let packed = file.with_extension("ko.xz");
            if packed.is_file() {
                output(Command::new("xz").arg("--decompress").arg(&packed))?;
            }
            if file.is_file() {
                let name = module.rsplit('/').next().unwrap_or(module);
                let version = modules.file_name();
                fs::rename(
                    file,
                    dir.join(format!("{name}-{}.ko", version.to_string_lossy())),
                )?;
            }
        }
    }
    fs::remove_dir_all(&work).context("cannot remove temporary files")
}
