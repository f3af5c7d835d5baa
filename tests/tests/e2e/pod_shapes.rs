//! A differential test: the first call through the gateway gets the same answer as a call through
//! the workload's Service once the pod is ready. Answers name the container and the port, and are
//! 500 while the pod is loading.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::{http1, manifests};

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};

/// Number of shapes that start at the same time.
const CONCURRENCY: usize = 5;

const PATH: &str = "/hello/x";

#[test]
fn first_call_gets_the_same_answer_as_the_service() -> Result<()> {
    let Some(fixture) = Fixture::install("pod_shapes", &Install::default())? else {
        return Ok(());
    };
    let shapes = manifests::objects(include_str!("pod_shapes.yaml"))?;
    let items: Vec<Value> = shapes.iter().flat_map(objects).collect();
    fixture.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    wait_for_services(&fixture)?;
    let next = AtomicUsize::new(0);
    let compare_remaining = || -> Vec<String> {
        std::iter::from_fn(|| shapes.get(next.fetch_add(1, Ordering::Relaxed)))
            .filter_map(|shape| {
                compare(&fixture, shape)
                    .err()
                    .map(|error| format!("{}: {error:#}", name(shape)))
            })
            .collect()
    };
    let failures: Vec<String> = thread::scope(|scope| {
        let workers = [(); CONCURRENCY].map(|()| scope.spawn(compare_remaining));
        workers
            .into_iter()
            .flat_map(|worker| worker.join().expect("a comparison does not panic"))
            .collect()
    });
    ensure!(
        failures.is_empty(),
        "{}\n{}",
        failures.join("\n"),
        fixture.kubectl(&["get", "pods"])?
    );
    Ok(())
}

/// Waits until a new Service resolves the doubt about a function's port. The gateway then knows all
/// earlier Services.
fn wait_for_services(fixture: &Fixture) -> Result<()> {
    let objects = objects(&json!({"name": "last", "pod": {"containers": [{"name": "app"}]}}));
    fixture.apply(&objects[1].to_string())?;
    fixture.wait_event(
        "Deployment",
        "last",
        "InvalidConfiguration",
        "containerPort: neither a Service",
    )?;
    fixture.apply(&objects[0].to_string())?;
    wait("the Service names the port", TIMEOUT, || {
        Ok((!fixture
            .status("last")?
            .to_string()
            .contains("SlimFaas/Port"))
        .then_some(()))
    })
}

fn compare(fixture: &Fixture, shape: &Value) -> Result<()> {
    let name = name(shape);
    fixture.wait_known(name)?;
    let first = thread::scope(|scope| {
        let call = scope.spawn(|| fixture.call(&format!("/function/{name}{PATH}")));
        if let Some(gate) = shape["pod"]["readinessGates"][0]["conditionType"].as_str() {
            open_gate(fixture, name, gate)?;
        }
        call.join().expect("a call does not panic")
    })?;
    let ip = fixture.get("service", name)?["spec"]["clusterIP"]
        .as_str()
        .context("no cluster IP")?
        .parse()?;
    let expected = wait("the Service answers", TIMEOUT, || {
        http1::get(SocketAddr::new(ip, 80), PATH).map(Some)
    })?;
    let (first, expected) = (
        (first.status, first.text()),
        (expected.status, expected.text()),
    );
    ensure!(
        first == expected && first.0 == 200,
        "the gateway answered {first:?}, the Service {expected:?}"
    );
    let status = fixture.status(name)?.to_string();
    match shape["doubt"].as_str() {
        Some(doubt) => ensure!(
            status.contains(doubt),
            "the doubtful port is not reported: {status}"
        ),
        None => ensure!(
            !status.contains("SlimFaas/Port"),
            "the port is reported as doubtful: {status}"
        ),
    }
    Ok(())
}

/// Sets the condition of a readiness gate once the pod has loaded, as the gate's controller would.
fn open_gate(fixture: &Fixture, name: &str, gate: &str) -> Result<()> {
    let pod = wait("the gated pod has loaded", TIMEOUT, || {
        let pod = fixture
            .list("pods", &format!("app={name}"))?
            .pop()
            .context("no pod")?;
        let ip = pod["status"]["podIP"]
            .as_str()
            .context("no pod IP")?
            .parse()?;
        Ok((http1::get(SocketAddr::new(ip, 8080), PATH)?.status == 200).then_some(pod))
    })?;
    let pod = pod["metadata"]["name"].as_str().context("no pod name")?;
    let patch = json!({"status": {"conditions": [{"type": gate, "status": "True"}]}}).to_string();
    fixture
        .kubectl(&[
            "patch",
            "pod",
            pod,
            "--subresource=status",
            "--patch",
            &patch,
        ])
        .map(drop)
}

fn name(shape: &Value) -> &str {
    shape["name"].as_str().expect("a shape has a name")
}

/// Returns the Services of a shape, followed by its workload at zero replicas.
fn objects(shape: &Value) -> Vec<Value> {
    let name = name(shape);
    let labels = json!({"app": name});
    let service = |name: &str, mut spec: Value| {
        spec["selector"] = shape.get("selector").unwrap_or(&labels).clone();
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
    };
    let ports = shape
        .get("ports")
        .cloned()
        .unwrap_or_else(|| json!([{"port": 80, "targetPort": 8080}]));
    let mut objects = vec![service(name, json!({"ports": ports}))];
    let others = shape["services"].as_object().into_iter().flatten();
    objects.extend(others.map(|(suffix, spec)| service(&format!("{name}-{suffix}"), spec.clone())));

    let (mut pod, mut annotations) = (shape["pod"].clone(), shape["annotations"].clone());
    annotations["SlimFaas/Function"] = json!("true");
    for list in ["initContainers", "containers"] {
        for container in pod
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            container["image"] = json!("slimfaas-example:dev");
            container["imagePullPolicy"] = json!("Never");
            container["env"] = json!([{"name": "FUNCTION_NAME", "value": container["name"]}]);
        }
    }
    let template = json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": pod});
    objects.push(json!({
        "apiVersion": "apps/v1", "kind": shape["kind"].as_str().unwrap_or("Deployment"), "metadata": {"name": name},
        "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template},
    }));
    objects
}
