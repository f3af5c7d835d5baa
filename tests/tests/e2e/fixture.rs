//! A namespace with a gateway in it.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::report;

use super::agents::Agents;
use super::cluster::{Cluster, ClusterAccess, TIMEOUT, wait};

/// Keeps pods out of the `BestEffort` class, whose CPU weight is so low that a start takes minutes
/// on a busy machine.
const DEFAULT_CPU_REQUEST: &str = "\
apiVersion: v1
kind: LimitRange
metadata: {name: cpu}
spec: {limits: [{type: Container, defaultRequest: {cpu: 25m}}]}
";

const DEV_IMAGE: &str = "image.tag=dev,image.pullPolicy=Never";

/// A namespace with a gateway. Dropping the fixture deletes the namespace.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) namespace: String,
    /// Address of the gateway's Service.
    pub(super) address: SocketAddr,
    /// The node agents that this test installed. Without them, the gateway ignores those of other
    /// tests.
    agents: Option<Agents>,
}

/// Settings in which a test's installation differs from the chart with `clusterWide=false`.
pub(super) struct Install<'a> {
    pub(super) replicas: u32,
    pub(super) env: &'a [(&'a str, &'a str)],
    /// Keeps all other tests off the cluster.
    pub(super) is_exclusive: bool,
}

impl Default for Install<'_> {
    fn default() -> Self {
        Self {
            replicas: 1,
            env: &[],
            is_exclusive: false,
        }
    }
}

impl Fixture {
    /// Creates the namespace, without a gateway or an address yet. Returns `None` if the test is
    /// skipped.
    pub(super) fn empty(test: &str, access: ClusterAccess) -> Result<Option<Self>> {
        let Some(cluster) = Cluster::for_test(test, access) else {
            return Ok(None);
        };
        let namespace = format!("e2e-{}-{}", test.replace('_', "-"), std::process::id());
        cluster.kubectl(&["create", "namespace", &namespace])?;
        cluster.apply(&namespace, DEFAULT_CPU_REQUEST)?;
        Ok(Some(Self {
            cluster,
            namespace,
            address: SocketAddr::from(([127, 0, 0, 1], 1)),
            agents: None,
        }))
    }

    /// Like [`Self::empty`], and installs node agents with these chart values.
    pub(super) fn with_agents(test: &str, values: &[&str]) -> Result<Option<Self>> {
        Self::with_agents_and(ClusterAccess::Agents, test, values)
    }

    /// Like [`Self::with_agents`], with this access to the cluster.
    pub(super) fn with_agents_and(
        access: ClusterAccess,
        test: &str,
        values: &[&str],
    ) -> Result<Option<Self>> {
        let Some(agents) = Agents::install(test, access, values)? else {
            return Ok(None);
        };
        let Some(mut fixture) = Self::empty(test, ClusterAccess::Held)? else {
            return Ok(None);
        };
        fixture.agents = Some(agents);
        Ok(Some(fixture))
    }

    pub(super) fn agents(&self) -> &Agents {
        self.agents
            .as_ref()
            .expect("the fixture was created with agents")
    }

    /// Installs a gateway and waits until its Service works. Returns `None` if the test is skipped.
    pub(super) fn install(test: &str, install: &Install<'_>) -> Result<Option<Self>> {
        let access = if install.is_exclusive {
            ClusterAccess::Exclusive
        } else {
            ClusterAccess::Shared
        };
        Self::empty(test, access)?
            .map(|fixture| fixture.with_gateway(install))
            .transpose()
    }

    /// Installs a gateway into the namespace and waits until its Service works.
    pub(super) fn with_gateway(self, install: &Install<'_>) -> Result<Self> {
        self.apply(&self.render(install)?)?;
        self.wait_serving(install.replicas)
    }

    /// Like [`Self::with_gateway`], as a Helm release with these further values.
    pub(super) fn with_chart(self, replicas: u32, values: &str) -> Result<Self> {
        let values = format!("{DEV_IMAGE},replicas={replicas},{values}");
        Renderer::find()?.install(&self.namespace, &[&values])?;
        self.wait_serving(replicas)
    }

    fn wait_serving(mut self, replicas: u32) -> Result<Self> {
        self.address = self.service_address("slimfaas", 5000)?;
        if let Some(agents) = &self.agents {
            agents.wait_ready().with_context(|| agents.logs())?;
        }
        self.wait_ready("slimfaas", replicas)?;
        wait("kube-proxy routes to the gateway", TIMEOUT, || {
            Ok((self.call("/ready")?.status == 200).then_some(()))
        })?;
        Ok(self)
    }

    pub(super) fn service_address(&self, name: &str, port: u16) -> Result<SocketAddr> {
        let service = self.get("service", name)?;
        let ip = service["spec"]["clusterIP"]
            .as_str()
            .context("the Service has no address")?;
        Ok(SocketAddr::new(ip.parse()?, port))
    }

