//! Work that goes on after a 202, until its completion report.

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::backend::{Backend, Latch, Request};
use slimfaas_tests::gateway::{Gateway, reserve_ports};
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{
    LIMIT, Producer, annotations, change, fixed, status, storing, wait_for_queue,
};
use slimfaas_tests::wait::{eventually, wait_until};

use super::nodes::wait_voters;

const HELD_SLOTS: &str = "slimfaas_function_requests_in_flight";

/// The last byte of the first pod's address.
const FIRST_POD: u8 = 2;

fn report_success(gateway: &Gateway, task: &Request) -> Result<()> {
    let id = task.header("slimfaas-element-id").context("an id")?;
    let target = format!("/async-function-callback/app/{id}/success");
    assert_eq!(
        Producer::connect(gateway, FIRST_POD)?
            .post(&target, "", 0)?
            .status,
        200
    );
    Ok(())
}

/// Deploys `app` with three pods, each of which accepts one task at a time.
fn deploy(api: &ApiServer) -> Result<Vec<Backend>> {
    let mut pods = Vec::new();
    for host in FIRST_POD..FIRST_POD + 3 {
        let backend = Backend::start_at(([127, 0, 0, host], 0).into(), |_| status(202))?;
        let mut pod = api_server::pod(&host.to_string(), "demo", "ReplicaSet", "app-1");
        pod["spec"]["containers"] =
            json!([{"name": "c", "ports": [{"containerPort": backend.address.port()}]}]);
        pod["status"]["podIP"] = json!(backend.address.ip());
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
        api.add_object("pods", pod);
        pods.push(backend);
    }

    let mut settings = annotations(&json!({"HttpTimeout": 3600}));
    settings["SlimFaas/Function"] = json!("true");
    settings["SlimFaas/ReplicasMin"] = json!("3");
    settings["SlimFaas/NumberParallelRequestPerPod"] = json!("1");
    settings["SlimFaas/OpenApi"] = json!("none");
    let template =
        json!({"metadata": {"annotations": settings}, "spec": {"containers": [{"name": "c"}]}});
    let deployment = json!({
        "metadata": {"name": "app", "namespace": "demo", "uid": "app"},
        "spec": {"replicas": 3, "selector": {}, "template": template},
    });
    api.add_object("deployments", deployment);
    Ok(pods)
}

#[test]
fn a_pod_gets_no_further_task_until_its_report() -> Result<()> {
    let api = ApiServer::start()?;
    let pods = deploy(&api)?;
    let dir = Scratch::new("reports")?;
    let kubeconfig = dir.path().join("kubeconfig");
    std::fs::write(&kubeconfig, api.kubeconfig())?;

    let mut own_pod = api_server::pod("0", "demo", "StatefulSet", "slimfaas");
    own_pod["status"]["podIP"] = json!("127.0.0.1");
    api.add_object("pods", own_pod);
    let gateway = storing(&dir)?
        .set("SlimFaas__Orchestrator", "Kubernetes")
        .set("SlimFaas__Namespace", "demo")
        .set("SlimFaas__Peer__Port", reserve_ports(1)?)
        .set("KUBECONFIG", kubeconfig.display())
        .start_ready()?;
    Producer::connect(&gateway, 1)?.send_all("task", 30)?;

    // One pod at a time works through short tasks, while the other two have long ones.
    let mut expected = [1; 3];
    for round in 0..27 {
        let received = eventually("a task for each pod", LIMIT, || {
            let counts: Vec<_> = pods.iter().map(|pod| pod.requests().len()).collect();
            Ok((counts.iter().sum::<usize>() >= 3 + round).then_some(counts))
        })?;
        assert_eq!(received, expected);

        let pod = round / 4 % 3;
        report_success(&gateway, &pods[pod].requests()[expected[pod] - 1])?;
        expected[pod] += 1;
    }
    Ok(())
}

