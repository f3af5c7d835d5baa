//! Finds the cgroups of pods by the names that kubelets give them: `…pod<UID>…` below `…kubepods…`,
//! with any cgroup driver and at any depth.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use super::cpu::{CpuReading, ThreadTimes};
use super::observed::{CgroupId, FoundCgroups, PodCgroup};
use super::probes::{PodProcesses, ProcessStat};

/// The depth of the search for `kubepods`: it is at the first level, or deeper if the node is a
/// container or the kubelet has a cgroup root of its own.
const PARENT_LEVELS: u32 = 5;
/// The depth of pods below `kubepods`: one level for the QoS class, two with systemd.
const POD_LEVELS: u32 = 3;
/// The depth of processes below a pod: one level for the container, two with some runtimes.
const CONTAINER_LEVELS: u32 = 2;
/// The file with the IDs of a cgroup's processes.
const PROCESSES: &str = "cgroup.procs";
/// The file with the IDs of a cgroup's threads.
const THREADS: &str = "cgroup.threads";
/// The cgroups to which init moves itself, with systemd and with Talos.
const INIT_CGROUPS: [&str; 2] = ["init.scope", "init"];

/// Scans the hierarchy below `root`. Cgroups that disappear meanwhile are skipped.
pub(crate) fn find(root: &Path) -> io::Result<FoundCgroups> {
    let root_id = fs::metadata(root)?.ino();
    let mut found = FoundCgroups {
        root: root_id,
        branches: branches(root, root_id)?,
        ..FoundCgroups::default()
    };
    find_parents(root, PARENT_LEVELS, &mut found);
    Ok(found)
}

/// Returns whether the parent of a kubelet's pods is below `root`.
pub(crate) fn contains_pods(root: &Path) -> bool {
    find(root).is_ok_and(|found| !found.parents.is_empty())
}

/// Returns whether a cgroup is that of a container in `pod`. Some runtimes add a further level.
pub(crate) fn has_container(pod: &Path, container: CgroupId) -> bool {
    subdirectories(pod).any(|child| {
        child.id == container || subdirectories(&child.path).any(|inner| inner.id == container)
    })
}

/// Returns whether a cgroup in a pod is that of CRI-O's monitor. The monitor belongs to the runtime:
/// it runs on the node's network, and is the parent of a container's main process.
pub(crate) fn is_runtime_monitor(name: &str) -> bool {
    name.contains("conmon")
}

/// Returns the cgroups of a pod's containers, including that of its sandbox.
fn containers(pod: &Path) -> impl Iterator<Item = Subdirectory> {
    subdirectories(pod).filter(|child| !is_runtime_monitor(&child.name))
}

/// Returns the lowest ID among the first threads of a pod, which is usually that of its sandbox.
pub(crate) fn first_process(pod: &Path) -> Option<u32> {
    const EXAMINED_MAX: usize = 256;

    let mut ids = Vec::new();
    for container in containers(pod) {
        list_ids(
            &container.path,
            THREADS,
            CONTAINER_LEVELS - 1,
            EXAMINED_MAX,
            &mut ids,
        );
    }
    // A thread of another PID namespace is listed as 0.
    ids.into_iter().filter(|id| *id != 0).min()
}

/// Returns the kernel's counts of the cgroups below `root`, which change when one is created or
/// removed, unless the two cancel out.
pub(crate) fn read_stat(root: &Path) -> Option<Vec<u8>> {
    fs::read(root.join("cgroup.stat")).ok()
}

