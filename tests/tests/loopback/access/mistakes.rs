//! Stored work outlasts a typo, a redeployment and rules that hold only for a moment.

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::access::{Caller, Installation, Rules};

use super::QUEUED;

/// The number of denials after which a request becomes a dead letter.
const DENIALS_MAX: u64 = 4;

#[test]
fn a_typo_in_the_visibility_holds_external_calls_and_no_others() -> Result<()> {
    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app/pause")?;
    installation.call(Caller::Outside, &QUEUED, "/held")?;
    installation.call(Caller::Worker, &QUEUED, "/internal")?;

    installation.apply_with(
        Rules::Public,
        &json!({"SlimFaas/DefaultVisibility": "Pubic"}),
    )?;
    installation.administer("POST /async-functions/app/resume")?;
    installation.backend.wait_for_requests(1)?;
    installation.wait_for_attempts("denied", DENIALS_MAX)?;
    assert_eq!(installation.reached(), ["/internal".to_owned()].into());

    installation.apply(Rules::Public)?;
    installation.wait_until_empty("app")?;
    assert!(installation.reached().contains("/held"));
    Ok(())
}

#[test]
fn a_call_outlasts_a_single_denial() -> Result<()> {
    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app/pause")?;
    installation.call(Caller::Outside, &QUEUED, "/late")?;

    installation.apply(Rules::Private)?;
    installation.administer("POST /async-functions/app/resume")?;
    installation.wait_for_attempts("denied", 1)?;
    installation.administer("POST /async-functions/app/pause")?;
    installation.apply(Rules::Public)?;
    installation.administer("POST /async-functions/app/resume")?;

    installation.wait_until_empty("app")?;
    assert_eq!(installation.reached(), ["/late".to_owned()].into());
    Ok(())
}

/// Stores a call of `source` whose callback goes to a server, and holds the call in its queue.
fn store_call_with_callback(installation: &Installation) -> Result<()> {
    installation.administer("POST /async-functions/source/pause")?;
    let server = installation.server.address;
    let headers = format!("Host: slimfaas\r\nX-Callback-Url: http://{server}/done\r\n");
    let answer = installation.send(Caller::Worker, "POST /async-function/source/", &headers)?;
    assert_eq!(answer.status, 202, "{}", answer.text());
    Ok(())
}

#[test]
fn a_callback_outlasts_narrower_networks_and_a_redeployment_of_its_function() -> Result<()> {
    const NETWORKS: &str = "SlimFaas__Queue__CallbackNetworks";
    let mut installation = Installation::start()?;
    store_call_with_callback(&installation)?;

    installation
        .gateway
        .restart_with(NETWORKS, "192.0.2.0/24")?;
    installation.administer("POST /async-functions/source/resume")?;
    installation.wait_for_attempts("failed", 1)?;
    assert_eq!(installation.server.requests().len(), 0);

    installation.remove_function("source")?;
    installation.gateway.restart_with(NETWORKS, "127.0.0.0/8")?;
    installation.wait_for_attempts("failed", 1)?;
    assert_eq!(installation.server.requests().len(), 0);

    installation.deploy_source();
    let requests = installation.server.wait_for_requests(1)?;
    assert_eq!(requests[0].target(), "/done");
    Ok(())
}
