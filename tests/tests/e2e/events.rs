//! Events reach every pod of a subscriber and wake functions; private events are accepted only from
//! inside.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::report;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

#[test]
fn every_pod_gets_an_event_and_a_cloud_event_starts_a_function() -> Result<()> {
    let Some(fixture) = Fixture::install("events", &Install::default())? else {
        return Ok(());
    };
    let subscribes = ("SlimFaas/SubscribeEvents", "Public:reload,Private:secret");
    let three = ("SlimFaas/ReplicasMin", "3");
    let listener = Workload {
        name: "listener",
        replicas: 3,
        annotations: &[FUNCTION, three, subscribes],
        ..Workload::default()
    };
    let wakes = [
        FUNCTION,
        ("SlimFaas/SubscribeEvents", "com.example.wake"),
        ("SlimFaas/WakeOnEvent", "true"),
    ];
    let sleeper = Workload {
        name: "sleeper",
        annotations: &wakes,
        ..Workload::default()
    };
    // An ordinary pod of the namespace.
    let caller = Workload {
        name: "caller",
        replicas: 1,
        annotations: &[],
        ..Workload::default()
    };
    for workload in [listener, sleeper, caller] {
        fixture.apply(&workload.yaml())?;
    }
    fixture.wait_known("sleeper")?;
    wait("three listeners", TIMEOUT, || {
        Ok((fixture.status("listener")?["NumberReady"] == 3).then_some(()))
    })?;

    let deliveries = publish(&fixture, "/publish-event/reload/hello/you", "")?;
    ensure!(
        deliveries.iter().all(|delivery| delivery["Status"] == 200),
        "{deliveries:?}"
    );
    assert_eq!(deliveries.len(), 3);

    // This process is outside; a pod of the namespace is inside.
    assert_eq!(
        fixture
            .request("POST", "/publish-event/secret", "x")?
            .status,
        404
    );
    let caller = wait("the caller", TIMEOUT, || {
        let pods = fixture.list("pods", "app=caller")?;
        let ready = pods
            .iter()
            .find(|pod| pod["status"]["containerStatuses"][0]["ready"] == true);
        Ok(ready.and_then(|pod| pod["status"]["podIP"].as_str().map(str::to_owned)))
    })?;
    let url = format!(
        "http://{}/publish-event/secret/hello/inside",
        fixture.address
    );
    let inside = http1::get(
        SocketAddr::new(caller.parse()?, 8080),
        format!("/call?method=POST&url={url}"),
    )?;
    assert_eq!(inside.status, 204, "{}", inside.text());

    // A CloudEvent wakes a function.
    assert_eq!(fixture.replicas("deployment", "sleeper")?, 0);
    let attributes =
        "ce-specversion: 1.0\r\nce-id: 1\r\nce-source: /e2e\r\nce-type: com.example.wake\r\n";
    let began = Instant::now();
    let deliveries = publish(&fixture, "/events", attributes)?;
    let took = began.elapsed();
    let [delivery] = &deliveries[..] else {
        anyhow::bail!("one delivery, not {deliveries:?}")
    };
    assert_eq!(
        (&delivery["Function"], &delivery["Outcome"]),
        (&"sleeper".into(), &"delivered".into()),
        "{delivery}"
    );
    report::line(format_args!(
        "a CloudEvent started a function and reached it in {took:.2?}"
    ));
    assert_eq!(fixture.replicas("deployment", "sleeper")?, 1);
    fixture.wait_event("Deployment", "sleeper", "ScaledUp", "from 0 to 1 replica:")
}

/// Publishes an event and returns the outcome of each delivery.
fn publish(fixture: &Fixture, target: &str, headers: &str) -> Result<Vec<Value>> {
    let mut connection = Connection::open(fixture.address)?;
    connection
        .stream()
        .set_read_timeout(Some(Duration::from_secs(180)))?;
    connection.send(format!(
        "POST {target} HTTP/1.1\r\nhost: e2e\r\ncontent-length: 1\r\nprefer: return=representation\r\n{headers}\r\nx"
    ))?;
    let answer = connection.answer()?;
    ensure!(answer.status == 200, "{}{}", answer.head, answer.text());
    let report: Value = serde_json::from_slice(&answer.body)?;
    report["Deliveries"]
        .as_array()
        .cloned()
        .context("deliveries")
}
