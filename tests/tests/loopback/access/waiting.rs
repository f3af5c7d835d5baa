//! Requests that wait in a gateway's memory while the rules change.

use std::collections::BTreeSet;

use anyhow::Result;

use super::installation::Installation;
use super::{CALLERS, Rules, Way, differences, may_call, way};
use crate::loopback::client;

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
    let mut connections = Vec::new();
    for way in ways {
        for caller in CALLERS {
            let path = format!("/admin/{caller:?}/{}", way.name);
            connections.push(installation.begin_call(caller, way, &path)?);
            if may_call(caller, rules) {
                expected.insert(path);
            }
        }
    }
    await_all(&installation, connections.len())?;

    installation.apply(rules)?;
    installation.backend.forget();
    release(&installation);
    for connection in &mut connections {
        client::status_of(&connection.head()?)?;
    }

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
    Ok(())
}

#[test]
fn calls_that_wait_for_a_replica_follow_the_rule_when_they_are_sent() -> Result<()> {
    let installation = Installation::start()?;
    installation.remove_replica()?;

    check(
        installation,
        &super::IMMEDIATE_WAYS[..4],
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
fn retries_of_calls_and_broadcasts_follow_the_rule_when_they_are_sent() -> Result<()> {
    // The publisher waits for the last attempt.
    let headers = "X-Fail: true\r\nPrefer: wait=55\r\n";
    let ways = [
        way("call", "/function/app", headers),
        way("broadcast", "/publish-event/broadcast", headers),
    ];

    check(
        Installation::with_retries()?,
        &ways,
        |installation, count| installation.backend.wait_for_requests(count).map(drop),
        |installation| installation.failures.open(),
    )
}
