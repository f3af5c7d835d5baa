//! Work that goes on after a 202, until its completion report.

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, Latch, Request};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{
    LIMIT, Producer, administer, annotations, change, fixed, status, wait_for_queue,
};
use slimfaas_tests::wait::{eventually, wait_until};

use super::nodes::wait_voters;
use super::replicas::{FIRST_POD, ThreePods};

const HELD_SLOTS: &str = "slimfaas_function_requests_in_flight";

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

/// Deploys three pods, each of which accepts one task at a time.
fn accepting_pods(retries: &[u32]) -> Result<ThreePods> {
    let mut settings = annotations(&json!({"HttpTimeout": 3600, "TimeoutRetries": retries}));
    settings["SlimFaas/NumberParallelRequestPerPod"] = json!("1");
    ThreePods::deploy(settings, |_, _| status(202))
}

fn wait_for_dead_letter(gateway: &Gateway, task: &Request, error: &str) -> Result<()> {
    let id = task.header("slimfaas-element-id").context("an id")?;
    wait_until(error, LIMIT, || {
        let letter = administer(gateway.address, "GET", &format!("app/dead-letters/{id}"))?;
        Ok(letter.text().contains(error))
    })
}

#[test]
fn accepted_work_ends_with_its_pod_even_after_a_restart_of_the_gateway() -> Result<()> {
    let app = accepting_pods(&[])?;
    let mut gateway = app.gateway()?;
    Producer::connect(&gateway, 1)?.send_all("task", 3)?;
    wait_until("three accepted calls", LIMIT, || {
        let queue = administer(gateway.address, "GET", "app/queue")?;
        Ok(serde_json::from_slice::<Value>(&queue.body)?["Accepted"] == 3)
    })?;
    gateway.restart()?;
    gateway.wait_until_ready()?;
    let task_of = |pod: usize| app.pods[pod].requests().remove(0);

    let mut terminating = app.pod_object(0);
    terminating["metadata"]["deletionTimestamp"] = json!("2099-01-01T00:00:00Z");
    app.api.add_object("pods", terminating);

    app.api.add_object("pods", app.killed_pod_object(1));
    wait_for_dead_letter(&gateway, &task_of(1), "OOMKilled (exit code 137)")?;
    app.api.delete("pods", "2");
    wait_for_dead_letter(&gateway, &task_of(2), "pod app-1-2 was deleted")?;

    // The terminating pod may still finish its task, and a late success ends a dead letter.
    report_success(&gateway, &task_of(2))?;
    wait_for_queue(&gateway, "one dead letter", |queue| queue.dead == 1)?;
    Ok(())
}

#[test]
fn work_that_a_restarted_container_has_accepted_outlasts_the_late_news_of_the_exit() -> Result<()> {
    let app = accepting_pods(&[])?;
    let gateway = app.gateway()?;
    Producer::connect(&gateway, 1)?.send_all("task", 3)?;
    let of_new_container = app.pods[0].wait_for_requests(1)?;
    let of_old_container = app.pods[1].wait_for_requests(1)?;

    let now = chrono::Utc::now();
    for (index, exited_at) in [(0, now - chrono::TimeDelta::minutes(5)), (1, now)] {
        let mut pod = app.killed_pod_object(index);
        let exit = &mut pod["status"]["containerStatuses"][0]["lastState"]["terminated"];
        exit["finishedAt"] = json!(exited_at.to_rfc3339());
        app.api.add_object("pods", pod);
    }
    wait_for_dead_letter(&gateway, &of_old_container[0], "OOMKilled")?;

    // Only now does the first task fail, and for another reason than the exit.
    app.api.delete("pods", "0");
    wait_for_dead_letter(&gateway, &of_new_container[0], "pod app-1-0 was deleted")
}

#[test]
fn accepted_work_ends_with_a_pod_that_has_gone_while_no_gateway_was_running() -> Result<()> {
    let app = accepting_pods(&[])?;
    let mut gateway = app.gateway()?;
    Producer::connect(&gateway, 1)?.send_all("task", 3)?;
    wait_until("three accepted calls", LIMIT, || {
        let queue = administer(gateway.address, "GET", "app/queue")?;
        Ok(serde_json::from_slice::<Value>(&queue.body)?["Accepted"] == 3)
    })?;

    gateway.signal(Signal::STOP)?;
    app.api.delete("pods", "2");
    gateway.restart()?;
    gateway.wait_until_ready()?;

    let task = app.pods[2].requests().remove(0);
    wait_for_dead_letter(&gateway, &task, "while no gateway was running")?;
    wait_for_queue(&gateway, "one dead letter", |queue| queue.dead == 1)?;
    Ok(())
}

#[test]
fn accepted_work_ends_with_a_pod_that_stays_terminating() -> Result<()> {
    let app = accepting_pods(&[])?;
    let gateway = app.gateway()?;
    Producer::connect(&gateway, 1)?.send_all("task", 3)?;
    let tasks = app.pods[0].wait_for_requests(1)?;

    // The margin after the grace period has five seconds left.
    let grace_end = chrono::Utc::now() - chrono::TimeDelta::seconds(25);
    let mut terminating = app.pod_object(0);
    terminating["metadata"]["deletionTimestamp"] = json!(grace_end.to_rfc3339());
    app.api.add_object("pods", terminating);

    wait_for_dead_letter(&gateway, &tasks[0], "pod app-1-0 was deleted")
}

#[test]
fn an_attempt_ends_with_a_pod_that_leaves_its_connection_open() -> Result<()> {
    let settings = annotations(&json!({"HttpTimeout": 3600, "TimeoutRetries": []}));
    let app = ThreePods::deploy(settings, |_, _| {
        Latch::default().wait();
        status(200)
    })?;
    let gateway = app.gateway()?;
    Producer::connect(&gateway, 1)?.send_all("task", 9)?;
    let tasks = app.pods[0].wait_for_requests(1)?;

    app.api.delete("pods", "0");

    wait_for_dead_letter(&gateway, &tasks[0], "pod app-1-0 was deleted")
}

#[test]
fn a_repeated_failure_report_spares_the_next_attempt() -> Result<()> {
    const FAILURES: &str = "slimfaas_async_failed_attempts_total";

    let backend = Backend::start(|_| status(202))?;
    let dir = Scratch::new("store")?;
    let settings = annotations(&json!({"HttpTimeout": 3600, "TimeoutRetries": [0, 0]}));
    let gateway = fixed(&backend, &dir, &settings)?.start_ready()?;
    let mut producer = Producer::connect(&gateway, 1)?;
    producer.send_all("task", 1)?;

    let first = backend.wait_for_requests(1)?.remove(0);
    let id = first.header("slimfaas-element-id").context("an id")?;
    let attempt = first.header("slimfaas-attempt").context("a number")?;
    let target = format!("/async-function-callback/app/{id}/failure");
    for (attempt, expected) in [(attempt, 200), (attempt, 200), ("first", 400)] {
        let header = format!("SlimFaas-Attempt: {attempt}\r\n");
        let answer = producer.post(&target, &header, 0)?;
        assert_eq!(answer.status, expected);
        assert_eq!(answer.header("slimfaas-ignored-headers"), None);
        backend.wait_for_requests(2)?;
    }

    report_success(&gateway, &first)?;
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 1)?;
    assert_eq!(gateway.metric(FAILURES, &[])?, 1);
    Ok(())
}

#[test]
fn a_pod_gets_no_further_task_until_its_report() -> Result<()> {
    let app = accepting_pods(&[2, 4, 8])?;
    let pods = &app.pods;
    let gateway = app.gateway()?;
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
