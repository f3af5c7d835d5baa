//! Proxies in the functions' namespace are external. A fake API server lists pods with loopback
//! addresses.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, ok};
use super::client::{Answer, Connection};
use super::gateway::{Fixed, Gateway, reserve_ports};

// The last bytes of the pods' addresses.
const INSIDER: u8 = 10;
const TRAEFIK: u8 = 11;
const UNTRUSTED: u8 = 12;
const UNTRUSTED_JOB: u8 = 13;
const DECLARED: u8 = 14;
const IN_DECLARED_NETWORK: u8 = 17;

const FORWARDED: &str = "X-Forwarded-For: 192.0.2.7\r\n";
const TOKEN: &str = "viewer-viewer-viewer-viewer-1234";
const TIMEOUT: Duration = Duration::from_secs(60);

/// A gateway with the private function `secret` and the private job `secret-job`.
struct Installation {
    gateway: Gateway,
    api: ApiServer,
    _dir: Scratch,
}

fn pod(kind: &str, owner: &str, host: u8) -> Value {
    let mut pod = api_server::pod("0", "demo", kind, owner);
    pod["metadata"]["uid"] = json!(format!("pod-{host}"));
    pod["status"]["podIP"] = json!(format!("127.0.0.{host}"));
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

impl Installation {
    #[expect(clippy::too_many_lines, reason = "one fixture")]
    fn start(hides_private_functions: bool) -> Result<Self> {
        let (api, dir) = (ApiServer::start()?, Scratch::new("proxies")?);
        let annotations = json!({
            "SlimFaas/Function": "true", "SlimFaas/ReplicasMin": "1", "SlimFaas/DefaultVisibility": "Private",
            "SlimFaas/SubscribeEvents": "paid,Public:news", "SlimFaas/OpenApi": "none",
        });
        let backend = Backend::start_at(([127, 0, 0, 2], 0).into(), |_| ok(""))?;
        let containers =
            json!([{"name": "c", "ports": [{"containerPort": backend.address.port()}]}]);
        let template =
            json!({"metadata": {"annotations": annotations}, "spec": {"containers": containers}});
        let deployment = json!({
            "metadata": {"name": "secret", "namespace": "demo", "uid": "secret"},
            "spec": {"replicas": 1, "selector": {}, "template": template},
        });
        api.add_object("deployments", deployment);
        let mut replica = pod("ReplicaSet", "secret-1", 2);
        replica["spec"]["containers"] = containers;
        api.add_object("pods", replica);
        api.add_object("pods", pod("StatefulSet", "slimfaas", 1));
        for (kind, owner, host, field, key, text) in [
            ("ReplicaSet", "web-1", INSIDER, "labels", "app", "web"),
            (
                "ReplicaSet",
                "edge-1",
                TRAEFIK,
                "labels",
                "app.kubernetes.io/name",
                "traefik",
            ),
            (
                "DaemonSet",
                "tunnel",
                UNTRUSTED,
                "annotations",
                "SlimFaas/DefaultTrust",
                "Untrusted",
            ),
            (
                "Job",
                "crawler",
                UNTRUSTED_JOB,
                "annotations",
                "SlimFaas/DefaultTrust",
                "Untrusted",
            ),
            (
                "DaemonSet",
                "balancer",
                DECLARED,
                "labels",
                "app",
                "balancer",
            ),
            (
                "DaemonSet",
                "cache",
                IN_DECLARED_NETWORK,
                "labels",
                "app",
                "cache",
            ),
        ] {
            let mut caller = pod(kind, owner, host);
            caller["metadata"][field][key] = json!(text);
            api.add_object("pods", caller);
        }
        std::fs::write(dir.path().join("kubeconfig"), api.kubeconfig())?;
        std::fs::write(dir.path().join("token"), TOKEN)?;
        let jobs = json!({"Configurations": {"secret-job": {"Image": "example/job:1", "Visibility": "Private"}}});
        let gateway = Fixed::new()
            .set("SlimFaas__Orchestrator", "Kubernetes")
            .set("KUBECONFIG", dir.path().join("kubeconfig").display())
            .set("SlimFaas__Namespace", "demo")
            .set("SlimFaas__Peer__Port", reserve_ports(1)?)
            .set(
                "SlimFaas__Store__Directory",
                dir.path().join("store").display(),
            )
            .set(
                "SlimFaas__ViewerTokenFile",
                dir.path().join("token").display(),
            )
            .set("SlimFaas__JobsConfiguration", jobs)
            .set("SlimFaas__TrustedProxies", "127.0.0.14,127.0.0.16/30")
            .set("SlimFaas__HidePrivateFunctions", hides_private_functions)
            .start()?;
        let installation = Self {
            gateway,
            api,
            _dir: dir,
        };
        for (line, status) in [
            ("POST /async-function/secret/", 202),
            ("GET /function/secret/", 200),
        ] {
            eventually(line, TIMEOUT, || {
                Ok((installation.send(INSIDER, line, "")?.status == status).then_some(()))
            })
            .with_context(|| installation.gateway.log())?;
        }
        Ok(installation)
    }

    fn send(&self, host: u8, line: &str, headers: &str) -> Result<Answer> {
        let mut connection =
            Connection::open_from(Ipv4Addr::new(127, 0, 0, host).into(), self.gateway.address)?;
        connection.send(format!(
            "{line} HTTP/1.1\r\nHost: slimfaas\r\n{headers}\r\n"
        ))?;
        connection.answer()
    }
}

#[test]
fn declared_proxies_are_external_and_others_are_reported() -> Result<()> {
    let installation = Installation::start(false)?;
    let mut failures = Vec::new();
    for (host, headers, is_internal) in [
        (INSIDER, "", true),
        (TRAEFIK, FORWARDED, false),
        (UNTRUSTED, "", false),
        (UNTRUSTED_JOB, "", false),
        (DECLARED, "", false),
        (IN_DECLARED_NETWORK, "X-Forwarded-Proto: http\r\n", true),
        (IN_DECLARED_NETWORK, FORWARDED, false),
        (IN_DECLARED_NETWORK, "Forwarded: for=192.0.2.7\r\n", false),
        (IN_DECLARED_NETWORK, "X-Real-IP: 192.0.2.7\r\n", false),
    ] {
        for (line, status) in [
            ("GET /function/secret/", 200),
            ("POST /async-function/secret/", 202),
            ("POST /publish-event/paid/", 204),
            ("GET /job-schedules/secret-job", 200),
            ("GET /async-functions/secret/queue", 200),
            ("GET /status-function/secret/history", 200),
            ("GET /data/dead-letters", 200),
            ("GET /debug/store", 200),
        ] {
            let (found, expected) = (
                installation.send(host, line, headers)?.status,
                if is_internal { status } else { 404 },
            );
            if found != expected {
                failures.push(format!(
                    "{line} from {host} with {headers:?}: {found}, expected {expected}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(
        installation
            .send(TRAEFIK, "GET /status-functions", "")?
            .text()
            .contains("secret")
    );

    for _ in 0..3 {
        assert_eq!(
            installation
                .send(INSIDER, "GET /function/secret/", FORWARDED)?
                .status,
            200
        );
    }
    installation
        .gateway
        .wait_for_log("a private request that demo/web forwarded")?;
    let is_event =
        |target: &String| target.starts_with("/apis/events.k8s.io/") && !target.contains('=');
    eventually("an Event", TIMEOUT, || {
        Ok(installation.api.requests().into_iter().find(is_event))
    })?;
    assert_eq!(
        installation
            .gateway
            .log()
            .matches("accepted a private request")
            .count(),
        1
    );
    Ok(())
}

#[test]
fn option_hides_private_functions_and_jobs_from_external_callers() -> Result<()> {
    let installation = Installation::start(true)?;
    let (report, token) = (
        "Prefer: return=representation\r\n",
        format!("Authorization: Bearer {TOKEN}\r\n"),
    );
    for (line, status, host, headers) in [
        ("GET /status-functions", 200, INSIDER, ""),
        ("GET /status-functions", 200, TRAEFIK, token.as_str()),
        ("GET /jobs/status", 200, INSIDER, ""),
        ("POST /publish-event/news/", 200, INSIDER, report),
        ("GET /metrics", 401, TRAEFIK, token.as_str()),
    ] {
        let (hidden, shown) = (
            installation.send(TRAEFIK, line, report)?,
            installation.send(host, line, headers)?,
        );
        assert!(
            hidden.status == status && !hidden.text().contains("secret"),
            "{line}: {}",
            hidden.without_date()
        );
        assert!(
            shown.text().contains("secret"),
            "{line}: {}",
            shown.without_date()
        );
    }
    for line in [
        "GET /status-function/secret",
        "POST /wake-function/secret",
        "GET /job/secret-job",
    ] {
        let absent = installation.send(TRAEFIK, &line.replace("secret", "absent"), "")?;
        assert_eq!(
            installation.send(TRAEFIK, line, "")?.without_date(),
            absent.without_date(),
            "{line}"
        );
        assert!(installation.send(INSIDER, line, "")?.status < 300, "{line}");
    }
    Ok(())
}

/// Starts a gateway that declares no proxy, and watches all namespaces. Its function `shop` has no
/// pod, so its calls stay queued. Traefik runs in a namespace that is not served.
fn start_without_declared_proxies() -> Result<Installation> {
    let api = ApiServer::start()?;
    let dir = Scratch::new("proxies")?;

    let template = json!({
        "metadata": {"annotations": {"SlimFaas/Function": "true", "SlimFaas/ReplicasMin": "1"}},
        "spec": {"containers": [{"name": "c", "ports": [{"containerPort": 8080}]}]},
    });
    let deployment = json!({
        "metadata": {"name": "shop", "namespace": "demo", "uid": "shop"},
        "spec": {"replicas": 1, "selector": {}, "template": template},
    });
    let mut traefik = pod("ReplicaSet", "edge-1", TRAEFIK);
    traefik["metadata"]["namespace"] = json!("edge");
    traefik["metadata"]["labels"]["app"] = json!("traefik");
    api.add_object("deployments", deployment);
    api.add_object("pods", traefik);
    api.add_object("pods", pod("ReplicaSet", "web-1", INSIDER));
    api.add_object("pods", pod("StatefulSet", "slimfaas", 1));

    std::fs::write(dir.path().join("kubeconfig"), api.kubeconfig())?;
    let gateway = Fixed::new()
        .set("SlimFaas__Orchestrator", "Kubernetes")
        .set("KUBECONFIG", dir.path().join("kubeconfig").display())
        .set("SlimFaas__Namespace", "demo")
        .set("SlimFaas__NamespaceLabel", "served=yes")
        .set("SlimFaas__ProxyNamespaces", "edge")
        .set("SlimFaas__Peer__Port", reserve_ports(1)?)
        .set(
            "SlimFaas__Store__Directory",
            dir.path().join("store").display(),
        )
        .start_ready()?;
    Ok(Installation {
        gateway,
        api,
        _dir: dir,
    })
}

#[test]
fn only_a_recognized_ingress_controller_names_its_clients() -> Result<()> {
    const CALL: &str = "POST /async-function/shop/";
    const CLIENTS: &str = "GET /async-functions/shop/clients";

    let installation = start_without_declared_proxies()?;
    eventually("the first call is stored", TIMEOUT, || {
        let answer = installation.send(INSIDER, CALL, "X-Forwarded-For: 192.0.2.1\r\n")?;
        Ok((answer.status == 202).then_some(()))
    })
    .with_context(|| installation.gateway.log())?;

    // The client has forged the address of an internal caller, and the controller adds its own.
    let forwarded = "X-Forwarded-For: 127.0.0.10, 192.0.2.2\r\n";
    assert_eq!(installation.send(TRAEFIK, CALL, forwarded)?.status, 202);

    let clients = installation.send(INSIDER, CLIENTS, "")?.text();
    for (address, is_client) in [
        ("127.0.0.10", true),
        ("192.0.2.1", false),
        ("127.0.0.11", false),
        ("192.0.2.2", true),
    ] {
        assert_eq!(clients.contains(address), is_client, "{address}: {clients}");
    }

    // The address chooses the share, and grants nothing else.
    let as_insider = installation.send(TRAEFIK, CLIENTS, "X-Forwarded-For: 127.0.0.10\r\n")?;
    assert_eq!(as_insider.status, 404);
    Ok(())
}
