//! The agent on a node that is a container, as with kind: the node's root is a subtree, and only
//! that subtree is mounted. The scenario runs on this machine, whose cgroups may be hybrid, and in
//! an emulator with only cgroup v2.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::api_server::pod;
use slimfaas_tests::external::emulator::{self, GuestClock, Machine};
use slimfaas_tests::process::Server;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools::{self, agent_binary};

use super::actor::Actor;
use super::agent::{AgentSetup, reaches, wait};
use super::fixture::{Fixture, with_fixture};
use super::freezing::Process;
use super::gateway::FakeGateway;
use super::network::Network;

const ORDERS: &str = "11111111-aaaa-4444-8888-000000000001";
const WEB: &str = "11111111-aaaa-4444-8888-000000000002";
const THIEF: &str = "11111111-aaaa-4444-8888-000000000003";
/// The port of the private function.
pub(super) const PORT: u16 = 8080;
/// Environment variable with the freezer's quiet time, which is longer in the slow emulator.
const QUIET_SECONDS: &str = "SLIMFAAS_FREEZE_QUIET_SECONDS";

/// Script that executes a command in a new cgroup namespace whose root is the cgroup `$0`.
const ENTER_NODE: &str = r#"
echo 0 > "$0/cgroup.procs"
exec unshare --cgroup --mount sh -ec '
    for hierarchy in $(findmnt --noheadings --raw --output=TARGET --types cgroup2); do
        umount -n --lazy "$hierarchy"
    done
    mount -n -t cgroup2 cgroup2 /sys/fs/cgroup
    echo 0 > /sys/fs/cgroup/system.slice/cgroup.procs
    exec "$@"' sh "$@"
"#;

/// A node with kind's cgroups, and the private function `shop/orders`, which may be frozen.
pub(super) struct KindNode {
    function: Actor,
    _gateway: FakeGateway,
    pub(super) network: Network,
    pub(super) setup: AgentSetup,
}

/// Creates the cgroup of a pod's container, with the names of kind's systemd driver.
fn container(node: &Path, uid: &str) -> Result<PathBuf> {
    let class = "kubelet-kubepods-burstable";
    let cgroup = node
        .join(format!(
            "kubelet.slice/kubelet-kubepods.slice/{class}.slice"
        ))
        .join(format!("{class}-pod{}.slice", uid.replace('-', "_")))
        .join("cri-containerd-c0ffee.scope");
    fs::create_dir_all(&cgroup)?;
    Ok(cgroup)
}

impl KindNode {
    pub(super) fn create(fixture: &Fixture) -> Result<Self> {
        let setup = AgentSetup::new(fixture.cgroup("system.slice/docker-1.scope")?)?;
        fs::create_dir(setup.node.join("system.slice"))?;
        let gateway = FakeGateway::start()?;
        gateway.allow(true);
        setup.add_gateway(gateway.address);

        let mut orders = pod(ORDERS, "shop", "StatefulSet", "orders");
        orders["metadata"]["annotations"] = json!({
            "SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private",
            "SlimFaas/FreezeSeconds": "3600",
        });
        orders["spec"]["containers"][0]["ports"] = json!([{"name": "http", "containerPort": PORT}]);
        orders["status"] = json!({
            "phase": "Running", "podIP": "127.0.0.1",
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{
                "name": "c", "ready": true, "restartCount": 0, "image": "", "imageID": "",
                "containerID": "containerd://c0ffee", "state": {"running": {}},
            }],
        });
        setup.api.add_object("pods", orders);

        let network = fixture.network("n")?;
        let mut function = Actor::start(&network.name, &container(&setup.node, ORDERS)?)?;
        function.send(&format!("listen 127.0.0.1:{PORT}"))?;
        function.send("serve")?;
        Ok(Self {
            function,
            _gateway: gateway,
            network,
            setup,
        })
    }

    /// Returns the command of an agent that has to find the node's cgroups by itself.
    fn agent_command(&self) -> Result<Command> {
        let mut command = Command::new("sh");
        command.args(["-ec", ENTER_NODE]);
        command.arg(&self.setup.node).arg(agent_binary()?);
        Ok(command)
    }

    pub(super) fn start_agent(&self, options: &[&str]) -> Result<Server> {
        self.setup.start_agent_by(self.agent_command()?, options)
    }

    fn start_pod(&self, uid: &str, namespace: &str) -> Result<Actor> {
        self.setup.api.add(uid, namespace, "StatefulSet", "client");
        Actor::start(&self.network.name, &container(&self.setup.node, uid)?)
    }

    fn is_frozen(&self) -> Result<bool> {
        let events = container(&self.setup.node, ORDERS)?.join("cgroup.events");
        Ok(fs::read_to_string(events)?.contains("frozen 1"))
    }
}

