//! Requests that wait in a gateway's memory while the rules change.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::access::{CALLERS, Installation, Port, Rules, Way, differences, way};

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

fn check_wait_for_replica(installation: Installation, ways: &[Way]) -> Result<()> {
    installation.remove_replica()?;

    check(
        installation,
        ways,
        |installation, count| {
            let metric = "slimfaas_function_requests_waiting";
            installation
                .gateway
                .wait_for_metric(metric, &[], count as u64)
        },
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
