//! The cluster's cgroups. Children of a member join its group, so the version 2 tree below [`NAME`]
//! contains all processes of the cluster and nothing else.
//!
//! Each node has a group in every mounted hierarchy, since controllers may be in version 1
//! hierarchies. That group is the root of the node's cgroup namespace, as with kind and k3d.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::packages::output;

use super::layout::{ClusterNode, NAME};

/// Poll interval for the exit of processes.
pub(crate) const POLL: Duration = Duration::from_millis(10);
/// Maximum wait for killed processes, which may have to write back open files.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
/// Twice the default CPU weight, in cgroup v1 and v2: the control plane and all nodes share it,
/// beside other suites.
const CPU_WEIGHT: [(&str, &str); 2] = [("cpu.shares", "2048"), ("cpu.weight", "200")];

/// The child of a node's group for its containerd, kubelet and kube-proxy.
pub(crate) const NODE_SERVICES: &str = "system.slice";

/// Script that joins the cgroup `$0` and then executes the command, so that the cgroup contains all
/// its children.
const JOIN_GROUP: &str = r#"echo 0 > "$0/cgroup.procs"; exec "$@""#;

/// Returns the words that make the command after them run in `groups`.
pub(crate) fn join(groups: impl IntoIterator<Item = PathBuf>) -> Vec<String> {
    let mut words = Vec::new();
    for group in groups {
        words.extend(["sh", "-ec", JOIN_GROUP].map(str::to_owned));
        words.push(group.display().to_string());
    }
    words
}

/// A node's group in each hierarchy.
pub(crate) fn node_groups(node: ClusterNode) -> impl Iterator<Item = PathBuf> {
    groups("cgroup,cgroup2")
        .into_iter()
        .map(move |group| group.join(node.name()))
}

/// The cluster's group in each hierarchy.
fn groups(kinds: &str) -> Vec<PathBuf> {
    let mut findmnt = Command::new("findmnt");
    findmnt.args(["--noheadings", "--raw", "--output=TARGET", "--types", kinds]);
    output(&mut findmnt)
        .unwrap_or_default()
        .lines()
        .map(|mount| Path::new(mount).join(NAME))
        .collect()
}

/// The group that contains all processes of the cluster.
pub(crate) fn tracking_group() -> Result<PathBuf> {
    let first = groups("cgroup2").into_iter().next();
    first
        .context("cgroup version 2 is not mounted: mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified")
}

/// The cluster's group in the hierarchy of the CPU controller.
pub(crate) fn cpu_group() -> Result<PathBuf> {
    version_1_cpu_group().map_or_else(tracking_group, Ok)
}

fn version_1_cpu_group() -> Option<PathBuf> {
    groups("cgroup")
        .into_iter()
        .find(|group| group.join("cpu.shares").is_file())
}

/// The groups of the control plane: that of a version 1 CPU controller, if there is one, and then
/// that in the version 2 tree. The processes of nodes start there too, and move on.
pub(crate) fn system_groups() -> Result<Vec<PathBuf>> {
    Ok(version_1_cpu_group()
        .into_iter()
        .chain([tracking_group()?])
        .map(|group| group.join("system"))
        .collect())
}

/// Fails if this process cannot create cgroups.
pub(crate) fn check() -> Result<()> {
    let trial = tracking_group()?.with_file_name(format!("{NAME}-trial-{}", std::process::id()));
    fs::create_dir(&trial)
        .with_context(|| format!("cannot create the cgroup {}", trial.display()))?;
    let can_kill = trial.join("cgroup.kill").is_file();
    remove_tree(&trial)?;
    ensure!(
        can_kill,
        "the kernel cannot kill cgroups: Linux 5.14 or newer is needed"
    );
    Ok(())
}

pub(crate) fn create() -> Result<()> {
    let tracking = tracking_group()?;
    for group in groups("cgroup,cgroup2") {
        create_group(&group)?;
    }
    for group in system_groups()? {
        fs::create_dir_all(group)?;
    }

    enable_controllers(tracking.parent().unwrap_or(&tracking));
    enable_controllers(&tracking);

    for group in groups("cgroup,cgroup2") {
        set_cpu_weight(&group)?;
    }
    Ok(())
}

