//! Reads this machine's support for BPF, cgroups and capabilities from `/proc` and `/sys`.

use std::io::BufRead as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::mountinfo;
use super::mountinfo::Mount;
use crate::cgroups;

/// Path of the kernel's BTF. Like the paths below, it is relative to the root.
pub(crate) const KERNEL_BTF: &str = "sys/kernel/btf/vmlinux";
const KERNEL_RELEASE: &str = "proc/sys/kernel/osrelease";
const KERNEL_SYMBOLS: &str = "proc/kallsyms";
const STATUS: &str = "proc/self/status";
const UID_MAP: &str = "proc/self/uid_map";
const MOUNTINFO: &str = "proc/self/mountinfo";
const SWAPS: &str = "proc/swaps";
const UNPRIVILEGED_BPF: &str = "proc/sys/kernel/unprivileged_bpf_disabled";

/// The kernel function that starts the workers of io_uring as threads of their process.
const CREATE_IO_THREAD: &str = "create_io_thread";

/// Characters of a malformed file that an error quotes.
const EXCERPT_CHARS_MAX: usize = 80;

#[derive(Debug, thiserror::Error)]
pub(crate) enum FactError {
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("unexpected content in {path}: {found:?}")]
    Malformed { path: PathBuf, found: String },
}

#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) kernel_release: Result<String, FactError>,
    /// The kernel has [`CREATE_IO_THREAD`].
    pub(crate) has_io_threads: Result<bool, FactError>,
    pub(crate) effective_capabilities: Result<u64, FactError>,
    /// User ids are those of the machine.
    pub(crate) is_initial_user_namespace: Result<bool, FactError>,
    pub(crate) mounts: Result<Vec<Mount>, FactError>,
    /// Mount points of the node's cgroup v2 hierarchy, not of a container's own part of it.
    pub(crate) cgroup_roots: Vec<PathBuf>,
    pub(crate) has_kernel_btf: Result<bool, FactError>,
    pub(crate) unprivileged_bpf_disabled: Result<Option<u32>, FactError>,
    /// Files and devices of the node's swap space.
    pub(crate) swaps: Result<Vec<String>, FactError>,
}

impl Facts {
    /// Reads the facts below `root`, which is `/` except in tests.
    pub(crate) fn read(root: &Path) -> Self {
        let mounts = read_text(root, MOUNTINFO).map(|text| mountinfo::parse(&text));
        let cgroup_roots = cgroup_roots(root, mounts.as_deref().unwrap_or_default());

        Self {
            kernel_release: read_text(root, KERNEL_RELEASE).map(|text| text.trim().to_owned()),
            has_io_threads: has_symbol(root, CREATE_IO_THREAD),
            effective_capabilities: read_parsed(root, STATUS, parse_effective_capabilities),
            is_initial_user_namespace: read_text(root, UID_MAP)
                .map(|text| is_initial_uid_map(&text)),
            cgroup_roots,
            mounts,
            has_kernel_btf: exists(root.join(KERNEL_BTF)),
            unprivileged_bpf_disabled: read_unprivileged_bpf(root),
            swaps: read_text(root, SWAPS).map(|text| parse_swaps(&text)),
        }
    }
}

/// Reads a file and replaces invalid UTF-8, which can only occur in mounts that do not matter here.
fn read_text(root: &Path, path: &str) -> Result<String, FactError> {
    let path = root.join(path);
    match fs::read(&path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(source) => Err(FactError::Read { path, source }),
    }
}

fn read_parsed<T>(
    root: &Path,
    path: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<T, FactError> {
    let text = read_text(root, path)?;
    parse(&text).ok_or_else(|| FactError::Malformed {
        path: root.join(path),
        found: text.chars().take(EXCERPT_CHARS_MAX).collect(),
    })
}

fn exists(path: PathBuf) -> Result<bool, FactError> {
    path.try_exists()
        .map_err(|source| FactError::Read { path, source })
}

/// Searches the kernel's symbols line by line, since they take megabytes. Their names need no
/// privilege.
fn has_symbol(root: &Path, name: &str) -> Result<bool, FactError> {
    let path = root.join(KERNEL_SYMBOLS);
    let unreadable = |source: io::Error| FactError::Read {
        path: path.clone(),
        source,
    };

    let file = fs::File::open(&path).map_err(unreadable)?;
    for line in io::BufReader::new(file).lines() {
        // The name follows the address and the type.
        if line.map_err(unreadable)?.split_whitespace().nth(2) == Some(name) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn read_unprivileged_bpf(root: &Path) -> Result<Option<u32>, FactError> {
    match read_parsed(root, UNPRIVILEGED_BPF, |text| text.trim().parse().ok()) {
        Ok(value) => Ok(Some(value)),
        Err(FactError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the first word of each line after the header.
fn parse_swaps(text: &str) -> Vec<String> {
    text.lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

fn parse_effective_capabilities(status: &str) -> Option<u64> {
    let hex = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))?;
    u64::from_str_radix(hex.trim(), 16).ok()
}

/// The initial user namespace maps every id to itself, in one range.
fn is_initial_uid_map(text: &str) -> bool {
    text.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Returns the mounts of the whole hierarchy, and those of a subtree that contains the kubelet's
/// pods. A node that is itself a container, as with kind, has only such a subtree.
fn cgroup_roots(root: &Path, mounts: &[Mount]) -> Vec<PathBuf> {
    let mut roots = Vec::new();
    for mount in mounts.iter().filter(|mount| mount.is_cgroup2()) {
        let dir = root.join(mount.point.strip_prefix("/").unwrap_or(&mount.point));
        if is_whole_hierarchy(&dir) || cgroups::contains_pods(&dir) {
            roots.push(mount.point.clone());
        }
    }
    roots
}

/// Every cgroup except the root of the hierarchy has `cgroup.type`. The root in mountinfo does not
/// help, since it is relative to the reader's cgroup namespace.
fn is_whole_hierarchy(dir: &Path) -> bool {
    let is_cgroup = dir.join("cgroup.controllers").is_file();
    is_cgroup && !dir.join("cgroup.type").is_file()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_effective_capabilities() {
        fn check(status: &str, expected: Option<u64>) {
            assert_eq!(parse_effective_capabilities(status), expected, "{status:?}");
        }

        let status = "Name:\tcat\n\
                      CapInh:\t0000000000000001\n\
                      CapEff:\t000001fffeffffff\n\
                      CapBnd:\t0000000000000002\n";
        check(status, Some(0x01FF_FEFF_FFFF));
        check("CapEff:\t0000000000000000\n", Some(0));
        check("CapPrm:\t0000000000000001\n", None);
        check("CapEff:\tnone\n", None);
        check("", None);
    }

    #[test]
    fn only_the_full_identity_map_is_the_initial_namespace() {
        fn check(text: &str, expected: bool) {
            assert_eq!(is_initial_uid_map(text), expected, "{text:?}");
        }

        check("         0          0 4294967295\n", true);
        check("         0     100000      65536\n", false);
        check(
            "         0       1000          1\n         1     100000      65536\n",
            false,
        );
        check("         0          0      65536\n", false);
        check("", false);
    }
}
