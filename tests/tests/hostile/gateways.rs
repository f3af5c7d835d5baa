//! Several gateways without a configured peer key, with a fake API server that lists objects and
//! stores Secrets. Each gateway has its own address, as in a cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::reserve_ports;
use slimfaas_tests::http1::{self, Answer};
use slimfaas_tests::process::{Scratch, Server};
use slimfaas_tests::wait::eventually;
use slimfaas_tests::{metrics, tools};

const NAMESPACE: &str = "demo";
const LIMIT: Duration = Duration::from_secs(90);
const STORED: &str = "/async-function/f/x";

struct Cluster {
    api: ApiServer,
    scratch: Scratch,
    http: u16,
    peer: u16,
    _function: Backend,
}

impl Cluster {
    /// Starts the API server, with a function `f` that has a ready pod.
    fn start() -> Result<Self> {
        let function = Backend::start(|_| ok("x"))?;
        let container = json!({"name": "c", "ports": [{"containerPort": function.address.port()}]});
        let api = ApiServer::start()?;
        let template = json!({
            "metadata": {"annotations": {"SlimFaas/Function": "true", "SlimFaas/ReplicasMin": "1"}},
            "spec": {"containers": [container]},
        });
        api.add_object(
            "deployments",
            json!({
                "metadata": {"name": "f", "namespace": NAMESPACE, "uid": "f"},
                "spec": {"replicas": 1, "selector": {}, "template": template},
            }),
        );
        let mut pod = api_server::pod("x7k2p", NAMESPACE, "ReplicaSet", "f-5d4f8");
        pod["spec"]["containers"] = json!([container]);
        pod["status"]["podIP"] = json!("127.0.0.1");
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
        api.add_object("pods", pod);
        let scratch = Scratch::new("gateways")?;
        std::fs::write(scratch.path().join("kubeconfig"), api.kubeconfig())?;
        let http = reserve_ports(2)?;
        Ok(Self {
            api,
            scratch,
            http,
            peer: http + 1,
            _function: function,
        })
    }

    fn address(&self, number: u8) -> SocketAddr {
        (Ipv4Addr::new(127, 0, 0, 2 + number), self.http).into()
    }

    /// Adds the pod of a gateway, running but not ready.
    fn show(&self, number: u8) {
        let mut pod = api_server::pod(&number.to_string(), NAMESPACE, "StatefulSet", "slimfaas");
        pod["status"]["podIP"] = self.address(number).ip().to_string().into();
        pod["status"]["containerStatuses"] = json!([
            {"name": "c", "ready": false, "restartCount": 0, "image": "", "imageID": "", "state": {"running": {}}}
        ]);
        self.api.add_object("pods", pod);
    }

    /// Starts a gateway as the manifest of SlimFaas (.NET) does: without options for keys or peers.
    fn start_gateway(&self, number: u8) -> Result<Server> {
        self.start_gateway_with(number, &[])
    }

    fn start_gateway_with(&self, number: u8, options: &[(&str, &str)]) -> Result<Server> {
        let (name, address) = (format!("slimfaas-{number}"), self.address(number));
        let dir = self.scratch.path().join(&name);
        std::fs::create_dir(&dir)?;
        let mut command = Command::new(tools::gateway_binary()?);
        command.env_clear().env("NO_COLOR", "1").arg("gateway");
        command
            .env("KUBECONFIG", self.scratch.path().join("kubeconfig"))
            .env("NAMESPACE", NAMESPACE);
        command
            .env("HOSTNAME", &name)
            .env("SlimData__Directory", dir.join("database"));
        command.env("SlimFaas__Listen__Address", address.ip().to_string());
        command
            .env("SLIMFAAS_PORTS", self.http.to_string())
            .env("SlimFaas__Peer__Port", self.peer.to_string());
        command.envs(options.iter().copied());
        Server::start(&name, &mut command, address, &dir)
    }
}

fn store(gateway: &Server) -> Result<Answer> {
    http1::post(gateway.address, STORED, b"x")
}

fn wait_stored(gateway: &Server) -> Result<()> {
    let stored = eventually("stored", LIMIT, || {
        Ok((store(gateway)?.status == 202).then_some(()))
    });
    stored.with_context(|| gateway.output())
}

fn wait_voters(gateway: &Server, voters: u64) -> Result<()> {
    let seen = eventually(&format!("{voters} voters"), LIMIT, || {
        let text = http1::get(gateway.address, "/metrics")?.text();
        Ok((metrics::sum(&text, "slimfaas_store_voters", &[])? == voters).then_some(()))
    });
    seen.with_context(|| gateway.output())
}

