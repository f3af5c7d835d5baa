//! A namespace with a gateway in it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;

use super::cluster::{Cluster, ClusterAccess, TIMEOUT, wait};

/// Salt of workload identities. The tests know it and the tag key, so they can forge tags.
pub(super) const SALT: &str = "000102030405060708090a0b0c0d0e0f";
pub(super) const TAG_KEY: &str = "0f0e0d0c0b0a09080706050403020100";
/// Label selector of the agents' pods.
const AGENTS: &str = "app.kubernetes.io/component=agent";
/// Keeps pods out of the `BestEffort` class, whose CPU weight is so low that a start takes minutes on a busy machine.
const DEFAULT_CPU_REQUEST: &str = "\
apiVersion: v1
kind: LimitRange
metadata: {name: cpu}
spec: {limits: [{type: Container, defaultRequest: {cpu: 25m}}]}
";

/// A namespace with a gateway. Dropping the fixture deletes the namespace.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) namespace: String,
    /// Address of the gateway's Service.
    pub(super) address: SocketAddr,
}

/// Settings in which a test's installation differs from `deploy/kustomize/overlays/dev`.
pub(super) struct Install<'a> {
    pub(super) replicas: u32,
    pub(super) env: &'a [(&'a str, &'a str)],
    /// Installs node agents that attach to this cgroup (a path inside their pods), so that processes outside the
    /// cluster are not affected.
    pub(super) agents_cgroup: Option<&'a str>,
    /// Enables freezing, with these environment variables for the agents.
    pub(super) freezing: Option<&'a [(&'a str, &'a str)]>,
    /// Keeps all other tests off the cluster.
    pub(super) is_exclusive: bool,
}

impl Default for Install<'_> {
    fn default() -> Self {
        Self { replicas: 1, env: &[], agents_cgroup: None, freezing: None, is_exclusive: false }
    }
}

impl Fixture {
    /// Creates the namespace, without a gateway or an address yet. Returns `None` if the test is skipped.
    pub(super) fn empty(test: &str, access: ClusterAccess) -> Result<Option<Self>> {
        let Some(cluster) = Cluster::for_test(test, access) else { return Ok(None) };
        let namespace = format!("e2e-{}-{}", test.replace('_', "-"), std::process::id());
        cluster.kubectl(&["create", "namespace", &namespace])?;
        cluster.apply(&namespace, DEFAULT_CPU_REQUEST)?;
        Ok(Some(Self { cluster, namespace, address: SocketAddr::from(([127, 0, 0, 1], 1)) }))
    }

    /// Installs a gateway and waits until its Service works. Returns `None` if the test is skipped.
    pub(super) fn install(test: &str, install: &Install<'_>) -> Result<Option<Self>> {
        let access = match install {
            Install { is_exclusive: true, .. } => ClusterAccess::Exclusive,
            Install { agents_cgroup: Some(_), .. } => ClusterAccess::Agents,
            _ => ClusterAccess::Shared,
        };
        Self::empty(test, access)?.map(|fixture| fixture.with_gateway(install)).transpose()
    }

    /// Installs a gateway into the namespace and waits until its Service works.
    pub(super) fn with_gateway(mut self, install: &Install<'_>) -> Result<Self> {
        if install.agents_cgroup.is_some() {
            let secrets = json!({"salt": SALT, "current": TAG_KEY});
            let name = json!({"name": "slimfaas-identity"});
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": name, "stringData": secrets});
            self.cluster.apply(&self.namespace, &secret.to_string())?;
        }
        let manifests = self.render(install)?;
        self.cluster.apply(&self.namespace, &manifests)?;
        let service = self.get("service", "slimfaas")?;
        let ip = service["spec"]["clusterIP"].as_str().context("the Service has no address")?;
        self.address = SocketAddr::new(ip.parse()?, 5000);
        self.wait_ready("slimfaas", install.replicas)?;
        wait("kube-proxy routes to the gateway", TIMEOUT, || Ok((self.call("/ready")?.status == 200).then_some(())))?;
        Ok(self)
    }

