//! The expected result for each caller, function and route, checked on each node.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};

use super::topology::{CALLERS, PATH, Topology};
use crate::e2e::pods::PodInfo;

/// A network path to a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// The gateway's Service, or its NodePort from outside.
    Gateway,
    /// The function's own Service, or its NodePort from outside.
    Service,
    /// The address of the function's pod on each node.
    Pod,
}

use Route::{Gateway, Pod, Service};

/// Result of a request whose SYN is dropped.
const NO: &str = "ignored";

/// Expected result for each of [`CALLERS`]: an HTTP status, or [`NO`].
#[rustfmt::skip]
const TABLE: &[(&str, Route, [&str; CALLERS.len()])] = &[
    //                    neighbour  excluded untrusted host-net. served   foreign  node     outside
    ("public",  Gateway, ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    ("public",  Service, ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    ("public",  Pod,     ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    ("private", Gateway, ["200",     "404",   "404",    "200",    "404",   "404",   "404",   "404"]),
    ("private", Service, ["200",     NO,      NO,       "200",    NO,      NO,      "200",   NO]),
    ("private", Pod,     ["200",     NO,      NO,       "200",    NO,      NO,      "200",   NO]),
    // Public, with this path private: only the gateway enforces that.
    ("mixed",   Gateway, ["200",     "404",   "404",    "200",    "404",   "404",   "404",   "404"]),
    ("mixed",   Service, ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    ("mixed",   Pod,     ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    // Private, with DirectAccess: Open.
    ("open",    Gateway, ["200",     "404",   "404",    "200",    "404",   "404",   "404",   "404"]),
    ("open",    Service, ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    ("open",    Pod,     ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    // Public, with DirectAccess: Guarded.
    ("closed",  Gateway, ["200",     "200",   "200",    "200",    "200",   "200",   "200",   "200"]),
    ("closed",  Service, [NO,        NO,      NO,       NO,       NO,      NO,      "200",   NO]),
    ("closed",  Pod,     [NO,        NO,      NO,       NO,       NO,      NO,      "200",   NO]),
];

/// Checks every cell and reports all mismatches. `forwarded` is the origin that the requests state
/// in their headers.
pub(super) fn check(topology: &mut Topology, forwarded: &str) -> Result<()> {
    let mut wrong = Vec::new();
    for (target, route, expected) in TABLE {
        let path = if *route == Gateway {
            // For the caller `served`, a plain name would mean a function of its own namespace.
            format!("/function/{target}.{}{PATH}", topology.fixture.namespace)
        } else {
            PATH.to_owned()
        };
        // Pods are addressed on each node; a Service picks its own endpoint.
        let node_count = if *route == Pod { 2 } else { 1 };
        for node in 0..node_count {
            let inside = match route {
                Gateway => topology.fixture.address,
                Service => topology.service(target)?.inside,
                Pod => topology.pod(target, node)?.at(8080),
            };
            let outside = match route {
                Gateway => topology.service("slimfaas")?.outside,
                Service => topology.service(target)?.outside,
                Pod => [inside; 2],
            };
            column(
                topology,
                &format!("{target} {route:?} {node}"),
                expected,
                inside,
                outside,
                |address| format!("get {address} {path} {forwarded}"),
                &mut wrong,
            )?;
        }
    }
    ensure!(
        wrong.is_empty(),
        "with {forwarded} as its origin:\n{}",
        wrong.join("\n")
    );
    Ok(())
}

/// Checks that no caller reaches the peer port, which is for the gateways of one installation.
pub(super) fn check_peer_ports(topology: &mut Topology) -> Result<()> {
    let mut wrong = Vec::new();
    for node in 0..2 {
        let peer_port = topology.gateway_pod(node)?.at(3262);
        let name = format!("peer port {node}");
        column(
            topology,
            &name,
            &[NO; CALLERS.len()],
            peer_port,
            [peer_port; 2],
            |address| format!("get {address} / -"),
            &mut wrong,
        )?;
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

/// Checks that each gateway reads the reports of both agents, and of no other caller.
pub(super) fn check_agent_reports(topology: &mut Topology) -> Result<()> {
    let mut agents = Vec::new();
    for pod in topology.fixture.agents().pods()? {
        let pod = PodInfo::of(&pod).context("an agent does not run")?;
        agents.push(topology.enter(&pod)?);
    }
    ensure!(agents.len() == 2, "each node has an agent");

    let node_ports = topology.service("slimfaas")?.outside;
    let report = |address| format!("report {address}");
    let mut wrong = Vec::new();
    for node in 0..2 {
        let gateway = topology.gateway_pod(node)?.at(5000);
        let name = format!("report to gateway {node}");
        let denied = ["404"; CALLERS.len()];
        column(
            topology, &name, &denied, gateway, node_ports, report, &mut wrong,
        )?;

        // The report is empty, so a gateway that reads it answers 400.
        for agent in &mut agents {
            let got = agent.send(&report(gateway))?;
            if got != "400" {
                wrong.push(format!("{name}: an agent gets {got}, not 400"));
            }
        }
    }

    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

/// Runs the command for all callers concurrently, since each dropped connection has to time out.
fn column(
    topology: &mut Topology,
    name: &str,
    expected: &[&str],
    inside: SocketAddr,
    outside: [SocketAddr; 2],
    command: impl Fn(SocketAddr) -> String,
    wrong: &mut Vec<String>,
) -> Result<()> {
    for caller in &mut topology.callers {
        let address = if caller.kind == "outside" {
            outside[caller.node]
        } else {
            inside
        };
        caller.actor.begin(&command(address))?;
    }
    for caller in &mut topology.callers {
        let got = caller.actor.read()?;
        let index = CALLERS
            .iter()
            .position(|kind| *kind == caller.kind)
            .expect("every caller is of a kind");
        if got != expected[index] {
            let (kind, node) = (caller.kind, caller.node);
            wrong.push(format!(
                "{name}: {kind} of node {node} gets {got}, not {}",
                expected[index]
            ));
        }
    }
    Ok(())
}
