//! Members that a real API server calls, as a webhook or as an APIService.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::control_plane::{ADMIN_TOKEN, ControlPlane, object_path};
use slimfaas_tests::wait::wait_until;

const TIMEOUT: Duration = Duration::from_secs(180);
const NAMESPACE: &str = "addons";

fn create_member(plane: &ControlPlane) -> Result<Value> {
    let metadata = json!({"namespace": NAMESPACE, "name": "server"});
    plane.create(&json!({
        "apiVersion": "v1", "kind": "Service", "metadata": metadata,
        "spec": {"selector": {"app": "server"}, "ports": [{"port": 443}]},
    }))?;
    plane.create(&json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
        "spec": {
            "selector": {"matchLabels": {"app": "server"}},
            "template": {
                "metadata": {"labels": {"app": "server"}},
                "spec": {"containers": [{"name": "main", "image": "none"}]},
            },
        },
    }))
}

/// Returns an object of each kind that names the member's Service. None matches a request of the test.
fn extensions() -> [Value; 4] {
    let service = json!({"namespace": NAMESPACE, "name": "server"});
    let admission = |kind: &str| {
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
            "metadata": {"name": "policy"},
            "webhooks": [{
                "name": "policy.example.com", "clientConfig": {"service": service},
                "admissionReviewVersions": ["v1"], "sideEffects": "None",
            }],
        })
    };

    // This schema exceeds the bounds of an object, as those of many operators do.
    let schema = json!({"type": "object", "description": "x".repeat(1_100_000)});
    let conversion = json!({
        "strategy": "Webhook",
        "webhook": {"clientConfig": {"service": service}, "conversionReviewVersions": ["v1"]},
    });

    [
        admission("MutatingWebhookConfiguration"),
        admission("ValidatingWebhookConfiguration"),
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "widgets.example.com"},
            "spec": {
                "group": "example.com", "scope": "Cluster", "conversion": conversion,
                "names": {"kind": "Widget", "plural": "widgets"},
                "versions": [{
                    "name": "v1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": schema},
                }],
            },
        }),
        json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
            "metadata": {"name": "v1.metrics.example.com"},
            "spec": {
                "group": "metrics.example.com", "version": "v1", "service": service,
                "groupPriorityMinimum": 100, "versionPriority": 100,
            },
        }),
    ]
}

#[test]
fn a_member_stays_up_while_the_api_server_calls_it_until_it_consents_itself() -> Result<()> {
    let plane = ControlPlane::start()?;
    let annotations = json!({"SlimFaas/Group": NAMESPACE, "SlimFaas/SafeToStop": "true"});
    plane.create_namespace(NAMESPACE, &annotations)?;
    let member = create_member(&plane)?;
    let gateway = plane.install(&[])?.start_gateway(&[], None)?;

    let await_status = |text: &str, is_expected: bool| {
        wait_until(&format!("{text} is {is_expected}"), TIMEOUT, || {
            let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps/slimfaas-status");
            let (code, status) = plane.request(ADMIN_TOKEN, "GET", &path, None)?;
            Ok(code == 200 && status.contains(text) == is_expected)
        })
        .with_context(|| gateway.log())
    };

    for extension in extensions() {
        let kind = extension["kind"].as_str().context("a kind")?;
        let reason = format!("the API server calls it for the {kind}");

        plane.create(&extension)?;
        await_status(&reason, true)?;
        plane.delete(&object_path(&extension))?;
        await_status(&reason, false)?;
    }

    let [webhook, ..] = extensions();
    plane.create(&webhook)?;
    await_status("the API server calls it", true)?;

    let consent = json!({"metadata": {"annotations": {"SlimFaas/SafeToStop": "true"}}});
    plane.patch(&object_path(&member), &consent)?;
    await_status("the API server calls it", false)
}