    /// Renders the manifests of `deploy/` with the test's settings.
    fn render(&self, install: &Install<'_>) -> Result<String> {
        let root = repository();
        let scratch = Scratch::new("kustomize")?;
        let base = root.join("deploy/kustomize/overlays/dev");
        let env: Vec<Value> = install.env.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
        let mut patch = vec![json!({"op": "replace", "path": "/spec/replicas", "value": install.replicas})];
        patch.extend(
            env.into_iter().map(
                |variable| json!({"op": "add", "path": "/spec/template/spec/containers/0/env/-", "value": variable}),
            ),
        );
        if install.agents_cgroup.is_some() {
            // One gateway per node, however the pods of other tests load the nodes.
            let path = "/spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable";
            patch.push(json!({"op": "replace", "path": path, "value": "DoNotSchedule"}));
        }
        let mut kustomization = json!({
            "apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization",
            "namespace": self.namespace,
            "resources": [pathdiff(&base, scratch.path())?],
            "patches": [{"target": {"kind": "StatefulSet", "name": "slimfaas"}, "patch": serde_json::to_string(&patch)?}],
        });
        if let Some(cgroup) = install.agents_cgroup {
            let component = |name: &str| pathdiff(&root.join("deploy/kustomize/components").join(name), scratch.path());
            let mut components = vec![component("agent")?];
            let root = ("SLIMFAAS_CGROUP", cgroup);
            let container = |name: &str, options: &[(&str, &str)]| {
                let env = options.iter().chain([&root]).map(|(name, value)| json!({"name": name, "value": value}));
                json!({"name": name, "imagePullPolicy": "Never", "env": env.collect::<Vec<_>>()})
            };
            let mut containers = vec![container("agent", install.freezing.unwrap_or_default())];
            if install.freezing.is_some() {
                components.push(component("freezing")?);
                containers.push(container("watchdog", &[]));
            }
            let patch = json!({
                "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "slimfaas-agent"},
                "spec": {"template": {"spec": {"containers": containers}}},
            });
            kustomization["components"] = json!(components);
            kustomization["images"] = json!([{"name": "slimfaas-agent", "newTag": "dev"}]);
            let patches = kustomization["patches"].as_array_mut().context("a list")?;
            patches.push(json!({"target": {"kind": "DaemonSet"}, "patch": patch.to_string()}));
        }
        std::fs::write(scratch.path().join("kustomization.yaml"), kustomization.to_string())?;
        let dir = scratch.path().to_str().context("the path is not UTF-8")?;
        self.cluster.kubectl(&["kustomize", "--load-restrictor=LoadRestrictionsNone", dir])
    }

    pub(super) fn apply(&self, yaml: &str) -> Result<()> {
        self.cluster.apply(&self.namespace, yaml)
    }

