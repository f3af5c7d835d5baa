//! Commands tell a gateway from a tenant's pod that looks like one.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::control_plane::ControlPlane;
use slimfaas_tests::tools;
use slimfaas_tests::wait::wait_until;

/// Time for the API server to notice new permissions.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a pod that claims to be a cluster-wide gateway.
fn create_impostor(plane: &ControlPlane, namespace: &str, ip: &str) -> Result<()> {
    let label =
        json!({"name": "SlimFaas__NamespaceLabel", "value": "slimfaas.io/served-by=default"});
    let container = json!({
        "name": "slimfaas", "image": "slimfaas", "command": ["slimfaas", "gateway"], "env": [label],
        "ports": [{"name": "http", "containerPort": 5000}, {"name": "dashboard", "containerPort": 5001}],
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "namespace": namespace, "name": "impostor",
            "labels": {"app.kubernetes.io/name": "slimfaas"},
        },
        "spec": {"serviceAccountName": "slimfaas", "containers": [container]},
    });
    plane.create_ready_pod(&pod, ip).map(drop)
}

/// Binds the user `shop/viewer` to all parts of the role `view`, which no controller aggregates here.
fn bind_view(plane: &ControlPlane) -> Result<()> {
    plane.kubectl(&["create", "serviceaccount", "viewer", "--namespace=shop"])?;
    let parts = plane.kubectl(&[
        "get",
        "clusterroles",
        "--selector=rbac.authorization.k8s.io/aggregate-to-view=true",
        "--output=jsonpath={.items[*].metadata.name}",
    ])?;

    for part in parts.split_whitespace() {
        plane.kubectl(&[
            "create",
            "clusterrolebinding",
            &format!("viewer-{part}"),
            &format!("--clusterrole={part}"),
            "--serviceaccount=shop:viewer",
        ])?;
    }
    Ok(())
}

#[test]
fn a_viewer_of_the_cluster_finds_the_real_gateway() -> Result<()> {
    let plane = ControlPlane::start()?;
    plane.install(&[])?;
    for (tenant, ip) in [("shop", "10.0.0.2"), ("rival", "10.0.0.3")] {
        plane.create_namespace(tenant, &json!({"SlimFaas/Group": tenant}))?;
        create_impostor(&plane, tenant, ip)?;
    }
    bind_view(&plane)?;
    let kubeconfig = plane.write_kubeconfig("viewer", &plane.token("shop", "viewer")?)?;

    // The viewer may not forward a port, and the refusal names the pod.
    let mut printed = String::new();
    wait_until("the command has chosen a pod", TIMEOUT, || {
        let output = Command::new(tools::gateway_binary()?)
            .args(["queue", "--namespace=shop"])
            .env("KUBECONFIG", &kubeconfig)
            .output()?;
        printed = String::from_utf8(output.stderr)?;
        Ok(printed.contains("pods/portforward"))
    })
    .with_context(|| printed.clone())?;

    assert!(printed.contains(r#"pods "slimfaas-0""#), "{printed}");
    Ok(())
}
