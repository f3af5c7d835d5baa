//! SlimFaas on a node like those in production: with systemd's cgroup driver, only cgroup v2, and
//! AppArmor. `slimfaas test` must pass there, also after restarts of the node's services and after a
//! reboot.
//!
//! The node is the test cluster's virtual machine. The gateway runs on the other node.

mod guest;

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::{http1, report, tools};

use self::guest::Guest;
use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::cluster_test::values_of;
use super::exposure;
use super::fixture::Fixture;
use super::freezable;
use super::phases::Phases;
use super::pods::PodInfo;

const TEST: &str = "vm_node";
const VM_NODE: &str = "node-vm";
const HOST_NODE: &str = "node-1";

/// The functions of `functions.yaml`, which stay on the node throughout the test.
const FROZEN: &str = "frozen";
const PRIVATE: &str = "private";
const FROZEN_PORT: u16 = 8080;
const PRIVATE_PORT: u16 = 8081;

/// Maximum number of pod addresses that the node assigns after a reboot, with room for retries.
const NEW_PODS_MAX: u32 = 8;

/// Maximum duration of a reboot or of `slimfaas test`, in an emulator on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(1200);

#[test]
#[ignore = "takes half an hour without KVM: cargo xtask test --soak vm-node"]
fn works_on_a_production_node_across_restarts_and_a_reboot() -> Result<()> {
    let Some(scenario) = VmScenario::install()? else {
        return Ok(());
    };
    let mut phases = Phases::start();
    let mut record = |name, outcome| phases.record(name, outcome, &scenario.fixture);

    record("the node's properties", scenario.check_node());
    record("slimfaas test", scenario.run_slimfaas_test());
    record("restarts with a frozen pod", scenario.restart_services());
    record(
        "slimfaas test after the restarts",
        scenario.run_slimfaas_test(),
    );
    record("a reboot", scenario.reboot());
    record(
        "slimfaas test after the reboot",
        scenario.run_slimfaas_test(),
    );
    record("helm uninstall", scenario.uninstall());
    record("no AppArmor denials", scenario.check_no_denials());
    phases.finish()
}

struct VmScenario {
    guest: Guest,
    fixture: Fixture,
}

impl VmScenario {
    /// Installs the chart and the two functions. Returns `None` if the test is skipped.
    fn install() -> Result<Option<Self>> {
        let Some(guest) = Guest::for_test(TEST) else {
            return Ok(None);
        };
        let Some(fixture) = Fixture::empty(TEST, ClusterAccess::Exclusive)? else {
            return Ok(None);
        };

        let values = format!(
            "clusterWide=true,persistence.enabled=false,\
             nodeSelector.kubernetes\\.io/hostname={HOST_NODE},\
             agent.image.tag=dev,agent.freezing.enabled=true,agent.freezing.quietSeconds=5"
        );
        let scenario = Self {
            guest,
            fixture: fixture.with_chart(1, &values)?,
        };
        wait("the agent is ready", TIMEOUT, || {
            Ok(scenario.agent()?.ready.then_some(()))
        })?;

        scenario
            .fixture
            .apply(include_str!("vm_node/functions.yaml"))?;
        scenario.wait_frozen()?;
        Ok(Some(scenario))
    }

    fn check_node(&self) -> Result<()> {
        let guest = &self.guest;
        let versions = guest.run("uname -r; dpkg-query --show systemd containerd runc apparmor")?;
        report::line(format_args!("Linux {versions}"));

        guest.check_output("cat /proc/1/comm", "systemd")?;
        guest.check_output(
            "findmnt --noheadings --output FSTYPE --types cgroup,cgroup2",
            "cgroup2",
        )?;

        // Only with systemd's driver is each container a unit.
        let unit = guest.run("systemctl whoami $(pidof -s slimfaas-agent)")?;
        ensure!(
            unit.starts_with("cri-containerd-"),
            "the agent runs in {unit}"
        );

        // The processes are the agent and its watchdog.
        guest.check_output(
            "for pid in $(pidof slimfaas-agent); do cat /proc/$pid/attr/apparmor/current; done",
            &["cri-containerd.apparmor.d (enforce)"; 2].join("\n"),
        )?;
        guest.check_output("ls /sys/fs/bpf", "slimfaas")
    }

    /// Tests both nodes, so that calls cross them in each direction.
    fn run_slimfaas_test(&self) -> Result<()> {
        let scratch = Scratch::new(TEST)?;
        let report_file = scratch.path().join("report.json");
        let mut command = Command::new(tools::gateway_binary()?);
        command
            .args(["test", "--namespace", &self.fixture.namespace])
            .args(["--node", VM_NODE, "--node", HOST_NODE])
            .args(["--storage-class", "slimfaas-cluster"])
            .args(["--timeout", &TIMEOUT.as_secs().to_string()])
            .arg("--report")
            .arg(&report_file);

        let (has_passed, output) = run("slimfaas", &mut command, LONG_TIMEOUT, scratch.path())?;
        report::line(format_args!("{output}"));
        ensure!(has_passed, "slimfaas test has failed");

        // The cluster has no ingress controller, and its network plugin enforces no NetworkPolicy.
        let report: Value = fs::read_to_string(report_file)?.parse()?;
        let skipped = values_of(&report, "Skipped", "Check");
        ensure!(
            skipped == ["PolicyAwake", "WakeByIngress"].into(),
            "skipped {skipped:?}"
        );
        Ok(())
    }

