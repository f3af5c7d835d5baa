//! The agent counts the direct connections of functions, and redirects those for sleeping ones.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_model::agent::PodConnections;
use slimfaas_tests::api_server::pod;

use super::actor::Actor;
use super::agent::{AgentSetup, container, wait};
use super::fixture::{Fixture, with_fixture};
use super::gateway::FakeGateway;
use super::network::Network;

pub(super) const POD: &str = "127.0.0.2:8080";
const SERVICE: &str = "127.0.0.3:80";
const GATEWAY: &str = "127.0.0.1:20017";

/// A node with a pod of the public function `shop/orders`, and the gateway that serves it.
pub(super) struct CountingNode {
    pub(super) setup: AgentSetup,
    pub(super) network: Network,
    pub(super) gateway: FakeGateway,
}

impl CountingNode {
    pub(super) fn new(fixture: &Fixture) -> Result<Self> {
        let setup = AgentSetup::new(fixture.cgroup("node")?)?;
        let gateway = FakeGateway::start()?;
        setup.add_gateway(gateway.address);
        Ok(Self {
            setup,
            network: fixture.network("n")?,
            gateway,
        })
    }

    /// Starts a process in the pod of `namespace/name`.
    pub(super) fn start(&self, workload: &str) -> Result<Actor> {
        let container = self.put_pod(workload, |_| {})?;
        Actor::start(&self.network.name, &container)
    }

    /// Adds or replaces the pod of `namespace/name`, and returns the cgroup of its container.
    pub(super) fn put_pod(&self, workload: &str, edit: impl FnOnce(&mut Value)) -> Result<PathBuf> {
        let (namespace, name) = workload
            .split_once('/')
            .context("the workload has no namespace")?;
        let uid = pod_uid(namespace, name);
        let mut pod = pod(&uid, namespace, "StatefulSet", name);
        pod["spec"]["serviceAccountName"] = name.into();
        if name == "orders" {
            pod["metadata"]["annotations"] = json!({"SlimFaas/Function": "true", "SlimFaas/NoWake": "Caller:backup, Caller:tools/crawler, Path:/health"});
            pod["status"]["podIP"] = POD.parse::<SocketAddr>()?.ip().to_string().into();
        }
        edit(&mut pod);
        self.setup.api.add_object("pods", pod);
        container(&self.setup.node, &uid)
    }

    fn add_service(&self) {
        let spec = json!({"selector": {"app": "orders"}, "clusterIPs": ["127.0.0.3"], "ports": [{"port": 80}]});
        let service = json!({"metadata": {"uid": "service", "name": "orders", "namespace": "shop"}, "spec": spec});
        self.setup.api.add_object("services", service);
    }

    /// Waits for a report on a workload's pod from a sample that is younger than this call.
    pub(super) fn next_report(&self, workload: &str) -> Result<PodConnections> {
        let earlier = self.gateway.reports().len();
        let sampled_by = Instant::now() + Duration::from_secs(2);
        wait("the agent reports", || {
            Ok(Instant::now() > sampled_by && self.gateway.reports().len() >= earlier + 2)
        })?;
        self.latest_report(workload)
            .context("the pod is not reported")
    }

    pub(super) fn latest_report(&self, workload: &str) -> Option<PodConnections> {
        let pods = self.gateway.reports().pop()?.connections;
        pods.into_iter().find(|pod| pod.function == workload)
    }

    /// Waits until the latest report on the function's pod satisfies `holds`.
    pub(super) fn wait_report(
        &self,
        what: &str,
        holds: impl Fn(&PodConnections) -> bool,
    ) -> Result<()> {
        let latest = || self.latest_report("orders");
        wait(what, || Ok(latest().is_some_and(|report| holds(&report))))
            .with_context(|| format!("{:?}", latest()))
    }
}

fn pod_uid(namespace: &str, name: &str) -> String {
    format!("{namespace:0<18}{name:0<18}")
}

#[test]
fn direct_connections_are_counted_however_they_end() {
    with_fixture("direct_connections_are_counted", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut server = node.start("shop/orders")?;
        let mut web = node.start("shop/web")?;
        let mut agent = node.setup.start_agent_with(&[])?;
        for listen in [
            "listen-plainly 127.0.0.2:8080",
            "listen-multipath 0.0.0.0:8081",
            "listen-plainly [::]:8082",
        ] {
            let address = format!("127.0.0.2:{}", server.send(listen)?);
            ensure!(web.send(&format!("connect {address}"))? == "connected");
            server.send("accept")?;
            node.wait_report(listen, |report| {
                report.open == 1 && report.callers == ["shop/web"]
            })?;
            server.send("close")?;
            web.send("close")?;
            node.wait_report("both have closed it", |report| report.open == 0)?;
        }
        // Connections that are reset, and others that are never accepted.
        web.send("measure 127.0.0.2:8082 500")?;
        for _ in 0..3 {
            web.send("connect [::1]:8082")?;
        }
        node.wait_report("only the open ones count", |report| report.open == 3)?;
        agent.terminate(Duration::from_secs(60))?;
        web.send("connect 127.0.0.2:8082")?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.wait_report("the count outlives the agent", |report| report.open == 4)?;
        drop(server);
        node.wait_report("the server has died", |report| report.open == 0)
    });
}

