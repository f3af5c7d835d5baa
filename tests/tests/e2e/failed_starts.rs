//! Each cause of a failed start is named by `why`, the dashboard's stream and an Event.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::report;

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::{Fixture, Install};

/// Environment variable that adds the causes whose pods keep restarting, which costs CPU time.
const ALL_CAUSES: &str = "SLIMFAAS_ALL_FAILED_STARTS";

const TOKEN: &str = "a-token-of-the-tests-that-everybody-may-know";

/// A function that does not start.
struct Cause {
    name: &'static str,
    workload: Value,
    /// Part of the message that names the cause.
    message: &'static str,
    /// The problem type that callers get.
    problem: &'static str,
}

impl Cause {
    /// Creates a Deployment with `fields` in its pod spec.
    fn pod(name: &'static str, message: &'static str, fields: Value) -> Self {
        let labels = json!({"app": name});
        let template = json!({
            "metadata": {"labels": labels, "annotations": {"SlimFaas/Function": "true"}},
            "spec": {"terminationGracePeriodSeconds": 1, "containers": [container("main")]},
        });
        let workload = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template},
        });
        Self {
            name,
            workload,
            message,
            problem: "start-failed",
        }
        .with("/spec/template/spec", fields)
    }

    /// Creates a Deployment with `fields` in its container.
    fn container(name: &'static str, message: &'static str, fields: Value) -> Self {
        Self::pod(name, message, json!({})).with("/spec/template/spec/containers/0", fields)
    }

    fn with(mut self, pointer: &str, fields: Value) -> Self {
        let object = self
            .workload
            .pointer_mut(pointer)
            .and_then(Value::as_object_mut)
            .expect("an object");
        object.extend(fields.as_object().expect("an object").clone());
        self
    }

    fn stateful(self) -> Self {
        self.with("", json!({"kind": "StatefulSet"}))
            .with("/spec", json!({"serviceName": "none"}))
    }

    fn annotated(self, key: &str, value: &str) -> Self {
        self.with("/spec/template/metadata/annotations", json!({key: value}))
    }

    /// Expects callers to wait until their timeout, which is longer than it takes to mark a
    /// function as broken.
    fn waiting(self) -> Self {
        Self {
            problem: "wake-timeout",
            ..self.annotated(
                "SlimFaas/Configuration",
                r#"{"DefaultSync":{"HttpTimeout":8}}"#,
            )
        }
    }
}

fn container(name: &str) -> Value {
    json!({"name": name, "image": "slimfaas-example:dev", "imagePullPolicy": "Never"})
}

