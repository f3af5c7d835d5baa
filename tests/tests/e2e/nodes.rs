//! Adds, reboots and disconnects nodes of the test cluster. Other tests expect two healthy nodes,
//! so a test that uses this module needs `ClusterAccess::Exclusive`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::report;

use super::cluster::{Cluster, ClusterAccess, TIMEOUT, wait};

/// Environment variable with the binary of `cargo xtask cluster`.
const TOOL: &str = "SLIMFAAS_CLUSTER_TOOL";

/// A further node. Dropping it powers it off, and deletes its Node, pods and volumes.
pub(super) struct AddedNode {
    pub(super) name: String,
}

impl AddedNode {
    /// Starts a node with taints such as `key=value:NoSchedule`, and waits until it is ready.
    pub(super) fn add(taints: &[&str]) -> Result<Self> {
        let mut arguments = vec!["add"];
        for &taint in taints {
            arguments.extend(["--taint", taint]);
        }
        let name = node_command(&arguments)?;
        Ok(Self { name })
    }

    /// Enforces NetworkPolicies for the node's pods, from a moment later.
    pub(super) fn enforce_policies(&self) -> Result<()> {
        node_command(&["enforce-policies", &self.name]).map(drop)
    }

    /// Powers the node off and on. The API server still has the old status of the node and its pods
    /// when this returns.
    pub(super) fn reboot(&self) -> Result<()> {
        node_command(&["reboot", &self.name]).map(drop)
    }
}

impl Drop for AddedNode {
    fn drop(&mut self) {
        if let Err(error) = node_command(&["remove", &self.name]) {
            report::line(format_args!("failed to remove {}: {error:#}", self.name));
        }
    }
}

/// Discards all packets from and to a node and its pods, until it is dropped.
pub(super) struct Partition {
    node: String,
}

impl Partition {
    /// Cuts off any node but the first, which runs the control plane and the tests.
    pub(super) fn start(node: &str) -> Result<Self> {
        node_command(&["disconnect", node])?;
        Ok(Self {
            node: node.to_owned(),
        })
    }

    /// Reconnects the node, and waits until later tests can use it.
    fn heal(&self) -> Result<()> {
        node_command(&["reconnect", &self.node])?;

        let cluster = Cluster::for_test("partition", ClusterAccess::Held)
            .context("the cluster does not respond")?;

        // After a short partition, the node has no taint yet, but may get one until its kubelet has
        // connected again.
        let read_lease = || cluster.get("kube-node-lease", "lease", &self.node);
        // A node that has only just joined has no Lease yet.
        let stale = read_lease().unwrap_or_default();
        wait("the kubelet renews its Lease", TIMEOUT, || {
            Ok((read_lease()? != stale).then_some(()))
        })?;

        let arguments = [
            "get",
            "node",
            &self.node,
            "--output=jsonpath={.spec.taints}",
        ];
        wait("the node is ready again", TIMEOUT, || {
            let taints = cluster.kubectl(&arguments)?;
            let is_down = taints.contains("node.kubernetes.io/unreachable")
                || taints.contains("node.kubernetes.io/not-ready");
            Ok((!is_down).then_some(()))
        })
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        if let Err(error) = self.heal() {
            report::line(format_args!("failed to reconnect {}: {error:#}", self.node));
        }
    }
}

/// Runs `cargo xtask cluster node`, and returns its standard output.
fn node_command(arguments: &[&str]) -> Result<String> {
    let tool = std::env::var_os(TOOL)
        .with_context(|| format!("{TOOL} is not set: run the test with cargo xtask test e2e"))?;
    let output = Command::new(tool).arg("node").args(arguments).output()?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "node {arguments:?}: {stderr}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
