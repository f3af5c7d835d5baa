//! `slimfaas publish`: publishes a CloudEvent and shows the result of each delivery.

use std::io::{self, Read as _, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use http::StatusCode;
use serde_json::Value;
use slimfaas_platform::clock;
use slimfaas_proxy::events::publisher::{self, CloudEvent};

use crate::connection::GatewayOptions;

/// The default content type.
const JSON: &str = "application/json";

#[derive(Args)]
pub(super) struct PublishArguments {
    /// The event's type, to which functions subscribe (annotation SlimFaas/SubscribeEvents).
    #[arg(value_name = "TYPE")]
    event_type: String,
    /// The event's source: a URI, or any path.
    #[arg(long, default_value = "/slimfaas/cli")]
    source: String,
    /// The event's ID, unique within its source; random by default.
    #[arg(long)]
    id: Option<String>,
    /// The subject within the source.
    #[arg(long)]
    subject: Option<String>,
    /// An additional attribute; may be repeated.
    #[arg(long = "attribute", value_name = "NAME=VALUE")]
    attributes: Vec<String>,
    /// The event's data.
    #[arg(long, conflicts_with = "data_file")]
    data: Option<String>,
    /// A file with the event's data; - is standard input.
    #[arg(long, value_name = "FILE")]
    data_file: Option<PathBuf>,
    /// The data's content type; application/json by default.
    #[arg(long)]
    content_type: Option<String>,
    /// Timeout in seconds, including cold starts and retries.
    #[arg(long, default_value_t = 600)]
    timeout: u64,
    #[command(flatten)]
    gateway: GatewayOptions,
}

pub(super) async fn run(event: PublishArguments) -> anyhow::Result<()> {
    let (gateway, timeout) = (
        event.gateway.connect().await?,
        Duration::from_secs(event.timeout),
    );
    let (status, body) = publisher::publish(&gateway.url, cloud_event(event)?, timeout).await?;
    show(status, &body)
}

fn cloud_event(event: PublishArguments) -> anyhow::Result<CloudEvent> {
    let data = match (event.data, event.data_file) {
        (Some(text), _) => Some(text.into_bytes()),
        (None, Some(path)) => {
            Some(read(&path).with_context(|| format!("cannot read {}", path.display()))?)
        }
        (None, None) => None,
    };
    let id = event
        .id
        .unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    let time = clock::utc().to_rfc3339_opts(chrono::SecondsFormat::Millis, true);
    let mut attributes = vec![
        ("type".to_owned(), event.event_type),
        ("source".to_owned(), event.source),
        ("id".to_owned(), id),
        ("time".to_owned(), time),
    ];
    attributes.extend(event.subject.map(|subject| ("subject".to_owned(), subject)));
    for attribute in event.attributes {
        let (name, value) = attribute
            .split_once('=')
            .context("an attribute is written NAME=VALUE")?;
        attributes.push((name.to_owned(), value.to_owned()));
    }
    let content_type = event
        .content_type
        .or_else(|| data.is_some().then(|| JSON.to_owned()));
    Ok(CloudEvent {
        attributes,
        content_type,
        data: data.unwrap_or_default().into(),
    })
}

fn read(path: &PathBuf) -> io::Result<Vec<u8>> {
    if path.as_os_str() != "-" {
        return std::fs::read(path);
    }
    let mut data = Vec::new();
    io::stdin().read_to_end(&mut data)?;
    Ok(data)
}

/// Prints a line for each delivery. Fails unless all succeeded.
fn show(status: StatusCode, body: &[u8]) -> anyhow::Result<()> {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    ensure!(
        status != StatusCode::NOT_FOUND,
        "no subscriber of this event accepts it from this caller"
    );
    let detail = response["detail"]
        .as_str()
        .unwrap_or("the response has no details");
    ensure!(
        status == StatusCode::OK,
        "the gateway answered {status}: {detail}"
    );
    let deliveries = response["Deliveries"]
        .as_array()
        .context("the response is not from a gateway")?;
    let mut out = io::stdout();
    let mut failed = 0;
    for delivery in deliveries {
        let text = |name: &str| delivery[name].as_str().unwrap_or_default();
        // Reports for external callers have neither replicas nor external addresses.
        let named = [text("Target"), text("Function"), "external address"];
        let target = named
            .into_iter()
            .find(|name| !name.is_empty())
            .unwrap_or_default();
        let status = delivery["Status"]
            .as_u64()
            .map_or_else(String::new, |status| format!(" {status}"));
        let (attempts, millis) = (&delivery["Attempts"], &delivery["Milliseconds"]);
        writeln!(
            out,
            "{target}: {}{status} ({attempts} attempts, {millis} ms)",
            text("Outcome")
        )?;
        failed += usize::from(text("Outcome") != "delivered");
    }
    ensure!(
        failed == 0,
        "{failed} of {} deliveries failed",
        deliveries.len()
    );
    Ok(())
}
