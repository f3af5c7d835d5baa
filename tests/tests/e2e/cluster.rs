//! Access to the Kubernetes cluster. Changes go through kubectl. Reads go through one
//! `kubectl proxy` per test, because starting kubectl for each poll would occupy a CPU.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use slimfaas_tests::http1;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::Wait;

/// Maximum wait for a change in the cluster, generous enough for a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);
/// Environment variable with the path of the API server's audit log, which has one JSON object per
/// line.
pub(super) const AUDIT_LOG: &str = "SLIMFAAS_AUDIT_LOG";
/// Bounds of the pause between two polls.
const POLL_MIN: Duration = Duration::from_millis(100);
const POLL_MAX: Duration = Duration::from_millis(500);

/// The way a test shares the cluster. File locks enforce it across threads and processes; nextest's
/// test groups order the tests so that they rarely wait for a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterAccess {
    /// The test only uses its own namespaces.
    Shared,
    /// The test installs agents, of which a node can run only one. The gateways of `Shared` tests
    /// lack the label by which agents find them, so those tests are not affected.
    Agents,
    /// The test disrupts the control plane or needs an idle one, and runs alone.
    Exclusive,
    /// The test has its access through another connection.
    Held,
}

impl ClusterAccess {
    /// Waits for the access, which lasts until the returned files are closed.
    fn lock(self) -> Result<[File; 2]> {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
        std::fs::create_dir_all(dir)?;
        let agents = File::create(dir.join("e2e-agents.lock"))?;
        let cluster = File::create(dir.join("e2e-cluster.lock"))?;
        match self {
            Self::Shared => cluster.lock_shared()?,
            Self::Agents => agents.lock().and_then(|()| cluster.lock_shared())?,
            Self::Exclusive => cluster.lock()?,
            Self::Held => {}
        }
        Ok([agents, cluster])
    }
}

/// One test's connection to the cluster.
pub(super) struct Cluster {
    pub(super) kubectl: PathBuf,
    proxy_address: SocketAddr,
    _proxy: KubectlProxy,
    _locks: [File; 2],
}

impl Cluster {
    /// Connects to the cluster of `KUBECONFIG`. Returns `None` if there is none and the test is
    /// skipped.
    pub(super) fn for_test(name: &str, access: ClusterAccess) -> Option<Self> {
        match Self::connect(access) {
            Ok(cluster) => Some(cluster),
            Err(error) => {
                skip_or_fail(
                    "e2e",
                    name,
                    format_args!("{error:#}; cargo xtask test e2e starts a cluster"),
                );
                None
            }
        }
    }

    fn connect(access: ClusterAccess) -> Result<Self> {
        if let Some(reason) = variable("SLIMFAAS_NO_CLUSTER") {
            bail!("{}", reason.display());
        }
        ensure!(variable("KUBECONFIG").is_some(), "KUBECONFIG is not set");
        let kubectl =
            variable("SLIMFAAS_KUBECTL").map_or_else(|| PathBuf::from("kubectl"), PathBuf::from);
        let locks = access.lock().context("cannot lock the cluster")?;
        let (proxy, proxy_address) = KubectlProxy::start(&kubectl, "POST,PUT,PATCH,DELETE")?;
        let cluster = Self {
            kubectl,
            proxy_address,
            _proxy: proxy,
            _locks: locks,
        };
        cluster
            .nodes()
            .context("the cluster of KUBECONFIG does not respond")?;
        Ok(cluster)
    }

