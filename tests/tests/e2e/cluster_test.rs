//! `slimfaas test` passes on a sound installation, names the cause of each planted fault, and leaves
//! nothing behind.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::{report, tools};

use super::agents::NO_HOLD;
use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::host::HostPrograms;
use super::pods::PodInfo;

const FREEZING: &str = "freezing.enabled=true,freezing.quietSeconds=5";

#[test]
fn passes_and_cleans_up_also_after_an_interrupt() -> Result<()> {
    let test = "cluster_test";
    let found = HostPrograms::find_python_and(&["traefik"]);
    let Ok(programs) = found.inspect_err(|error| skip_or_fail("e2e", test, error)) else {
        return Ok(());
    };
    let Some(installation) = TestedInstallation::install(test, &[FREEZING])? else {
        return Ok(());
    };
    let fixture = &installation.0;
    programs.apply(fixture, include_str!("cluster_test/traefik.yaml"))?;

    let timeout = format!("--timeout={}", TIMEOUT.as_secs());
    let ingress = format!("--ingress-class={}", fixture.namespace);
    let complete = installation.start(&[&timeout, &ingress, "--storage-class=slimfaas-cluster"])?;
    complete.wait_output("PASS")?;

    // The first run fails if the cleanup of this one deletes too much.
    let interrupted = installation.start(&[&timeout, "--node=node-1"])?;
    interrupted.wait_output("Another test is running")?;
    interrupted.wait_output("PASS  A pod")?;
    kill_process(Pid::from_child(&interrupted.process), Signal::INT)?;
    let report = interrupted.finish(1)?;
    ensure!(
        values_of(&report, "Skipped", "Check").contains("Sleep"),
        "{report}"
    );

    // The test cluster's network plugin enforces no NetworkPolicy.
    let report = complete.finish(0).with_context(|| fixture.logs())?;
    ensure!(
        values_of(&report, "Skipped", "Check") == ["PolicyAwake"].into(),
        "{report}"
    );
    ensure!(
        values_of(&report, "Passed", "Node") == ["node-1", "node-2"].into(),
        "{report}"
    );
    ensure!(report["Ability"] == "OnDemand", "{report}");
    Ok(())
}

#[test]
fn says_that_only_schedules_work_without_agents() -> Result<()> {
    // This access keeps other tests from installing agents.
    let Some(fixture) = Fixture::empty("test_agentless", ClusterAccess::Agents)? else {
        return Ok(());
    };
    wait("the agents of earlier tests are gone", TIMEOUT, || {
        let pods = fixture.kubectl(&["get", "pods", "--all-namespaces", "--output=name"])?;
        Ok((!pods.contains("pod/slimfaas-agent-")).then_some(()))
    })?;
    let installation = TestedInstallation::in_namespace(fixture)?;

    let timeout = format!("--timeout={}", TIMEOUT.as_secs());
    let run = installation.start(&[&timeout, "--node=node-2"])?;
    run.wait_output("groups slept and woke only by schedule and by hand")?;
    let report = run.finish(0)?;
    ensure!(report["Ability"] == "Scheduled", "{report}");
    Ok(())
}

#[test]
#[ignore = "plants a fault: cargo xtask test --soak"]
fn names_a_node_without_an_agent() -> Result<()> {
    check_fault("no_agent", "AgentMissing", |fixture| {
        let agents = fixture.agents();
        let only_first = r#"nodeSelector={"kubernetes.io/hostname": "node-1"}"#;
        agents.upgrade(&[NO_HOLD, only_first])?;
        wait("one agent is left", TIMEOUT, || {
            Ok((agents.pods()?.len() == 1).then_some(()))
        })
    })
}

#[test]
#[ignore = "plants a fault: cargo xtask test --soak"]
fn names_blocked_service_ports() -> Result<()> {
    check_fault("blocked_ports", "ServicePorts", |fixture| {
        drop_at_gateway(fixture, "input", "tcp dport 20000-21999")
    })
}

#[test]
#[ignore = "plants a fault: cargo xtask test --soak"]
fn names_blocked_connections_to_pods() -> Result<()> {
    check_fault("blocked_egress", "GatewayToPod", |fixture| {
        drop_at_gateway(fixture, "output", "tcp dport { 8080, 9000 }")
    })
}