#[expect(clippy::too_many_lines, reason = "a list of cases")]
fn causes() -> Vec<Cause> {
    let storage = json!({"resources": {"limits": {"ephemeral-storage": "2Gi"}}});
    let secret = json!({"volumes": [{"name": "keys", "secret": {"secretName": "keys"}}]});
    let mount = json!({"volumeMounts": [{"name": "keys", "mountPath": "/keys"}]});
    let claim =
        json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "absent"}}]});
    let probe = json!({"tcpSocket": {"port": 81}, "periodSeconds": 2});
    // The other functions declare no port. That warning must not hide the cause.
    let ports = json!([{"containerPort": 8080}]);
    let mut init = container("setup");
    init["command"] = json!(["/usr/bin/slimfaas", "example-job", "--exit-code=3"]);
    let gates = json!({"readinessGates": [{"conditionType": "example.com/gate"}]});
    let mut causes = vec![
        Cause::container("quota", "exceeded quota", storage.clone()),
        Cause::container("quota-set", "exceeded quota", storage).stateful(),
        Cause::container(
            "range",
            "maximum memory usage",
            json!({"resources": {"limits": {"memory": "2Gi"}}}),
        ),
        Cause::pod("security", "violates PodSecurity", json!({"hostPID": true})),
        Cause::pod(
            "account",
            "error looking up service account",
            json!({"serviceAccountName": "absent"}),
        ),
        Cause::pod(
            "priority",
            "no PriorityClass with name",
            json!({"priorityClassName": "absent"}),
        )
        .stateful(),
        Cause::pod(
            "runtime",
            "pod rejected: RuntimeClass",
            json!({"runtimeClassName": "absent"}),
        ),
        Cause::pod("paused", "Deployment is paused", json!({}))
            .with("/spec", json!({"paused": true})),
        Cause::pod("dependent", "exceeded quota", json!({}))
            .annotated("SlimFaas/DependsOn", "quota"),
        Cause::pod("mount", "MountVolume.SetUp failed", secret)
            .with("/spec/template/spec/containers/0", mount),
        Cause::container(
            "image",
            "is not present with pull policy",
            json!({"image": "absent:1", "ports": ports}),
        ),
        Cause::container(
            "config",
            "CreateContainerConfigError",
            json!({"envFrom": [{"configMapRef": {"name": "x"}}]}),
        ),
        Cause::pod(
            "init",
            "init container setup ended with exit code 3",
            json!({"initContainers": [init]}),
        ),
        Cause::pod(
            "node",
            "node affinity/selector",
            json!({"nodeSelector": {"absent": "true"}}),
        )
        .waiting(),
        Cause::pod(
            "gated",
            "SchedulingGated",
            json!({"schedulingGates": [{"name": "example.com/gate"}]}),
        )
        .waiting(),
        Cause::pod(
            "scheduler",
            "scheduler absent has not chosen",
            json!({"schedulerName": "absent"}),
        )
        .waiting(),
        Cause::pod(
            "hang",
            "wait is still running",
            json!({"initContainers": [container("wait")]}),
        )
        .waiting(),
        Cause::pod("ready-gate", "ReadinessGatesNotReady", gates).waiting(),
        Cause::pod("claim", "persistentvolumeclaim", claim).waiting(),
        Cause::container(
            "probe",
            "Readiness probe failed",
            json!({"readinessProbe": probe}),
        )
        .waiting(),
    ];
    if std::env::var_os(ALL_CAUSES).is_some() {
        let hook = json!({"postStart": {"exec": {"command": ["/absent"]}}});
        causes.extend([
            Cause::pod(
                "rejected",
                "PodOSNotSupported",
                json!({"os": {"name": "windows"}}),
            )
            .stateful(),
            Cause::pod(
                "lost",
                "node absent has not reported",
                json!({"nodeName": "absent"}),
            )
            .waiting(),
            Cause::container(
                "command",
                "no such file or directory",
                json!({"command": ["/absent"]}),
            ),
            Cause::container(
                "crash",
                "ended with exit code 3",
                json!({"command": init["command"]}),
            ),
            Cause::container(
                "hook",
                "PostStartHook",
                json!({"lifecycle": hook, "readinessProbe": probe}),
            ),
            Cause::pod("port", "port 81 accepts no connections", json!({}))
                .annotated("SlimFaas/Port", "81")
                .waiting(),
        ]);
    }
    causes
}

fn object(kind: &str, name: &str, field: &str, value: Value) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, field: value})
}

#[test]
fn failed_starts_are_explained_and_callers_do_not_wait_in_vain() -> Result<()> {
    let Some(fixture) = Fixture::empty("failed_starts", ClusterAccess::Shared)? else {
        return Ok(());
    };
    fixture.apply(
        &object(
            "Secret",
            "slimfaas-admin",
            "stringData",
            json!({"token": TOKEN}),
        )
        .to_string(),
    )?;
    let fixture = fixture.with_gateway(&Install::default())?;
    fixture.kubectl(&[
        "label",
        "namespace",
        &fixture.namespace,
        "pod-security.kubernetes.io/enforce=baseline",
    ])?;
    let causes = causes();
    let range =
        json!({"type": "Container", "max": {"memory": "1Gi"}, "defaultRequest": {"memory": "1Mi"}});
    let mut items = vec![
        object(
            "ResourceQuota",
            "storage",
            "spec",
            json!({"hard": {"limits.ephemeral-storage": "1Gi"}}),
        ),
        object("LimitRange", "memory", "spec", json!({"limits": [range]})),
    ];
    items.extend(causes.iter().map(|cause| cause.workload.clone()));
    fixture.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    wait("the quota is enforced", TIMEOUT, || {
        Ok(fixture.get("resourcequota", "storage")?["status"]["used"]
            .is_object()
            .then_some(()))
    })?;

    let mut calls = Vec::new();
    for cause in &causes {
        fixture.wait_known(cause.name)?;
        let mut call = Connection::open_within(fixture.address, TIMEOUT)?;
        call.send(format!(
            "GET /function/{}/hello/x HTTP/1.1\r\nhost: e2e\r\n\r\n",
            cause.name
        ))?;
        calls.push(call);
    }
    let mut failures = await_explanations(&fixture, &causes);
    for (cause, mut call) in causes.iter().zip(calls) {
        let body = call
            .answer()
            .map_or_else(|error| format!("{error:#}"), |answer| answer.text());
        if !body.contains(cause.problem) || body.contains(cause.message) {
            failures.push(format!(
                "{}: expected {} without the cause, found {body}",
                cause.name, cause.problem
            ));
        }
    }
    ensure!(
        failures.is_empty(),
        "{failures:#?}\n{}",
        fixture.kubectl(&["get", "events"])?
    );

    // The broken pod remains until its replacement is ready.
    fixture.kubectl(&[
        "set",
        "image",
        "deployment/image",
        "main=slimfaas-example:dev",
    ])?;
    wait("the repaired function serves", TIMEOUT, || {
        Ok((fixture.call("/function/image/hello/x")?.status == 200).then_some(()))
    })?;
    wait("the failure is cleared", TIMEOUT, || {
        Ok((why(&fixture, "image")?["State"] == "Awake").then_some(()))
    })
}