#[test]
fn open_connections_of_members_follow_the_namespaces_annotation() {
    with_fixture("open_connections_of_members", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut server = node.start("shop/orders")?;
        let mut web = node.start("shop/web")?;
        let mut outsider = node.start("bank/web")?;
        let group = json!({"SlimFaas/Group": "staging"});
        node.setup.annotate_namespace("bank", &group);
        server.send(&format!("listen-plainly {POD}"))?;
        let _agent = node.setup.start_agent_with(&[])?;

        ensure!(web.send(&format!("connect {POD}"))? == "connected");
        node.wait_report("the pool counts", |report| report.open == 1)?;

        node.setup.annotate_namespace("shop", &group);
        node.wait_report("the pool is a member's", |report| {
            (report.open, report.version) == (0, 0) && report.members == ["web"]
        })?;

        ensure!(outsider.send(&format!("connect {POD}"))? == "connected");
        node.wait_report("another namespace's group counts", |report| {
            report.open == 1 && report.callers == ["bank/web"]
        })?;

        node.setup.annotate_namespace("shop", &json!({}));
        node.wait_report("both count", |report| {
            report.open == 2 && report.members.is_empty()
        })
    });
}

#[test]
fn a_member_that_connects_before_it_is_known_is_recognized_by_its_address() {
    with_fixture("a_member_that_connects_early", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut server = node.start("shop/orders")?;
        node.setup
            .annotate_namespace("shop", &json!({"SlimFaas/Group": "staging"}));
        server.send(&format!("listen-plainly {POD}"))?;
        let _agent = node.setup.start_agent_with(&[])?;

        let uid = "f".repeat(36);
        let mut early = Actor::start(&node.network.name, &container(&node.setup.node, &uid)?)?;
        ensure!(early.send(&format!("connect {POD}"))? == "connected");
        node.wait_report("the unknown caller counts", |report| report.open == 1)?;

        let mut worker = pod(&uid, "shop", "StatefulSet", "worker");
        worker["status"]["podIP"] = "127.0.0.1".into();
        node.setup.api.add_object("pods", worker);
        node.wait_report("the caller is a member", |report| {
            (report.open, report.version) == (0, 0) && report.members == ["worker"]
        })?;

        drop(server);
        node.wait_report("the connection's end is no use", |report| {
            (report.open, report.version, report.passive) == (0, 0, 0)
        })
    });
}

#[test]
fn a_nodes_process_counts_if_it_connects_by_a_service_or_forwards_a_port() {
    with_fixture("a_nodes_process_counts", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut server = node.start("shop/orders")?;
        server.send("listen-plainly [::]:8080")?;
        let rules = "add table ip kube; add chain ip kube out { type nat hook output priority -100; }; \
                     add rule ip kube out ip daddr 127.96.0.1 dnat to 127.0.0.2";
        node.network.run(&["nft", rules])?;
        let mut process = Actor::start(&node.network.name, &node.setup.node)?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.wait_report("the pod is reported", |report| report.version == 0)?;
        for address in [
            "127.0.0.2",
            "[::1]",
            "[::ffff:127.0.0.2]",
            "127.96.0.1",
            "[::ffff:127.96.0.1]",
        ] {
            ensure!(process.send(&format!("connect {address}:8080"))? == "connected");
        }
        node.wait_report("those to the pod's address do not count", |report| {
            (report.open, report.passive) == (3, 2)
                && report.callers == ["a process of a node", "kubectl port-forward"]
        })
    });
}

#[test]
fn probes_scrapes_gateways_replicas_and_excluded_callers_do_not_count() {
    with_fixture("probes_and_scrapes_do_not_count", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut server = node.start("shop/orders")?;
        server.send("listen-plainly [::]:8080")?;
        let names = [
            "monitoring/prometheus",
            "faas/slimfaas",
            "shop/orders",
            "shop/backup",
            "tools/crawler",
        ];
        let mut passive = names
            .into_iter()
            .map(|name| node.start(name))
            .collect::<Result<Vec<_>>>()?;
        passive.push(Actor::start(&node.network.name, &node.setup.node)?);
        let mut outside = Actor::start(&node.network.name, &fixture.cgroup("outside")?)?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.wait_report("the pod is reported", |report| report.version == 0)?;
        for caller in &mut passive {
            ensure!(caller.send(&format!("connect {POD}"))? == "connected");
        }
        // Its IPv4 address would be that of the gateway's pod.
        ensure!(outside.send("connect [::1]:8080")? == "connected");
        node.wait_report("only the last one counts", |report| {
            report.open == 1 && report.callers == ["an unidentified client"]
        })
    });
}

