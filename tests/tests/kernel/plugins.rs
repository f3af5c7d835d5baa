//! The agent shares the node's hooks with a network plugin, for which `plugin.py` stands in.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use slimfaas_agent::kernel::attached_programs;
use slimfaas_agent::kernel::pins::Pins;
use slimfaas_ebpf::contract::{GuardFlags, Identity, IdentityFlags};
use slimfaas_tests::http1;

use super::actor::Actor;
use super::agent::{reaches, wait};
use super::connections::{CountingNode, POD};
use super::fixture::{SHOP, id, with_fixture};
use super::layouts::{KindNode, PORT};
use super::lifetime::Bpffs;

const WEB: Identity = Identity(400);
const SERVER: Identity = Identity(401);

// Flags of `BPF_PROG_ATTACH`.
const EXCLUSIVE: &str = "0";
const ALLOW_OVERRIDE: &str = "1";
const ALLOW_MULTI: &str = "2";

fn plugin(root: &Path, arguments: &[&str]) -> Result<()> {
    let output = Command::new("python3")
        .args(["-c", include_str!("plugin.py")])
        .arg(root)
        .args(arguments)
        .output()
        .context("cannot run python3")?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the plugin failed: {stderr}");
    Ok(())
}

#[test]
fn a_plugin_can_clear_the_root_and_node_services_keep_their_identity() {
    with_fixture("a_plugin_can_clear_the_root", |fixture| {
        let node = KindNode::create(fixture)?;
        let _agent = node.start_agent(&[])?;
        plugin(&node.setup.node, &["detach-all"])?;

        // The second cgroup appears after the agent has attached.
        for service in ["kubelet.slice/kubelet.service", "late.slice/late.service"] {
            let cgroup = node.setup.node.join(service);
            fs::create_dir_all(&cgroup)?;
            let mut process = Actor::start(&node.network.name, &cgroup)?;
            wait(&format!("{service} passes the guard"), || {
                reaches(&mut process, PORT)
            })?;
        }
        Ok(())
    });
}

#[test]
fn an_upgrade_removes_the_connect_programs_from_the_root() {
    with_fixture("an_upgrade_removes_the_connect_programs", |fixture| {
        let bpffs = Bpffs::mount()?;
        let mut earlier = fixture.bare_node("node", Some(Pins::new(&bpffs.pins())))?;
        let root = earlier.root().to_owned();
        earlier.attach_to(&[(id(&root), root.clone())].into(), &earlier.parents())?;
        drop(earlier);
        let failure = plugin(&root, &["detach-all"]).expect_err("links cannot be detached");
        ensure!(failure.to_string().contains("No such file"), "{failure}");

        let mut node = fixture.bare_node("node", Some(Pins::new(&bpffs.pins())))?;
        node.attach()?;
        plugin(&root, &["detach-all"])
    });
}

#[test]
fn a_translating_plugin_and_the_guard_both_work() {
    with_fixture("a_translating_plugin_and_the_guard", |fixture| {
        let network = fixture.network("n")?;
        let mut node = fixture.node("node")?;
        plugin(node.root(), &["attach", ALLOW_MULTI, "80", "8080"])?;

        node.know(WEB, SHOP, IdentityFlags(0))?;
        let pod = node.pod("server", SERVER)?;
        node.guard(&pod, GuardFlags(0))?;
        let mut server = pod.actor(&network)?;
        server.send("listen 127.0.0.1:8080")?;

        let mut web = node.pod("web", WEB)?.actor(&network)?;
        assert_eq!(web.send("connect 127.0.0.1:80")?, "connected");
        assert_eq!(server.accept()?.identity, WEB.0);
        let mut unknown = node.unknown_pod("unknown")?.actor(&network)?;
        assert_eq!(unknown.send("connect 127.0.0.1:80")?, "ignored");
        Ok(())
    });
}

#[test]
fn a_nodes_call_counts_if_a_plugin_translates_its_service() {
    with_fixture("a_nodes_call_counts", |fixture| {
        let node = CountingNode::new(fixture)?;
        let root = &node.setup.node;
        plugin(root, &["attach", ALLOW_MULTI, "80", "8080", "127.0.0.2"])?;
        let mut server = node.start("shop/orders")?;
        server.send(&format!("listen-plainly {POD}"))?;
        let services = root.join("system.slice");
        fs::create_dir(&services)?;
        let mut process = Actor::start(&node.network.name, &services)?;
        let _agent = node.setup.start_agent_with(&[])?;

        for address in ["127.96.0.1:80", POD] {
            ensure!(process.send(&format!("connect {address}"))? == "connected");
        }

        node.wait_report("the call counts, and the probe does not", |report| {
            (report.open, report.passive) == (1, 1)
        })
    });
}

#[test]
fn the_agent_does_not_override_the_program_of_a_plugin() {
    with_fixture("the_agent_does_not_override", |fixture| {
        let mut node = fixture.bare_node("node", None)?;
        plugin(node.root(), &["attach", ALLOW_OVERRIDE, "80", "8080"])?;

        let failure = node
            .attach()
            .expect_err("the plugin's program would no longer run");
        ensure!(
            failure.to_string().contains("BPF_F_ALLOW_MULTI"),
            "{failure}"
        );
        assert_eq!(attached_programs(&node.system())?, 0);
        Ok(())
    });
}

#[test]
fn the_agent_yields_to_a_plugin_that_attaches_later() {
    with_fixture("the_agent_yields_to_a_plugin", |fixture| {
        let node = KindNode::create(fixture)?;
        let root = &node.setup.node;
        let agent = node.start_agent(&[])?;
        let services = root.join("system.slice");
        let mut process = Actor::start(&node.network.name, &services)?;
        let readiness = || http1::get(agent.address, "/ready").map(|answer| answer.status);

        plugin(root, &["attach", EXCLUSIVE, "80", "9090"])?;
        process.send("listen 127.0.0.1:9090")?;
        process.send("serve")?;
        wait("the agent is not ready", || Ok(readiness()? == 503))?;
        wait("the plugin translates", || reaches(&mut process, 80))?;

        plugin(root, &["detach-all"])?;
        wait("the agent is ready", || Ok(readiness()? == 200))?;
        wait("the node passes the guard", || reaches(&mut process, PORT))
    });
}

#[test]
fn an_exclusive_program_is_fatal_only_on_a_branch_with_pods() {
    with_fixture("an_exclusive_program_on_a_branch", |fixture| {
        let mut node = fixture.bare_node("node", None)?;
        plugin(&node.system(), &["attach", EXCLUSIVE, "80", "8080"])?;
        node.attach()?;
        assert_eq!(attached_programs(&node.root().join("pods"))?, 3);

        let mut other = fixture.bare_node("other", None)?;
        let pods = other.root().join("pods");
        plugin(&pods, &["attach", EXCLUSIVE, "80", "8080"])?;
        ensure!(other.attach().is_err(), "pods would have no identity");
        Ok(())
    });
}

#[test]
fn a_kubelet_in_the_root_keeps_its_identity_beside_other_cgroups() {
    with_fixture("a_kubelet_in_the_root", |fixture| {
        let node = KindNode::create(fixture)?;
        let mut kubelet = Actor::start(&node.network.name, &node.setup.node)?;
        let _agent = node.start_agent(&[])?;
        wait("a probe passes the guard", || reaches(&mut kubelet, PORT))
    });
}
