//! Two nodes, each with a gateway, an agent, and every kind of caller and function. Callers are
//! processes in the cgroups and network namespaces of real pods.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1::Connection;

use crate::e2e::actor::Actor;
use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::labelled_release::LabelledRelease;
use crate::e2e::pods::PodInfo;

/// Kinds of callers. `served` and `foreign` are pods of other namespaces, of which the gateway
/// serves the first; `node` is a process of a node outside every pod, and `outside` a process of
/// another machine.
pub(super) const CALLERS: [&str; 8] = [
    "neighbour",
    "excluded",
    "untrusted",
    "host-network",
    "served",
    "foreign",
    "node",
    "outside",
];
/// Path that all callers request; it is private in the function `mixed`.
pub(super) const PATH: &str = "/hello/secret";
/// The bridge between the cluster's nodes, to which the external host is connected.
const NODE_BRIDGE: &str = "sfnodes";
const OUTSIDE: &str = "10.245.0.200/24";

const FUNCTION: (&str, &str) = ("SlimFaas/Function", "true");
const TWO: (&str, &str) = ("SlimFaas/ReplicasMin", "2");
const PRIVATE: (&str, &str) = ("SlimFaas/DefaultVisibility", "Private");
const EXCLUDES: (&str, &str) = (
    "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate",
    "excluded",
);

/// Names and annotations of the functions in the access table.
const FUNCTIONS: &[(&str, &[(&str, &str)])] = &[
    ("public", &[FUNCTION, TWO]),
    ("private", &[FUNCTION, TWO, PRIVATE, EXCLUDES]),
    (
        "mixed",
        &[
            FUNCTION,
            TWO,
            EXCLUDES,
            ("SlimFaas/PathsStartWithVisibility", "Private:/hello/secret"),
        ],
    ),
    (
        "open",
        &[
            FUNCTION,
            TWO,
            PRIVATE,
            EXCLUDES,
            ("SlimFaas/DirectAccess", "Open"),
        ],
    ),
    (
        "closed",
        &[FUNCTION, TWO, ("SlimFaas/DirectAccess", "Guarded")],
    ),
    (
        "untrusted",
        &[FUNCTION, TWO, ("SlimFaas/DefaultTrust", "Untrusted")],
    ),
];

pub(super) struct Topology {
    pub(super) callers: Vec<CallerActor>,
    served: Fixture,
    foreign: Fixture,
    _release: LabelledRelease,
    pub(super) fixture: Fixture,
    nodes: [String; 2],
    /// The cgroup of all processes of the cluster.
    cgroup: PathBuf,
    _external_host: ExternalHost,
}

pub(super) struct CallerActor {
    pub(super) kind: &'static str,
    pub(super) node: usize,
    pub(super) actor: Actor,
}

#[derive(Clone, Copy)]
pub(super) struct ServiceAddresses {
    pub(super) inside: SocketAddr,
    /// Address of the NodePort on each node.
    pub(super) outside: [SocketAddr; 2],
}

impl Topology {
    /// Deploys everything and waits until the policy is enforced. Returns `None` if the test is
    /// skipped.
    pub(super) fn deploy(test: &str) -> Result<Option<Self>> {
        let Some(fixture) = Fixture::with_agents(test, &[])? else {
            return Ok(None);
        };
        let other = |name: &str| {
            Fixture::empty(name, ClusterAccess::Shared)?.context("the cluster is unavailable")
        };
        let served = other("served")?;
        let foreign = other("foreign")?;
        let release = LabelledRelease::of(&fixture);
        release.join(&served)?;
        // One gateway per node, however the pods of other tests load the nodes.
        let values = format!(
            "{},services.enabled=false,spread.nodes=DoNotSchedule",
            release.values()
        );
        let fixture = fixture.with_chart(2, &values)?;
        let nodes = fixture.cluster.two_nodes()?;
        let cgroup = fixture.agents().cgroup.clone();
        let host = ExternalHost::connect()?;
        let mut topology = Self {
            callers: Vec::new(),
            served,
            foreign,
            _release: release,
            fixture,
            nodes,
            cgroup,
            _external_host: host,
        };
        topology
            .populate()
            .with_context(|| topology.fixture.logs())?;
        Ok(Some(topology))
    }

    fn populate(&mut self) -> Result<()> {
        for (name, annotations) in FUNCTIONS {
            self.apply_workload(name, annotations, false)?;
        }
        for name in ["neighbour", "excluded", "served", "foreign"] {
            self.apply_workload(name, &[], false)?;
        }
        self.apply_workload("host-network", &[], true)?;
        let node_port = r#"{"spec": {"type": "NodePort"}}"#;
        self.fixture
            .kubectl(&["patch", "service", "slimfaas", "--patch", node_port])?;
        for node in 0..2 {
            for kind in CALLERS {
                let actor = self
                    .caller_of(kind, node)
                    .with_context(|| format!("{kind} of node {node}"))?;
                self.callers.push(CallerActor { kind, node, actor });
            }
        }
        self.wait_guarded()
    }

