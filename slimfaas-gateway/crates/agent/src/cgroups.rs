//! Finds the cgroups of pods by the names that kubelets give them: `…pod<UID>…` below `…kubepods…`,
//! with any cgroup driver and at any depth.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::observed::{CgroupId, FoundCgroups, PodCgroup};

/// The depth of the search for `kubepods`: it is at the first level, or deeper if the node is a
/// container or the kubelet has a cgroup root of its own.
const PARENT_LEVELS: u32 = 5;
/// The depth of pods below `kubepods`: one level for the QoS class, two with systemd.
const POD_LEVELS: u32 = 3;

/// Scans the hierarchy below `root`. Cgroups that disappear meanwhile are skipped.
pub(crate) fn find(root: &Path) -> io::Result<FoundCgroups> {
    let mut found = FoundCgroups {
        root: fs::metadata(root)?.ino(),
        ..FoundCgroups::default()
    };
    find_parents(root, PARENT_LEVELS, &mut found);
    Ok(found)
}

fn find_parents(dir: &Path, levels: u32, found: &mut FoundCgroups) {
    for (path, name, id) in children(dir) {
        if is_parent(&name) {
            found.parents.insert(id, path.clone());
            find_pods(&path, POD_LEVELS, found);
        } else if levels > 1 && !name.ends_with(".service") && !name.ends_with(".scope") {
            find_parents(&path, levels - 1, found);
        }
    }
}

fn find_pods(dir: &Path, levels: u32, found: &mut FoundCgroups) {
    for (path, name, id) in children(dir) {
        match pod_uid(&name) {
            Some(uid) => _ = found.pods.insert(uid.into(), PodCgroup { id, path }),
            None if levels > 1 => find_pods(&path, levels - 1, found),
            None => {}
        }
    }
}

fn children(dir: &Path) -> impl Iterator<Item = (PathBuf, String, CgroupId)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let name = entry.file_name().into_string().ok().filter(|_| is_dir)?;
        Some((entry.path(), name, entry.metadata().ok()?.ino()))
    })
}

/// Matches `kubepods` (cgroupfs), `kubepods.slice` (systemd) and `kubelet-kubepods.slice` (kind).
fn is_parent(name: &str) -> bool {
    let plain = name.strip_suffix(".slice").unwrap_or(name);
    plain == "kubepods" || plain.ends_with("-kubepods")
}

/// Extracts the UID from `pod<UID>` (cgroupfs) or `kubepods-burstable-pod<UID>.slice` (systemd,
/// with underscores).
fn pod_uid(name: &str) -> Option<String> {
    let plain = name.strip_suffix(".slice").unwrap_or(name);
    let uid = plain
        .strip_prefix("pod")
        .or_else(|| Some(plain.rsplit_once("-pod")?.1))?;
    Some(uid.replace('_', "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "0f3d1c9e-8a55-4b1e-9f3e-6f2b8d7c4a10";

    #[test]
    fn recognizes_pods_by_name() {
        let check = |name: &str, expected: Option<&str>| {
            assert_eq!(pod_uid(name).as_deref(), expected, "{name}");
        };
        check("pod0f3d1c9e-8a55-4b1e-9f3e-6f2b8d7c4a10", Some(UID));
        check(
            "kubepods-burstable-pod0f3d1c9e_8a55_4b1e_9f3e_6f2b8d7c4a10.slice",
            Some(UID),
        );
        check(
            "kubepods-pod0f3d1c9e_8a55_4b1e_9f3e_6f2b8d7c4a10.slice",
            Some(UID),
        );
        check("tripod0f3d1c9e-8a55-4b1e-9f3e-6f2b8d7c4a10", None);
        check(
            "kubepods-pod0f3d1c9e8a554b1e9f3e6f2b8d7c4a10.slice",
            Some("0f3d1c9e8a554b1e9f3e6f2b8d7c4a10"),
        );
        check("kubelet-kubepods-burstable.slice", None);
        check("burstable", None);
    }

    #[test]
    fn recognizes_parents_by_name() {
        for name in [
            "kubepods",
            "kubepods.slice",
            "kubelet-kubepods.slice",
            "kubelet-kubepods",
        ] {
            assert!(is_parent(name), "{name}");
        }
        for name in [
            "kubepods-burstable.slice",
            "kubepods.service",
            "xkubepods",
            "system.slice",
            "",
        ] {
            assert!(!is_parent(name), "{name}");
        }
    }

    #[test]
    fn finds_pods_in_a_hierarchy() {
        let dir = tempfile::tempdir().expect("a directory");
        let make_pod = |path: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(&path).expect("a directory");
            PodCgroup {
                id: fs::metadata(&path).expect("it is there").ino(),
                path,
            }
        };
        let make = |path: &str| make_pod(path).id;
        let other = "11111111-2222-3333-4444-555555555555";
        make(&format!("kubepods/burstable/pod{UID}/c1"));
        let pod = make_pod(&format!("kubepods/burstable/pod{UID}"));
        let nested = make_pod(&format!(
            "node.slice/kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-besteffort.slice/\
             kubelet-kubepods-besteffort-pod{}.slice",
            other.replace('-', "_")
        ));
        make(&format!("system.slice/pod{UID}"));
        let found = find(dir.path()).expect("a hierarchy");
        assert_eq!(found.root, make(""));
        let parents = [
            "kubepods",
            "node.slice/kubelet.slice/kubelet-kubepods.slice",
        ]
        .map(make_pod);
        assert_eq!(
            found.parents,
            parents.map(|parent| (parent.id, parent.path)).into()
        );
        assert_eq!(
            found.pods,
            [(UID.into(), pod), (other.into(), nested)].into()
        );
        assert!(find(&dir.path().join("nowhere")).is_err());
    }
}
