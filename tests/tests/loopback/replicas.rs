//! A function with three replicas, of which some fail while they stay ready.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::backend::{Backend, Latch, Reply, Request};
use slimfaas_tests::gateway::{Gateway, reserve_ports};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{LIMIT, Producer, annotations, status, storing};
use slimfaas_tests::wait::wait_until;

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

    /// Starts a gateway, and waits until it has found all pods ready.
    pub(super) fn gateway(&self) -> Result<Gateway> {
        let kubeconfig = self.dir.path().join("kubeconfig");
        std::fs::write(&kubeconfig, self.api.kubeconfig())?;

        let mut own_pod = api_server::pod("gateway", "demo", "StatefulSet", "slimfaas");
        own_pod["metadata"]["name"] = json!("slimfaas-0");
        own_pod["status"]["podIP"] = json!("127.0.0.1");
        self.api.add_object("pods", own_pod);
        let gateway = storing(&self.dir)?
            .set("SlimFaas__Orchestrator", "Kubernetes")
            .set("SlimFaas__Namespace", "demo")
            .set("SlimFaas__Peer__Port", reserve_ports(1)?)
            .set("KUBECONFIG", kubeconfig.display())
            .start_ready()?;

        wait_until("three ready pods", LIMIT, || {
            let status = gateway.get("/status-function/app")?;
            Ok(serde_json::from_slice::<Value>(&status.body)?["NumberReady"] == 3)
        })?;
        Ok(gateway)
    }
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
    gateway.wait_for_metric(EJECTIONS, &[], 1)?;
    gateway.wait_for_log("ejected a replica")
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

    Producer::connect(&gateway, 1)?.send_all("task", 100)?;
    gateway.wait_for_metric(EJECTIONS, &[], 1)?;
    app.pods[0].wait_for_requests(7)?;
    has_recovered.store(true, Ordering::SeqCst);

    app.pods[0].wait_for_requests(98)?;
    assert!(gateway.metric("slimfaas_async_failed_attempts_total", &[])? < 15);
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