#[test]
fn gateways_that_start_together_share_one_key_and_one_store() -> Result<()> {
    let cluster = Cluster::start()?;
    (0..3).for_each(|number| cluster.show(number));
    let gateways = (0..3)
        .map(|number| cluster.start_gateway(number))
        .collect::<Result<Vec<_>>>()?;
    for gateway in &gateways {
        wait_voters(gateway, 3)?;
        wait_stored(gateway)?;
    }
    let mut secrets = cluster.api.secrets();
    secrets.retain(|secret| secret["metadata"]["name"] == "slimfaas-peer");
    assert_eq!(secrets.len(), 1);
    Ok(())
}

#[test]
fn a_gateway_that_cannot_reach_another_stores_nothing_and_serves_on() -> Result<()> {
    let cluster = Cluster::start()?;
    cluster.api.forbid_secrets(true);
    cluster.show(0);
    let first = cluster.start_gateway(0)?;
    // A single gateway needs no key.
    wait_stored(&first)?;
    cluster.show(1);
    let second = cluster.start_gateway(1)?;
    let refused = eventually("refused", LIMIT, || {
        Ok(Some(store(&first)?).filter(|answer| answer.status != 202))
    })?;
    assert_eq!(
        (refused.status, refused.text().contains("gateway-unreached")),
        (503, true),
        "{}",
        refused.text()
    );
    // The second gateway does not bootstrap its own store, and both are ready for other requests.
    eventually("ready", LIMIT, || {
        let stored = store(&second)?;
        ensure!(stored.status == 503, "{}", stored.head);
        Ok((http1::get(second.address, "/ready")?.status == 200).then_some(()))
    })?;
    for gateway in [&first, &second] {
        assert_eq!(
            http1::get(gateway.address, "/function/f/x")?.status,
            200,
            "{}",
            gateway.output()
        );
        let reports = gateway
            .output()
            .matches("resources: [secrets], verbs: [get]")
            .count();
        assert_eq!(reports, 1, "{}", gateway.output());
    }
    // Granting the permission is enough; no restart is needed.
    cluster.api.forbid_secrets(false);
    for gateway in [&first, &second] {
        wait_voters(gateway, 2)?;
        wait_stored(gateway)?;
    }
    Ok(())
}

/// The Service of SlimFaas (.NET) routes to gateways that are not ready.
#[test]
fn a_gateway_reports_nothing_as_absent_before_its_first_list() -> Result<()> {
    let cluster = Cluster::start()?;
    cluster.show(0);
    cluster.api.fail_lists_of(Some("deployments"));
    let gateway = cluster.start_gateway(0)?;
    let address = gateway.address;

    let requests = [
        ("GET", "/function/f/x"),
        ("POST", STORED),
        ("POST", "/publish-event/order/x"),
        ("GET", "/status-functions"),
        ("GET", "/status-function/f"),
        ("POST", "/wake-function/f"),
        ("GET", "/openapi.json"),
        ("GET", "/job/report"),
    ];
    std::thread::scope(|scope| {
        for (method, path) in requests {
            scope.spawn(move || {
                let answer = http1::call(address, method, path).expect("the gateway answers");
                assert_eq!(answer.status, 503, "{path}");
                assert!(answer.text().contains("not-listed"), "{path}");
                assert!(answer.header("retry-after").is_some(), "{path}");
            });
        }
    });
    assert_eq!(http1::get(address, "/health")?.status, 200);

    cluster.api.fail_lists_of(None);
    eventually("the function is served", LIMIT, || {
        let status = http1::get(address, "/function/f/x")?.status;
        assert_ne!(status, 404);
        Ok((status == 200).then_some(()))
    })?;
    assert_eq!(http1::get(address, "/function/unknown/x")?.status, 404);
    Ok(())
}

#[test]
fn a_custom_kind_whose_list_fails_is_not_reported_as_absent() -> Result<()> {
    let cluster = Cluster::start()?;
    cluster.show(0);
    cluster.api.fail_lists_of(Some("rollouts"));
    let kinds = (
        "SlimFaas__WorkloadKinds",
        "argoproj.io/v1alpha1/Rollout/rollouts",
    );
    let gateway = cluster.start_gateway_with(0, &[kinds])?;

    eventually("the Deployment is served", LIMIT, || {
        Ok((http1::get(gateway.address, "/function/f/x")?.status == 200).then_some(()))
    })?;
    for (method, path) in [
        ("GET", "/function/canary/x"),
        ("POST", "/publish-event/canary/x"),
    ] {
        let answer = http1::call(gateway.address, method, path)?;
        assert_eq!(answer.status, 503, "{path}");
        assert!(answer.text().contains("not-listed"), "{path}");
    }

    // The API server now answers that the kind is not installed.
    cluster.api.fail_lists_of(None);
    eventually("the function is absent", LIMIT, || {
        Ok((http1::get(gateway.address, "/function/canary/x")?.status == 404).then_some(()))
    })
}