/// Waits until each cause is named everywhere, and prints the delay. Returns descriptions of the
/// causes that are not.
fn await_explanations(fixture: &Fixture, causes: &[Cause]) -> Vec<String> {
    // Each cause with the last time at which Kubernetes did not show it, so that delays are upper
    // bounds.
    let mut open: Vec<_> = causes.iter().map(|cause| (cause, Instant::now())).collect();
    let outcome = wait("all causes are named", TIMEOUT, || {
        let polled = Instant::now();
        let (events, pods, state) = (
            fixture.list("events", "")?,
            fixture.list("pods", "")?,
            dashboard(fixture)?,
        );
        open.retain_mut(|(cause, unknown_at)| {
            let names = |text: &Value| text.to_string().contains(cause.message);
            let pod = pods
                .iter()
                .find(|pod| pod["metadata"]["labels"]["app"] == cause.name);
            if pod.is_some_and(|pod| !is_known(pod, &events, cause.message)) {
                *unknown_at = polled;
            }
            let mut own = events
                .iter()
                .filter(|event| event["regarding"]["name"] == cause.name);
            let mut rows = state["Functions"].as_array().into_iter().flatten();
            let is_named = own
                .any(|event| event["reason"] == "NeedsAttention" && names(&event["note"]))
                && rows.any(|row| {
                    row["Name"] == cause.name
                        && row["State"] == "Attention"
                        && names(&row["Reason"])
                })
                && why(fixture, cause.name).is_ok_and(|why| names(&why["Reason"]));
            if is_named {
                report::line(format_args!(
                    "{}: named {:.1?} after Kubernetes knew",
                    cause.name,
                    unknown_at.elapsed()
                ));
            }
            !is_named
        });
        Ok(open.is_empty().then_some(()))
    });
    let describe = |(cause, _): (&Cause, Instant)| {
        let found = why(fixture, cause.name).map(|why| why["Reason"].to_string());
        format!(
            "{}: expected {:?}, found {found:?}",
            cause.name, cause.message
        )
    };
    open.into_iter()
        .map(describe)
        .chain(outcome.err().map(|error| format!("{error:#}")))
        .collect()
}

/// Returns whether Kubernetes shows `message` for a pod, or a state that the gateway describes in
/// its own words.
fn is_known(pod: &Value, events: &[Value], message: &str) -> bool {
    let status = pod["status"].to_string();
    let mut own = events
        .iter()
        .filter(|event| event["regarding"]["uid"] == pod["metadata"]["uid"]);
    [message, "exitCode", "\"ready\":true"]
        .iter()
        .any(|part| status.contains(part))
        || own.any(|event| event["note"].to_string().contains(message))
}

fn admin_request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: e2e\r\nauthorization: Bearer {TOKEN}\r\n\r\n")
}

fn why(fixture: &Fixture, name: &str) -> Result<Value> {
    let answer = http1::request(
        fixture.address,
        &admin_request(&format!("/status-function/{name}/history")),
    )?;
    Ok(serde_json::from_slice(&answer.body)?)
}

/// Returns the first state of the stream that the dashboard displays.
fn dashboard(fixture: &Fixture) -> Result<Value> {
    let mut connection = Connection::open(fixture.address)?;
    connection.send(admin_request("/status-functions-stream"))?;
    let head = connection.head()?;
    ensure!(http1::status_of(&head)? == 200, "{head}");
    let mut text = String::new();
    loop {
        text += &String::from_utf8_lossy(&connection.chunk()?.context("the stream ended")?);
        if let Some((data, _)) = text
            .split_once("data: ")
            .and_then(|(_, rest)| rest.split_once("\n\n"))
        {
            return Ok(serde_json::from_str(data)?);
        }
    }
}
