//! Many pods reuse one address in sequence, and none gets the identity of an earlier one.

use std::fs;

use anyhow::{Result, ensure};
use slimfaas_ebpf::contract::{Identity, IdentityFlags, Verdict};

use super::actor::Actor;
use super::fixture::{Node, SHOP, with_fixture};

const SERVER: Identity = Identity(900);
/// Number of workloads; consecutive pods belong to different ones.
const WORKLOADS: u32 = 7;
const PODS: u32 = 10_000;

fn workload(pod: u32) -> Identity {
    Identity(1000 + pod % WORKLOADS)
}

/// Moves `mover` into a new pod and checks the identity of its connection. Only the cgroup
/// distinguishes it from the previous pod, which belonged to another workload.
fn churn(
    node: &mut Node,
    mover: &mut Actor,
    server: &mut Actor,
    pod: u32,
    address: &str,
) -> Result<()> {
    let new_pod = node.unknown_pod(&format!("churn{pod}"))?;
    ensure!(mover.send(&format!("join {}", new_pod.cgroup.display()))? == "joined");
    // Every tenth pod connects before the agent knows it.
    if pod.is_multiple_of(10) {
        ensure!(mover.send(&format!("connect {address}"))? == "connected");
        let caller = server.accept()?;
        ensure!(
            (caller.identity, caller.verdict) == (0, Verdict::Untagged.as_u32()),
            "{pod}: {caller:?}"
        );
    }
    node.change(|state| _ = state.cgroups.insert(new_pod.id, workload(pod)))?;
    ensure!(mover.send(&format!("connect {address}"))? == "connected");
    let caller = server.accept()?;
    let expected = (workload(pod).0, Verdict::Known.as_u32());
    ensure!(
        (caller.identity, caller.verdict) == expected,
        "{pod}: {caller:?}"
    );
    ensure!(mover.send("close")? == "closed");
    ensure!(mover.send(&format!("join {}", node.system().display()))? == "joined");
    node.change(|state| _ = state.cgroups.remove(&new_pod.id))?;
    fs::remove_dir(&new_pod.cgroup)?;
    fs::remove_dir(new_pod.cgroup.parent().expect("a pod's cgroup"))?;
    Ok(())
}

#[test]
fn a_reused_address_inherits_no_identity() {
    with_fixture("a_reused_address_inherits_no_identity", |fixture| {
        let (network, mut node) = (fixture.network("n")?, fixture.node("node")?);
        for pod in 0..WORKLOADS {
            node.know(workload(pod), SHOP, IdentityFlags(0))?;
        }
        // Closed connections would keep the few ports of the one address busy.
        network.sysctl("net.ipv4.tcp_tw_reuse=1")?;
        let mut server = node.pod("server", SERVER)?.actor(&network)?;
        let address = format!("127.0.0.1:{}", server.send("listen 127.0.0.1:0")?);
        let mut mover = Actor::start(&network.name, &node.system())?;
        for pod in 0..PODS {
            churn(&mut node, &mut mover, &mut server, pod, &address)?;
        }
        Ok(())
    });
}

/// A policy change applies to the next lookup on a connection that is already open.
#[test]
fn a_change_of_policy_is_in_force_at_once() {
    with_fixture("a_change_of_policy_is_in_force_at_once", |fixture| {
        let (network, mut node) = (fixture.network("n")?, fixture.node("node")?);
        let caller = workload(0);
        node.know(caller, SHOP, IdentityFlags(0))?;
        let mut server = node.pod("server", SERVER)?.actor(&network)?;
        let address = format!("127.0.0.1:{}", server.send("listen 127.0.0.1:0")?);
        let mut web = node.pod("web", caller)?.actor(&network)?;
        assert_eq!(web.send(&format!("connect {address}"))?, "connected");
        server.accept()?;
        for round in 0..1000 {
            let flags = if round % 2 == 0 {
                IdentityFlags::UNTRUSTED
            } else {
                IdentityFlags(0)
            };
            node.know(caller, SHOP, flags)?;
            let answer = server.ask()?;
            ensure!(answer.flags == flags.0, "round {round}: {answer:?}");
        }
        Ok(())
    });
}