#[test]
fn a_report_to_another_gateway_frees_the_slot() -> Result<()> {
    let backend = Backend::start(|_| status(202))?;
    let dir = Scratch::new("reports")?;
    let mut settings = annotations(&json!({"HttpTimeout": 3600}));
    settings["SlimFaas/NumberParallelRequestPerPod"] = json!("2");

    let peers = PeerGroup::new(&dir)?;
    let mut gateways = Vec::new();
    for node in 0..3 {
        gateways.push(
            peers
                .member(node, fixed(&backend, &dir, &settings)?)
                .start()?,
        );
    }
    for gateway in &gateways {
        wait_voters(gateway, 3)?;
        gateway.wait_until_ready()?;
    }
    Producer::connect(&gateways[0], 1)?.send_all("task", 13)?;

    // The first task outlasts all others, which share the second slot.
    for task in 1..13 {
        let received = backend.wait_for_requests(task + 1)?;
        let without_slot = eventually("two kept slots", LIMIT, || {
            let held = gateways
                .iter()
                .map(|gateway| gateway.metric(HELD_SLOTS, &[]))
                .collect::<Result<Vec<_>>>()?;
            if held.iter().sum::<u64>() != 2 {
                return Ok(None);
            }
            Ok(held.iter().position(|slots| *slots == 0))
        })?;
        report_success(&gateways[without_slot], &received[task])?;
    }
    gateways[0].wait_for_metric("slimfaas_async_succeeded_total", &[], 12)
}

#[test]
fn a_timeout_frees_the_slot_and_a_late_success_ends_the_dead_letter() -> Result<()> {
    let backend = Backend::start(|_| status(202))?;
    let dir = Scratch::new("store")?;
    let mut settings = annotations(&json!({"HttpTimeout": 2, "TimeoutRetries": []}));
    settings["SlimFaas/NumberParallelRequestPerPod"] = json!("1");
    let gateway = fixed(&backend, &dir, &settings)?.start_ready()?;

    Producer::connect(&gateway, 1)?.send_all("task", 2)?;
    wait_for_queue(&gateway, "two dead letters", |queue| queue.dead == 2)?;
    gateway.wait_for_metric(HELD_SLOTS, &[], 0)?;

    report_success(&gateway, &backend.requests()[0])?;
    wait_for_queue(&gateway, "one dead letter", |queue| queue.dead == 1)?;
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 1)
}

#[test]
fn a_report_that_overtakes_its_202_leaves_no_slot_behind() -> Result<()> {
    for headers in ["", "Idempotency-Key: durable\r\n"] {
        let may_respond = Latch::default();
        let latch = may_respond.clone();
        let backend = Backend::start(move |_| {
            latch.wait();
            status(202)
        })?;
        let dir = Scratch::new("store")?;
        let gateway = fixed(&backend, &dir, &json!({}))?.start_ready()?;

        Producer::connect(&gateway, 1)?.post("/async-function/app", headers, 0)?;
        report_success(&gateway, &backend.wait_for_requests(1)?[0])?;
        may_respond.open();

        gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 1)?;
        gateway.wait_for_metric(HELD_SLOTS, &[], 0)?;
    }
    Ok(())
}

#[test]
fn the_kept_slots_of_a_pod_are_bounded_and_a_purge_frees_them() -> Result<()> {
    let backend = Backend::start(|_| status(202))?;
    let dir = Scratch::new("store")?;
    let mut settings = annotations(&json!({"HttpTimeout": 3600}));
    settings["SlimFaas/NumberParallelRequest"] = json!("1000");
    settings["SlimFaas/NumberParallelRequestPerPod"] = json!("1000");
    let gateway = fixed(&backend, &dir, &settings)?.start_ready()?;

    Producer::connect(&gateway, 1)?.send_all("task", 300)?;
    backend.wait_for_requests(300)?;
    // Traffic threads may pass the limit at the same moment.
    wait_until("256 kept slots", LIMIT, || {
        Ok((256..270).contains(&gateway.metric(HELD_SLOTS, &[])?))
    })?;

    change(&gateway, "DELETE", "app/clients/127.0.0.1")?;
    gateway.wait_for_metric(HELD_SLOTS, &[], 0)
}
