//! The node of a frozen pod is `NotReady`: its kubelet, its agent and all its pods have stopped.
//!
//! The test has the cluster to itself. The node lifecycle controller needs 50 s to notice the loss,
//! so by default the test marks the node and its pods as that controller would.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::report;

use super::lost_pod::lost_pods;
use super::requests::Cordon;
use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::{Fixture, Install};
use crate::e2e::freezable::{QUIET, deploy, pod_of, wait_frozen};

/// Environment variable that leaves the marking to the node lifecycle controller, if it is set.
const AWAIT_CONTROLLER: &str = "SLIMFAAS_AWAIT_NODE_CONTROLLER";
const FUNCTION: &str = "stranded";

#[test]
fn a_node_that_is_not_ready_fails_no_call_and_removes_no_guard() -> Result<()> {
    let values = [QUIET, "freezing.enabled=true"];
    let access = ClusterAccess::Exclusive;
    let Some(fixture) = Fixture::with_agents_and(access, "lost_node", &values)? else {
        return Ok(());
    };
    let [healthy_node, lost_node] = fixture.cluster.two_nodes()?;

    // The gateway must not run on the lost node. A failed installation consumes the fixture, so its
    // cordon needs another one.
    let Some(placement) = Fixture::empty("placement", ClusterAccess::Held)? else {
        return Ok(());
    };
    let cordon = Cordon::new(&placement, &lost_node)?;
    let fixture = fixture.with_gateway(&Install::default())?;
    drop(cordon);

    let cordon = Cordon::new(&placement, &healthy_node)?;
    deploy(&fixture, FUNCTION, &json!({}))?;
    drop(cordon);
    wait_frozen(&fixture, FUNCTION)?;

    let stopped = StoppedNode::stop(&fixture, &lost_node)?;
    let outcome = a_call_starts_a_pod_elsewhere(&fixture, &lost_node)
        .and_then(|()| an_uninstall_changes_nothing(&fixture, &lost_node));
    drop(stopped);
    outcome.with_context(|| fixture.logs())
}

fn a_call_starts_a_pod_elsewhere(fixture: &Fixture, lost_node: &str) -> Result<()> {
    let frozen = pod_of(fixture, FUNCTION)?;
    ensure!(frozen["spec"]["nodeName"] == lost_node);
    if std::env::var_os(AWAIT_CONTROLLER).is_none() {
        mark_not_ready(fixture, lost_node)?;
    }

    // The node's kernel still accepts connections, so a call to the frozen pod would hang.
    wait("the gateway takes the pod for lost", TIMEOUT, || {
        Ok((lost_pods(fixture, FUNCTION)? > 0).then_some(()))
    })?;
    let answer = fixture.call(&format!("/function/{FUNCTION}/"))?;
    ensure!(answer.status == 200, "{}", answer.text());

    let timing = answer.header("server-timing").unwrap_or_default();
    report::line(format_args!("e2e/lost node: {timing}"));
    Ok(())
}

fn an_uninstall_changes_nothing(fixture: &Fixture, lost_node: &str) -> Result<()> {
    let agents = fixture.agents();
    let read_generation = || {
        let output = "--output=jsonpath={.metadata.generation}";
        agents.kubectl(&["get", "daemonset/slimfaas-agent", output])
    };
    let generation = read_generation()?;

    ensure!(
        agents.uninstall().is_err(),
        "Helm reports success without a confirmation"
    );
    let log = agents.kubectl(&["logs", "job/slimfaas-agent-uninstall"])?;
    ensure!(
        log.contains("no agent was removed") && log.contains(lost_node),
        "{log}"
    );
    ensure!(read_generation()? == generation, "the agents were replaced");
    Ok(())
}

/// Sets the condition `Ready` of a node and of its pods, as the node lifecycle controller does.
fn mark_not_ready(fixture: &Fixture, node: &str) -> Result<()> {
    let cluster = &fixture.cluster;
    let patch = |object: &[&str], status: &str| {
        let conditions = json!([{"type": "Ready", "status": status}]);
        let patch = json!({"status": {"conditions": conditions}}).to_string();
        let options = ["--subresource=status", "--patch", &patch];
        cluster.kubectl(&[&["patch"], object, &options].concat())
    };

    patch(&["node", node], "Unknown")?;
    wait("the controller has tainted the node", TIMEOUT, || {
        let taints = cluster.kubectl(&["get", "node", node, "--output=jsonpath={.spec.taints}"])?;
        Ok(taints
            .contains("node.kubernetes.io/unreachable")
            .then_some(()))
    })?;

    let agents = fixture.agents().pods()?;
    for pod in agents.iter().chain([&pod_of(fixture, FUNCTION)?]) {
        if pod["spec"]["nodeName"] == node {
            let metadata = &pod["metadata"];
            let namespace = text(&metadata["namespace"])?;
            patch(
                &["pod", text(&metadata["name"])?, "--namespace", namespace],
                "False",
            )?;
        }
    }
    Ok(())
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().context("no string")
}

/// Keeps all processes of a node from running until it is dropped.
struct StoppedNode<'a> {
    fixture: &'a Fixture,
    name: &'a str,
    freezer: PathBuf,
}

impl<'a> StoppedNode<'a> {
    fn stop(fixture: &'a Fixture, name: &'a str) -> Result<Self> {
        let freezer = fixture.agents().cgroup.join(name).join("cgroup.freeze");
        fs::write(&freezer, "1")?;
        Ok(Self {
            fixture,
            name,
            freezer,
        })
    }

    /// Lets the node run, and waits until later tests can use it.
    fn resume(&self) -> Result<()> {
        fs::write(&self.freezer, "0")?;

        let arguments = ["get", "node", self.name, "--output=jsonpath={.spec.taints}"];
        wait("the node is ready again", TIMEOUT, || {
            let taints = self.fixture.cluster.kubectl(&arguments)?;
            Ok((!taints.contains("node.kubernetes.io/")).then_some(()))
        })
    }
}

impl Drop for StoppedNode<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.resume() {
            report::line(format_args!("failed to resume {}: {error:#}", self.name));
        }
    }
}
