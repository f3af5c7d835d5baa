//! An installation that fails never leaves the gateway's ClusterRole without an admission policy,
//! nor a StatefulSet whose claims cannot be bound.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::control_plane::ControlPlane;
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

/// Time for the API server to notice a new policy.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The chart puts this label into an expression, which the API server then rejects.
const INVALID_POLICY: &str = "namespaceLabel=a='";
const INVALID_GATEWAYS: &str = "priorityClassName=NOT_A_NAME";
/// The control plane has no StorageClass.
const COMMON_VALUES: &str = "clusterWide=true,agent.enabled=false,persistence.enabled=false";

/// Waits until the policy keeps the gateway from writing in a `namespace`.
pub(super) fn wait_until_confined(plane: &ControlPlane, namespace: &str) -> Result<()> {
    let token = plane.token("slimfaas", "slimfaas")?;
    let path = format!("/api/v1/namespaces/{namespace}/services?dryRun=All");
    let service = json!({"metadata": {"name": "probe"}, "spec": {"ports": [{"port": 80}]}});

    wait_until("the admission policy", TIMEOUT, || {
        let (_, response) = plane.request(&token, "POST", &path, Some(&service))?;
        Ok(response.contains("has not opted in"))
    })
}

fn install(plane: &ControlPlane, helm: &Renderer, value: &str) -> Result<String> {
    let kubeconfig = format!("--kubeconfig={}", plane.kubeconfig().display());
    let arguments = [
        "upgrade",
        "--install",
        "--skip-schema-validation",
        &kubeconfig,
        "--namespace=slimfaas",
        "slimfaas",
    ];
    helm.helm(&arguments, &[COMMON_VALUES, value])
}

fn check(helm: &Renderer) -> Result<()> {
    // The control plane has no node on which these hooks could run.
    let copy = Scratch::new("chart")?;
    let helm = &helm.for_copy_in(copy.path())?;
    std::fs::remove_file(copy.path().join("templates/install-checks.yaml"))?;

    let plane = ControlPlane::start()?;
    plane.create_namespace("slimfaas", &json!({}))?;
    let policies = "validatingadmissionpolicies,validatingadmissionpolicybindings";

    let error = install(&plane, helm, INVALID_POLICY).expect_err("an invalid policy");
    ensure!(error.to_string().contains("compilation failed"), "{error}");
    ensure!(
        !plane
            .kubectl(&["get", "clusterrolebindings"])?
            .contains("slimfaas")
    );

    // This attempt binds the ClusterRole. It may have ended before the permanent policy.
    install(&plane, helm, INVALID_GATEWAYS).expect_err("an invalid StatefulSet");
    plane.kubectl(&[
        "delete",
        "--ignore-not-found",
        policies,
        "slimfaas-slimfaas",
    ])?;
    plane.kubectl(&["get", policies, "slimfaas-slimfaas.install"])?;
    wait_until_confined(&plane, "kube-system")?;

    install(&plane, helm, "replicas=1")?;
    let remaining = plane.kubectl(&["get", policies, "--output=jsonpath={..metadata.name}"])?;
    let permanent = "slimfaas-slimfaas slimfaas-slimfaas.namespaces";
    assert_eq!(remaining, format!("{permanent} {permanent}"));
    Ok(())
}

#[test]
fn a_failed_installation_leaves_the_gateway_confined() -> Result<()> {
    let helm = Renderer::find()?;
    check(&helm)?;
    check(&helm.with_helm_3()?)
}

#[test]
fn an_upgrade_waits_for_the_gateways_until_the_release_has_succeeded_once() -> Result<()> {
    // The control plane has no node on which the hooks could run.
    let helm = Renderer::find()?;
    let copy = Scratch::new("chart")?;
    let without_checks = helm.for_copy_in(copy.path())?;
    std::fs::remove_file(copy.path().join("templates/install-checks.yaml"))?;

    let plane = ControlPlane::start()?;
    plane.create_namespace("slimfaas", &json!({}))?;
    let kubeconfig = format!("--kubeconfig={}", plane.kubeconfig().display());
    let would_wait = || {
        let arguments = [
            "upgrade",
            "--dry-run=server",
            &kubeconfig,
            "-nslimfaas",
            "slimfaas",
        ];
        let rendered = helm.helm(&arguments, &[COMMON_VALUES])?;
        Ok::<_, anyhow::Error>(rendered.contains("name: slimfaas-wait-ready"))
    };

    // This leaves a Service and no Job, as when the failed Job has expired.
    install(&plane, &without_checks, INVALID_GATEWAYS).expect_err("an invalid StatefulSet");
    plane.get("/api/v1/namespaces/slimfaas/services/slimfaas")?;
    assert!(would_wait()?);

    install(&plane, &without_checks, "replicas=1")?;
    assert!(!would_wait()?);

    install(&plane, &without_checks, INVALID_GATEWAYS).expect_err("an invalid StatefulSet");
    assert!(!would_wait()?);
    Ok(())
}

#[test]
fn claims_without_a_storage_class_or_a_volume_are_refused() -> Result<()> {
    let plane = ControlPlane::start()?;
    plane.create_namespace("slimfaas", &json!({}))?;
    let helm = Renderer::find()?;
    let kubeconfig = format!("--kubeconfig={}", plane.kubeconfig().display());
    let try_install = |class: &str| {
        let arguments = [
            "install",
            "slimfaas",
            "--dry-run=server",
            "-nslimfaas",
            &kubeconfig,
        ];
        let values = format!("clusterWide=true,persistence.storageClass={class}");
        helm.helm(&arguments, &[&values])
    };
    let refusal = |class: &str| try_install(class).expect_err("no volumes").to_string();

    let error = refusal("");
    ensure!(
        error.contains("no default StorageClass: install a"),
        "{error}"
    );

    let mut class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "fast"}, "provisioner": "example.com/disk",
    });
    plane.create(&class)?;
    try_install("fast")?;
    for name in ["", "slow"] {
        let error = refusal(name);
        ensure!(error.contains("storageClass to one of fast"), "{error}");
    }

    let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    class["metadata"] = json!({"name": "standard", "annotations": annotations});
    plane.create(&class)?;
    try_install("").map(drop)
}
