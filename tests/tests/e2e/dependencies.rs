//! A dependency is ready when its dependents can use it.

use anyhow::{Result, ensure};

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};
use super::jobs;

const BACK_SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: back}
spec: {selector: {app: back}, ports: [{port: 8080}]}
---
";

#[test]
fn a_call_waits_until_the_service_of_a_dependency_routes() -> Result<()> {
    // The gateway allows kube-proxy two seconds, which the pods and Services of other tests use up.
    let install = Install {
        is_exclusive: true,
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("dependency_routes", &install)? else {
        return Ok(());
    };
    // The kubelet's first probe fails, so the gateway's passes long before the second.
    let back = Workload {
        name: "back",
        annotations: &[
            FUNCTION,
            ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "10"),
        ],
        probe_period: Some(10),
        start_delay: 3000,
        ..Workload::default()
    };
    // A start of the dependent would hide the delay.
    let front = Workload {
        name: "front",
        replicas: 1,
        annotations: &[
            FUNCTION,
            ("SlimFaas/ReplicasMin", "1"),
            ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "10"),
            ("SlimFaas/DependsOn", "back"),
        ],
        ..Workload::default()
    };
    fixture.apply(&format!("{BACK_SERVICE}{}{}", back.yaml(), front.yaml()))?;
    fixture.wait_known("front")?;
    wait("only the dependent runs", TIMEOUT, || {
        let is_ready = fixture.status("front")?["NumberReady"] == 1;
        Ok((is_ready && fixture.list("pods", "app=back")?.is_empty()).then_some(()))
    })?;

    let service = fixture.service_address("back", 8080)?;
    let answer = fixture.call(&format!("/function/front/call?url=http://{service}/health"))?;
    ensure!(answer.status == 200, "{}{}", answer.head, answer.text());
    Ok(())
}

#[test]
fn functions_and_jobs_can_depend_on_a_worker_without_a_port() -> Result<()> {
    let Some(fixture) = Fixture::install("worker_dependency", &Install::default())? else {
        return Ok(());
    };
    let worker = Workload {
        name: "worker",
        port: None,
        probe_period: None,
        ..Workload::default()
    };
    let web = Workload {
        name: "web",
        annotations: &[FUNCTION, ("SlimFaas/DependsOn", "worker")],
        ..Workload::default()
    };
    // Nothing listens on the default port.
    fixture.apply(&worker.yaml().replace("8080", "9999"))?;
    fixture.apply(&web.yaml())?;
    fixture.wait_known("web")?;

    let answer = fixture.call("/function/web/health")?;
    ensure!(answer.status == 200, "{}{}", answer.head, answer.text());
    assert_eq!(fixture.replicas("deployment", "worker")?, 1);

    let job = jobs::Definition {
        more: "    SlimFaas/DependsOn: worker\n",
        ..jobs::Definition::default()
    };
    fixture.apply(&job.yaml())?;
    let run = jobs::run(&fixture, job.name, "{}")?;
    jobs::wait_status(&fixture, job.name, &run, "Succeeded")?;
    Ok(())
}