    /// Renders the chart with the test's settings.
    fn render(&self, install: &Install<'_>) -> Result<String> {
        let env: Value = install
            .env
            .iter()
            .map(|(name, value)| json!({"name": name, "value": value}))
            .collect();
        let env = format!("--set-json=extraEnv={env}");
        let arguments = ["template", "slimfaas", "--namespace", &self.namespace, &env];

        let own = format!("{DEV_IMAGE},replicas={}", install.replicas);
        let agents = if self.agents.is_some() {
            // One gateway per node, however the pods of other tests load the nodes.
            "spread.nodes=DoNotSchedule"
        } else {
            "ignoreAgent=true"
        };
        Renderer::find()?.helm(&arguments, &[&own, agents])
    }

    pub(super) fn apply(&self, yaml: &str) -> Result<()> {
        self.cluster.apply(&self.namespace, yaml)
    }

    /// Runs kubectl in the namespace.
    pub(super) fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.cluster
            .kubectl(&[&["--namespace", &self.namespace], arguments].concat())
    }

    /// Runs [`Cluster::delete_pods`] in the namespace.
    pub(super) fn delete_pods(&self, names: &[&str], flags: &[&str]) -> Result<()> {
        self.cluster.delete_pods(&self.namespace, names, flags)
    }

    pub(super) fn get(&self, kind: &str, name: &str) -> Result<Value> {
        self.cluster.get(&self.namespace, kind, name)
    }

    pub(super) fn list(&self, kind: &str, selector: &str) -> Result<Vec<Value>> {
        self.cluster.list(&self.namespace, kind, selector)
    }

    pub(super) fn replicas(&self, kind: &str, name: &str) -> Result<u64> {
        Ok(self.get(kind, name)?["spec"]["replicas"]
            .as_u64()
            .unwrap_or(0))
    }

    pub(super) fn wait_replicas(
        &self,
        kind: &str,
        name: &str,
        wanted: u64,
        timeout: Duration,
    ) -> Result<()> {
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
        connection
            .stream()
            .set_read_timeout(Some(Duration::from_secs(180)))?;
        let length = body.len();
        connection.send(format!(
            "{method} {path} HTTP/1.1\r\nhost: e2e\r\ncontent-length: {length}\r\n\r\n{body}"
        ))?;
        connection.answer()
    }

    pub(super) fn call(&self, path: &str) -> Result<Answer> {
        self.request("GET", path, "")
    }

    /// Reasons and notes of the Events about an object.
    pub(super) fn events(&self, kind: &str, name: &str) -> Result<Vec<(String, String)>> {
        let items = self.list("events", "")?;
        let about = |event: &&Value| {
            event["regarding"]["kind"] == kind && event["regarding"]["name"] == name
        };
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let ours = items
            .iter()
            .filter(about)
            .filter(|event| event["reportingController"] == "slimfaas");
        Ok(ours
            .map(|event| (text(&event["reason"]), text(&event["note"])))
            .collect())
    }

    pub(super) fn wait_event(
        &self,
        kind: &str,
        name: &str,
        reason: &str,
        note: &str,
    ) -> Result<()> {
        let mut seen = Vec::new();
        let outcome = wait(
            &format!("the Event {reason} {note:?} on {kind} {name}"),
            TIMEOUT,
            || {
                seen = self.events(kind, name)?;
                Ok(seen
                    .iter()
                    .any(|(r, n)| r == reason && n.contains(note))
                    .then_some(()))
            },
        );
        outcome.with_context(|| format!("{seen:?}"))
    }

    /// Returns the status of a function as the gateway reports it.
    pub(super) fn status(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_slice(
            &self.call(&format!("/status-function/{name}"))?.body,
        )?)
    }

    pub(super) fn wait_known(&self, name: &str) -> Result<()> {
        wait(&format!("the gateway knows {name}"), TIMEOUT, || {
            Ok((self.call(&format!("/status-function/{name}"))?.status == 200).then_some(()))
        })
    }

    /// Returns the recent logs of the gateways, and of the agents if the test has them.
    pub(super) fn logs(&self) -> String {
        format!(
            "{}\n{}",
            self.gateway_logs(),
            self.agents.as_ref().map(Agents::logs).unwrap_or_default()
        )
    }

    pub(super) fn gateway_logs(&self) -> String {
        self.kubectl(&[
            "logs",
            "--selector=app.kubernetes.io/name=slimfaas",
            "--tail=200",
            "--prefix",
        ])
        .unwrap_or_default()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            report::line(format_args!("{}", self.logs()));
        }
        let namespace = format!("namespace/{}", self.namespace);
        let deleted = self.kubectl(&["delete", &namespace, "--ignore-not-found", "--wait=false"]);
        if let Err(error) = deleted {
            report::line(format_args!("{error:#}"));
        }
    }
}

pub(super) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the package is in the repository")
}
