//! The cluster's cgroups. Children of a member join its group, so the version 2 tree below [`NAME`]
//! contains all processes of the cluster and nothing else.
//!
//! The kubelet needs its root group in every mounted hierarchy: controllers may be in version 1
//! hierarchies.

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

/// The groups of the control plane's and the nodes' own processes: that of a version 1 CPU
/// controller, if there is one, and then that in the version 2 tree. Containers are in the nodes'
/// groups.
pub(crate) fn system_groups() -> Result<Vec<PathBuf>> {
    let cpu = groups("cgroup")
        .into_iter()
        .filter(|group| group.join("cpu.shares").is_file());
    Ok(cpu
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

pub(crate) fn create(nodes: impl Iterator<Item = ClusterNode> + Clone) -> Result<()> {
    let tracking = tracking_group()?;
    for group in groups("cgroup,cgroup2") {
        for node in nodes.clone() {
            fs::create_dir_all(group.join(node.name()))
                .with_context(|| format!("cannot create {}", group.display()))?;
        }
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
    let events = fs::read_to_string(tracking_group()?.join("cgroup.events")).unwrap_or_default();
    Ok(events.lines().any(|line| line == "populated 1"))
}

/// Kills all processes of the cluster, containers before their runtime, and removes the groups.
pub(crate) fn remove() -> Result<()> {
    let top = tracking_group()?;
    for group in subgroups(&top) {
        if !group.ends_with("system") {
            kill(&group)?;
        }
    }
    kill(&top)?;

    let deadline = Instant::now() + KILL_TIMEOUT;
    while has_processes()? {
        ensure!(
            Instant::now() < deadline,
            "killed processes do not end: see {}",
            top.display()
        );
        std::thread::sleep(POLL);
    }

    for group in groups("cgroup,cgroup2") {
        remove_tree(&group)?;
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
