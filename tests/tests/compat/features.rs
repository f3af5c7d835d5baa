//! Each feature in the README of SlimFaas (.NET), once, with real processes. The loopback suite has
//! their edge cases.

use std::time::SystemTime;

use anyhow::{Context, Result};
use chrono::{DateTime, Utc};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, keep, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::fixture::LIMIT;

/// Starts a local gateway with an example function for each pair of name and annotations.
fn start(functions: &[(&str, Value)]) -> Result<Gateway> {
    let mut manifest = json!({"schemaVersion": 1, "name": "features"});
    for (name, annotations) in functions {
        let function = &mut manifest["functions"][name];
        function["command"] = json!(["${SLIMFAAS_EXE}", "example-function"]);
        function["environment"] = json!({"FUNCTION_NAME": name});
        function["annotations"] = annotations.clone();
        function["annotations"]["SlimFaas/Function"] = json!("true");
    }
    Gateway::local_manifest(&manifest.to_string(), &[])
}

fn status(gateway: &Gateway, function: &str) -> Result<Value> {
    let answer = gateway.get(format!("/status-function/{function}"))?;
    Ok(serde_json::from_slice(&answer.body)?)
}

fn wait_for_replicas(gateway: &Gateway, function: &str, count: u32) -> Result<()> {
    wait_until(&format!("{count} replicas of {function}"), LIMIT, || {
        let status = status(gateway, function)?;
        Ok(status["NumberRequested"] == count && status["NumberReady"] == count)
    })
    .with_context(|| gateway.log())
}

#[test]
fn a_call_starts_its_function_which_stops_when_idle() -> Result<()> {
    let annotations = json!({"SlimFaas/TimeoutSecondBeforeSetReplicasMin": "1"});
    let gateway = start(&[("shop", annotations)])?;
    assert_eq!(status(&gateway, "shop")?["NumberRequested"], 0);

    let answer = gateway.get("/function/shop/hello/you")?;
    assert_eq!(answer.text(), "Hello you from shop-0\n");

    wait_for_replicas(&gateway, "shop", 0)
}

#[test]
fn a_queued_call_starts_its_function_and_is_delivered() -> Result<()> {
    let witness = Backend::start(|_| ok(""))?;
    let gateway = start(&[("shop", json!({}))])?;

    let target = format!("/async-function/shop/call?url=http://{}/", witness.address);
    assert_eq!(http1::post(gateway.address, &target, b"")?.status, 202);

    witness.wait_for_requests(1)?;
    Ok(())
}

#[test]
fn calls_and_events_are_retried_as_often_as_configured() -> Result<()> {
    let backend = Backend::start(|_| keep("HTTP/1.1 500 Failed\r\nContent-Length: 0\r\n\r\n"))?;
    let twice = json!({"TimeoutRetries": [0, 0], "HttpStatusRetries": [500]});
    let policies = json!({"DefaultSync": twice, "DefaultAsync": twice, "DefaultPublish": twice});
    let annotations = json!({
        "SlimFaas/Configuration": policies.to_string(),
        "SlimFaas/SubscribeEvents": "Public:sold",
    });
    let store = Scratch::new("retries")?;
    let gateway = Fixed::new()
        .function("shop", format!("http://{}", backend.address), &annotations)
        .set("SlimFaas__Store__Directory", store.path().display())
        .start_ready()?;

    for (route, expected_status) in [
        ("/async-function/shop/", 202),
        ("/function/shop/", 500),
        ("/publish-event/sold/", 204),
    ] {
        backend.forget();
        let answer = http1::post(gateway.address, route, route.as_bytes())?;
        assert_eq!(answer.status, expected_status, "{route}");

        let attempts = backend.wait_for_requests(3)?;
        assert_eq!(attempts.len(), 3, "{route}");
        for attempt in attempts {
            assert_eq!(attempt.body, route.as_bytes());
        }
    }
    Ok(())
}

