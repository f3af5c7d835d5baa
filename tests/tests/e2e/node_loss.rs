//! Two gateways without a store while nodes are drained or cut off, and after the loss of both.
//!
//! The default gateways could not follow a drain here, because the volumes of the test cluster are
//! local to their nodes.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::manifests::{Renderer, objects};
use slimfaas_tests::{report, tools};

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::Workload;
use super::nodes::Partition;
use super::pods::PodInfo;
use super::release::GATEWAYS;

const TEST: &str = "node-loss";
const GATEWAY_REPLICAS: u32 = 2;
const SLICES: &str = "endpointslice.kubernetes.io/managed-by=slimfaas";
/// Longer than the drain's delay and timeout together.
const SLOW_START_MS: u32 = 60_000;
const RECOVERY_MAX: Duration = Duration::from_secs(60);

#[test]
fn no_single_node_is_needed_for_a_wake() -> Result<()> {
    let Some(gateway) = Fixture::with_agents_and(ClusterAccess::Exclusive, TEST, &[])? else {
        return Ok(());
    };
    let scenario = NodeLossScenario {
        groups: [new_namespace("a")?, new_namespace("b")?],
        foreign: new_namespace("foreign")?,
        nodes: gateway.cluster.two_nodes()?,
        gateway,
    };

    scenario.run().with_context(|| scenario.gateway.logs())
}

/// Dropping it uninstalls the gateways.
struct NodeLossScenario {
    groups: [Fixture; 2],
    /// The namespace of another tenant.
    foreign: Fixture,
    /// The first node runs the control plane and the callers.
    nodes: [String; 2],
    /// Owns the cluster's lock, so it drops last.
    gateway: Fixture,
}

impl NodeLossScenario {
    fn run(&self) -> Result<()> {
        self.install()?;
        self.needs_no_claim_and_accepts_no_queued_call()?;

        self.while_groups_wake(|| {
            self.an_evicted_gateway_answers_its_held_call()?;
            // Both gateways are on the second node now, as after a consolidation.
            self.drain(&self.nodes[1])
        })?;

        self.calls_succeed_after_a_node_is_cut_off()?;
        self.one_command_restores_all_without_a_gateway()
    }

    fn install(&self) -> Result<()> {
        let values = format!(
            "clusterWide=true,agent.enabled=false,image.tag=dev,\
             persistence.enabled=false,replicas={GATEWAY_REPLICAS}"
        );
        Renderer::find()?.install(&self.gateway.namespace, &[&values])?;

        let slow = Workload {
            name: "slow",
            start_delay: SLOW_START_MS,
            ..Workload::default()
        };
        self.deploy(&self.gateway, &slow)?;

        for group in &self.groups {
            let web = Workload {
                name: "web",
                replicas: 1,
                annotations: &[],
                pre_stop: true,
                ..Workload::default()
            };
            self.deploy(group, &web)?;
            group.kubectl(&["expose", "deployment/web", "--port=8080"])?;
            group.kubectl(&[
                "annotate",
                "namespace",
                &group.namespace,
                "SlimFaas/Group=shop",
                "SlimFaas/TimeoutSecondBeforeSetReplicasMin=2",
            ])?;
        }

        self.gateway.agents().wait_ready()?;
        self.gateway.wait_ready("slimfaas", GATEWAY_REPLICAS)?;
        self.groups.iter().try_for_each(wait_asleep)
    }

