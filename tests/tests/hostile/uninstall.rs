//! The hook that uninstalls the agents, with the permissions that the chart gives it.

use std::process::Command;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::control_plane::{ControlPlane, object_path};
use slimfaas_tests::manifests::{Renderer, objects};
use slimfaas_tests::tools;

const NAMESPACE: &str = "agents";

/// Creates the node `lost`, and the statuses that its agent and the DaemonSet have once its kubelet
/// is silent.
fn create_lost_node(plane: &ControlPlane) -> Result<()> {
    plane.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "lost"}}))?;

    // The hook's patch makes the second generation.
    let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/daemonsets/slimfaas-agent/status");
    let status = json!({"observedGeneration": 2, "desiredNumberScheduled": 1});
    let set = plane.patch(&path, &json!({"status": status}))?;

    let owner = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet",
        "name": set["metadata"]["name"], "uid": set["metadata"]["uid"],
    });
    let pod = plane.create(&json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": NAMESPACE, "name": "agent", "ownerReferences": [owner]},
        "spec": {"nodeName": "lost", "containers": [{"name": "agent", "image": "agent"}]},
    }))?;
    let status = json!({"status": {
        "containerStatuses": [{"name": "agent", "containerID": "runtime://1"}],
        "conditions": [
            {"type": "Ready", "status": "False"},
            {"type": "ContainersReady", "status": "True"},
        ],
    }});
    plane.patch(&format!("{}/status", object_path(&pod)), &status)?;
    Ok(())
}

#[test]
fn a_lost_node_blocks_the_uninstall_until_an_autoscaler_removes_it() -> Result<()> {
    let plane = ControlPlane::start()?;
    plane.create_namespace(NAMESPACE, &json!({}))?;
    let arguments = ["template", "--api-versions=batch/v1/Job", "-n", NAMESPACE];
    for object in objects(&Renderer::find()?.for_agent().helm(&arguments, &[])?)? {
        plane.create(&object)?;
    }
    create_lost_node(&plane)?;

    let token = plane.token(NAMESPACE, "slimfaas-agent-uninstall")?;
    let mut hook = Command::new(tools::agent_binary()?);
    hook.args(["uninstall", "--namespace", NAMESPACE])
        .env("KUBECONFIG", plane.write_kubeconfig("hook", &token)?);

    let error = String::from_utf8(hook.output()?.stderr)?;
    assert!(error.contains("no agent was removed"), "{error}");

    let taint = "ToBeDeletedByClusterAutoscaler:NoSchedule";
    plane.kubectl(&["taint", "node", "lost", taint])?;
    let output = hook.output()?;
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8(output.stdout)?.contains("did not wait for"));
    Ok(())
}
