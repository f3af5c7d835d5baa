//! Functions are called from zero, step by step.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

/// Seconds until an idle function is scaled to zero.
const IDLE: (&str, &str) = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "15");

#[test]
fn functions_are_called_from_zero_and_go_back_to_zero() -> Result<()> {
    let Some(fixture) = Fixture::install("walkthrough", &Install::default())? else {
        return Ok(());
    };
    fixture.apply(
        &Workload {
            annotations: &[FUNCTION, IDLE],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Workload {
            kind: "StatefulSet",
            name: "ledger",
            annotations: &[FUNCTION, IDLE],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Workload {
            name: "plain",
            annotations: &[],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    fixture.wait_known("ledger")?;

    // Workloads that are not functions get the same 404 as unknown names.
    for name in ["plain", "nothing"] {
        let answer = fixture.call(&format!("/function/{name}/hello/x"))?;
        assert_eq!((answer.status, answer.body.len()), (404, 0), "{name}");
    }
    let asleep = json!({
        "NumberReady": 0, "NumberRequested": 0, "PodType": "Deployment", "Visibility": "Public", "Name": "fibonacci",
    });
    let status = fixture.status("fibonacci")?;
    for (key, value) in asleep.as_object().context("an object")? {
        assert_eq!(&status[key], value, "{key}");
    }

    // A request wakes the function, and the response reports the phases of the cold start.
    let answer = fixture.request("POST", "/function/fibonacci/fibonacci", r#"{"input": 10}"#)?;
    assert_eq!(
        (answer.status, answer.text().as_str()),
        (200, r#"{"result":55}"#)
    );
    let server_timing = answer
        .header("server-timing")
        .context("a cold start has a Server-Timing header")?
        .to_owned();
    for part in [
        "decision",
        "scale",
        "scheduled",
        "started",
        "listening",
        "forwarded",
        "gateway",
    ] {
        ensure!(
            server_timing.contains(&format!("{part};dur=")),
            "{part} is not in {server_timing}"
        );
    }
    assert_eq!(fixture.status("fibonacci")?["NumberReady"], 1);
    let warm = fixture.call("/function/fibonacci/hello/world")?;
    assert_eq!((warm.status, warm.header("server-timing")), (200, None));
    ensure!(
        warm.text().starts_with("Hello world from fibonacci"),
        "{}",
        warm.text()
    );

    // The wake route starts a StatefulSet.
    assert_eq!(
        fixture.request("POST", "/wake-function/ledger", "")?.status,
        204
    );
    wait("ledger is ready", TIMEOUT, || {
        Ok((fixture.status("ledger")?["NumberReady"] == 1).then_some(()))
    })?;
    assert_eq!(fixture.status("ledger")?["PodType"], "StatefulSet");
    assert_eq!(fixture.call("/function/ledger/hello/x")?.status, 200);

    // Back to zero, and up again.
    fixture.wait_replicas("deployment", "fibonacci", 0, TIMEOUT)?;
    fixture.wait_replicas("statefulset", "ledger", 0, TIMEOUT)?;
    assert_eq!(fixture.call("/function/fibonacci/hello/again")?.status, 200);
    // The reason depends on whether the scaler first sees the call or the waiting request.
    let started = ["it was called", "a request waits for it"]
        .map(|reason| format!("from 0 to 1 replica: {reason}"));
    wait("the Event of a start", TIMEOUT, || {
        let events = fixture.events("Deployment", "fibonacci")?;
        Ok(events
            .iter()
            .any(|(reason, note)| reason == "ScaledUp" && started.contains(note))
            .then_some(()))
    })?;
    fixture.wait_event(
        "Deployment",
        "fibonacci",
        "ScaledDown",
        "from 1 to 0 replicas: it is not in use",
    )?;
    Ok(())
}

#[test]
fn dependencies_start_first() -> Result<()> {
    let Some(fixture) = Fixture::install("depends", &Install::default())? else {
        return Ok(());
    };
    // mysql is no function; catalog is one; fibonacci depends on both.
    fixture.apply(
        &Workload {
            kind: "StatefulSet",
            name: "mysql",
            annotations: &[],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Workload {
            name: "catalog",
            ..Workload::default()
        }
        .yaml(),
    )?;
    let depends = ("SlimFaas/DependsOn", "mysql,catalog");
    fixture.apply(
        &Workload {
            annotations: &[FUNCTION, depends],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    fixture.wait_known("catalog")?;

    std::thread::scope(|scope| {
        let began = Instant::now();
        let call = scope.spawn(|| fixture.call("/function/fibonacci/hello/x"));
        fixture.wait_replicas("deployment", "catalog", 1, TIMEOUT)?;
        wait("catalog is ready", TIMEOUT, || {
            Ok((fixture.status("catalog")?["NumberReady"] == 1).then_some(()))
        })?;
        // The function must wait for mysql, which the gateway does not scale.
        std::thread::sleep(Duration::from_secs(2));
        assert_eq!(fixture.replicas("deployment", "fibonacci")?, 0);
        fixture.kubectl(&["scale", "statefulset", "mysql", "--replicas=1"])?;
        let answer = call
            .join()
            .map_err(|_panic| anyhow::anyhow!("the call panicked"))??;
        assert_eq!(answer.status, 200, "after {:?}", began.elapsed());
        let ready = fixture.get("statefulset", "mysql")?["status"]["readyReplicas"].as_u64();
        assert_eq!(ready, Some(1));
        Ok(())
    })
}

#[test]
fn a_schedule_wakes_a_function() -> Result<()> {
    let Some(fixture) = Fixture::install("schedule", &Install::default())? else {
        return Ok(());
    };
    let hour_and_minute = |from_now: u64| {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        let minutes = (now.as_secs() + from_now) / 60;
        format!("{:02}:{:02}", minutes / 60 % 24, minutes % 60)
    };
    // A minute that begins in 15 to 75 seconds.
    let schedule =
        json!({"TimeZoneID": "Etc/UTC", "Default": {"WakeUp": [hour_and_minute(75)]}}).to_string();
    let annotations = [FUNCTION, ("SlimFaas/Schedule", &schedule)];
    fixture.apply(
        &Workload {
            annotations: &annotations,
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    assert_eq!(fixture.replicas("deployment", "fibonacci")?, 0);
    fixture.wait_replicas("deployment", "fibonacci", 1, TIMEOUT)?;
    fixture.wait_event("Deployment", "fibonacci", "ScaledUp", "schedule")
}
