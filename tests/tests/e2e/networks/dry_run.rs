//! A dry run of all namespaces, beside extensions of the API server and objects that are too large to
//! read.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::report;

use super::testbed::{Caller, Testbed, ready_pod};
use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;

/// The label by which the real policy selects the test's namespaces.
const LABEL: &str = "dry-run-test=chosen";
const PORT: u16 = 8080;

/// The namespaces in which nothing is in the way of a sleep.
const SLEEPERS: [&str; 2] = ["plain", "quiet"];

#[test]
fn a_dry_run_closes_nothing_and_predicts_what_the_policy_stops() -> Result<()> {
    let Some(testbed) = Testbed::install("dry_all", |_| Ok(()))? else {
        return Ok(());
    };

    let mut obstacles = vec![("large-pod".to_owned(), None)];
    obstacles.extend(SLEEPERS.map(|name| (name.to_owned(), None)));
    for object in extensions().into_iter().chain(oversized_objects()) {
        let kind = object["kind"].as_str().context("a kind")?.to_lowercase();
        obstacles.push((kind, Some(object)));
    }

    let mut applications = Vec::new();
    for (name, object) in obstacles {
        applications.push(Application::create(&testbed, name, object)?);
    }
    let deployment = testbed.deployment("client", PORT)?;
    let client = testbed.start_caller(&applications[1].fixture, deployment)?;
    wait("all Services lead to their pods", TIMEOUT, || {
        call_all(&client, &applications).map(Some)
    })?;

    upgrade(
        &testbed,
        "policy.enabled=true,policy.dryRun=true,policy.annotations.SlimFaas/TimeoutSecondBeforeSetReplicasMin=5",
    )?;
    let expected = BTreeSet::from(SLEEPERS);
    wait("the report predicts a sleep", TIMEOUT, || {
        let predicted = predicted_sleepers(&testbed, &applications)?;
        Ok(predicted.is_superset(&expected).then_some(()))
    })?;
    call_all(&client, &applications)?;
    assert_eq!(stopped(&applications)?, BTreeSet::new());
    assert_eq!(predicted_sleepers(&testbed, &applications)?, expected);

    upgrade(
        &testbed,
        &format!("policy.dryRun=false,policy.matchLabels.{LABEL}"),
    )?;
    wait("the predicted namespaces sleep", TIMEOUT, || {
        Ok(stopped(&applications)?.is_superset(&expected).then_some(()))
    })?;
    assert_eq!(stopped(&applications)?, expected);
    call_all(&client, &applications)
}

/// A namespace with the Deployment and the Service `web`.
struct Application {
    name: String,
    fixture: Fixture,
    /// The kind and the name of an object outside of the namespace.
    cluster_object: Option<String>,
}

impl Application {
    fn create(testbed: &Testbed, name: String, object: Option<Value>) -> Result<Self> {
        let fixture = Fixture::empty(&format!("dry-{name}"), ClusterAccess::Held)?
            .context("the cluster no longer responds")?;
        fixture.kubectl(&["label", "namespace", &fixture.namespace, LABEL])?;

        let mut web = testbed.deployment("web", PORT)?;
        if name == "large-pod" {
            let variable = |number| json!({"name": format!("V{number}"), "value": "x"});
            web["spec"]["template"]["spec"]["containers"][0]["env"] =
                (0..2500).map(variable).collect();
        }
        fixture.apply(&web.to_string())?;
        fixture.kubectl(&["expose", "deployment/web"])?;
        ready_pod(&fixture, "web")?;

        let mut cluster_object = None;
        if let Some(object) = object {
            let text = object.to_string();
            if text.contains("${NAMESPACE}") {
                let name = object["metadata"]["name"].as_str().context("a name")?;
                cluster_object = Some(format!(
                    "{}/{name}",
                    object["kind"].as_str().context("a kind")?
                ));
            }
            fixture.apply(&text.replace("${NAMESPACE}", &fixture.namespace))?;
        }
        Ok(Self {
            name,
            fixture,
            cluster_object,
        })
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        if let Some(object) = &self.cluster_object
            && let Err(error) = self.fixture.kubectl(&["delete", object])
        {
            report::line(format_args!("{error:#}"));
        }
    }
}