/// Reads the CPU time of a cgroup, and the times of at most `threads_max` of its threads. The v2
/// hierarchy has the former even if the controller is attached to v1. The latter need `hostPID`.
pub(crate) fn read_cpu(cgroup: &Path, procfs: &Path, threads_max: usize) -> Option<CpuReading> {
    let stat = fs::read_to_string(cgroup.join("cpu.stat")).ok()?;
    let mut lines = stat.lines();
    let micros = lines.find_map(|line| line.strip_prefix("usage_usec "))?;

    let mut ids = Vec::new();
    list_ids(cgroup, THREADS, CONTAINER_LEVELS, threads_max, &mut ids);
    let threads = ids
        .into_iter()
        .filter_map(|id| Some((id, read_thread_times(procfs, id)?)));

    Some(CpuReading {
        used: Duration::from_micros(micros.parse().ok()?),
        used_by_programs: None,
        threads: threads.collect(),
    })
}

/// Takes the exec probes of a pod out of a `reading` that has all its threads. The reading stays as
/// it is unless all processes can be read.
pub(crate) fn exclude_probes(
    reading: &mut CpuReading,
    pod: &Path,
    procfs: &Path,
    probe_timeout: Duration,
) {
    if containers(pod).any(|container| has_own_cgroups(&container.path)) {
        return;
    }

    // Processes may have been forked since the threads were listed.
    let containers = list_processes(pod, procfs, 2 * reading.threads.len());
    let (Some(containers), Some(uptime)) = (containers, read_uptime(procfs)) else {
        return;
    };
    let Some(processes) = PodProcesses::sort(&containers, probe_timeout, uptime) else {
        return;
    };

    reading.used_by_programs = Some(processes.used_by_programs);
    for probe in processes.probes {
        for thread in subdirectories(&procfs.join(format!("{probe}/task"))) {
            if let Ok(id) = thread.name.parse::<u32>() {
                reading.threads.remove(&id);
            }
        }
    }
}

/// Reads the processes of each container of a pod. Returns `None` if the pod has more than
/// `count_max`.
pub(crate) fn list_processes(
    pod: &Path,
    procfs: &Path,
    count_max: usize,
) -> Option<Vec<Vec<ProcessStat>>> {
    let mut room = count_max;
    let mut listed = Vec::new();
    for container in containers(pod) {
        // Docker in Docker moves its own processes down by one more level.
        let mut ids = Vec::new();
        list_ids(
            &container.path,
            PROCESSES,
            CONTAINER_LEVELS,
            room + 1,
            &mut ids,
        );
        room = room.checked_sub(ids.len())?;

        let processes = ids.into_iter().filter_map(|id| read_process(procfs, id));
        listed.push(processes.collect());
    }
    Some(listed)
}

/// Returns `None` if the process has ended, or is in another PID namespace.
fn read_process(procfs: &Path, id: u32) -> Option<ProcessStat> {
    // The name of a process need not be UTF-8.
    let stat = fs::read(procfs.join(format!("{id}/stat"))).ok()?;
    ProcessStat::parse(&String::from_utf8_lossy(&stat))
}

/// Returns the time since the boot, on the clock of a process's start time.
pub(crate) fn read_uptime(procfs: &Path) -> Option<Duration> {
    let text = fs::read_to_string(procfs.join("uptime")).ok()?;
    let (seconds, _fraction) = text.split_once('.')?;
    seconds.parse().ok().map(Duration::from_secs)
}

/// Returns whether a container has created cgroups, as with Docker in Docker.
fn has_own_cgroups(container: &Path) -> bool {
    // crun adds this level.
    let inner = container.join("container");
    let cgroup = if inner.is_dir() { &inner } else { container };
    subdirectories(cgroup).next().is_some()
}

/// Adds the IDs in the file `name` of a cgroup and of some levels below it, until there are
/// `count_max`.
fn list_ids(cgroup: &Path, name: &str, levels: u32, count_max: usize, ids: &mut Vec<u32>) {
    if let Ok(file) = fs::File::open(cgroup.join(name)) {
        let lines = io::BufReader::new(file).lines().map_while(Result::ok);
        let listed = lines.take(count_max - ids.len());
        ids.extend(listed.filter_map(|line| line.parse::<u32>().ok()));
    }

    if levels > 0 {
        for child in subdirectories(cgroup) {
            list_ids(&child.path, name, levels - 1, count_max, ids);
        }
    }
}