    /// The agent freezes cgroups without telling systemd or containerd, which must neither thaw nor
    /// replace the container when they restore their state.
    fn restart_services(&self) -> Result<()> {
        for command in ["systemctl restart containerd", "systemctl daemon-reload"] {
            let pod = self.wait_frozen()?;
            ensure!(
                self.guest.is_frozen(&pod)?,
                "the kernel has frozen no container"
            );

            self.guest.run(command)?;
            ensure!(
                self.guest.is_frozen(&pod)?,
                "`{command}` has thawed the pod"
            );

            let response = http1::get(pod.at(FROZEN_PORT), "/").context(command)?;
            ensure!(response.status == 200, "{command}: {}", response.status);
            let current = self.wait_frozen()?;
            ensure!(
                current.uid == pod.uid && current.restarts == pod.restarts,
                "`{command}` has replaced {pod:?} with {current:?}"
            );
        }
        Ok(())
    }

    /// Reboots with a frozen pod, and reports for how long the private pod is open.
    fn reboot(&self) -> Result<()> {
        self.wait_frozen()?;
        let old_address = self.pod(PRIVATE)?.at(PRIVATE_PORT);
        exposure::check_denied(old_address)?;

        // The pod listens on its new address before the API server reports it.
        let mut addresses = vec![old_address];
        for ip in self.guest.next_pod_addresses(NEW_PODS_MAX)? {
            addresses.push((ip, PRIVATE_PORT).into());
        }
        let open_times = exposure::measure(&addresses, || self.reboot_and_wait())?;
        ensure!(
            !open_times.contains_key(&old_address),
            "the pod was open during the shutdown"
        );

        let new_address = self.pod(PRIVATE)?.at(PRIVATE_PORT);
        ensure!(
            addresses.contains(&new_address),
            "{new_address} was not measured"
        );
        match open_times.get(&new_address) {
            Some(time) => report::line(format_args!("the private pod was open for {time:.1?}")),
            None => report::line(format_args!("the private pod was never open")),
        }

        exposure::check_denied(new_address)?;
        self.wait_frozen().map(drop)
    }

    fn reboot_and_wait(&self) -> Result<()> {
        let boot_id = self.guest.boot_id()?;
        let agent = self.agent()?;
        let private = self.pod(PRIVATE)?;

        self.guest.begin_reboot()?;
        wait("the pods have restarted", LONG_TIMEOUT, || {
            let are_back = has_restarted(&agent, &self.agent()?)
                && has_restarted(&private, &self.pod(PRIVATE)?);
            Ok(are_back.then_some(()))
        })?;
        ensure!(
            self.guest.boot_id()? != boot_id,
            "the node has not rebooted"
        );
        Ok(())
    }

    fn uninstall(&self) -> Result<()> {
        Renderer::find()?.uninstall(&self.fixture.namespace)?;
        self.guest.check_output("ls /sys/fs/bpf", "")
    }

    /// Searches the kernel's messages of both boots.
    fn check_no_denials(&self) -> Result<()> {
        // Loading a profile is logged too, so the command fails if AppArmor's messages are missing.
        let messages = self
            .guest
            .run("journalctl --output cat _TRANSPORT=kernel | grep 'apparmor=\"'")?;
        ensure!(!messages.contains("DENIED"), "{messages}");
        Ok(())
    }

    fn agent(&self) -> Result<PodInfo> {
        let selector = "app.kubernetes.io/name=slimfaas-agent";
        let pods = self
            .fixture
            .cluster
            .list("slimfaas-agents", "pods", selector)?;
        pods.iter()
            .filter_map(PodInfo::of)
            .find(|pod| pod.node == VM_NODE)
            .context("the node has no agent")
    }

    fn pod(&self, function: &str) -> Result<PodInfo> {
        PodInfo::of(&freezable::pod_of(&self.fixture, function)?).context("the pod has not started")
    }

    /// Calls the freezable function, and waits until its pod is frozen again.
    fn wait_frozen(&self) -> Result<PodInfo> {
        wait("the function responds", TIMEOUT, || {
            let response = self.fixture.call(&format!("/function/{FROZEN}/"))?;
            Ok((response.status == 200).then_some(()))
        })?;
        freezable::wait_frozen(&self.fixture, FROZEN)?;
        self.pod(FROZEN)
    }
}

fn has_restarted(before: &PodInfo, now: &PodInfo) -> bool {
    now.ready && now.restarts > before.restarts
}