fn upgrade(testbed: &Testbed, values: &str) -> Result<()> {
    let namespace = &testbed.gateway.namespace;
    let arguments = [
        "upgrade",
        "slimfaas",
        "--reuse-values",
        "--namespace",
        namespace,
    ];
    Renderer::find()?.helm(
        &arguments,
        &[&format!("clusterWide=true,replicas=2,{values}")],
    )?;
    testbed.gateway.wait_ready("slimfaas", 2)
}

/// Calls each application by its Service, and also by the address of its pod if it has one.
fn call_all(client: &Caller, applications: &[Application]) -> Result<()> {
    for Application { name, fixture, .. } in applications {
        let status = client.call(fixture.service_address("web", PORT)?)?;
        ensure!(status == 200, "the Service of {name} answers {status}");

        let status = client.call(ready_pod(fixture, "web")?.at(PORT))?;
        ensure!(status == 200, "the pod of {name} answers {status}");
    }
    Ok(())
}

fn stopped(applications: &[Application]) -> Result<BTreeSet<&str>> {
    let mut names = BTreeSet::new();
    for Application { name, fixture, .. } in applications {
        if fixture.get("deployment", "web")?["metadata"]["generation"] != 1 {
            names.insert(name.as_str());
        }
    }
    Ok(names)
}

fn predicted_sleepers<'a>(
    testbed: &Testbed,
    applications: &'a [Application],
) -> Result<BTreeSet<&'a str>> {
    let namespace = &testbed.gateway.namespace;
    let report = Testbed::slimfaas(&["report", "--output=json", "--namespace", namespace])?;
    let report: Value = serde_json::from_str(&report)?;
    let groups = report["Groups"].as_array().context("no groups")?;

    let mut names = BTreeSet::new();
    for Application { name, fixture, .. } in applications {
        let group = groups
            .iter()
            .find(|group| group["Namespace"] == fixture.namespace);
        if group.is_some_and(|group| group["AsleepSeconds"] != 0) {
            names.insert(name.as_str());
        }
    }
    Ok(names)
}

fn object(api_version: &str, kind: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "large"}, "spec": spec})
}

/// Returns objects that name the Service `web`. The webhook matches no request.
fn extensions() -> [Value; 2] {
    let service = json!({"namespace": "${NAMESPACE}", "name": "web", "port": PORT});
    [
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": "dry-run-test"},
            "webhooks": [{
                "name": "policy.example.com", "clientConfig": {"service": service},
                "admissionReviewVersions": ["v1"], "sideEffects": "None",
            }],
        }),
        json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
            "metadata": {"name": "v1.dry.example.com"},
            "spec": {
                "group": "dry.example.com", "version": "v1", "service": service,
                "groupPriorityMinimum": 100, "versionPriority": 100,
            },
        }),
    ]
}

/// Returns an object of each further kind that a sleep depends on, with too many labels to be read.
fn oversized_objects() -> Vec<Value> {
    let selector = json!({"matchLabels": {"app": "large"}});
    let pod = json!({"containers": [{"name": "main", "image": "none"}]});
    let template = json!({"metadata": {"labels": {"app": "large"}}, "spec": pod});
    let workload = json!({"replicas": 0, "selector": selector, "template": template});
    let mut job = json!({"template": template});
    job["template"]["spec"]["restartPolicy"] = json!("Never");
    let backend = json!({"service": {"name": "large", "port": {"number": 80}}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "large"});
    let storage = json!({"requests": {"storage": "1"}});

    let mut objects = vec![
        object("apps/v1", "Deployment", workload.clone()),
        object("apps/v1", "StatefulSet", workload),
        object(
            "batch/v1",
            "CronJob",
            json!({"schedule": "@yearly", "jobTemplate": {"spec": job}}),
        ),
        object("v1", "Service", json!({"clusterIP": "None"})),
        object(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            json!({"podSelector": selector}),
        ),
        object(
            "networking.k8s.io/v1",
            "Ingress",
            json!({"defaultBackend": backend}),
        ),
        object(
            "autoscaling/v2",
            "HorizontalPodAutoscaler",
            json!({"maxReplicas": 2, "scaleTargetRef": target}),
        ),
        object(
            "policy/v1",
            "PodDisruptionBudget",
            json!({"minAvailable": 1, "selector": selector}),
        ),
        object(
            "v1",
            "PersistentVolumeClaim",
            json!({"accessModes": ["ReadWriteMany"], "resources": storage, "storageClassName": "none"}),
        ),
    ];
    for object in &mut objects {
        object["metadata"]["labels"] = (0..48_000).map(|key| (format!("{key:x}"), "")).collect();
    }
    objects
}