/// Reads the first two fields of `schedstat`, which are in nanoseconds (`sched-stats.rst` in the
/// kernel's documentation).
fn read_thread_times(procfs: &Path, thread: u32) -> Option<ThreadTimes> {
    let text = fs::read_to_string(procfs.join(format!("{thread}/schedstat"))).ok()?;
    let mut fields = text.split(' ');
    let mut next_time = || fields.next()?.parse().ok().map(Duration::from_nanos);

    Some(ThreadTimes {
        ran: next_time()?,
        waited: next_time()?,
    })
}

/// Returns the children of the root, which together contain the pods and the node's services.
///
/// If the kubelet may run in the root itself, the root is the only branch, since probes need an
/// identity.
fn branches(root: &Path, root_id: CgroupId) -> io::Result<BTreeMap<CgroupId, PathBuf>> {
    let children: Vec<Subdirectory> = try_subdirectories(root)?.collect();
    let has_only_pods = children.iter().all(|child| is_parent(&child.name));
    if has_only_pods || has_user_processes(root, &children)? {
        return Ok(BTreeMap::from([(root_id, root.to_owned())]));
    }

    Ok(children
        .into_iter()
        .map(|child| (child.id, child.path))
        .collect())
}

/// Returns whether processes other than kernel threads run directly in `root`.
fn has_user_processes(root: &Path, children: &[Subdirectory]) -> io::Result<bool> {
    // Only the root of the whole hierarchy lacks this file.
    if root.join("cgroup.events").try_exists()? {
        // Processes of other PID namespaces are listed too, as 0.
        return Ok(!fs::read(root.join(PROCESSES))?.is_empty());
    }

    // That root also lists the kernel's threads, which look like any process from a pod. But all
    // user processes descend from init, which is in the root unless it has a cgroup of its own.
    let has_init_cgroup = children
        .iter()
        .any(|child| INIT_CGROUPS.contains(&child.name.as_str()));
    Ok(!has_init_cgroup)
}

fn find_parents(dir: &Path, levels: u32, found: &mut FoundCgroups) {
    for Subdirectory { path, name, id } in subdirectories(dir) {
        // The cgroups of systemd's services and scopes are not searched.
        let is_systemd_unit = name.ends_with(".service") || name.ends_with(".scope");
        if is_parent(&name) {
            find_pods(&path, POD_LEVELS, found);
            found.parents.insert(id, path);
        } else if levels > 1 && !is_systemd_unit {
            find_parents(&path, levels - 1, found);
        }
    }
}

fn find_pods(dir: &Path, levels: u32, found: &mut FoundCgroups) {
    for Subdirectory { path, name, id } in subdirectories(dir) {
        if let Some(uid) = pod_uid(&name) {
            found.pods.insert(uid.into(), PodCgroup { id, path });
        } else if levels > 1 {
            find_pods(&path, levels - 1, found);
        }
    }
}

struct Subdirectory {
    path: PathBuf,
    name: String,
    id: CgroupId,
}

/// Lists a cgroup that may have disappeared.
fn subdirectories(dir: &Path) -> impl Iterator<Item = Subdirectory> {
    try_subdirectories(dir).into_iter().flatten()
}

