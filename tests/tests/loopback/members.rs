//! What counts as use of a member on Kubernetes. A fake API server lists the pods, and no agent
//! reports, so the tests read the gateway's reasons instead of waiting for a stop.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::access::{Caller, Installation, Port, Role, Rules};
use slimfaas_tests::wait::{Wait, wait_until};

use super::client::Connection;

const TIMEOUT: Duration = Duration::from_secs(180);

/// Returns the reasons for which the group `shop` is up.
fn reasons(installation: &Installation) -> Result<String> {
    let answer = installation.administer("GET /status-group/shop")?;
    let group: Value = serde_json::from_slice(&answer.body)?;
    Ok(group["Reasons"].to_string())
}

fn wait_for_reason(installation: &Installation, reason: &str) -> Result<()> {
    Wait::new(reason, TIMEOUT)
        .retrying_errors()
        .until(|| Ok(reasons(installation)?.contains(reason)))
        .with_context(|| format!("{:?}", reasons(installation)))
}

#[test]
fn a_members_call_on_a_route_is_use_only_while_it_lasts() -> Result<()> {
    const CALL: &str = "GET /function/app/";
    const HOST: &str = "Host: slimfaas\r\n";

    let installation = Installation::start_with(json!({"SlimFaas/Group": "shop"}))?;
    wait_for_reason(&installation, "No request yet")?;

    // The fake API server scales nothing, so the pause keeps calls from waiting for a start of `web`.
    let web = json!({
        "SlimFaas/Group": "shop", "SlimFaas/ReplicasMin": "0", "SlimFaas/Paused": "Stopped",
    });
    installation.deploy("web", web)?;

    let held = format!("{HOST}X-Fail: 1\r\n\r\n");
    let mut call = installation.begin(Caller::Web, Port::Gateway, Role::Anonymous, CALL, &held)?;
    wait_for_reason(&installation, "app is busy: 1 request in flight")?;
    installation.failures.open();
    call.answer()?;

    assert_eq!(installation.send(Caller::Web, CALL, HOST)?.status, 200);
    let after_member = reasons(&installation)?;
    assert!(!after_member.contains("Last request"), "{after_member}");

    assert_eq!(installation.send(Caller::Worker, CALL, HOST)?.status, 200);
    wait_for_reason(&installation, "Last request")
}

#[test]
fn only_a_monitor_gets_an_empty_scrape_of_the_gateways_endpoint() -> Result<()> {
    const FORWARDED: &str = "X-Forwarded-For: 192.0.2.7\r\n";

    let mut installation = Installation::start_with(json!({"SlimFaas/Group": "shop"}))?;
    let gateway = &mut installation.gateway;
    gateway.restart_with("SlimFaas__MonitoringCallers", "demo/worker")?;
    gateway.wait_until_ready()?;
    installation.apply(Rules::Public)?;
    for port in [Port::SwitchedService, Port::ProxiedService] {
        wait_until("the port of a Service", TIMEOUT, || {
            Ok(Connection::open(installation.address(port)).is_ok())
        })?;
    }

    // The first case is that of Prometheus, and each other differs from it in one way.
    for (caller, port, service_host, header, is_forwarded) in [
        (Caller::Worker, Port::SwitchedService, None, "", false),
        (Caller::Web, Port::SwitchedService, None, "", true),
        (Caller::Worker, Port::ProxiedService, None, "", true),
        (Caller::Worker, Port::SwitchedService, Some("app"), "", true),
        (Caller::Worker, Port::SwitchedService, None, FORWARDED, true),
    ] {
        let endpoint = installation.address(port).to_string();
        let host = service_host.unwrap_or(&endpoint);
        let rest =
            format!("Host: {host}\r\nX-Prometheus-Scrape-Timeout-Seconds: 9\r\n{header}\r\n");
        installation.backend.forget();

        // A scrape gets 503 until the gateway has decided that the group is awake.
        wait_until("a successful scrape", TIMEOUT, || {
            let mut scrape =
                installation.begin(caller, port, Role::Anonymous, "GET /metrics", &rest)?;
            Ok(scrape.answer()?.status == 200)
        })?;

        let has_reached_pod = installation.reached().contains("/metrics");
        assert_eq!(has_reached_pod, is_forwarded, "{caller:?} {port:?} {rest}");
    }
    Ok(())
}

#[test]
fn the_job_of_a_hook_is_use_during_off() -> Result<()> {
    let installation = Installation::start()?;
    let off = json!({"TimeZoneID": "UTC", "Periods": [{"Mode": "Off"}]});
    let db = json!({"SlimFaas/Group": "shop", "SlimFaas/Schedule": off.to_string()});
    installation.deploy("db", db)?;

    // With this time, the Job counts as new for as long as the test takes.
    let metadata = json!({
        "name": "migrate", "namespace": "demo", "uid": "migrate",
        "creationTimestamp": "2100-01-01T00:00:00Z",
        "annotations": {"helm.sh/hook": "pre-upgrade"},
    });
    let template = json!({
        "metadata": {"annotations": {"SlimFaas/Group": "shop"}},
        "spec": {"containers": [{"name": "c"}]},
    });
    installation.add_job(json!({"metadata": metadata, "spec": {"template": template}}));

    // Any other Job only delays the stop, which reads "Stays up because".
    wait_for_reason(&installation, "Up because the Job migrate is unfinished")
}
