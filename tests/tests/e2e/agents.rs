//! The cluster's one installation of node agents, from their Helm chart.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::Value;
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;

use super::cluster::{Cluster, ClusterAccess, TIMEOUT, wait};

/// Namespace of the agents. It outlives the tests, so that none waits for its deletion.
const NAMESPACE: &str = "slimfaas-agents";
/// Admits connections to unclassified pods. Otherwise, a test that stops agents would cut off other
/// tests' new pods.
pub(super) const NO_HOLD: &str = "holdSeconds=0";

/// A release of the agent's chart, which is uninstalled on drop. Chart values are arguments of
/// `--set-json`.
pub(super) struct Agents {
    /// The cgroup of all processes of the cluster. Each node sees only its own child of it, so
    /// agents do not affect the rest of the machine.
    pub(super) cgroup: PathBuf,
    cluster: Cluster,
    chart: Renderer,
}

impl Agents {
    /// Installs agents with these chart values, and with [`NO_HOLD`]. Returns `None` if the test is
    /// skipped.
    pub(super) fn install(
        test: &str,
        access: ClusterAccess,
        values: &[&str],
    ) -> Result<Option<Self>> {
        let Some(agents) = Self::reserve(test, access) else {
            return Ok(None);
        };
        agents.upgrade(&[&[NO_HOLD], values].concat())?;
        Ok(Some(agents))
    }

    /// Like [`Self::install`], for a test that runs `helm install` itself.
    pub(super) fn reserve(test: &str, access: ClusterAccess) -> Option<Self> {
        let cgroup = cluster_cgroup(test)?;
        let cluster = Cluster::for_test(test, access)?;
        let renderer = Renderer::find()
            .inspect_err(|error| skip_or_fail("e2e", test, error))
            .ok()?;
        Some(Self {
            cgroup,
            cluster,
            chart: renderer.for_agent(),
        })
    }

    /// Installs or upgrades the release with only these values; waits for nothing.
    pub(super) fn upgrade(&self, values: &[&str]) -> Result<()> {
        let arguments = [
            "upgrade",
            "--install",
            "--create-namespace",
            "--force-conflicts",
        ];
        self.helm(&arguments, values).map(drop)
    }

    /// Renders and applies the manifests of [`Self::install`] again, as a GitOps tool does.
    pub(super) fn reapply(&self, values: &[&str]) -> Result<()> {
        let manifests = self.helm(&["template"], &[&[NO_HOLD], values].concat())?;
        self.cluster.overwrite(&manifests)
    }

    fn helm(&self, arguments: &[&str], values: &[&str]) -> Result<String> {
        let mut arguments = [arguments, &["slimfaas-agent", "--namespace", NAMESPACE]].concat();
        arguments.extend(values.iter().flat_map(|value| ["--set-json", *value]));
        self.chart
            .helm(&arguments, &["image.tag=dev,image.pullPolicy=Never"])
    }

    /// Runs kubectl in the agents' namespace.
    pub(super) fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.cluster
            .kubectl(&[&["--namespace", NAMESPACE], arguments].concat())
    }

    /// Returns the pods of the DaemonSet, without that of a failed uninstall hook.
    pub(super) fn pods(&self) -> Result<Vec<Value>> {
        let selector = "app.kubernetes.io/name=slimfaas-agent";
        self.cluster.list(NAMESPACE, "pods", selector)
    }

    /// Returns an entry of the Secret that the agents created.
    pub(super) fn secret(&self, entry: &str) -> Result<String> {
        let output = format!("--output=go-template={{{{.data.{entry} | base64decode}}}}");
        self.kubectl(&["get", "secret/slimfaas-agent", &output])
    }

    /// Waits until an up-to-date agent is ready on every node.
    pub(super) fn wait_ready(&self) -> Result<()> {
        wait("the agents are ready", TIMEOUT, || {
            let set = self.cluster.get(NAMESPACE, "daemonset", "slimfaas-agent")?;
            let (status, all) = (&set["status"], &set["status"]["desiredNumberScheduled"]);
            ensure!(
                status["observedGeneration"] == set["metadata"]["generation"],
                "{status}"
            );
            ensure!(
                status["updatedNumberScheduled"] == *all && status["numberReady"] == *all,
                "{status}"
            );
            Ok(Some(()))
        })
    }

    pub(super) fn wait_stopped(&self) -> Result<()> {
        wait("no agent runs", TIMEOUT, || {
            Ok(self.pods()?.is_empty().then_some(()))
        })
    }

    /// Runs `helm uninstall`, and waits until the nodes are free for other agents.
    pub(super) fn uninstall(&self) -> Result<()> {
        self.chart.uninstall(NAMESPACE)?;
        self.wait_stopped()
    }

    /// Returns the cgroup of a node's containerd, kubelet and kube-proxy.
    pub(super) fn node_services(&self, node: &str) -> PathBuf {
        self.cgroup.join(node).join("system.slice")
    }

    /// Returns the directories of pinned programs and maps on all nodes.
    pub(super) fn pins(&self) -> Result<Vec<PathBuf>> {
        let mut ids = String::new();
        for node in self.cluster.two_nodes()? {
            ids += &fs::read_to_string(self.node_services(&node).join("cgroup.procs"))?;
        }

        let mut pins = Vec::new();
        for id in ids.lines() {
            let process = Path::new("/proc").join(id);
            // Each node has its own bpffs, in the mount namespace of its kubelet.
            if fs::read_to_string(process.join("comm")).is_ok_and(|name| name.trim() == "kubelet") {
                let entries = fs::read_dir(process.join("root/sys/fs/bpf/slimfaas"))
                    .into_iter()
                    .flatten();
                pins.extend(entries.flatten().map(|entry| entry.path()));
            }
        }
        Ok(pins)
    }

    /// Returns the state and the recent logs of the agents' pods.
    pub(super) fn logs(&self) -> String {
        let selector = "--selector=app.kubernetes.io/name=slimfaas-agent";
        let outputs = [
            self.kubectl(&["get", "pods", "--output=wide"]),
            self.kubectl(&[
                "get",
                "events",
                "--field-selector=type=Warning,reason!=Unhealthy",
            ]),
            self.kubectl(&[
                "logs",
                selector,
                "--tail=60",
                "--prefix",
                "--all-containers",
            ]),
        ];
        outputs
            .map(|output| output.unwrap_or_else(|error| format!("{error:#}")))
            .concat()
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        // Without the hook, which takes seconds, and fails if a test has left an agent broken.
        let uninstalled = self.chart.uninstall_with(NAMESPACE, &["--no-hooks"]);
        if let Err(error) = uninstalled.and_then(|()| self.wait_stopped()) {
            report::line(format_args!("failed to uninstall the agents: {error:#}"));
        }
    }
}

/// Environment variables with which `cargo xtask test` describes its cluster.
const CLUSTER_CGROUP: &str = "SLIMFAAS_CLUSTER_CGROUP";
const NO_AGENT: &str = "SLIMFAAS_NO_AGENT";

/// Returns the cgroup of all processes of the cluster, or `None` if the test is skipped because no
/// agent can run.
pub(super) fn cluster_cgroup(test: &str) -> Option<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let cgroup = variable(CLUSTER_CGROUP);
    let lack = match cgroup {
        None => Some(format!(
            "{CLUSTER_CGROUP} is not set: the cluster is not one of cargo xtask on this machine"
        )),
        Some(_) => variable(NO_AGENT),
    };
    if let Some(lack) = lack {
        skip_or_fail("e2e", test, lack);
        return None;
    }
    cgroup.map(PathBuf::from)
}
