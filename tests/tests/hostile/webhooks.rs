//! Members that a real API server calls, as a webhook or as an APIService, and members whose writes
//! it refuses.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::control_plane::{ADMIN_TOKEN, ControlPlane, object_path};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;
use slimfaas_tests::{http1, metrics};

use super::records::put_to_sleep;
use super::wishes::TOKEN;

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

const REFUSAL: &str = "changes are frozen until Monday";

/// Returns a policy and its binding, which refuse each write of the gateways to workloads and CronJobs.
fn change_freeze() -> [Value; 2] {
    let rule = json!({
        "apiGroups": ["apps", "batch"], "apiVersions": ["*"], "resources": ["*/*"],
        "operations": ["UPDATE"],
    });
    let validation = json!({
        "expression": "!request.userInfo.username.startsWith('system:serviceaccount:')",
        "message": REFUSAL,
    });
    let object = |kind: &str, spec: Value| {
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
            "metadata": {"name": "freeze"}, "spec": spec,
        })
    };

    [
        object(
            "ValidatingAdmissionPolicy",
            json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]}),
        ),
        object(
            "ValidatingAdmissionPolicyBinding",
            json!({"policyName": "freeze", "validationActions": ["Deny"]}),
        ),
    ]
}

/// Fails unless the API server applies the freeze, which it does a moment after its creation.
fn await_freeze(plane: &ControlPlane, member: &str) -> Result<()> {
    let token = plane.token("slimfaas", "slimfaas")?;
    wait_until("the freeze applies", TIMEOUT, || {
        let path = format!("{member}/scale?dryRun=All");
        let patch = json!({"spec": {"replicas": 1}});
        let (_, answer) = plane.request(&token, "PATCH", &path, Some(&patch))?;
        Ok(answer.contains(REFUSAL))
    })
}

#[test]
fn a_refused_restore_is_reported_in_the_api_servers_words_and_retried() -> Result<()> {
    const METRIC: &str = "slimfaas_function_write_failing";
    let namespace = format!("/api/v1/namespaces/{NAMESPACE}");
    let cron_job = format!("/apis/batch/v1/namespaces/{NAMESPACE}/cronjobs/sync");
    let schedule =
        |mode: &str| json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]}).to_string();

    // The first change ends the sleep, and the second also the membership.
    for change in [
        json!({"SlimFaas/Schedule": schedule("Awake")}),
        json!({"SlimFaas/Group": null, "SlimFaas/Schedule": null}),
    ] {
        let plane = ControlPlane::start()?;
        let annotations =
            json!({"SlimFaas/Group": NAMESPACE, "SlimFaas/Schedule": schedule("Off")});
        plane.create_namespace(NAMESPACE, &annotations)?;
        let member = create_member(&plane)?;
        put_to_sleep(&plane, &member)?;
        let member = object_path(&member);
        let create = [
            "create",
            "cronjob",
            "sync",
            "--image=none",
            "--schedule=* * * * *",
        ];
        plane.kubectl(&[&["--namespace", NAMESPACE], &create[..]].concat())?;

        let scratch = Scratch::new("token")?;
        let token_file = scratch.path().join("token");
        std::fs::write(&token_file, TOKEN)?;
        let environment = [("SlimFaas__AdminTokenFile", &*token_file.to_string_lossy())];
        let gateway = plane.install(&[])?.start_gateway(&environment, None)?;

        let await_state = |replicas: u64| {
            wait_until(&format!("{replicas} replicas"), TIMEOUT, || {
                let is_suspended = plane.get(&cron_job)?["spec"]["suspend"] == true;
                let is_scaled = plane.get(&member)?["spec"]["replicas"] == replicas;
                Ok(is_scaled && is_suspended == (replicas == 0))
            })
            .with_context(|| gateway.log())
        };
        let await_refusal = |path: &str| {
            wait_until(&format!("{path} has the refusal"), TIMEOUT, || {
                let (_, text) = plane.request(ADMIN_TOKEN, "GET", path, None)?;
                Ok(text.contains(REFUSAL))
            })
            .with_context(|| gateway.log())
        };
        let await_metric = |is_expected: bool| {
            wait_until(&format!("{METRIC} is {is_expected}"), TIMEOUT, || {
                let request = format!(
                    "GET /metrics HTTP/1.1\r\nHost: gateway\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
                );
                let text = http1::request(gateway.address, &request)?.text();
                Ok((metrics::sum(&text, METRIC, &[])? > 0) == is_expected)
            })
        };
        await_state(0)?;

        let [policy, binding] = change_freeze();
        plane.create(&policy)?;
        plane.create(&binding)?;
        await_freeze(&plane, &member)?;
        plane.patch(&namespace, &json!({"metadata": {"annotations": change}}))?;

        await_refusal(&format!(
            "{namespace}/events?fieldSelector=involvedObject.name%3Dserver"
        ))?;
        await_metric(true)?;
        if change["SlimFaas/Schedule"].is_string() {
            await_refusal(&format!("{namespace}/configmaps/slimfaas-status"))?;
        }

        plane.delete(&object_path(&binding))?;
        await_state(2)?;
        await_metric(false)?;
    }
    Ok(())
}
