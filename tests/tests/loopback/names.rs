//! The names of workloads, in exclusions and as host names. A fake API server lists pods with
//! loopback addresses.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::backend::{Backend, ok};
use super::client::{Answer, Connection};
use super::gateway::{Fixed, Gateway, reserve_ports};

const EXCLUSIONS: &str = "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate";
const TOKEN: &str = "viewer-viewer-viewer-viewer-1234";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The last byte of the address of a pod that no function excludes.
const INSIDER: u8 = 10;

/// A gateway in `demo` that also serves `team`.
struct Installation {
    gateway: Gateway,
    api: ApiServer,
    backends: Vec<Backend>,
    _dir: Scratch,
}

fn pod(namespace: &str, kind: &str, owner: &str, host: u8) -> Value {
    let mut pod = api_server::pod(&host.to_string(), namespace, kind, owner);
    pod["status"]["podIP"] = json!(format!("127.0.0.{host}"));
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

impl Installation {
    fn start() -> Result<Self> {
        let api = ApiServer::start()?;
        let team = json!({"name": "team", "uid": "team", "labels": {"served": "true"}});
        api.add_object("namespaces", json!({"metadata": team}));
        api.add_object("pods", pod("demo", "DaemonSet", "insider", INSIDER));
        api.add_object("pods", pod("demo", "StatefulSet", "slimfaas", 1));

        let dir = Scratch::new("names")?;
        let kubeconfig = dir.path().join("kubeconfig");
        let token = dir.path().join("token");
        std::fs::write(&kubeconfig, api.kubeconfig())?;
        std::fs::write(&token, TOKEN)?;

        let gateway = Fixed::new()
            .set("SlimFaas__Orchestrator", "Kubernetes")
            .set("KUBECONFIG", kubeconfig.display())
            .set("SlimFaas__Namespace", "demo")
            .set("SlimFaas__NamespaceLabel", "served=true")
            .set(
                "SlimFaas__HostNamespaces",
                "blog.apps.example=team,blog.demo.apps.example=team",
            )
            .set("SlimFaas__FunctionDomains", "apps.example")
            .set(
                "SlimFaas__JobsConfiguration",
                r#"{"Configurations":{"my_export":{"Image":"export"}}}"#,
            )
            .set("SlimFaas__Peer__Port", reserve_ports(1)?)
            .set(
                "SlimFaas__Store__Directory",
                dir.path().join("store").display(),
            )
            .set("SlimFaas__ViewerTokenFile", token.display())
            .start()?;
        Ok(Self {
            gateway,
            api,
            backends: Vec::new(),
            _dir: dir,
        })
    }

    /// Adds a function that answers with its `namespace/name`, and is younger than all others.
    fn add_function(&mut self, id: &'static str, mut annotations: Value) -> Result<()> {
        let (namespace, name) = id.split_once('/').context("an id has a namespace")?;
        let host = 30 + u8::try_from(self.backends.len())?;
        let backend = Backend::start_at(([127, 0, 0, host], 0).into(), move |_| ok(id))?;

        annotations["SlimFaas/Function"] = json!("true");
        annotations["SlimFaas/ReplicasMin"] = json!("1");
        let containers =
            json!([{"name": "c", "ports": [{"containerPort": backend.address.port()}]}]);
        let template =
            json!({"metadata": {"annotations": annotations}, "spec": {"containers": containers}});
        let created = format!("2026-01-01T00:00:{host}Z");
        let deployment = json!({
            "metadata": {"name": name, "namespace": namespace, "uid": id, "creationTimestamp": created},
            "spec": {"replicas": 1, "selector": {}, "template": template},
        });
        self.api.add_object("deployments", deployment);

        let mut replica = pod(namespace, "ReplicaSet", &format!("{name}-1"), host);
        replica["spec"]["containers"] = containers;
        self.api.add_object("pods", replica);
        self.backends.push(backend);

        let target = format!("/function/{name}.{namespace}/");
        self.wait(id, || {
            Ok(self.get(INSIDER, "slimfaas", &target)?.status == 200)
        })
    }

    fn get(&self, caller: u8, host: &str, target: &str) -> Result<Answer> {
        let from = Ipv4Addr::new(127, 0, 0, caller);
        let mut connection = Connection::open_from(from.into(), self.gateway.address)?;
        connection.send(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n"))?;
        connection.answer()
    }

    fn status(&self, function: &str) -> Result<String> {
        let target = format!("/status-function/{function}");
        let host_and_token = format!("slimfaas\r\nAuthorization: Bearer {TOKEN}");
        Ok(self.get(INSIDER, &host_and_token, &target)?.text())
    }

    fn wait(&self, what: &str, is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        wait_until(what, TIMEOUT, is_done).with_context(|| self.gateway.log())
    }
}

#[test]
fn an_exclusion_stops_the_pods_of_every_kind_of_owner() -> Result<()> {
    let owners = [
        (
            "ReplicaSet",
            "web-5d4f8",
            json!({"pod-template-hash": "5d4f8"}),
        ),
        (
            "ReplicaSet",
            "web-5d4f8",
            json!({"rollouts-pod-template-hash": "5d4f8"}),
        ),
        ("ReplicaSet", "web", json!({})),
        ("CloneSet", "web", json!({})),
        (
            "ReplicationController",
            "web-3",
            json!({"deploymentconfig": "web"}),
        ),
        ("Job", "web", json!({})),
        ("Job", "web-29460960", json!({})),
        ("Job", "web-slimfaas-job-0a1b2c", json!({})),
    ];
    let mut installation = Installation::start()?;
    for ((kind, name, labels), host) in owners.iter().zip(11..) {
        let mut caller = pod("demo", kind, name, host);
        caller["metadata"]["labels"] = labels.clone();
        installation.api.add_object("pods", caller);
    }
    let private = json!({"SlimFaas/DefaultVisibility": "Private"});
    installation.add_function("demo/open", private.clone())?;
    let mut excluding = private;
    excluding[EXCLUSIONS] = json!("web");
    installation.add_function("demo/closed", excluding)?;

    let mut admitted = Vec::new();
    for (owner, host) in owners.iter().zip(11..) {
        let control = installation.get(host, "slimfaas", "/function/open/")?;
        ensure!(control.status == 200, "{owner:?} is not identified");

        if installation
            .get(host, "slimfaas", "/function/closed/")?
            .status
            != 404
        {
            admitted.push(owner);
        }
    }
    ensure!(admitted.is_empty(), "{admitted:?}");
    Ok(())
}

#[test]
fn an_exclusion_is_reported_while_it_matches_no_caller() -> Result<()> {
    let mut installation = Installation::start()?;
    installation
        .api
        .add_object("pods", pod("team", "CloneSet", "web", 11));
    installation.add_function("demo/orders", json!({EXCLUSIONS: "insider,web"}))?;
    let is_reported = || {
        Ok(installation
            .status("orders")?
            .contains("excludes no caller"))
    };

    let status = installation.status("orders")?;
    ensure!(status.contains(r#"\"web\" excludes no caller"#), "{status}");
    ensure!(!status.contains(r#"\"insider\" excludes"#), "{status}");

    installation
        .api
        .add_object("pods", pod("demo", "CloneSet", "web", 12));
    installation.wait("the problem ends", || is_reported().map(|is| !is))?;
    installation.api.delete("pods", "12");
    installation.wait("the problem returns", is_reported)
}

#[test]
fn the_exclusion_of_a_job_without_runs_is_not_reported() -> Result<()> {
    let mut installation = Installation::start()?;
    installation.add_function("demo/orders", json!({EXCLUSIONS: "my_export,report"}))?;

    let status = installation.status("orders")?;
    ensure!(
        status.contains(r#"\"report\" excludes no caller"#),
        "{status}"
    );
    ensure!(!status.contains(r#"export\" excludes"#), "{status}");

    let template = json!({"spec": {"containers": [{"name": "c", "image": "report"}]}});
    let definition = json!({
        "metadata": {
            "name": "report", "namespace": "demo", "uid": "report",
            "annotations": {"SlimFaas/Job": "true"},
        },
        "spec": {"schedule": "@daily", "suspend": true, "jobTemplate": {"spec": {"template": template}}},
    });
    installation.api.add_object("cronjobs", definition);
    installation.wait("the problem ends", || {
        Ok(!installation
            .status("orders")?
            .contains("excludes no caller"))
    })
}

#[test]
fn a_host_name_stays_with_its_function() -> Result<()> {
    let mut installation = Installation::start()?;
    for (id, hosts) in [
        ("demo/shop", "www.apps.example"),
        ("demo/old", "api.team.apps.example"),
        ("team/old", "blog.apps.example,blog.demo.apps.example"),
        ("demo/www", ""),
        ("team/api", ""),
        ("demo/blog", ""),
        ("demo/young", "shop.apps.example"),
    ] {
        installation.add_function(id, json!({"SlimFaas/Hosts": hosts}))?;
    }

    for has_restarted in [false, true] {
        if has_restarted {
            installation.gateway.restart()?;
        }

        for (loser, reason) in [
            ("www", "demo/shop lists it"),
            ("old", "automatic name of team/api, in another namespace"),
            (
                "old.team",
                "automatic name of demo/blog, in another namespace",
            ),
            ("young", "automatic name of demo/shop, which is older"),
        ] {
            installation.wait(reason, || Ok(installation.status(loser)?.contains(reason)))?;
        }
        for (host, owner) in [
            ("www.apps.example", "demo/shop"),
            ("www.demo.apps.example", "demo/www"),
            ("api.team.apps.example", "team/api"),
            ("blog.apps.example", "demo/blog"),
            ("blog.demo.apps.example", "demo/blog"),
            ("shop.apps.example", "demo/shop"),
        ] {
            assert_eq!(installation.get(INSIDER, host, "/")?.text(), owner);
        }
    }
    Ok(())
}