    fn caller_of(&self, kind: &str, node: usize) -> Result<Actor> {
        match kind {
            // The network of the node itself, which its host-network pod is in too.
            "node" => {
                let (_, network) = self.pod("host-network", node)?.container(&self.cgroup)?;
                let services = self.fixture.agents().node_services(&self.nodes[node]);
                Actor::start_at(&network, &services)
            }
            // No process of the cluster.
            "outside" => Actor::start(
                ExternalHost::NAME,
                self.cgroup.parent().context("the root is above it")?,
            ),
            _ => self.enter(&self.pod(kind, node)?),
        }
    }

    /// Starts an actor in a pod.
    pub(super) fn enter(&self, pod: &PodInfo) -> Result<Actor> {
        pod.enter(&self.cgroup)
    }

    /// Starts an actor for raw packets in a pod, and drops the resets with which its kernel would
    /// abort them.
    pub(super) fn attacker(&self, pod: &PodInfo) -> Result<Actor> {
        let (_, network) = pod.container(&self.cgroup)?;
        let rules = "table inet raw { chain out { type filter hook output priority 0; tcp flags & rst == rst drop; }\n}";
        let network = format!("--net={}", network.display());
        let mut child = Command::new("nsenter")
            .args([&network, "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .spawn()?;
        child
            .stdin
            .take()
            .context("stdin is piped")?
            .write_all(rules.as_bytes())?;
        ensure!(child.wait()?.success(), "nft rejected the rules");
        self.enter(pod)
    }

    fn namespace_of(&self, workload: &str) -> &Fixture {
        match workload {
            "served" => &self.served,
            "foreign" => &self.foreign,
            _ => &self.fixture,
        }
    }

    /// Applies a Deployment with a pod on each node, and its Service.
    pub(super) fn apply_workload(
        &mut self,
        name: &str,
        annotations: &[(&str, &str)],
        host_network: bool,
    ) -> Result<()> {
        let labels = json!({"app": name});
        let port = if host_network { 10_080 } else { 8080 };
        let probe = json!({"httpGet": {"path": "/health", "port": port}, "periodSeconds": 1});
        // Forging needs raw sockets.
        let added = if name == "foreign" {
            json!({"add": ["NET_RAW"]})
        } else {
            json!({})
        };
        let container = json!({
            "name": "main", "image": "slimfaas-example:dev", "imagePullPolicy": "Never",
            "env": [{"name": "PORT", "value": port.to_string()}, {"name": "FUNCTION_NAME", "value": name}],
            "ports": [{"containerPort": port}], "readinessProbe": probe, "securityContext": {"capabilities": added},
        });
        let spread = json!({
            "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": labels},
        });
        let annotations: serde_json::Map<_, _> = annotations
            .iter()
            .map(|(key, value)| ((*key).to_owned(), json!(value)))
            .collect();
        let pod = json!({
            "metadata": {"labels": labels, "annotations": annotations},
            "spec": {
                "terminationGracePeriodSeconds": 1, "hostNetwork": host_network, "containers": [container],
                "topologySpreadConstraints": [spread],
            },
        });
        let service = json!({
            "type": "NodePort", "selector": labels, "ports": [{"port": 80, "targetPort": port}],
        });
        let all = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
             "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": pod}},
            {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": service},
        ]});
        self.namespace_of(name).apply(&all.to_string())
    }

    fn list(&self, workload: &str, selector: &str) -> Result<Vec<PodInfo>> {
        Ok(self
            .namespace_of(workload)
            .list("pods", selector)?
            .iter()
            .filter_map(PodInfo::of)
            .collect())
    }

    /// Waits for the workload's ready pod on a node.
    fn ready_pod(&self, workload: &str, selector: &str, node: usize) -> Result<PodInfo> {
        wait(
            &format!("{workload} is ready on {}", self.nodes[node]),
            TIMEOUT,
            || {
                let pods = self.list(workload, selector)?;
                Ok(pods
                    .into_iter()
                    .find(|pod| pod.ready && pod.node == self.nodes[node]))
            },
        )
    }

    pub(super) fn pod(&self, workload: &str, node: usize) -> Result<PodInfo> {
        self.ready_pod(workload, &format!("app={workload}"), node)
    }

    pub(super) fn gateway_pod(&self, node: usize) -> Result<PodInfo> {
        self.ready_pod("slimfaas", "app.kubernetes.io/name=slimfaas", node)
    }

    /// Waits until the agents enforce the policy, and report to both gateways.
    fn wait_guarded(&mut self) -> Result<()> {
        for node in 0..2 {
            wait(
                "the kernel identifies the gateway's callers",
                TIMEOUT,
                || {
                    Ok(self
                        .ask(self.gateway_pod(node)?.at(5000), "/ready")?
                        .contains("by the kernel")
                        .then_some(()))
                },
            )?;
            let command = format!("get {} {PATH} -", self.pod("private", node)?.at(8080));
            let by_gateway = format!("get {} /function/private{PATH} -", self.fixture.address);
            for (kind, command, expected) in [
                ("foreign", &command, "ignored"),
                ("neighbour", &command, "200"),
                ("neighbour", &by_gateway, "200"),
                ("host-network", &by_gateway, "200"),
            ] {
                let caller = self.caller(kind, node);
                wait(&format!("{kind}, {command}: {expected}"), TIMEOUT, || {
                    Ok((caller.actor.send(command)? == expected).then_some(()))
                })?;
            }
        }
        Ok(())
    }

    pub(super) fn caller(&mut self, kind: &str, node: usize) -> &mut CallerActor {
        let found = self
            .callers
            .iter_mut()
            .find(|caller| caller.kind == kind && caller.node == node);
        found.expect("there is one of every kind on every node")
    }

    pub(super) fn service(&self, name: &str) -> Result<ServiceAddresses> {
        let service = self.fixture.get("service", name)?;
        let ports = &service["spec"]["ports"][0];
        let number = |value: &Value| {
            value
                .as_u64()
                .and_then(|port| u16::try_from(port).ok())
                .context("a port")
        };
        let inside = service["spec"]["clusterIP"]
            .as_str()
            .context("an address")?
            .parse()?;
        let on = |node: u8| {
            Ok::<_, anyhow::Error>(SocketAddr::from((
                Ipv4Addr::new(10, 245, 0, node),
                number(&ports["nodePort"])?,
            )))
        };
        Ok(ServiceAddresses {
            inside: SocketAddr::new(inside, number(&ports["port"])?),
            outside: [on(1)?, on(2)?],
        })
    }

    /// Unauthorized callers on both nodes connect to the private pods of both; returns the callers.
    pub(super) fn begin_connecting(&mut self, millis: u64) -> Result<Vec<(String, usize)>> {
        let mut connecting = Vec::new();
        for node in 0..2 {
            let address = self.pod("private", node)?.at(8080);
            for kind in ["foreign", "outside", "neighbour"] {
                self.caller(kind, node)
                    .actor
                    .begin(&format!("knock {address} {millis}"))?;
                connecting.push((kind.to_owned(), node));
            }
        }
        Ok(connecting)
    }

    /// Checks that only authorized callers were admitted.
    pub(super) fn end_connecting(&mut self, connecting: Vec<(String, usize)>) -> Result<()> {
        for (kind, node) in connecting {
            let answer = self.caller(&kind, node).actor.read()?;
            let (tried, answered) = answer.split_once(' ').with_context(|| answer.clone())?;
            let tried: u32 = tried.parse()?;
            let answered: u32 = answered.parse()?;
            ensure!(
                tried > 100,
                "{kind} of node {node} made only {tried} attempts"
            );
            // On a busy machine, some attempts of an authorized caller may time out.
            let fine = if kind == "neighbour" {
                answered > tried / 2
            } else {
                answered == 0
            };
            ensure!(
                fine,
                "{kind} of node {node} connected {answered} times of {tried}"
            );
        }
        Ok(())
    }

    /// Sends a request from this machine, to which the status ports are open.
    pub(super) fn ask(&self, address: SocketAddr, path: &str) -> Result<String> {
        let mut connection = Connection::open_within(address, Duration::from_secs(5))?;
        connection.send(format!(
            "GET {path} HTTP/1.1\r\nhost: identity\r\nconnection: close\r\n\r\n"
        ))?;
        Ok(connection.answer()?.text())
    }
}

/// A network namespace on the nodes' network that stands for a host outside the cluster.
struct ExternalHost;

impl ExternalHost {
    const NAME: &str = "sf-outside";
    const VETH: &str = "sfoutside";

    fn connect() -> Result<Self> {
        let name = Self::NAME;
        let veth = Self::VETH;
        ip(&format!("netns add {name}"))?;
        let host = Self;
        ip(&format!(
            "link add {veth} type veth peer name eth0 netns {name}"
        ))?;
        ip(&format!("link set {veth} master {NODE_BRIDGE} up"))?;
        ip(&format!("-n {name} address add {OUTSIDE} dev eth0"))?;
        ip(&format!("-n {name} link set eth0 up"))?;
        ip(&format!("-n {name} route add 10.244.2.0/24 via 10.245.0.2"))?;
        ip(&format!("-n {name} route add default via 10.245.0.1"))?;
        Ok(host)
    }
}

impl Drop for ExternalHost {
    fn drop(&mut self) {
        // This also deletes the veth pair.
        let _left_behind = ip(&format!("netns delete {}", Self::NAME));
    }
}

fn ip(arguments: &str) -> Result<()> {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .context("cannot run ip")?;
    ensure!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