fn slice(is_ready: bool, closing: &Value) -> Value {
    json!({
        "metadata": {
            "uid": "slice", "name": "slimfaas-orders", "namespace": "shop", "labels": {"kubernetes.io/service-name": "orders"},
            "annotations": {"slimfaas.io/function": "orders", "slimfaas.io/pod-port": "8080", "slimfaas.io/closing": closing},
        },
        "addressType": "IPv4", "ports": [{"name": "", "port": 20_017}],
        "endpoints": [{"addresses": ["127.0.0.1"], "conditions": {"ready": is_ready}}],
    })
}

/// Returns the address that a connection to `to` has reached.
fn reached(from: &mut Actor, to: &str) -> Result<String> {
    let outcome = from.send(&format!("connect {to}"))?;
    if outcome == "connected" {
        from.send("peer")
    } else {
        Ok(outcome)
    }
}

#[test]
fn a_confirmed_redirect_is_in_force_and_ends_without_its_agent() {
    with_fixture("a_confirmed_redirect_is_in_force", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut replica = node.start("shop/orders")?;
        let mut gateway = node.start("faas/slimfaas")?;
        let mut web = node.start("ingress/traefik")?;
        let mut kubelet = Actor::start(&node.network.name, &node.setup.node)?;
        let mut unknown = Actor::start(
            &node.network.name,
            &container(&node.setup.node, &"f".repeat(36))?,
        )?;
        replica.send(&format!("listen-plainly {POD}"))?;
        gateway.send(&format!("listen {GATEWAY}"))?;
        node.add_service();
        let agent = node.setup.start_agent_with(&[])?;
        let close = |id: u64| {
            node.setup
                .api
                .add_object("endpointslices", slice(true, &id.to_string().into()));
            wait("the closing is confirmed", || {
                Ok(node
                    .gateway
                    .reports()
                    .pop()
                    .is_some_and(|report| report.closings == [id]))
            })
        };
        close(7)?;

        for (caller, to, expected) in [
            ("web", SERVICE, GATEWAY),
            ("web", POD, GATEWAY),
            ("web", "127.0.0.3:81", "refused"),
            ("web", "[::ffff:127.0.0.3]:80", "[::ffff:127.0.0.1]:20017"),
            ("kubelet", POD, POD),
            ("kubelet", SERVICE, GATEWAY),
            ("replica", POD, POD),
            ("gateway", POD, POD),
            ("gateway", SERVICE, "refused"),
            ("unknown", POD, POD),
        ] {
            let actor = match caller {
                "web" => &mut web,
                "kubelet" => &mut kubelet,
                "replica" => &mut replica,
                "gateway" => &mut gateway,
                _ => &mut unknown,
            };
            let found = reached(actor, to)?;
            ensure!(found == expected, "caller {caller} to {to}: {found}");
        }

        // A running pod can join Istio's ambient mode.
        let mut meshed = node.start("bank/web")?;
        wait("the new pod is redirected", || {
            Ok(reached(&mut meshed, SERVICE)? == GATEWAY)
        })?;
        let mut joined = pod(&pod_uid("bank", "web"), "bank", "StatefulSet", "web");
        joined["spec"]["serviceAccountName"] = "web".into();
        joined["metadata"]["annotations"] = json!({"ambient.istio.io/redirection": "enabled"});
        node.setup.api.add_object("pods", joined);
        wait("the meshed pod is not redirected", || {
            Ok(reached(&mut meshed, SERVICE)? == "refused")
        })?;
        ensure!(reached(&mut meshed, POD)? == POD);
        ensure!(reached(&mut web, SERVICE)? == GATEWAY);

        node.setup
            .api
            .add_object("endpointslices", slice(false, &"".into()));
        wait("standby ends the redirect", || {
            Ok(reached(&mut web, SERVICE)? == "refused")
        })?;
        close(8)?;
        agent.kill()?;
        wait("the redirect expires", || {
            Ok(reached(&mut web, SERVICE)? == "refused")
        })
    });
}

#[test]
fn members_reach_a_ready_pod_while_outsiders_go_to_the_gateway() {
    with_fixture("members_reach_a_ready_pod", |fixture| {
        let node = CountingNode::new(fixture)?;
        let mut server = node.start("shop/orders")?;
        let mut gateway = node.start("faas/slimfaas")?;
        let mut member = node.start("shop/web")?;
        let mut outsider = node.start("bank/web")?;
        server.send(&format!("listen-plainly {POD}"))?;
        gateway.send(&format!("listen {GATEWAY}"))?;

        for namespace in ["shop", "bank"] {
            node.setup
                .annotate_namespace(namespace, &json!({"SlimFaas/Group": "staging"}));
        }
        let mut handover = slice(true, &"".into());
        handover["metadata"]["annotations"]["slimfaas.io/ready-pods"] = "127.0.0.2".into();
        handover["metadata"]["annotations"]["slimfaas.io/holds-outsiders"] = "true".into();
        node.setup.api.add_object("endpointslices", handover);
        node.add_service();
        let _agent = node.setup.start_agent_with(&[])?;

        wait("the member is handed over", || {
            Ok(reached(&mut member, SERVICE)? == POD)
        })?;
        ensure!(reached(&mut member, POD)? == POD);
        ensure!(reached(&mut outsider, SERVICE)? == GATEWAY);
        Ok(())
    });
}