    /// Runs kubectl and returns its standard output.
    pub(super) fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.run(arguments, None)
    }

    /// Applies manifests server-side, which rejects unknown fields. kubectl's own validation would
    /// only add the download of the OpenAPI documents.
    pub(super) fn apply(&self, namespace: &str, yaml: &str) -> Result<()> {
        let arguments = [
            "apply",
            "--server-side",
            "--validate=false",
            "--namespace",
            namespace,
            "--filename=-",
        ];
        self.run(&arguments, Some(yaml)).map(drop)
    }

    /// Applies manifests client-side, which overwrites the fields of other clients.
    pub(super) fn overwrite(&self, yaml: &str) -> Result<()> {
        self.run(&["apply", "--filename=-"], Some(yaml)).map(drop)
    }

    /// Deletes pods, with further `flags` for `kubectl delete`, and waits until they are gone.
    ///
    /// Use this for the pods of a StatefulSet. If one is replaced just as kubectl's own wait begins,
    /// kubectl waits for the deletion of the new pod, which has the same name.
    pub(super) fn delete_pods(
        &self,
        namespace: &str,
        names: &[&str],
        flags: &[&str],
    ) -> Result<()> {
        let mut uids = Vec::new();
        for name in names {
            uids.push(self.get(namespace, "pod", name)?["metadata"]["uid"].take());
        }

        let deletion = ["delete", "pods", "--wait=false", "--namespace", namespace];
        self.kubectl(&[&deletion, names, flags].concat())?;

        wait(&format!("the pods {names:?} are gone"), TIMEOUT, || {
            let pods = self.list(namespace, "pods", "")?;
            let remains = |pod: &Value| uids.contains(&pod["metadata"]["uid"]);
            Ok((!pods.iter().any(remains)).then_some(()))
        })
    }

    /// Returns the names of the nodes; fails unless there are two.
    pub(super) fn two_nodes(&self) -> Result<[String; 2]> {
        let listed = self.nodes()?;
        let items = listed["items"].as_array().into_iter().flatten();
        let names = items
            .filter_map(|node| node["metadata"]["name"].as_str().map(str::to_owned))
            .collect::<Vec<_>>();
        names.try_into().ok().context("the cluster needs two nodes")
    }

    /// Returns the NodeList.
    pub(super) fn nodes(&self) -> Result<Value> {
        self.read("/api/v1/nodes")
    }

    /// Returns one object; fails if it does not exist.
    pub(super) fn get(&self, namespace: &str, kind: &str, name: &str) -> Result<Value> {
        self.read(&format!("{}/{name}", collection_path(namespace, kind)))
    }

    /// Returns the objects that match a label selector; an empty selector matches all.
    pub(super) fn list(&self, namespace: &str, kind: &str, selector: &str) -> Result<Vec<Value>> {
        let mut list = self.read(&format!(
            "{}?labelSelector={selector}",
            collection_path(namespace, kind)
        ))?;
        Ok(list["items"]
            .as_array_mut()
            .map(std::mem::take)
            .unwrap_or_default())
    }

    fn read(&self, path: &str) -> Result<Value> {
        // The proxy rejects other host names.
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        let response = http1::request(self.proxy_address, &request)?;
        ensure!(
            response.status == 200,
            "GET {path}: {} {}",
            response.status,
            response.text()
        );
        serde_json::from_slice(&response.body).with_context(|| format!("GET {path}: invalid JSON"))
    }

    /// Like [`Self::kubectl`], with this standard input.
    pub(super) fn run(&self, arguments: &[&str], input: Option<&str>) -> Result<String> {
        let mut command = Command::new(&self.kubectl);
        command
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.stdin(if input.is_some() {
            Stdio::piped()
        } else {
            Stdio::null()
        });
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot run {}", self.kubectl.display()))?;
        if let Some(input) = input {
            child
                .stdin
                .take()
                .context("stdin is piped")?
                .write_all(input.as_bytes())?;
        }
        let output = child.wait_with_output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "kubectl {}: {stderr}",
            arguments.join(" ")
        );
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// A `kubectl proxy` process, which is killed on drop.
pub(super) struct KubectlProxy(Child);

impl KubectlProxy {
    /// Starts a proxy on a free loopback port.
    pub(super) fn start(kubectl: &Path, rejected_methods: &str) -> Result<(Self, SocketAddr)> {
        let mut command = Command::new(kubectl);
        command.args(["proxy", "--port=0", "--reject-methods", rejected_methods]);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut proxy = Self(
            command
                .spawn()
                .with_context(|| format!("cannot run {}", kubectl.display()))?,
        );
        let mut line = String::new();
        BufReader::new(proxy.0.stdout.as_mut().context("stdout is piped")?).read_line(&mut line)?;
        let address = line.trim().strip_prefix("Starting to serve on ");
        Ok((
            proxy,
            address
                .with_context(|| format!("kubectl proxy did not start: {line:?}"))?
                .parse()?,
        ))
    }
}

impl Drop for KubectlProxy {
    fn drop(&mut self) {
        // The process may have exited already.
        let _killed = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// Returns the API path of a namespace's objects of `kind`, which may be singular or plural.
fn collection_path(namespace: &str, kind: &str) -> String {
    let kind = kind.trim_end_matches('s').to_lowercase();
    let api = match kind.as_str() {
        "application" => "apis/argoproj.io/v1alpha1",
        "cluster" => "apis/postgresql.cnpg.io/v1",
        "daemonset" | "deployment" | "statefulset" => "apis/apps/v1",
        "endpointslice" => "apis/discovery.k8s.io/v1",
        "event" => "apis/events.k8s.io/v1",
        "horizontalpodautoscaler" => "apis/autoscaling/v2",
        "cronjob" | "job" => "apis/batch/v1",
        "lease" => "apis/coordination.k8s.io/v1",
        "role" => "apis/rbac.authorization.k8s.io/v1",
        _ => "api/v1",
    };
    format!("/{api}/namespaces/{namespace}/{kind}s")
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns the path of the audit log, if `cargo xtask cluster` started the cluster.
pub(super) fn audit_log() -> Option<OsString> {
    variable(AUDIT_LOG)
}

/// Waits for a state of the cluster, where a poll fails until its object exists.
pub(super) fn wait<T>(
    what: &str,
    timeout: Duration,
    poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    Wait::new(what, timeout)
        .pausing(POLL_MIN..=POLL_MAX)
        .retrying_errors()
        .for_value(poll)
}
