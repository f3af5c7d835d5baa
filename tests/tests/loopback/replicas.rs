//! A function with three replicas, of which some fail while they stay ready.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::backend::{Backend, Latch, Reply, Request};
use slimfaas_tests::gateway::{Fixed, Gateway, reserve_ports};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{
    LIMIT, Producer, TOKEN, annotations, dead_letters_at_end, status, storing,
};
use slimfaas_tests::wait::wait_until;

use super::client;
use super::nodes::wait_voters;

const EJECTIONS: &str = "slimfaas_replica_ejections_total";

/// The last byte of the first pod's address.
pub(super) const FIRST_POD: u8 = 2;

/// The Deployment `app`, whose pods have their index as their UID.
pub(super) struct ThreePods {
    pub(super) api: ApiServer,
    pub(super) pods: Vec<Backend>,
    dir: Scratch,
}

impl ThreePods {
    /// Deploys pods that answer by `script`, which gets their index.
    pub(super) fn deploy(
        mut settings: Value,
        script: impl Fn(u8, &Request) -> Reply + Clone + Send + Sync + 'static,
    ) -> Result<Self> {
        let mut app = Self {
            api: ApiServer::start()?,
            pods: Vec::new(),
            dir: Scratch::new("replicas")?,
        };
        for index in 0..3 {
            let address = ([127, 0, 0, FIRST_POD + index], 0).into();
            let script = script.clone();
            let backend = Backend::start_at(address, move |request| script(index, request))?;
            app.pods.push(backend);
            app.api.add_object("pods", app.pod_object(index.into()));
        }

        settings["SlimFaas/Function"] = json!("true");
        settings["SlimFaas/ReplicasMin"] = json!("3");
        settings["SlimFaas/OpenApi"] = json!("none");
        let template =
            json!({"metadata": {"annotations": settings}, "spec": {"containers": [{"name": "c"}]}});
        let deployment = json!({
            "metadata": {"name": "app", "namespace": "demo", "uid": "app"},
            "spec": {"replicas": 3, "selector": {}, "template": template},
        });
        app.api.add_object("deployments", deployment);
        Ok(app)
    }

    pub(super) fn pod_object(&self, index: usize) -> Value {
        let address = self.pods[index].address;
        let mut pod = api_server::pod(&index.to_string(), "demo", "ReplicaSet", "app-1");
        pod["spec"]["containers"] =
            json!([{"name": "c", "ports": [{"containerPort": address.port()}]}]);
        pod["status"]["podIP"] = json!(address.ip());
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
        pod
    }

    /// Returns a pod whose container has run out of memory, and runs again.
    pub(super) fn killed_pod_object(&self, index: usize) -> Value {
        let mut pod = self.pod_object(index);
        pod["status"]["containerStatuses"] = json!([{
            "name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 1,
            "state": {"running": {}},
            "lastState": {"terminated": {"reason": "OOMKilled", "exitCode": 137}},
        }]);
        pod
    }

    pub(super) fn gateway(&self) -> Result<Gateway> {
        Ok(self.gateways(1)?.remove(0))
    }

    /// Starts gateways that share a store, and waits until each has found all pods ready.
    fn gateways(&self, count: u8) -> Result<Vec<Gateway>> {
        let dir = self.dir.path();
        std::fs::write(dir.join("kubeconfig"), self.api.kubeconfig())?;
        std::fs::write(dir.join("key"), "replicas-replicas-replicas-replicas")?;
        let peer_port = reserve_ports(1)?;

        let mut prepared = Vec::new();
        for index in 0..count {
            let name = format!("slimfaas-{index}");
            let host = Ipv4Addr::new(127, 0, index, 1);
            self.api.add_object("pods", gateway_pod(&name, host));

            let gateway = storing(&self.dir)?
                .host(host)
                .set("SlimFaas__Orchestrator", "Kubernetes")
                .set("SlimFaas__Namespace", "demo")
                .set("SlimFaas__Hostname", &name)
                .set("SlimFaas__Store__Directory", dir.join(&name).display())
                .set("SlimFaas__Peer__Port", peer_port)
                .set("SlimFaas__Peer__KeyFile", dir.join("key").display())
                .set("KUBECONFIG", dir.join("kubeconfig").display());
            prepared.push(gateway);
        }
        let gateways = prepared
            .into_iter()
            .map(Fixed::start)
            .collect::<Result<Vec<_>>>()?;

        for gateway in &gateways {
            wait_voters(gateway, count.into())?;
            gateway.wait_until_ready()?;
            wait_until("three ready pods", LIMIT, || {
                let status = gateway.get("/status-function/app")?;
                Ok(serde_json::from_slice::<Value>(&status.body)?["NumberReady"] == 3)
            })?;
        }
        Ok(gateways)
    }
}

