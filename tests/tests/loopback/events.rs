//! Events: one request to every replica of every subscriber, even if others are slow, scaled to
//! zero or gone.

mod bad_input;
mod cloud_events;
mod delivery;
mod limits;
mod many;
mod stored;
mod walkthrough;

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::client::{Answer, Connection};
use super::gateway::{Fixed, Gateway};

const LIMIT: Duration = Duration::from_secs(60);

const CLOUD_EVENT: &str =
    "ce-specversion: 1.0\r\nce-id: 1\r\nce-source: /tests\r\nce-type: reload\r\n";

/// Returns the annotations of a subscriber of `reload` without retries, whose timeout no test
/// reaches.
fn subscriber() -> Value {
    annotations(
        "reload",
        &json!({"HttpTimeout": 3600, "TimeoutRetries": [], "HttpStatusRetries": [500]}),
    )
}

fn annotations(events: &str, publish: &Value) -> Value {
    json!({
        "SlimFaas/SubscribeEvents": events,
        "SlimFaas/Configuration": json!({"DefaultPublish": publish}).to_string(),
    })
}

/// A gateway in front of one subscriber.
fn gateway(address: std::net::SocketAddr, annotations: &Value) -> Fixed<'static> {
    Fixed::new().function("f", format!("http://{address}"), annotations)
}

/// Publishes an event; each of the additional `headers` ends with CRLF.
fn publish(gateway: &Gateway, target: &str, headers: &str, body: &[u8]) -> Result<Answer> {
    let mut connection = Connection::open(gateway.address)?;
    let length = body.len();
    let head =
        format!("POST {target} HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n{headers}\r\n");
    connection.send(head)?;
    connection.send(body)?;
    connection.answer()
}

/// Publishes an event, waits for all of its deliveries, and returns their reports.
fn deliveries(gateway: &Gateway, target: &str, headers: &str, body: &[u8]) -> Result<Vec<Value>> {
    let answer = publish(
        gateway,
        target,
        &format!("Prefer: return=representation\r\n{headers}"),
        body,
    )?;
    ensure!(answer.status == 200, "{}{}", answer.head, answer.text());
    assert_eq!(
        answer.header("content-type"),
        Some("application/json; charset=utf-8")
    );
    assert_eq!(
        answer.header("preference-applied"),
        Some("return=representation")
    );
    let report: Value = serde_json::from_slice(&answer.body)?;
    assert_eq!(report["Complete"], true, "{report}");
    Ok(report["Deliveries"].as_array().cloned().unwrap_or_default())
}

fn outcomes(deliveries: &[Value]) -> Vec<&str> {
    deliveries
        .iter()
        .map(|delivery| delivery["Outcome"].as_str().unwrap_or_default())
        .collect()
}

/// Returns the number of deliveries that have ended with `outcome`.
fn counted(gateway: &Gateway, outcome: &str) -> Result<u64> {
    gateway.metric(
        "slimfaas_event_deliveries_total",
        &[r#"event="reload""#, &format!("outcome=\"{outcome}\"")],
    )
}
