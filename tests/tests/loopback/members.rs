//! What counts as use of a member on Kubernetes. A fake API server lists the pods, and no agent
//! reports, so the tests read the gateway's reasons instead of waiting for a stop.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::access::{Caller, Installation, Port, Role, Rules};
use slimfaas_tests::wait::wait_until;

use super::client::Connection;

const TIMEOUT: Duration = Duration::from_secs(180);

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
