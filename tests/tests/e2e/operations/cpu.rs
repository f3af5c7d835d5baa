//! Prefers the pods to the rest of the cluster while the CPUs are saturated.
//!
//! The operations of six installations can saturate two cores. With the default weights, the
//! gateways then use up the pods' share, and a ready replica of a function, whose request is a tenth
//! of theirs, can wait for a CPU for longer than the test allows. Larger requests are no way out,
//! since all pods must fit on the nodes.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// Environment variable with the cluster's cgroup in the hierarchy of the CPU controller.
const CLUSTER_CPU_CGROUP: &str = "SLIMFAAS_CLUSTER_CPU_CGROUP";

/// The file with a cgroup's CPU weight and its default, in cgroup v1 and v2.
const DEFAULT_WEIGHTS: [(&str, u32); 2] = [("cpu.shares", 1024), ("cpu.weight", 100)];

/// The control plane gets half the weight of a node.
const CONTROL_PLANE_DIVISOR: u32 = 2;

/// A node's containerd, kubelet and kube-proxy get a quarter of the default weight.
const NODE_SERVICES_DIVISOR: u32 = 4;

/// Lowers the CPU weights of the cluster's cgroups that contain no pods. They still get the time
/// that the pods do not need.
pub(super) fn prefer_pods() -> Result<Vec<LoweredWeight>> {
    let cluster = std::env::var_os(CLUSTER_CPU_CGROUP).context(CLUSTER_CPU_CGROUP)?;
    let cluster = Path::new(&cluster);

    let mut lowered = Vec::new();
    for entry in fs::read_dir(cluster)? {
        let services = entry?.path().join("system.slice");
        if services.is_dir() {
            lowered.push(lower_weight(&services, NODE_SERVICES_DIVISOR)?);
        }
    }
    ensure!(!lowered.is_empty(), "{} has no node", cluster.display());

    let control_plane = cluster.join("system");
    lowered.push(lower_weight(&control_plane, CONTROL_PLANE_DIVISOR)?);
    Ok(lowered)
}

fn lower_weight(cgroup: &Path, divisor: u32) -> Result<LoweredWeight> {
    let (name, default) = DEFAULT_WEIGHTS
        .into_iter()
        .find(|(name, _)| cgroup.join(name).is_file())
        .with_context(|| format!("{} has no CPU controller", cgroup.display()))?;

    let file = cgroup.join(name);
    fs::write(&file, (default / divisor).to_string())
        .with_context(|| format!("cannot write {}", file.display()))?;
    Ok(LoweredWeight { file, default })
}

/// Restores a cgroup's default CPU weight when it is dropped.
pub(super) struct LoweredWeight {
    file: PathBuf,
    default: u32,
}

impl Drop for LoweredWeight {
    fn drop(&mut self) {
        // The cgroup is gone if the cluster has been stopped.
        let _ = fs::write(&self.file, self.default.to_string());
    }
}
