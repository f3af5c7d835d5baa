//! Access control on two nodes with an agent each: for every kind of caller, with forged tags, and
//! without agents.

mod table;
mod topology;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_ebpf::contract::Key;
use slimfaas_ebpf::identity::identity_of;
use slimfaas_ebpf::tag::Tag;
use slimfaas_tests::hostile::forge::{from_hex, to_hex};
use slimfaas_tests::report;
use topology::{PATH, Topology};

use super::cluster::{TIMEOUT, wait};
use super::phases::Phases;
use super::pods::PodInfo;

/// Duration of continuous connection attempts, in milliseconds. Covers the start of an agent by its
/// kubelet.
const CONNECTING_MILLIS: u64 = 6_000;

#[test]
fn enforces_access_with_and_without_running_agents() -> Result<()> {
    let mut phases = Phases::start();
    let Some(mut topology) = Topology::deploy("identity")? else {
        return Ok(());
    };
    // Every header that names the origin of a request, with the address of an authorized caller.
    let neighbour = topology.pod("neighbour", 0)?.address.to_string();
    phases.record(
        "access table",
        table::check(&mut topology, &neighbour),
        &topology.fixture,
    );
    phases.record(
        "peer ports",
        table::check_peer_ports(&mut topology),
        &topology.fixture,
    );
    phases.record(
        "agent reports",
        table::check_agent_reports(&mut topology),
        &topology.fixture,
    );
    phases.record(
        "forged tags",
        forged_tags_are_rejected(&topology),
        &topology.fixture,
    );
    phases.record(
        "stopped agents",
        policy_outlives_agents(&mut topology),
        &topology.fixture,
    );
    phases.finish()
}

/// A pod with raw sockets forges tags with a wrong key, and replays a valid tag in another SYN.
fn forged_tags_are_rejected(topology: &Topology) -> Result<()> {
    let agents = topology.fixture.agents();
    let secret = |entry: &str| -> Result<Key> {
        let bytes = from_hex(agents.secret(entry)?.trim()).context("hexadecimal")?;
        Ok(Key::from_secret(bytes.as_slice().try_into()?))
    };
    let identity = identity_of(
        secret("salt")?,
        &topology.fixture.namespace,
        "Deployment",
        "neighbour",
    );
    let isn = 0x0A0B_0C0D_u32;
    let truth = to_hex(&Tag::sign(identity, isn, secret("current")?).encode());
    let other_key = to_hex(&Tag::sign(identity, isn, Key::from_secret([1; 16])).encode());
    let attacker = topology.pod("foreign", 0)?;
    let mut actor = topology.attacker(&attacker)?;
    let mut port = 40_000;
    for node in 0..2 {
        let by_gateway = (
            topology.gateway_pod(node)?.at(5000),
            format!("/function/private{PATH}"),
        );
        let direct = (topology.pod("private", node)?.at(8080), PATH.to_owned());
        for (what, isn, option, expected) in [
            // Control: a valid tag is accepted.
            ("the right key", isn, truth.as_str(), ["200", "200"]),
            ("another key", isn, other_key.as_str(), ["404", "ignored"]),
            (
                "a tag of another SYN",
                isn + 1,
                truth.as_str(),
                ["404", "ignored"],
            ),
            ("no tag", isn, "-", ["404", "ignored"]),
        ] {
            for ((to, path), expected) in [&by_gateway, &direct].into_iter().zip(expected) {
                port += 1;
                let from = attacker.at(port);
                let got = actor.send(&format!("forge-get {from} {to} {isn} {option} {path}"))?;
                ensure!(
                    got == expected,
                    "{what} to {to}: {got} instead of {expected}"
                );
            }
        }
    }
    let named = format!(
        "slimfaas_agent_forged_tags{{address=\"{}\"}}",
        attacker.address
    );
    wait("an agent names the forger", TIMEOUT, || {
        let pods = agents.pods()?;
        let metrics = pods
            .iter()
            .filter_map(PodInfo::of)
            .map(|agent| topology.ask(agent.at(3263), "/metrics"))
            .collect::<Result<String>>();
        Ok(metrics?.contains(&named).then_some(()))
    })
}

/// The policy stays in force while no agent runs.
fn policy_outlives_agents(topology: &mut Topology) -> Result<()> {
    let select = |selector: &Value| {
        json!({"spec": {"template": {"spec": {"nodeSelector": selector}}}}).to_string()
    };
    let patch = |topology: &Topology, selector: Value| {
        topology
            .fixture
            .agents()
            .kubectl(&[
                "patch",
                "daemonset/slimfaas-agent",
                "--patch",
                &select(&selector),
            ])
            .map(drop)
    };
    patch(topology, json!({"nowhere": "yes"}))?;
    topology.fixture.agents().wait_stopped()?;
    // A pod that starts before its agent has no identity, and does not get that of a neighbour.
    topology.apply_workload("late", &[], false)?;
    // Failures are reported once the agents are back, since only running agents can be uninstalled.
    let table = table::check(topology, "-");
    let mut late = Vec::new();
    for node in 0..2 {
        let pod = topology.pod("late", node)?;
        late.push(topology.enter(&pod)?);
    }
    let by_gateway = format!("get {} /function/private{PATH} -", topology.fixture.address);
    let direct = format!("get {} {PATH} -", topology.pod("private", 0)?.at(8080));
    let unknown = late
        .iter_mut()
        .map(|actor| actor.send(&direct))
        .collect::<Result<Vec<_>>>()?;
    let connecting = topology.begin_connecting(CONNECTING_MILLIS)?;
    patch(topology, Value::Null)?;
    topology.fixture.agents().wait_ready()?;
    topology.end_connecting(connecting)?;
    table?;
    ensure!(
        unknown == ["ignored"; 2],
        "pods without an identity got {unknown:?}"
    );
    for actor in &mut late {
        wait(
            "the pod that started before its agent is known",
            TIMEOUT,
            || {
                Ok(
                    (actor.send(&by_gateway)? == "200" && actor.send(&direct)? == "200")
                        .then_some(()),
                )
            },
        )?;
    }
    report::line(format_args!(
        "identity: {} callers on two nodes",
        topology.callers.len()
    ));
    Ok(())
}