#[test]
fn guard_and_freezer_work_in_the_cgroup_namespace_of_kind() {
    with_fixture("guard_and_freezer_work_in_kind", |fixture| {
        let mut node = KindNode::create(fixture)?;
        let mut web = node.start_pod(WEB, "shop")?;
        let mut thief = node.start_pod(THIEF, "bank")?;
        wait("the pod is open at first", || reaches(&mut thief, PORT))?;

        let dir = node.setup.dir.path().join("watchdog");
        let dir = dir.to_str().context("the path is not UTF-8")?;
        let _watchdog = Process::start(node.agent_command()?.args(["watchdog", dir]))?;
        let quiet = std::env::var(QUIET_SECONDS).unwrap_or_else(|_| "0.5".to_owned());
        let agent = node.start_agent(&["--watchdog", dir, "--freeze-quiet-seconds", &quiet])?;
        wait("the pod is frozen", || node.is_frozen()).with_context(|| agent.output())?;
        ensure!(!reaches(&mut thief, PORT)?, "an outsider connects");
        ensure!(node.is_frozen()?, "an outsider has thawed the pod");

        // The function answers a command only while it is thawed, and the connection keeps it so.
        ensure!(web.send(&format!("connect 127.0.0.1:{PORT}"))? == "connected");
        wait("an insider thaws the pod", || Ok(!node.is_frozen()?))?;
        ensure!(node.function.send("close")? == "closed");

        web.send("close")?;
        wait("the pod is frozen again", || node.is_frozen())?;
        agent.kill()?;
        wait("the watchdog thaws the pod", || Ok(!node.is_frozen()?))?;
        ensure!(!reaches(&mut thief, PORT)?, "the guard has ended");
        Ok(())
    });
}

#[test]
fn guard_and_freezer_work_with_only_cgroup_v2() {
    let object = std::env::var("SLIMFAAS_PROGRAMS")
        .context("there is no eBPF object file: cargo xtask test kernel builds one");
    match object.and_then(|object| Ok((object, emulator::kernel("6.18")?))) {
        Ok((object, kernel)) => {
            emulate(Path::new(&object), &kernel).unwrap_or_else(|error| panic!("{error:#}"));
        }
        Err(reason) => skip_or_fail("kernel", "only cgroup v2", format!("{reason:#}")),
    }
}

/// Runs the scenario above, by this executable, on an emulated machine.
fn emulate(object: &Path, kernel: &Path) -> Result<()> {
    let actor = env!("CARGO_BIN_EXE_kernel-actor");
    let machine = Machine::new()?.with_clock(GuestClock::Instructions);
    machine.add(object, "slimfaas-programs.o")?;
    // The Kubernetes client needs a root certificate, even without TLS.
    machine.add(Path::new("/etc/ssl/certs/ca-certificates.crt"), "roots.crt")?;
    machine.add_binary(&std::env::current_exe()?, "suite")?;
    machine.add_binary(&agent_binary()?, "slimfaas-agent")?;
    machine.add_binary(Path::new(actor), "kernel-actor")?;
    for tool in [
        "sh", "ip", "nsenter", "unshare", "findmnt", "mount", "umount",
    ] {
        machine.add_binary(&tools::find(tool)?, tool)?;
    }

    // The kernel's netfilter is a module, and the scenario loads no rules.
    let script = format!(
        r#"export PATH=/bin SLIMFAAS_REQUIRE=all SLIMFAAS_BIN=/bin/slimfaas {QUIET_SECONDS}=5
export SLIMFAAS_PROGRAMS=/bin/slimfaas-programs.o SSL_CERT_FILE=/bin/roots.crt
busybox mkdir -p /tmp /run /var "$(busybox dirname '{actor}')"
busybox ln -s /run /var/run
busybox ln -s /bin/kernel-actor '{actor}'
printf '#!/bin/sh\nexec busybox cat > /dev/null\n' > /bin/nft
busybox chmod +x /bin/nft
echo '+cpu +memory +pids' > /sys/fs/cgroup/cgroup.subtree_control
/bin/ip link set lo up
/bin/suite guard_and_freezer_work_in_the_cgroup_namespace_of_kind"#
    );
    let console = machine.boot(kernel, &script)?;
    ensure!(console.contains("ok. 1 passed"), "{console}");
    Ok(())
}