fn try_subdirectories(dir: &Path) -> io::Result<impl Iterator<Item = Subdirectory>> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    Ok(entries.into_iter().filter_map(|entry| {
        if !entry.file_type().ok()?.is_dir() {
            return None;
        }

        Some(Subdirectory {
            path: entry.path(),
            name: entry.file_name().into_string().ok()?,
            id: entry.metadata().ok()?.ino(),
        })
    }))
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
    let uid = match plain.strip_prefix("pod") {
        Some(uid) => uid,
        None => plain.rsplit_once("-pod").map(|(_parents, uid)| uid)?,
    };
    Some(uid.replace('_', "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "0f3d1c9e-8a55-4b1e-9f3e-6f2b8d7c4a10";

    #[test]
    fn recognizes_pods_by_name() {
        fn check(name: &str, expected: Option<&str>) {
            assert_eq!(pod_uid(name).as_deref(), expected, "{name}");
        }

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

    fn create(parent: &Path, name: &str) -> PodCgroup {
        let path = parent.join(name);
        fs::create_dir_all(&path).expect("a directory");
        PodCgroup {
            id: fs::metadata(&path).expect("it is there").ino(),
            path,
        }
    }

    #[test]
    fn the_root_is_a_branch_only_if_the_kubelet_may_run_in_it() {
        enum Root {
            Machine,
            /// The root of a cgroup namespace, with the contents of its `cgroup.procs`.
            Container(&'static str),
        }

        #[track_caller]
        fn check(root: &Root, cgroups: &[&str], expected: &[&str]) {
            let dir = tempfile::tempdir().expect("a directory");
            if let Root::Container(processes) = root {
                fs::write(dir.path().join("cgroup.events"), "").expect("a file");
                fs::write(dir.path().join("cgroup.procs"), processes).expect("a file");
            }
            for cgroup in cgroups {
                create(dir.path(), cgroup);
            }

            let found = find(dir.path()).expect("a hierarchy");
            let mut branches: Vec<_> = found.branches.into_values().collect();
            branches.sort();
            let expected: Vec<_> = expected.iter().map(|name| dir.path().join(name)).collect();
            assert_eq!(branches, expected);
        }

        let systemd = ["init.scope", "kubepods.slice", "system.slice"];
        check(&Root::Machine, &systemd, &systemd);
        let talos = ["init", "kubepods", "podruntime"];
        check(&Root::Machine, &talos, &talos);
        check(&Root::Machine, &["kubepods", "sshd"], &[""]);

        let kind = ["kubelet.slice/kubelet-kubepods.slice"];
        check(&Root::Container(""), &kind, &["kubelet.slice"]);
        check(&Root::Container("0\n"), &["init", "kubepods"], &[""]);
        check(&Root::Container(""), &["kubepods/burstable"], &[""]);
    }

    #[test]
    fn reads_the_threads_of_all_containers_up_to_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        let pod = create(dir.path(), "pod").path;
        let procfs = dir.path().join("proc");
        assert!(read_cpu(&pod, &procfs, 9).is_none());

        // Thread 0 is in another PID namespace, and thread 6 has ended.
        fs::write(pod.join("cpu.stat"), "usage_usec 70\nuser_usec 50\n").unwrap();
        for (container, threads) in [("a", "0\n4\n"), ("b/container", "5\n6\n")] {
            fs::write(create(&pod, container).path.join("cgroup.threads"), threads).unwrap();
        }
        for thread in ["4", "5"] {
            fs::write(create(&procfs, thread).path.join("schedstat"), "30 9 2\n").unwrap();
        }

        let times = ThreadTimes {
            ran: Duration::from_nanos(30),
            waited: Duration::from_nanos(9),
        };
        let reading = read_cpu(&pod, &procfs, 9).unwrap();
        assert_eq!(reading.used, Duration::from_micros(70));
        assert_eq!(reading.threads, [(4, times), (5, times)].into());
        assert_eq!(read_cpu(&pod, &procfs, 2).unwrap().threads.len(), 1);
    }

    #[test]
    fn excludes_probes_unless_a_container_has_cgroups_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let pod = create(dir.path(), "pod").path;
        let procfs = create(dir.path(), "proc").path;
        fs::write(pod.join("cpu.stat"), "usage_usec 70\n").unwrap();
        fs::write(procfs.join("uptime"), "100.25 7.00\n").unwrap();

        // The program has run since the boot, and the probe for a second.
        let container = create(&pod, "a/container").path;
        fs::write(container.join("cgroup.procs"), "4\n5\n").unwrap();
        fs::write(container.join("cgroup.threads"), "4\n5\n").unwrap();
        for (id, started_at) in [("4", 0), ("5", 9900)] {
            let process = create(&procfs, id).path;
            create(&process.join("task"), id);
            let stat = format!(
                "{id} (sh) S 1 0 0 0 0 0 0 0 0 0 3 0 0 0 0 0 1 0 {started_at} 0 0 0 0 0 0 0 0 0 0 0"
            );
            fs::write(process.join("stat"), stat).unwrap();
            fs::write(process.join("schedstat"), "30 9 2\n").unwrap();
        }

        let read = || {
            let mut reading = read_cpu(&pod, &procfs, 9).unwrap();
            exclude_probes(&mut reading, &pod, &procfs, Duration::from_secs(1));
            (reading.used_by_programs, reading.threads.len())
        };
        assert_eq!(read(), (Some(Duration::from_millis(30)), 1));

        create(&container, "docker");
        assert_eq!(read(), (None, 2));
        assert_eq!(list_processes(&pod, &procfs, 9).unwrap()[0].len(), 2);
    }

    #[test]
    fn the_monitor_of_cri_o_is_no_process_of_the_pod() {
        let dir = tempfile::tempdir().unwrap();
        let pod = create(dir.path(), "pod").path;
        let procfs = create(dir.path(), "proc").path;
        fs::write(pod.join("cpu.stat"), "usage_usec 70\n").unwrap();
        fs::write(procfs.join("uptime"), "100.25 7.00\n").unwrap();

        // The monitor 3 has started the program 4, and the runtime 2 the command 5.
        for (name, ids) in [("crio-conmon-a.scope", "3\n"), ("crio-a.scope", "4\n5\n")] {
            let cgroup = create(&pod, name).path;
            fs::write(cgroup.join("cgroup.procs"), ids).unwrap();
            fs::write(cgroup.join("cgroup.threads"), ids).unwrap();
        }
        for (id, parent) in [("3", 1), ("4", 3), ("5", 2)] {
            let process = create(&procfs, id).path;
            let stat = format!("{id} (sh) S {parent}{}", " 0".repeat(29));
            fs::write(process.join("stat"), stat).unwrap();
            fs::write(process.join("schedstat"), "30 9 2\n").unwrap();
        }

        let listed = list_processes(&pod, &procfs, 9).unwrap();
        assert_eq!(first_process(&pod), Some(4));
        assert_eq!(crate::probes::commands(&listed).len(), 1);
    }

    #[test]
    fn a_root_that_cannot_be_listed_is_an_error() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        assert!(find(file.path()).is_err());
    }

    #[test]
    fn finds_pods_in_a_hierarchy() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = create(dir.path(), "");
        create(&root.path, &format!("system.slice/pod{UID}"));

        let cgroupfs = create(&root.path, "kubepods");
        let pod = create(&cgroupfs.path, &format!("burstable/pod{UID}"));
        create(&pod.path, "c1");

        let other = "11111111-2222-3333-4444-555555555555";
        let systemd = create(
            &root.path,
            "node.slice/kubelet.slice/kubelet-kubepods.slice",
        );
        let class = "kubelet-kubepods-besteffort";
        let slice = format!("{class}.slice/{class}-pod{}.slice", other.replace('-', "_"));
        let nested = create(&systemd.path, &slice);

        let found = find(&root.path).expect("a hierarchy");

        assert_eq!(found.root, root.id);
        let parents = [cgroupfs, systemd].map(|parent| (parent.id, parent.path));
        assert_eq!(found.parents, parents.into());
        assert_eq!(
            found.pods,
            [(UID.into(), pod), (other.into(), nested)].into()
        );
        assert!(find(&dir.path().join("nowhere")).is_err());
    }
}