#[test]
#[ignore = "plants a fault: cargo xtask test --soak"]
fn names_blocked_agent_reports() -> Result<()> {
    check_fault("blocked_reports", "AgentSilent", |fixture| {
        for agent in fixture.agents().pods()?.iter().filter_map(PodInfo::of) {
            drop_at_gateway(fixture, "input", &format!("ip saddr {}", agent.address))?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "plants a fault: cargo xtask test --soak"]
fn names_an_admission_policy_that_denies_scaling() -> Result<()> {
    check_fault("denied_scaling", "GatewayWrites", |fixture| {
        let policy = include_str!("cluster_test/deny-scaling.yaml");
        fixture.apply(&policy.replace("${NAMESPACE}", &fixture.namespace))
    })
}

/// Expects the command to fail, and to name no other cause than `expected`.
fn check_fault(test: &str, expected: &str, plant: fn(&Fixture) -> Result<()>) -> Result<()> {
    let Some(installation) = TestedInstallation::install(test, &[])? else {
        return Ok(());
    };
    plant(&installation.0)?;

    let report = installation
        .start(&["--timeout=45", "--node=node-2"])?
        .finish(1)?;
    let causes = values_of(&report, "Failed", "Cause");
    ensure!(
        causes == [expected].into(),
        "expected {expected}, found {causes:?}"
    );
    Ok(())
}

/// Drops packets in the network namespace of the gateway's pod, as a NetworkPolicy would.
fn drop_at_gateway(fixture: &Fixture, hook: &str, packets: &str) -> Result<()> {
    let pod =
        PodInfo::of(&fixture.get("pod", "slimfaas-0")?).context("the gateway does not run")?;
    let (_cgroup, network) = pod.container(&fixture.agents().cgroup)?;

    let rules = format!(
        "add table ip fault; add chain ip fault {hook} {{ type filter hook {hook} priority 0; }}; \
         add rule ip fault {hook} {packets} drop"
    );
    let output = Command::new("nsenter")
        .arg(format!("--net={}", network.display()))
        .args(["nft", &rules])
        .output()?;
    ensure!(output.status.success(), "nft: {output:?}");
    Ok(())
}

/// Returns the values of `field` among the checks with this outcome.
pub(super) fn values_of<'a>(report: &'a Value, outcome: &str, field: &str) -> BTreeSet<&'a str> {
    let checks = report["Checks"].as_array().into_iter().flatten();
    checks
        .filter(|check| check["Outcome"] == outcome)
        .filter_map(|check| check[field].as_str())
        .collect()
}

/// Agents, and a cluster-wide gateway whose label no other test uses.
struct TestedInstallation(Fixture);

impl TestedInstallation {
    /// Returns `None` if the test is skipped.
    fn install(test: &str, agent_values: &[&str]) -> Result<Option<Self>> {
        let Some(fixture) = Fixture::with_agents(test, agent_values)? else {
            return Ok(None);
        };
        Self::in_namespace(fixture).map(Some)
    }

    fn in_namespace(fixture: Fixture) -> Result<Self> {
        let label = format!("slimfaas.io/served-by={}", fixture.namespace);
        let values = format!(
            "clusterWide=true,persistence.enabled=true,agent.enabled=false,namespaceLabel={label}"
        );
        Ok(Self(fixture.with_chart(1, &values)?))
    }

    fn slimfaas(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(tools::gateway_binary()?);
        command
            .args(arguments)
            .args(["--namespace", &self.0.namespace]);
        Ok(command)
    }

    fn start(&self, options: &[&str]) -> Result<CommandRun<'_>> {
        let dir = Scratch::new("cluster-test")?;
        let output = File::create(dir.path().join("output"))?;

        let process = self
            .slimfaas(&["test"])?
            .args(options)
            .arg("--report")
            .arg(dir.path().join("report"))
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        Ok(CommandRun {
            installation: self,
            process,
            dir,
        })
    }
}

impl Drop for TestedInstallation {
    /// Removes the objects that are in no namespace: those of the chart, and those of this module.
    fn drop(&mut self) {
        const KINDS: &str = "clusterrolebinding,clusterrole,ingressclass,\
            validatingadmissionpolicybinding,validatingadmissionpolicy";

        let namespace = &self.0.namespace;
        let of_chart = format!("slimfaas-{namespace}");
        let jobs = format!("slimfaas-jobs.{namespace}");
        let logs = format!("slimfaas-logs.{namespace}");
        let view = format!("slimfaas-view.{namespace}");
        let services = format!("slimfaas-services.{namespace}");
        let delete = [
            "delete",
            "--ignore-not-found",
            KINDS,
            &of_chart,
            &jobs,
            &logs,
            &view,
            &services,
            namespace,
        ];
        if let Err(error) = self.0.kubectl(&delete) {
            report::line(format_args!("{error:#}"));
        }
    }
}

/// A process of `slimfaas test`. Dropping it ends the process, and prints its output.
struct CommandRun<'a> {
    installation: &'a TestedInstallation,
    process: Child,
    dir: Scratch,
}

impl CommandRun<'_> {
    fn output(&self) -> String {
        fs::read_to_string(self.dir.path().join("output")).unwrap_or_default()
    }

    fn wait_output(&self, text: &str) -> Result<()> {
        wait(&format!("the command prints {text:?}"), TIMEOUT, || {
            Ok(self.output().contains(text).then_some(()))
        })
    }

    /// Waits for the exit, verifies the cleanup, and returns the report.
    fn finish(mut self, exit_code: i32) -> Result<Value> {
        let status = self.process.wait()?;
        ensure!(status.code() == Some(exit_code), "slimfaas test: {status}");

        let output = self.output();
        ensure!(!output.contains("The cleanup is incomplete"));
        let prefix = output
            .split_whitespace()
            .find_map(|word| word.strip_suffix("-*."))
            .context("the output does not name the namespaces")?;
        let namespaces = self.installation.0.kubectl(&["get", "namespaces"])?;
        ensure!(!namespaces.contains(prefix), "{namespaces}");

        let function = format!("queued.{prefix}-functions");
        let list = ["queue", "clients", &function, "--output=json"];
        let queue = self.installation.slimfaas(&list)?.output()?;
        let is_absent = String::from_utf8_lossy(&queue.stderr).contains("does not exist");
        ensure!(is_absent || queue.stdout == b"[]\n", "{queue:?}");

        Ok(fs::read_to_string(self.dir.path().join("report"))?.parse()?)
    }
}

impl Drop for CommandRun<'_> {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            let _signalled = kill_process(Pid::from_child(&self.process), Signal::TERM);
            let _reaped = self.process.wait();
        }
        report::line(format_args!("{}", self.output()));
    }
}
