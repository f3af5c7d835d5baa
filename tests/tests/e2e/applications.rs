//! Web applications at their own host names, behind Traefik and three gateways.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::process::{self, Scratch};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::{report, tools};

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::{Fixture, Install, repository};
use super::functions::{FUNCTION, Workload, with_host_directories};
use super::tenants::deploy_traefik;

const DOMAIN: &str = "apps.example";
const SESSIONS: usize = 1000;

#[test]
fn socket_io_and_mcp_work_behind_traefik() -> Result<()> {
    let found = tools::find("traefik").and_then(|_| tools::find("python-applications"));
    let Ok(python) = found.map_err(|missing| skip_or_fail("e2e", "applications", missing)) else {
        return Ok(());
    };
    let Some(mut fixture) = Fixture::empty("applications", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let values = format!(
        "image.tag=dev,image.pullPolicy=Never,ignoreAgent=true,ingress.enabled=true,functionDomains={{{DOMAIN}}}"
    );
    Renderer::find()?.helm(
        &[
            "upgrade",
            "--install",
            "slimfaas",
            "--namespace",
            &fixture.namespace,
        ],
        &[&values],
    )?;
    fixture.address = fixture.service_address("slimfaas", 5000)?;
    deploy_traefik(&fixture, &fixture.cluster.two_nodes()?[0])?;
    let ingress = fixture.service_address("traefik", 5000)?;

    let dir = Scratch::new("applications")?;
    let run = |arguments: &[&str]| {
        let (succeeded, output) = process::run(
            "client",
            Command::new(&python).env_clear().args(arguments),
            2 * TIMEOUT,
            dir.path(),
        )?;
        ensure!(succeeded, "{arguments:?}: {output}\n{}", fixture.logs());
        Ok(output.lines().last().unwrap_or_default().to_owned())
    };
    let interpreter = run(&["-c", "import sys; print(sys.base_prefix)"])?;
    let sources = repository()
        .join("tests/tests/applications")
        .display()
        .to_string();
    // Traefik forwards WebSockets only with `http`. With that, on saturated CPUs, it can abort the
    // streamed response to a POST (traefik/traefik#10381).
    for (name, affinity, scheme) in [
        ("chat", "Cookie", "http"),
        ("tools", "Header:Mcp-Session-Id", "h2c"),
    ] {
        let scheme = format!("traefik.ingress.kubernetes.io/service.serversscheme={scheme}");
        fixture.kubectl(&["annotate", "--overwrite", "service/slimfaas", &scheme])?;
        let container = json!({
            "name": "main", "command": [python, format!("{sources}/{name}.py"), "8080", "0.0.0.0"],
            "ports": [{"containerPort": 8080}], "resources": {"requests": {"cpu": "200m"}},
        });
        let annotations = json!({
            "SlimFaas/Function": "true", "SlimFaas/ReplicasAtStart": "2", "SlimFaas/SessionAffinity": affinity,
            "SlimFaas/Configuration": r#"{"DefaultSync": {"HttpTimeout": 240}}"#,
        });
        let pod = with_host_directories(container, &python, &[&interpreter, &sources])?;
        fixture.apply(&deployment(name, &annotations, &pod).to_string())?;
        fixture.wait_known(name)?;
        wait("Traefik routes to the gateway", TIMEOUT, || {
            Ok(
                (get(ingress, "slimfaas.example.com", "/status-functions", "")?.status == 200)
                    .then_some(()),
            )
        })?;
        let (script, host, address) = (
            format!("{sources}/clients.py"),
            format!("{name}.{DOMAIN}"),
            ingress.ip().to_string(),
        );
        let client = [&script, name, &host, &address, "5000"];
        ensure!(fixture.replicas("deployment", name)? == 0);
        run(&client)?;
        wait("two replicas", TIMEOUT, || {
            Ok((fixture.status(name)?["NumberReady"] == 2).then_some(()))
        })?;
        ensure!(
            run(&client)? == "2",
            "the sessions of {name} used one replica"
        );
        fixture.kubectl(&["delete", "deployment", name, "--wait=false"])?;
    }
    // The wildcard route leads to no route of the gateway itself.
    ensure!(get(ingress, &format!("unknown.{DOMAIN}"), "/metrics", "")?.status == 404);
    Ok(())
}

#[test]
fn sessions_outlive_new_replicas_and_a_gateway() -> Result<()> {
    let install = Install {
        replicas: 3,
        env: &[("SlimFaas__FunctionDomains", DOMAIN)],
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("sessions", &install)? else {
        return Ok(());
    };
    let (hosts, host) = (("SlimFaas/Hosts", "www.apps.example"), "www.apps.example");
    let annotations = [
        FUNCTION,
        hosts,
        ("SlimFaas/SessionAffinity", "Cookie"),
        ("SlimFaas/ReplicasAtStart", "2"),
    ];
    let shop = Workload {
        name: "shop",
        annotations: &annotations,
        probe_period: None,
        ..Workload::default()
    }
    .yaml();
    // Each pod answers with its own name.
    fixture.apply(&shop.replace(
        "FUNCTION_NAME, value: shop",
        "FUNCTION_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}",
    ))?;
    fixture.apply(
        &Workload {
            name: "thief",
            annotations: &[FUNCTION, hosts],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_event(
        "Deployment",
        "thief",
        "InvalidConfiguration",
        "shop lists it too",
    )?;

    let gateway = |number: usize| -> Result<SocketAddr> {
        let pod = fixture.get("pod", &format!("slimfaas-{number}"))?;
        Ok(SocketAddr::new(
            pod["status"]["podIP"]
                .as_str()
                .context("no address")?
                .parse()?,
            5000,
        ))
    };
    let mut gateways = vec![gateway(0)?, gateway(1)?, gateway(2)?];
    for address in &gateways {
        wait("all gateways serve the function", TIMEOUT, || {
            Ok((get(*address, host, "/health", "")?.status == 200).then_some(()))
        })?;
    }
    let uid = || {
        fixture
            .get("pod", "slimfaas-2")
            .map(|pod| pod["metadata"]["uid"].clone())
    };
    let former = uid()?;
    let mut sessions = Sessions {
        host,
        ..Sessions::default()
    };
    for (replicas, restarts) in [(2, false), (3, false), (5, true)] {
        fixture.kubectl(&[
            "scale",
            "deployment/shop",
            &format!("--replicas={replicas}"),
        ])?;
        if restarts {
            gateways.pop();
            fixture.kubectl(&["delete", "pod", "slimfaas-2", "--wait=false"])?;
        }
        // Sessions start on new replicas as soon as one gateway finds them ready, and continue on
        // the others at once.
        wait(&format!("sessions on {replicas} replicas"), TIMEOUT, || {
            sessions.open(10, &gateways);
            Ok((sessions.replicas() >= replicas).then_some(()))
        })?;
        sessions.open(
            (SESSIONS * replicas / 5).saturating_sub(sessions.all.len()),
            &gateways,
        );
        sessions.check(0, &gateways);
    }
    wait("the gateway is replaced", TIMEOUT, || {
        Ok((uid()? != former).then_some(()))
    })?;
    wait("it is ready", TIMEOUT, || {
        Ok((get(gateway(2)?, "slimfaas", "/ready", "")?.status == 200).then_some(()))
    })?;
    gateways.push(gateway(2)?);
    sessions.check(0, &gateways);
    report::line(format_args!(
        "e2e/sessions: {} sessions on {} replicas, none broke",
        sessions.all.len(),
        sessions.replicas()
    ));
    Ok(())
}

/// Cookies, each with the greeting of its replica. A broken session panics, since `wait` would
/// retry an error.
#[derive(Default)]
struct Sessions {
    host: &'static str,
    all: Vec<(String, String)>,
}

impl Sessions {
    fn open(&mut self, count: usize, gateways: &[SocketAddr]) {
        for address in gateways.iter().cycle().take(count) {
            let answer = get(*address, self.host, "/hello/a", "").expect("the gateway answers");
            let cookie = answer
                .header("set-cookie")
                .and_then(|cookie| cookie.split(';').next());
            self.all.push((
                format!("Cookie: {}\r\n", cookie.expect("a cookie")),
                answer.text(),
            ));
            self.check(self.all.len() - 1, gateways);
        }
    }

    /// Continues the sessions from number `first` on, through every gateway.
    fn check(&self, first: usize, gateways: &[SocketAddr]) {
        for (cookie, greeting) in &self.all[first..] {
            for address in gateways {
                assert_eq!(
                    get(*address, self.host, "/hello/a", cookie)
                        .expect("the gateway answers")
                        .text(),
                    *greeting
                );
            }
        }
    }

    fn replicas(&self) -> usize {
        self.all
            .iter()
            .map(|(_, greeting)| greeting)
            .collect::<BTreeSet<_>>()
            .len()
    }
}

fn get(address: SocketAddr, host: &str, path: &str, headers: &str) -> Result<Answer> {
    let mut connection = Connection::open(address)?;
    connection.stream().set_read_timeout(Some(TIMEOUT))?;
    connection.send(format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"
    ))?;
    connection.answer()
}

fn deployment(name: &str, annotations: &Value, pod: &Value) -> Value {
    let labels = json!({"app": name});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "replicas": 0, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels, "annotations": annotations}, "spec": pod},
    }})
}
