//! Finds cgroup v2 and bpffs in `/proc/self/mountinfo` (proc(5)): with hybrid cgroups v2 is at
//! `/sys/fs/cgroup/unified`, and containers mount them elsewhere.

use std::path::PathBuf;

use procfs_core::process::MountInfo;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    pub(crate) fs_type: String,
    pub(crate) read_only: bool,
}

impl Mount {
    pub(crate) fn is_cgroup2(&self) -> bool {
        self.fs_type == "cgroup2"
    }

    pub(crate) fn is_bpffs(&self) -> bool {
        self.fs_type == "bpf"
    }

    pub(crate) fn is_writable_bpffs(&self) -> bool {
        self.is_bpffs() && !self.read_only
    }
}

/// Returns the mounts in the order of the file; skips malformed lines.
pub(crate) fn parse(text: &str) -> Vec<Mount> {
    text.lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<Mount> {
    let info = MountInfo::from_line(line).ok()?;
    let read_only = info.mount_options.contains_key("ro") || info.super_options.contains_key("ro");

    Some(Mount {
        point: unescape(info.mount_point.to_str()?).into(),
        fs_type: info.fs_type,
        read_only,
    })
}

/// Replaces the kernel's octal escapes, which procfs-core keeps.
fn unescape(path: &str) -> String {
    // The backslash is last, so that it starts no further escape.
    path.replace(r"\040", " ")
        .replace(r"\011", "\t")
        .replace(r"\012", "\n")
        .replace(r"\134", r"\")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(point: &str, fs_type: &str, read_only: bool) -> Mount {
        Mount {
            point: point.into(),
            fs_type: fs_type.into(),
            read_only,
        }
    }

    #[test]
    fn unified_hierarchy() {
        let text = "\
25 30 0:23 / /sys rw,nosuid,nodev,noexec,relatime shared:7 - sysfs sysfs rw
29 25 0:26 / /sys/fs/cgroup rw,nosuid,nodev,noexec,relatime shared:4 - cgroup2 cgroup2 \
    rw,nsdelegate,memory_recursiveprot
33 25 0:30 / /sys/fs/bpf rw,nosuid,nodev,noexec,relatime shared:12 - bpf bpf rw,mode=700
";
        let expected = [
            mount("/sys", "sysfs", false),
            mount("/sys/fs/cgroup", "cgroup2", false),
            mount("/sys/fs/bpf", "bpf", false),
        ];
        assert_eq!(parse(text), expected);
    }

    #[test]
    fn hybrid_hierarchy() {
        let text = "\
31 23 0:28 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
32 31 0:29 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu
40 31 0:37 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";
        let found: Vec<Mount> = parse(text).into_iter().filter(Mount::is_cgroup2).collect();
        assert_eq!(found, [mount("/sys/fs/cgroup/unified", "cgroup2", false)]);
    }

    /// A container with its own cgroup namespace and the node's hierarchy mounted beside its own.
    #[test]
    fn container() {
        let text = "\
701 690 0:26 / /sys/fs/cgroup ro,nosuid,nodev,noexec,relatime - cgroup2 cgroup rw,nsdelegate
733 690 0:26 /../../../.. /host/cgroup rw,relatime master:4 propagate_from:2 - cgroup2 cgroup2 rw
";
        let expected = [
            mount("/sys/fs/cgroup", "cgroup2", true),
            mount("/host/cgroup", "cgroup2", false),
        ];
        assert_eq!(parse(text), expected);
    }

    #[test]
    fn read_only_file_system_counts_as_read_only() {
        let text = "33 25 0:30 / /sys/fs/bpf rw,relatime - bpf bpf ro,mode=700";
        assert_eq!(parse(text), [mount("/sys/fs/bpf", "bpf", true)]);
        let text = "33 25 0:30 / /sys/fs/bpf rw,relatime - bpf bpf rw,errors=ro-not";
        assert_eq!(parse(text), [mount("/sys/fs/bpf", "bpf", false)]);
    }

    #[test]
    fn escapes() {
        let text = r"41 31 0:38 /a\040b /mnt/c\040group\134040v2 rw - cgroup2 none rw";
        assert_eq!(
            parse(text),
            [mount(r"/mnt/c group\040v2", "cgroup2", false)]
        );
    }

    #[test]
    fn skips_malformed_lines() {
        fn check(line: &str) {
            assert_eq!(parse(line), [], "{line:?}");
        }

        check("");
        check("nonsense");
        check("41 31 0:38 / /point rw,relatime cgroup2 cgroup2 rw");
        check("41 31 0:38 / - cgroup2 cgroup2 rw");
        check("41 31 0:38 / /point rw - cgroup2");
    }
}
