//! The usual setup: a gateway with one function, and a connector between it and a broker.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::backend::{Backend, Reply, Request, keep};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::{eventually, wait_until};

use super::broker::{Broker, Connector};
use super::gateway::{Fixed, Gateway};

pub(super) const LIMIT: Duration = Duration::from_secs(180);

/// Starts a gateway whose function `shop` subscribes to the event `paid`. The gateway retries
/// nothing, so each retry is the connector's.
pub(super) fn gateway(
    backend: &Backend,
    dir: &Scratch,
    options: &[(&str, &str)],
) -> Result<Gateway> {
    let configuration = json!({
        "DefaultAsync": {"HttpTimeout": 600, "TimeoutRetries": []},
        "DefaultPublish": {"TimeoutRetries": []},
    });
    let annotations = json!({
        "SlimFaas/SubscribeEvents": "Public:paid",
        "SlimFaas/Configuration": configuration.to_string(),
    });

    let mut fixed = Fixed::new()
        .function("shop", format!("http://{}", backend.address), &annotations)
        .set("SlimFaas__Store__Directory", dir.path().display());
    for (name, value) in options {
        fixed = fixed.set(name, value);
    }
    fixed.start()
}

pub(super) fn connector(
    broker: &Broker,
    gateway: &Gateway,
    bindings: &[&str],
) -> Result<Connector> {
    connector_with(broker, gateway, &[], bindings)
}

pub(super) fn connector_with(
    broker: &Broker,
    gateway: &Gateway,
    more_options: &[(&str, &str)],
    bindings: &[&str],
) -> Result<Connector> {
    let servers = broker.address.to_string();
    let url = format!("http://{}", gateway.address);
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("SlimFaas__BaseUrl", &*url),
        ("Kafka__CheckIntervalSeconds", "1"),
    ];
    Connector::start(&[&options, more_options].concat(), bindings)
}

pub(super) fn status(code: u16) -> Reply {
    keep(&format!(
        "HTTP/1.1 {code} Status\r\ncontent-length: 0\r\n\r\n"
    ))
}

/// Waits for a request with this body.
pub(super) fn wait_for(backend: &Backend, body: &[u8]) -> Result<Request> {
    eventually("a delivery", LIMIT, || {
        Ok(backend
            .requests()
            .into_iter()
            .find(|request| request.body == body))
    })
}

/// Counts the records of a consumer group with this outcome.
pub(super) fn outcomes(connector: &Connector, group: &str, outcome: &str) -> Result<u64> {
    let group = format!("group=\"{group}\"");
    let outcome = format!("outcome=\"{outcome}\"");
    connector.metric("slimfaaskafka_records_total", &[&group, &outcome])
}

pub(super) fn wait_for_outcomes(
    connector: &Connector,
    group: &str,
    outcome: &str,
    count: u64,
) -> Result<()> {
    wait_until(&format!("{count} of {group} {outcome}"), LIMIT, || {
        Ok(outcomes(connector, group, outcome)? == count)
    })
    .with_context(|| connector.log())
}

/// Waits until the lag of a consumer group is known, and is `lag`.
pub(super) fn wait_for_lag(connector: &Connector, group: &str, lag: u64) -> Result<()> {
    let label = format!("group=\"{group}\"");
    wait_until(&format!("a lag of {lag} for {group}"), LIMIT, || {
        let is_known = connector.metric("slimfaaskafka_up", &[&label])? == 1;
        Ok(is_known && connector.metric("slimfaaskafka_pending_messages", &[&label])? == lag)
    })
    .with_context(|| connector.log())
}

/// Reads a size or a duration of a test from the environment.
pub(super) fn variable_or<T: std::str::FromStr>(name: &str, default: T) -> T {
    std::env::var(name)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}