pub(crate) fn create_node(node: ClusterNode) -> Result<()> {
    for root in node_groups(node) {
        create_group(&root)?;
        create_group(&root.join(NODE_SERVICES))?;
        create_group(&root.join(node.pods_root().trim_start_matches('/')))?;
    }
    Ok(())
}

fn create_group(group: &Path) -> Result<()> {
    fs::create_dir_all(group).with_context(|| format!("cannot create {}", group.display()))?;

    // A version 1 cpuset accepts no process while these are empty.
    for name in ["cpuset.cpus", "cpuset.mems"] {
        let file = group.join(name);
        if file.is_file()
            && let Ok(inherited) = fs::read_to_string(group.join("..").join(name))
        {
            fs::write(&file, inherited)
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
    }
    Ok(())
}

/// Enables the controllers for a node's pods. Its first process must have left the node's group.
pub(crate) fn delegate(node: ClusterNode) -> Result<()> {
    enable_controllers(&tracking_group()?.join(node.name()));
    Ok(())
}

/// Makes a group's controllers available to its children.
fn enable_controllers(group: &Path) {
    let controllers = fs::read_to_string(group.join("cgroup.controllers")).unwrap_or_default();
    let subtree_control = group.join("cgroup.subtree_control");
    for controller in controllers.split_whitespace() {
        // The kubelet reports controllers that are missing.
        let _ = fs::write(&subtree_control, format!("+{controller}"));
    }
}

fn set_cpu_weight(group: &Path) -> Result<()> {
    for (file, weight) in CPU_WEIGHT {
        let path = group.join(file);
        if path.is_file() {
            fs::write(path, weight)
                .with_context(|| format!("cannot set {file} of {}", group.display()))?;
        }
    }
    Ok(())
}

/// Returns whether any process of a cluster is alive.
pub(crate) fn has_processes() -> Result<bool> {
    Ok(is_populated(&tracking_group()?))
}

fn is_populated(group: &Path) -> bool {
    let events = fs::read_to_string(group.join("cgroup.events")).unwrap_or_default();
    events.lines().any(|line| line == "populated 1")
}

/// Kills all processes of the cluster, containers before their runtime, and removes the groups.
pub(crate) fn remove() -> Result<()> {
    let top = tracking_group()?;
    for group in subgroups(&top).iter().flat_map(|node| subgroups(node)) {
        if !group.ends_with(NODE_SERVICES) {
            kill(&group)?;
        }
    }
    kill_and_wait(&top)?;

    for group in groups("cgroup,cgroup2") {
        remove_tree(&group)?;
    }
    Ok(())
}

/// Kills all processes of a node at once, and removes its groups.
pub(crate) fn remove_node(node: ClusterNode) -> Result<()> {
    kill_and_wait(&tracking_group()?.join(node.name()))?;

    for group in node_groups(node) {
        remove_tree(&group)?;
    }
    Ok(())
}

fn kill_and_wait(group: &Path) -> Result<()> {
    kill(group)?;

    let deadline = Instant::now() + KILL_TIMEOUT;
    while is_populated(group) {
        ensure!(
            Instant::now() < deadline,
            "killed processes do not end: see {}",
            group.display()
        );
        std::thread::sleep(POLL);
    }
    Ok(())
}

fn kill(group: &Path) -> Result<()> {
    match fs::write(group.join("cgroup.kill"), "1") {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => {
            result.with_context(|| format!("cannot kill the processes in {}", group.display()))
        }
    }
}

fn subgroups(group: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect()
}

fn remove_tree(group: &Path) -> Result<()> {
    for child in subgroups(group) {
        remove_tree(&child)?;
    }

    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        match fs::remove_dir(group) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            // The group remains busy for a moment after its last process.
            Err(error) if error.kind() == ErrorKind::ResourceBusy && Instant::now() < deadline => {
                std::thread::sleep(POLL);
            }
            done => {
                return done
                    .with_context(|| format!("cannot remove the cgroup {}", group.display()));
            }
        }
    }
}