#[test]
fn an_event_reaches_each_replica_of_its_subscribers_only() -> Result<()> {
    let witness = Backend::start(|_| ok(""))?;
    let shop = json!({"SlimFaas/SubscribeEvents": "Public:sold", "SlimFaas/ReplicasMin": "2", "SlimFaas/ReplicasAtStart": "2"});
    let other = json!({"SlimFaas/SubscribeEvents": "Public:paid", "SlimFaas/ReplicasMin": "1"});
    let gateway = start(&[("shop", shop), ("other", other)])?;
    wait_for_replicas(&gateway, "shop", 2)?;
    wait_for_replicas(&gateway, "other", 1)?;

    // The response comes when all deliveries have ended.
    let target = format!("/publish-event/sold/call?url=http://{}/", witness.address);
    assert_eq!(http1::post(gateway.address, &target, b"")?.status, 204);
    assert_eq!(witness.requests().len(), 2);
    Ok(())
}

#[test]
fn a_job_runs_with_the_arguments_of_its_caller() -> Result<()> {
    let dir = Scratch::new("job")?;
    let job = json!({
        "command": ["/bin/mkdir"],
        "annotations": {"SlimFaas/Job": "true", "SlimFaas/DefaultVisibility": "Public"},
    });
    let manifest = json!({"schemaVersion": 1, "name": "features", "jobs": {"mkdir": job}});
    let gateway = Gateway::local_manifest(&manifest.to_string(), &[])?;

    let created = dir.path().join("created");
    let body = json!({"Args": [created]}).to_string();
    let answer = http1::post(gateway.address, "/job/mkdir", body.as_bytes())?;
    assert_eq!(answer.status, 202);

    wait_until("the run succeeds", LIMIT, || {
        Ok(gateway.get("/job/mkdir")?.text().contains("Succeeded"))
    })?;
    assert!(created.is_dir());
    Ok(())
}

#[test]
fn only_trusted_functions_reach_a_private_one() -> Result<()> {
    let gateway = start(&[
        ("vault", json!({"SlimFaas/DefaultVisibility": "Private"})),
        ("shop", json!({})),
        ("plugin", json!({"SlimFaas/DefaultTrust": "Untrusted"})),
    ])?;
    let path = "/function/vault/hello/you";
    let url = format!("http://{}{path}", gateway.entrypoint());

    assert_eq!(gateway.get(path)?.status, 404);
    let untrusted = gateway.get(format!("/function/plugin/call?url={url}"))?;
    assert_eq!(untrusted.status, 404);
    assert_eq!(status(&gateway, "vault")?["NumberRequested"], 0);

    let trusted = gateway.get(format!("/function/shop/call?url={url}"))?;
    assert_eq!(trusted.text(), "Hello you from vault-0\n");
    Ok(())
}

#[test]
fn a_dependency_is_ready_when_its_dependent_answers() -> Result<()> {
    let shop = json!({"SlimFaas/DependsOn": "sql"});
    let gateway = start(&[("shop", shop), ("sql", json!({}))])?;
    assert_eq!(status(&gateway, "sql")?["NumberRequested"], 0);

    assert_eq!(gateway.get("/function/shop/hello/you")?.status, 200);
    assert_eq!(status(&gateway, "sql")?["NumberReady"], 1);
    Ok(())
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "a schedule follows the real clock"
)]
fn a_schedule_starts_its_function_without_a_call() -> Result<()> {
    // A time counts as a call, so one that has just passed is within the idle timeout.
    let this_minute = DateTime::<Utc>::from(SystemTime::now())
        .format("%H:%M")
        .to_string();
    let schedule = json!({"TimeZoneID": "UTC", "Default": {"WakeUp": [this_minute]}});
    let shop = json!({"SlimFaas/Schedule": schedule.to_string()});
    let gateway = start(&[("shop", shop), ("other", json!({}))])?;

    wait_for_replicas(&gateway, "shop", 1)?;
    assert_eq!(status(&gateway, "other")?["NumberRequested"], 0);
    Ok(())
}

#[test]
fn a_wake_starts_the_configured_replicas_without_a_call() -> Result<()> {
    let gateway = start(&[("shop", json!({"SlimFaas/ReplicasAtStart": "2"}))])?;
    assert_eq!(status(&gateway, "shop")?["NumberRequested"], 0);

    let answer = http1::post(gateway.address, "/wake-function/shop", b"")?;
    assert_eq!(answer.status, 204);
    wait_for_replicas(&gateway, "shop", 2)
}