fn gateway_pod(name: &str, host: Ipv4Addr) -> Value {
    let mut pod = api_server::pod(name, "demo", "StatefulSet", "slimfaas");
    pod["metadata"]["name"] = json!(name);
    pod["status"]["podIP"] = json!(host);
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod["status"]["containerStatuses"] = json!([{
        "name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
        "state": {"running": {}},
    }]);
    pod
}

fn first_pod_fails(pod: u8, _: &Request) -> Reply {
    status(if pod == 0 { 503 } else { 200 })
}

#[test]
fn a_failing_replica_is_ejected_and_one_retry_hides_it() -> Result<()> {
    let retry = json!({"DefaultSync": {"TimeoutRetries": [0], "HttpStatusRetries": [503]}});
    let settings = json!({"SlimFaas/Configuration": retry.to_string()});
    let app = ThreePods::deploy(settings, first_pod_fails)?;
    let gateway = app.gateway()?;

    for _ in 0..300 {
        assert_eq!(gateway.get("/function/app/")?.status, 200);
    }

    assert!(app.pods[0].requests().len() < 15);
    let head = format!(
        "GET /status-function/app/history HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    );
    let history = client::request(gateway.address, &head)?.text();
    assert!(history.contains("failing on 1 of 3 replicas"), "{history}");
    gateway.wait_for_metric(EJECTIONS, &[r#"function="app""#], 1)?;
    gateway.wait_for_log("ejected a replica")
}

#[test]
fn the_history_counts_the_replicas_that_any_gateway_has_ejected() -> Result<()> {
    // Each gateway sees another pod fail.
    let app = ThreePods::deploy(json!({}), |pod, request| {
        let fails = request.line().starts_with(&format!("GET /{pod} "));
        status(if fails { 503 } else { 200 })
    })?;
    let gateways = app.gateways(2)?;
    for (index, gateway) in gateways.iter().enumerate() {
        for _ in 0..100 {
            gateway.get(format!("/function/app/{index}"))?;
        }
    }

    let head = format!(
        "GET /status-function/app/history HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    );
    for gateway in &gateways {
        wait_until("both ejections are counted", LIMIT, || {
            let history = client::request(gateway.address, &head)?.text();
            Ok(history.contains("failing on 2 of 3 replicas"))
        })?;
    }
    Ok(())
}

#[test]
fn queued_calls_wait_for_busy_replicas_until_the_ejected_one_recovers() -> Result<()> {
    let has_recovered = Arc::new(AtomicBool::new(false));
    let works = Arc::clone(&has_recovered);
    let mut settings = annotations(&json!({"HttpTimeout": 3600, "TimeoutRetries": [3600]}));
    settings["SlimFaas/NumberParallelRequestPerPod"] = json!("1");
    let app = ThreePods::deploy(settings, move |pod, _| {
        if pod > 0 {
            Latch::default().wait();
        }
        status(if works.load(Ordering::SeqCst) {
            200
        } else {
            503
        })
    })?;
    let gateway = app.gateway()?;

    let started = Instant::now();
    Producer::connect(&gateway, 1)?.send_all("task", 100)?;
    gateway.wait_for_metric(EJECTIONS, &[], 1)?;
    app.pods[0].wait_for_requests(7)?;
    has_recovered.store(true, Ordering::SeqCst);

    // Five failures eject the replica, which then gets one call a second.
    let failures_max = 5 + started.elapsed().as_secs() + 1;
    app.pods[0].wait_for_requests(98)?;
    assert!(gateway.metric("slimfaas_async_failed_attempts_total", &[])? <= failures_max);
    Ok(())
}

#[test]
fn three_gateways_share_the_permits_of_the_working_replicas() -> Result<()> {
    const CALLS: usize = 200;

    let mut settings = annotations(&json!({"TimeoutRetries": vec![1; 30]}));
    settings["SlimFaas/NumberParallelRequestPerPod"] = json!("1");
    let app = ThreePods::deploy(settings, |pod, request| {
        if pod > 0 {
            std::thread::sleep(Duration::from_millis(100));
        }
        first_pod_fails(pod, request)
    })?;
    let gateways = app.gateways(3)?;

    Producer::connect(&gateways[0], 1)?.send_all("task", CALLS)?;

    assert_eq!(dead_letters_at_end(&gateways[0])?, 0);
    assert!(app.pods[0].requests().len() < CALLS / 4);
    Ok(())
}

#[test]
fn a_session_cannot_eject_its_replica() -> Result<()> {
    let settings = json!({"SlimFaas/SessionAffinity": "ClientIP"});
    let app = ThreePods::deploy(settings, |_, _| status(500))?;
    let gateway = app.gateway()?;

    for _ in 0..30 {
        assert_eq!(gateway.get("/function/app/")?.status, 500);
    }

    assert_eq!(gateway.metric(EJECTIONS, &[])?, 0);
    Ok(())
}
