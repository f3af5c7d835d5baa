//! Running pods, and their cgroups and processes on this machine. `cluster` is the cgroup of the
//! whole cluster.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use super::actor::Actor;

#[derive(Clone, Debug)]
pub(super) struct PodInfo {
    pub(super) address: IpAddr,
    pub(super) restarts: u64,
    pub(super) ready: bool,
    pub(super) node: String,
    pub(super) uid: String,
}

impl PodInfo {
    pub(super) fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }

    /// Returns `None` for a pod that has not started or is terminating.
    pub(super) fn of(pod: &Value) -> Option<Self> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let container = &pod["status"]["containerStatuses"][0];
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            return None;
        }
        Some(Self {
            address: pod["status"]["podIP"].as_str()?.parse().ok()?,
            restarts: container["restartCount"].as_u64()?,
            ready: container["ready"].as_bool()?,
            node: text(&pod["spec"]["nodeName"])?,
            uid: text(&pod["metadata"]["uid"])?,
        })
    }

    pub(super) fn cgroup(&self, cluster: &Path) -> Result<PathBuf> {
        pod_cgroup(cluster, &self.uid).context("the pod has no cgroup")
    }

    /// Returns the cgroup of one of the pod's containers, and the pod's network namespace.
    pub(super) fn container(&self, cluster: &Path) -> Result<(PathBuf, PathBuf)> {
        let (cgroup, id) = pod_processes(&self.cgroup(cluster)?)
            .into_iter()
            .next()
            .context("the pod has no process")?;
        Ok((cgroup, PathBuf::from(format!("/proc/{id}/ns/net"))))
    }

    /// Starts an actor in the pod.
    pub(super) fn enter(&self, cluster: &Path) -> Result<Actor> {
        let (cgroup, network) = self.container(cluster)?;
        Actor::start_at(&network, &cgroup)
    }
}

/// Finds the cgroup of the pod `uid` in the tree `below`.
pub(super) fn pod_cgroup(below: &Path, uid: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(below).ok()?.flatten();
    let mut dirs = entries
        .map(|entry| entry.path())
        .filter(|path| path.is_dir());
    dirs.find_map(|dir| {
        if dir.ends_with(format!("pod{uid}")) {
            Some(dir)
        } else {
            pod_cgroup(&dir, uid)
        }
    })
}

/// Returns the container's cgroup and the id of each process in the cgroup `pod`.
pub(super) fn pod_processes(pod: &Path) -> Vec<(PathBuf, i32)> {
    let mut processes = Vec::new();
    for container in fs::read_dir(pod).into_iter().flatten().flatten() {
        let ids = fs::read_to_string(container.path().join("cgroup.procs")).unwrap_or_default();
        processes.extend(
            ids.lines()
                .filter_map(|id| Some((container.path(), id.parse::<i32>().ok()?))),
        );
    }
    processes
}

/// Returns whether the kernel reports a container in the cgroup `pod` as frozen.
pub(super) fn is_stopped(pod: &Path) -> Result<bool> {
    let mut files = fs::read_dir(pod)?
        .flatten()
        .map(|container| container.path().join("cgroup.events"));
    Ok(files.any(|file| fs::read_to_string(file).is_ok_and(|events| events.contains("frozen 1"))))
}