    /// The pods prefer the first node, since a single replica fails with a lost node in any case.
    fn deploy(&self, fixture: &Fixture, workload: &Workload<'_>) -> Result<()> {
        let mut object = objects(&workload.yaml())?.remove(0);
        let first = json!({"key": "metadata.name", "operator": "In", "values": [self.nodes[0]]});
        object["spec"]["template"]["spec"]["affinity"] = json!({"nodeAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "preference": {"matchFields": [first]}},
            ],
        }});
        fixture.apply(&object.to_string())
    }

    fn needs_no_claim_and_accepts_no_queued_call(&self) -> Result<()> {
        let claims = self.gateway.kubectl(&["get", "pvc", "--output=name"])?;
        ensure!(claims.trim().is_empty(), "{claims}");

        let address = self.gateway_on(&self.nodes[0])?;
        let answer = http1::post(address, "/async-function/slow/", b"")?;
        ensure!(answer.status == 503, "{} {}", answer.status, answer.text());
        ensure!(answer.text().contains("#change-the-storage"));
        Ok(())
    }

    fn an_evicted_gateway_answers_its_held_call(&self) -> Result<()> {
        let mut held = send(self.gateway_on(&self.nodes[0])?, "/function/slow/")?;
        ensure!(started_pod(&self.gateway, "app=slow")?.node == self.nodes[0]);

        // This evicts both the gateway that holds the call and the pod that it waits for.
        self.drain(&self.nodes[0])?;
        expect_success(&mut held)
    }

    fn calls_succeed_after_a_node_is_cut_off(&self) -> Result<()> {
        // The scheduler spreads the replacement of one gateway, and the other then hands it the
        // Lease. So the leader is cut off, which takes longest.
        for pod in ["slimfaas-0", "slimfaas-1"] {
            self.gateway.delete_pods(&[pod], &[])?;
            self.wait_gateways()?;
        }
        let stranger = Workload {
            name: "stranger",
            replicas: 1,
            annotations: &[],
            ..Workload::default()
        };
        self.deploy(&self.foreign, &stranger)?;
        let stranger = started_pod(&self.foreign, "app=stranger")?;
        let lost = self.gateway_on(&self.nodes[1])?;
        let survivor = self.gateway_on(&self.nodes[0])?;
        self.groups.iter().try_for_each(wait_asleep)?;

        let _partition = Partition::start(&self.nodes[1])?;
        let start = Instant::now();
        for group in &self.groups {
            wait(&format!("{lost} is no endpoint"), TIMEOUT, || {
                let addresses = gateway_endpoints(group)?;
                ensure!(addresses == survivor.ip().to_string(), "{addresses}");
                Ok(Some(()))
            })?;
        }
        let [probed, sleeping] = &self.groups;
        wait_until_connectable(probed)?;
        for _ in 0..10 {
            call(probed)?;
        }

        let recovery = start.elapsed();
        report::line(format_args!("calls succeed {recovery:?} after the cut"));
        ensure!(recovery < RECOVERY_MAX, "recovered after {recovery:?}");

        let _route = self.reassign(lost.ip(), &stranger)?;
        thread::sleep(RECOVERY_MAX.saturating_sub(start.elapsed()));

        // All calls connect while the Service leads to gateways. The stranger listens on none of
        // their ports, so a call that reached it would be refused.
        ensure!(sleeping.replicas("Deployment", "web")? == 0);
        let service = sleeping.service_address("web", 8080)?;
        let calls: Result<Vec<_>> = (0..16).map(|_| send(service, "/")).collect();
        let mut calls = calls.context("a call has reached no gateway")?;
        calls.iter_mut().try_for_each(expect_success)
    }

    /// Gives `address` to a pod on the first node, as a network that reuses addresses would.
    fn reassign(&self, address: IpAddr, pod: &PodInfo) -> Result<HostRoute> {
        let (_cgroup, network) = pod.container(&self.gateway.agents().cgroup)?;
        let enter = format!("nsenter --net={}", network.display());
        shell(&format!("{enter} ip address add {address} dev eth0"))?;
        shell(&format!("ip route add {address} via {}", pod.address))?;
        let route = HostRoute(address);

        wait("the foreign pod answers at the address", TIMEOUT, || {
            expect_success(&mut send(SocketAddr::new(address, 8080), "/")?).map(Some)
        })?;
        Ok(route)
    }

    fn one_command_restores_all_without_a_gateway(&self) -> Result<()> {
        self.wait_gateways()?;
        self.groups.iter().try_for_each(wait_asleep)?;

        // Without their permissions, the gateways cannot take themselves out of the Services.
        let namespace = &self.gateway.namespace;
        let binding = format!("clusterrolebinding/slimfaas-{namespace}");
        let revocation = r#"--patch={"subjects":[]}"#;
        self.gateway.kubectl(&["patch", &binding, revocation])?;
        self.gateway
            .kubectl(&["scale", "statefulset/slimfaas", "--replicas=0"])?;
        self.gateway
            .kubectl(&["delete", "pods", "--selector", GATEWAYS, "--now"])?;
        self.gateway.wait_ready("slimfaas", 0)?;
        ensure!(!gateway_endpoints(&self.groups[0])?.is_empty());

        let output = Command::new(tools::gateway_binary()?)
            .args(["restore-workloads", "--installation", namespace])
            .output()?;
        ensure!(output.status.success(), "{output:?}");

        for group in &self.groups {
            ensure!(gateway_endpoints(group)?.is_empty());
            wait_until_connectable(group)?;
            call(group)?;
        }
        Ok(())
    }

    /// Wakes each group whenever it sleeps, until `disruption` ends. No call may fail.
    fn while_groups_wake(&self, disruption: impl FnOnce() -> Result<()>) -> Result<()> {
        let is_over = &AtomicBool::new(false);
        thread::scope(|scope| {
            let callers = self.groups.each_ref().map(|group| {
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        wait_asleep(group)?;
                        call(group)?;
                    }
                    anyhow::Ok(())
                })
            });

            let outcome = disruption();
            is_over.store(true, Ordering::Relaxed);
            for caller in callers {
                caller.join().expect("a caller does not panic")?;
            }
            outcome
        })
    }

    /// Evicts all pods but the agent from a node.
    fn drain(&self, node: &str) -> Result<()> {
        let cluster = &self.gateway.cluster;
        let drained = cluster
            .kubectl(&[
                "drain",
                node,
                "--ignore-daemonsets",
                "--force",
                "--delete-emptydir-data",
                "--timeout=5m",
            ])
            .and_then(|_| self.wait_gateways());
        cluster.kubectl(&["uncordon", node])?;
        drained
    }

    /// Reads the pods, since the StatefulSet's status may still count one that is gone.
    fn wait_gateways(&self) -> Result<()> {
        wait("all gateways are ready", TIMEOUT, || {
            let pods = ["pod/slimfaas-0", "pod/slimfaas-1"];
            let check = ["wait", "--for=condition=Ready"];
            self.gateway.kubectl(&[check, pods].concat())?;
            Ok(Some(()))
        })
    }

    fn gateway_on(&self, node: &str) -> Result<SocketAddr> {
        let pods = self.gateway.list("pods", GATEWAYS)?;
        let ip = pods
            .iter()
            .find(|pod| pod["spec"]["nodeName"] == node)
            .and_then(|pod| pod["status"]["podIP"].as_str())
            .with_context(|| format!("the gateways are not spread: none is on {node}"))?;
        Ok(SocketAddr::new(ip.parse()?, 5000))
    }
}