    /// Runs kubectl in the namespace.
    pub(super) fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.cluster.kubectl(&[&["--namespace", &self.namespace], arguments].concat())
    }

    pub(super) fn get(&self, kind: &str, name: &str) -> Result<Value> {
        self.cluster.get(&self.namespace, kind, name)
    }

    pub(super) fn list(&self, kind: &str, selector: &str) -> Result<Vec<Value>> {
        self.cluster.list(&self.namespace, kind, selector)
    }

    pub(super) fn replicas(&self, kind: &str, name: &str) -> Result<u64> {
        Ok(self.get(kind, name)?["spec"]["replicas"].as_u64().unwrap_or(0))
    }

    pub(super) fn wait_replicas(&self, kind: &str, name: &str, wanted: u64, timeout: Duration) -> Result<()> {
        wait(&format!("{name} at {wanted} replicas"), timeout, || {
            Ok((self.replicas(kind, name)? == wanted).then_some(()))
        })
    }

    /// Waits until all pods of a StatefulSet are ready and up to date.
    pub(super) fn wait_ready(&self, name: &str, replicas: u32) -> Result<()> {
        let outcome = wait(&format!("{replicas} ready pods of {name}"), TIMEOUT, || {
            let set = self.get("statefulset", name)?;
            let status = &set["status"];
            let is_current = status["updateRevision"] == status["currentRevision"]
                && status["observedGeneration"] == set["metadata"]["generation"];
            let ready = status["readyReplicas"].as_u64().unwrap_or(0);
            Ok((ready == u64::from(replicas) && is_current).then_some(()))
        });
        outcome.with_context(|| self.kubectl(&["describe", "pods"]).unwrap_or_default())
    }

    pub(super) fn request(&self, method: &str, path: &str, body: &str) -> Result<Answer> {
        let mut connection = Connection::open(self.address)?;
        // Longer than a call may wait for its function.
        connection.stream().set_read_timeout(Some(Duration::from_secs(180)))?;
        let length = body.len();
        connection.send(format!("{method} {path} HTTP/1.1\r\nhost: e2e\r\ncontent-length: {length}\r\n\r\n{body}"))?;
        connection.answer()
    }

    pub(super) fn call(&self, path: &str) -> Result<Answer> {
        self.request("GET", path, "")
    }

    /// Reasons and notes of the Events about an object.
    pub(super) fn events(&self, kind: &str, name: &str) -> Result<Vec<(String, String)>> {
        let items = self.list("events", "")?;
        let about = |event: &&Value| event["regarding"]["kind"] == kind && event["regarding"]["name"] == name;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let ours = items.iter().filter(about).filter(|event| event["reportingController"] == "slimfaas");
        Ok(ours.map(|event| (text(&event["reason"]), text(&event["note"]))).collect())
    }

    pub(super) fn wait_event(&self, kind: &str, name: &str, reason: &str, note: &str) -> Result<()> {
        let mut seen = Vec::new();
        let outcome = wait(&format!("the Event {reason} {note:?} on {kind} {name}"), TIMEOUT, || {
            seen = self.events(kind, name)?;
            Ok(seen.iter().any(|(r, n)| r == reason && n.contains(note)).then_some(()))
        });
        outcome.with_context(|| format!("{seen:?}"))
    }

    /// Returns the status of a function as the gateway reports it.
    pub(super) fn status(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.call(&format!("/status-function/{name}"))?.body)?)
    }

    pub(super) fn wait_known(&self, name: &str) -> Result<()> {
        wait(&format!("the gateway knows {name}"), TIMEOUT, || {
            Ok((self.call(&format!("/status-function/{name}"))?.status == 200).then_some(()))
        })
    }

    /// Deletes the agents and their cluster-wide RBAC objects, and waits until the nodes are free for other agents.
    fn delete_agents(&self) -> Result<()> {
        self.kubectl(&["delete", "daemonset", "slimfaas-agent", "--ignore-not-found"])?;
        wait("no agent runs", TIMEOUT, || Ok(self.list("pods", AGENTS)?.is_empty().then_some(())))?;
        self.cluster.kubectl(&["delete", "clusterrole,clusterrolebinding", "slimfaas-agent"]).map(drop)
    }

    pub(super) fn gateway_logs(&self) -> String {
        self.kubectl(&["logs", "--selector=app.kubernetes.io/name=slimfaas", "--tail=200", "--prefix"])
            .unwrap_or_default()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            report::line(format_args!("{}", self.gateway_logs()));
        }
        if self.cluster.access == ClusterAccess::Agents
            && let Err(error) = self.delete_agents()
        {
            report::line(format_args!("failed to delete the agents: {error:#}"));
        }
        let deleted = self.cluster.kubectl(&["delete", "namespace", &self.namespace, "--wait=false"]);
        if let Err(error) = deleted {
            report::line(format_args!("{error:#}"));
        }
    }
}

/// Environment variables with which `cargo xtask test` describes its cluster.
const CLUSTER_CGROUP: &str = "SLIMFAAS_CLUSTER_CGROUP";
const NO_AGENT: &str = "SLIMFAAS_NO_AGENT";

/// Returns the cgroup of all processes of the cluster, or `None` if the test is skipped because no agent can run.
pub(super) fn cluster_cgroup(test: &str) -> Option<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let cgroup = variable(CLUSTER_CGROUP);
    let lack = match cgroup {
        None => Some(format!("{CLUSTER_CGROUP} is not set: the cluster is not one of cargo xtask on this machine")),
        Some(_) => variable(NO_AGENT),
    };
    if let Some(lack) = lack {
        skip_or_fail("e2e", test, lack);
        return None;
    }
    cgroup.map(PathBuf::from)
}

/// Finds the cgroup of the pod `uid` in the tree `below`.
pub(super) fn pod_cgroup(below: &Path, uid: &str) -> Option<PathBuf> {
    let entries = std::fs::read_dir(below).ok()?.flatten();
    let mut dirs = entries.map(|entry| entry.path()).filter(|path| path.is_dir());
    dirs.find_map(|dir| if dir.ends_with(format!("pod{uid}")) { Some(dir) } else { pod_cgroup(&dir, uid) })
}

/// Translates the path of a cgroup on this machine to its path inside the agents' pods.
pub(super) fn in_agents(cgroup: &Path) -> Result<String> {
    let path = Path::new("/host/cgroup").join(cgroup.strip_prefix("/sys/fs/cgroup")?);
    Ok(path.to_str().context("the path is not UTF-8")?.to_owned())
}

pub(super) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package is in the repository")
}

/// Returns `path` relative to `dir`, because kustomize rejects absolute paths.
fn pathdiff(path: &Path, dir: &Path) -> Result<String> {
    let (path, dir) = (path.canonicalize()?, dir.canonicalize()?);
    let up = dir.components().count() - 1;
    let down = path.strip_prefix("/")?;
    Ok(Path::new(&"../".repeat(up)).join(down).to_str().context("the path is not UTF-8")?.to_owned())
}
