//! A group behind a service mesh does not sleep when idle, and nothing is relayed to it.
//!
//! The test writes Istio's labels and objects. The member `web` stands in for an
//! AuthorizationPolicy: it denies the client pod by its address, and admits the gateways.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::{http1, tools};

use super::application::{Application, IDLE};
use super::policies::gateway_port;
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::pods::PodInfo;

/// Sends a request, and prints its status or `closed`.
const CLIENT: &str = r#"
import socket, sys
try:
    connection = socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=10)
    connection.settimeout(None)
    connection.sendall(b"GET / HTTP/1.1\r\nhost: web\r\n\r\n")
    print(connection.makefile().readline()[9:12] or "closed")
except OSError:
    print("closed")
"#;

const AMBIENT: &str = "Istio's ambient mode, so it stays up";

/// Istio is installed while the gateways run and the group sleeps. No pod is in the mesh.
pub(super) fn subsets_keep_the_group_up(app: &Application<'_>) -> Result<()> {
    deploy_denying_server(app)?;
    app.form_group(IDLE)?;
    app.wait_asleep()?;

    // Outside of a mesh, the gateway relays the client, and so hides it from the stand-in's policy.
    let status = call_during_wake(app, || Ok(()))?;
    ensure!(status == "200", "outside of the mesh: {status}");
    app.wait_asleep()?;

    let rule = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "DestinationRule",
        "metadata": {"name": "web"},
        "spec": {"host": "web", "subsets": [{"name": "v1", "labels": {"app": "web"}}]},
    });
    app.fixture
        .apply(include_str!("manifests/destination-rules.yaml"))?;
    wait("the API server knows the kind", TIMEOUT, || {
        app.fixture.apply(&rule.to_string()).map(Some)
    })?;
    finish_start(app)?;
    wait_left_alone(app, "divides it into subsets")?;
    expect_finding(app, "divides it into subsets")?;

    app.fixture.kubectl(&["delete", "destinationrule", "web"])?;
    app.wait_asleep()
}

/// Runs alone, since another group could take over the port that the gateways release.
pub(super) fn denied_callers_get_no_answer(app: &Application<'_>) -> Result<()> {
    // The Namespace joins during sleep, when no pod shows it.
    let port = gateway_port(app, "web")?;
    label_namespace(app, "istio.io/dataplane-mode=ambient")?;
    finish_start(app)?;
    wait_left_alone(app, AMBIENT)?;
    expect_denial(app, port)?;
    expect_finding(app, AMBIENT)?;

    label_namespace(app, "istio.io/dataplane-mode-")?;
    app.wait_asleep()?;

    // Only the new pod shows the mesh, when a gateway already holds the call that has woken it.
    let port = gateway_port(app, "web")?;
    let status = call_during_wake(app, || {
        let joined = "ambient.istio.io/redirection=enabled";
        app.fixture
            .kubectl(&["annotate", "pods", "--selector=app=web", joined])?;
        wait_without_slices(app)
    })?;
    ensure!(status == "404", "the held call: {status}");
    wait_left_alone(app, AMBIENT)?;
    expect_denial(app, port)
}

/// Deploys `web`, which denies the client pod, and `plain`.
pub(super) fn deploy_denying_server(app: &Application<'_>) -> Result<()> {
    let clients = app.installation.outside.list("pods", "app=client")?;
    let client = clients.iter().find_map(PodInfo::of);
    let denied = client.context("the client has no pod")?.address.to_string();
    let manifests = include_str!("manifests/meshed.yaml").replace("${DENIED}", &denied);
    app.installation.programs.apply(app.fixture, &manifests)?;
    finish_start(app)
}

pub(super) fn label_namespace(app: &Application<'_>, change: &str) -> Result<()> {
    app.fixture
        .kubectl(&["label", "namespace", &app.fixture.namespace, change])?;
    Ok(())
}

/// Wakes the group by a call, and runs `meanwhile` before `web` turns ready. Returns the status.
fn call_during_wake(
    app: &Application<'_>,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<String> {
    let service = app.fixture.service_address("web", 80)?;
    std::thread::scope(|scope| {
        let held = scope.spawn(|| call(app, service));
        wait_for_pod(app)?;
        meanwhile()?;
        finish_start(app)?;
        held.join().expect("the client does not panic")
    })
}

fn wait_for_pod(app: &Application<'_>) -> Result<PodInfo> {
    wait("web has a pod", TIMEOUT, || {
        let pods = app.fixture.list("pods", "app=web")?;
        Ok(pods.iter().find_map(PodInfo::of))
    })
}

/// Lets the pod of `web` turn ready.
pub(super) fn finish_start(app: &Application<'_>) -> Result<()> {
    let pod = wait_for_pod(app)?;
    wait("web listens", TIMEOUT, || {
        http1::get(pod.at(8000), "/start").map(Some)
    })?;
    Ok(())
}

fn wait_without_slices(app: &Application<'_>) -> Result<()> {
    let selector = "endpointslice.kubernetes.io/managed-by=slimfaas";
    wait("the gateways' slices are gone", TIMEOUT, || {
        let slices = app.fixture.list("endpointslices", selector)?;
        Ok(slices.is_empty().then_some(()))
    })
}

/// Waits until both members run, and `why` gives this reason.
fn wait_left_alone(app: &Application<'_>, reason: &str) -> Result<()> {
    wait_without_slices(app)?;
    let replicas = ["plain", "web"].map(|name| (name.to_owned(), 1)).into();
    app.wait_awake(&replicas)?;

    let web = format!("web.{}", app.fixture.namespace);
    wait("why names the mesh", TIMEOUT, || {
        let why = unwrapped(&app.installation.slimfaas(&["why", "--verbose", &web])?);
        ensure!(why.contains(reason), "{why}");
        ensure!(why.contains("cannot sleep when idle"), "{why}");
        Ok(Some(()))
    })?;
    app.check_awake(&replicas)
}

pub(super) fn expect_finding(app: &Application<'_>, reason: &str) -> Result<()> {
    let output = Command::new(tools::gateway_binary()?)
        .args(["check", "--namespace", &app.fixture.namespace])
        .output()?;

    let findings = unwrapped(str::from_utf8(&output.stdout)?);
    ensure!(findings.contains(reason), "{output:?}");
    Ok(())
}

/// Checks that the client gets no answer by the gateway's former port, or by the Service.
fn expect_denial(app: &Application<'_>, former_port: SocketAddr) -> Result<()> {
    let status = call(app, former_port)?;
    ensure!(status == "closed", "{former_port}: {status}");

    let service = app.fixture.service_address("web", 80)?;
    let status = wait("the Service leads to the pod", TIMEOUT, || {
        let status = call(app, service)?;
        Ok((status != "closed").then_some(status))
    })?;
    ensure!(status == "403", "{service}: {status}");
    Ok(())
}

pub(super) fn call(app: &Application<'_>, address: SocketAddr) -> Result<String> {
    let ip = address.ip().to_string();
    let port = address.port().to_string();
    let status = app
        .installation
        .run_client(&["python-groups", "-c", CLIENT, &ip, &port])?;
    Ok(status.trim().to_owned())
}

/// Joins the lines that a command has wrapped.
pub(super) fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