impl Drop for NodeLossScenario {
    fn drop(&mut self) {
        let removed = Renderer::find()
            .and_then(|chart| chart.uninstall_with(&self.gateway.namespace, &["--no-hooks"]));
        if let Err(error) = removed {
            report::line(format_args!("failed to uninstall: {error:#}"));
        }
    }
}

/// This machine's route to one address, which is deleted on drop.
struct HostRoute(IpAddr);

impl Drop for HostRoute {
    fn drop(&mut self) {
        if let Err(error) = shell(&format!("ip route delete {}", self.0)) {
            report::line(format_args!("failed to delete a route: {error:#}"));
        }
    }
}

fn shell(command: &str) -> Result<()> {
    let output = Command::new("sh").args(["-c", command]).output()?;
    ensure!(output.status.success(), "{command}: {output:?}");
    Ok(())
}

fn started_pod(fixture: &Fixture, selector: &str) -> Result<PodInfo> {
    wait(&format!("a pod with {selector} starts"), TIMEOUT, || {
        Ok(fixture.list("pods", selector)?.iter().find_map(PodInfo::of))
    })
}

fn new_namespace(name: &str) -> Result<Fixture> {
    Fixture::empty(&format!("{TEST}-{name}"), ClusterAccess::Held)?
        .context("the cluster does not respond")
}

fn wait_asleep(group: &Fixture) -> Result<()> {
    group.wait_replicas("Deployment", "web", 0, TIMEOUT)
}

/// Waits until kube-proxy no longer picks an endpoint that drops connections.
fn wait_until_connectable(group: &Fixture) -> Result<()> {
    let service = group.service_address("web", 8080)?;
    wait("the Service accepts all connections", TIMEOUT, || {
        for _ in 0..16 {
            Connection::open_within(service, Duration::from_secs(1))?;
        }
        Ok(Some(()))
    })
}

/// Returns the gateways' addresses in the Service of a group, separated by spaces.
fn gateway_endpoints(group: &Fixture) -> Result<String> {
    let output = "--output=jsonpath={.items[*].endpoints[*].addresses[0]}";
    let addresses = group.kubectl(&["get", "endpointslices", "--selector", SLICES, output])?;
    Ok(addresses.trim().to_owned())
}

/// Calls the Service of a group, without a retry.
fn call(group: &Fixture) -> Result<()> {
    expect_success(&mut send(group.service_address("web", 8080)?, "/")?)
}

fn send(address: SocketAddr, path: &str) -> Result<Connection> {
    let mut connection = Connection::open_within(address, TIMEOUT)?;
    connection.send(format!("GET {path} HTTP/1.1\r\nHost: gateway\r\n\r\n"))?;
    Ok(connection)
}

fn expect_success(connection: &mut Connection) -> Result<()> {
    let answer = connection.answer()?;
    ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
    Ok(())
}
