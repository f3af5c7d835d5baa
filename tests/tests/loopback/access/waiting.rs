//! Requests that wait in a gateway's memory while the rules change.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::access::{
    CALLERS, Caller, Installation, Port, Protocol, Rules, Way, differences, way,
};

use super::{SYNCHRONOUS_WAYS, TCP_WAYS, start_tcp_function};

/// Starts a request of each caller on each way, and makes the function private once `await_all` has
/// seen them wait. `release` ends the wait. Checks which requests reach the function afterwards.
fn check(
    mut installation: Installation,
    ways: &[Way],
    await_all: impl Fn(&Installation, usize) -> Result<()>,
    release: impl Fn(&Installation),
) -> Result<()> {
    let rules = Rules::PrivateWithoutWeb;
    let mut expected = BTreeSet::new();
    let mut calls = Vec::new();
    for way in ways {
        // Only a new connection has the permissions that the pods would give it.
        let waiting_way = match way.port {
            Port::SwitchedService => way.on(Port::ProxiedService),
            _ => *way,
        };

        for caller in CALLERS {
            if !way.admits(caller, Rules::Public) {
                continue;
            }

            let path = format!("/admin/{caller:?}/{}", way.name);
            calls.push(installation.begin_call(caller, way, &path)?);
            if waiting_way.admits(caller, rules) {
                expected.insert(path);
            }
        }
    }
    await_all(&installation, calls.len())?;

    installation.apply(rules)?;
    installation.backend.forget();
    release(&installation);
    for call in calls {
        call.succeeds()?;
    }

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
    Ok(())
}

fn await_waiting_requests(installation: &Installation, count: usize) -> Result<()> {
    let metric = "slimfaas_function_requests_waiting";
    installation
        .gateway
        .wait_for_metric(metric, &[], count as u64)
}

fn check_wait_for_replica(installation: Installation, ways: &[Way]) -> Result<()> {
    installation.remove_replica()?;
    check(
        installation,
        ways,
        await_waiting_requests,
        Installation::add_replica,
    )
}

#[test]
fn calls_that_wait_for_a_replica_follow_the_rule_when_they_are_sent() -> Result<()> {
    check_wait_for_replica(Installation::start()?, SYNCHRONOUS_WAYS)
}

#[test]
fn tcp_connections_that_wait_for_a_replica_follow_the_rule_when_they_are_relayed() -> Result<()> {
    check_wait_for_replica(start_tcp_function()?, TCP_WAYS)
}

#[test]
fn broadcasts_that_wait_for_a_replica_follow_the_rule_when_they_are_sent() -> Result<()> {
    let installation = Installation::start_with(json!({"SlimFaas/WakeOnEvent": "true"}))?;
    let broadcast = way(
        "broadcast",
        "/publish-event/broadcast",
        "Prefer: wait=55\r\n",
    );
    check_wait_for_replica(installation, &[broadcast])
}

#[test]
fn calls_that_wait_for_a_slot_follow_the_rule_when_they_are_sent() -> Result<()> {
    let installation = Installation::start_with(json!({
        "SlimFaas/LimitSynchronousCalls": "true",
        "SlimFaas/NumberParallelRequest": "1",
        "SlimFaas/Configuration": r#"{"DefaultSync": {"TimeoutRetries": []}}"#,
    }))?;

    let held = way("held", "/function/app", "X-Fail: true\r\n");
    let _holder = installation.begin_call(Caller::Worker, &held, "/held")?;
    installation.backend.wait_for_requests(1)?;

    // A tunnel would keep the only slot.
    let mut ways = SYNCHRONOUS_WAYS.to_vec();
    ways.retain(|way| matches!(way.protocol, Protocol::Http1 | Protocol::Http2));
    check(
        installation,
        &ways,
        await_waiting_requests,
        |installation| {
            installation.failures.open();
        },
    )
}

#[test]
fn retries_of_calls_and_broadcasts_follow_the_rule_when_they_are_sent() -> Result<()> {
    let policy = json!({"TimeoutRetries": [1], "HttpStatusRetries": [503]});
    let configuration = json!({"DefaultSync": policy, "DefaultPublish": policy});
    let annotations = json!({"SlimFaas/Configuration": configuration.to_string()});

    // The publisher waits for the last attempt.
    let headers = "X-Fail: true\r\nPrefer: wait=55\r\n";
    let ways = [
        way("call", "/function/app", headers),
        way("proxied", "", headers).on(Port::ProxiedService),
        way("broadcast", "/publish-event/broadcast", headers),
    ];

    check(
        Installation::start_with(annotations)?,
        &ways,
        |installation, count| installation.backend.wait_for_requests(count).map(drop),
        |installation| installation.failures.open(),
    )
}
