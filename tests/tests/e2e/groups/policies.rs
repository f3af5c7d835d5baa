//! A group exposes nothing. The test cluster's network plugin enforces no NetworkPolicy, so only
//! the connections that reach a gateway are examined.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::functions::Workload;

/// Sends a request, and prints the status line or `closed`. It fails if it cannot connect.
const CLIENT: &str = r#"
import socket, sys
connection = socket.create_connection((sys.argv[1], int(sys.argv[2])))
try:
    connection.sendall(b"GET /hello/you HTTP/1.1\r\nhost: member\r\n\r\n")
    print(connection.makefile().readline() or "closed")
except ConnectionError:
    print("closed")
"#;

/// The client's namespace may call `front`, and only `front` may call `vault`.
pub(super) fn rejected_callers_get_no_answer(app: &Application<'_>) -> Result<()> {
    let front_pods = json!({"podSelector": {"matchLabels": {"app": "front"}}});
    create_member(
        app,
        "front",
        &namespace_peer(&app.installation.outside.namespace),
    )?;
    create_member(app, "vault", &front_pods)?;
    let replicas = app.replicas()?;
    app.wait_awake(&replicas)?;
    app.form_group(IDLE)?;
    app.wait_asleep()?;

    let gateway_port = gateway_port(app, "vault")?;
    expect(app, app.fixture.service_address("vault", 80)?, "closed")?;
    expect(app, gateway_port, "closed")?;
    for (method, route) in [
        ("GET", "function"),
        ("POST", "async-function"),
        ("POST", "wake-function"),
        ("GET", "status-function"),
    ] {
        let path = format!("/{route}/front.{}", app.fixture.namespace);
        let status = app.installation.gateway.request(method, &path, "")?.status;
        ensure!(status == 404, "{method} {path}: {status}");
    }
    ensure!(!is_woken(app)?, "a rejected caller has woken the group");

    let front = app.fixture.service_address("front", 80)?;
    std::thread::scope(|scope| {
        let admitted = scope.spawn(|| expect(app, front, "HTTP/1.1 200 OK"));
        wait("the group starts", TIMEOUT, || {
            Ok(is_woken(app)?.then_some(()))
        })?;
        expect(app, gateway_port, "closed")?;
        admitted.join().expect("the client does not panic")
    })?;
    expect(app, gateway_port, "closed")
}

/// Creates a slowly starting workload with a Service, which admits `caller` and the gateways.
fn create_member(app: &Application<'_>, name: &str, caller: &Value) -> Result<()> {
    let gateways = namespace_peer(&app.installation.gateway.namespace);
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name},
        "spec": {
            "podSelector": {"matchLabels": {"app": name}},
            "ingress": [{"from": [caller, gateways]}],
        },
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]},
    });
    let workload = Workload {
        name,
        replicas: 1,
        annotations: &[],
        start_delay: 5000,
        ..Workload::default()
    };

    app.fixture.apply(&policy.to_string())?;
    app.fixture.apply(&service.to_string())?;
    app.fixture.apply(&workload.yaml())
}

fn namespace_peer(name: &str) -> Value {
    json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}})
}

/// Returns the address at which a gateway accepts the connections of a Service.
pub(super) fn gateway_port(app: &Application<'_>, service: &str) -> Result<SocketAddr> {
    let selector = format!(
        "kubernetes.io/service-name={service},endpointslice.kubernetes.io/managed-by=slimfaas"
    );
    let slices = app.fixture.list("endpointslices", &selector)?;
    let slice = slices.first().context("the Service has no slice")?;

    let ip = serde_json::from_value(slice["endpoints"][0]["addresses"][0].clone())?;
    let port = serde_json::from_value(slice["ports"][0]["port"].clone())?;
    Ok(SocketAddr::new(ip, port))
}

fn is_woken(app: &Application<'_>) -> Result<bool> {
    Ok(app.replicas()?.values().any(|replicas| *replicas > 0))
}

fn expect(app: &Application<'_>, address: SocketAddr, expected: &str) -> Result<()> {
    let ip = address.ip().to_string();
    let port = address.port().to_string();
    let found = app
        .installation
        .run_client(&["python-groups", "-c", CLIENT, &ip, &port])?;
    ensure!(
        found.trim() == expected,
        "{address}: expected {expected}, found {found}"
    );
    Ok(())
}
