//! The shipped panels and alerts, as a real Prometheus evaluates them for a real gateway.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::gateway::{loopback, reserve_ports};
use slimfaas_tests::manifests::{alert_rules, monitoring};
use slimfaas_tests::process::{Scratch, Server};
use slimfaas_tests::wait::eventually;
use slimfaas_tests::{require, tools};

use super::client;
use super::gateway::Gateway;

const LIMIT: Duration = Duration::from_secs(90);

const MANIFEST: &str = r#"schemaVersion: 1
name: test
functions:
  fun:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/ReplicasMin: "0"
      SlimFaas/SubscribeEvents: "Public:paid"
      SlimFaas/Configuration: '{"DefaultPublish": {"TimeoutRetries": []}}'
"#;

struct Prometheus {
    address: SocketAddr,
    _server: Server,
    _scratch: Scratch,
}

impl Prometheus {
    /// Starts a Prometheus that scrapes `gateway` and evaluates the shipped alerts each second.
    fn start(gateway: SocketAddr) -> Result<Self> {
        let scratch = Scratch::new("prometheus")?;
        let rules = alert_rules()?;
        let configuration = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{
                "job_name": "gateways",
                "honor_labels": true,
                "static_configs": [{"targets": [gateway], "labels": {"namespace": "default"}}],
            }],
        });
        std::fs::write(scratch.path().join("rules.yaml"), rules.to_string())?;
        std::fs::write(
            scratch.path().join("prometheus.yml"),
            configuration.to_string(),
        )?;

        let address = loopback(reserve_ports(1)?);
        let mut command = Command::new(tools::find("prometheus")?);
        command
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(scratch.path());
        let server = Server::start("prometheus", &mut command, address, scratch.path())?;
        Ok(Self {
            address,
            _server: server,
            _scratch: scratch,
        })
    }

    /// Waits until `query` has a result.
    fn wait_for(&self, query: &str) -> Result<()> {
        let encoded: Vec<String> = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let target = format!("/api/v1/query?query={}", encoded.concat());

        eventually(query, LIMIT, || {
            let answer = client::get(self.address, &target)?;
            // Prometheus answers with 503 while it starts.
            ensure!(matches!(answer.status, 200 | 503), "{}", answer.text());
            let answer: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
            Ok(answer["data"]["result"].get(0).map(drop))
        })
    }
}

/// Returns the query of the panel that contains `text`, for all functions.
fn panel(text: &str) -> Result<String> {
    let dashboard = std::fs::read_to_string(monitoring().join("dashboard.json"))?;
    let dashboard: Value = serde_json::from_str(&dashboard)?;

    let panels = dashboard["panels"].as_array().context("it has panels")?;
    let query = panels
        .iter()
        .filter_map(|panel| panel["targets"][0]["expr"].as_str())
        .find(|query| query.contains(text))
        .with_context(|| format!("no panel has {text}"))?;
    Ok(query
        .replace("$__rate_interval", "5m")
        .replace("$namespace", ".*")
        .replace("$function", ".*"))
}

#[test]
fn panels_show_first_events_and_alerts_notice_losses() -> Result<()> {
    if let Err(missing) = tools::find("prometheus") {
        let test = "panels_show_first_events_and_alerts_notice_losses";
        require::skip_or_fail("loopback", test, &missing);
        return Ok(());
    }
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    let prometheus = Prometheus::start(gateway.address)?;
    prometheus.wait_for("slimfaas_functions")?;

    // The function's first call is a cold start and a 500.
    assert_eq!(gateway.get("/function/fun/status/500")?.status, 500);
    for query in [
        r#"increase(slimfaas_function_requests_total{code="5xx"}[5m]) > 0"#,
        "increase(slimfaas_function_cold_start_duration_seconds_count[5m]) > 0",
        &panel(r#"code="5xx""#)?,
        &panel("slimfaas_function_cold_start_duration_seconds_count")?,
        &panel("slimfaas_scale_decisions_total")?,
    ] {
        prometheus.wait_for(query)?;
    }

    client::post(gateway.address, "/publish-event/paid/status/422", b"{}")?;
    gateway.wait_for_log("failed to deliver an event")?;
    prometheus.wait_for(r#"ALERTS{alertname="SlimFaasEventsLost", alertstate="firing"}"#)?;

    // promtool's cases show that the alert fires a minute after it is pending.
    drop(gateway);
    prometheus.wait_for(r#"ALERTS{alertname="SlimFaasNoGateway", namespace="default"}"#)
}
