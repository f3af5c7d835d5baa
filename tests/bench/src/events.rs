//! `bench events`: latency of event fan-out to many subscribers, with and without one that never
//! responds.

use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};
use xtask::binaries::{Build, gateway_binary};
use xtask::interrupts;
use xtask::terminal::progress;

use crate::measure::{latency_row, print_table};
use crate::process::{BenchProcess, free_port, loopback, request, start_function};

/// Interval between events, and the publisher's maximum wait. Both cases use the same interval,
/// since processes that have been idle respond more slowly.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(crate) struct FanOutOptions {
    /// Number of responsive subscribers, each a process
    #[arg(long, default_value_t = 50)]
    subscribers: usize,
    /// Number of events per case
    #[arg(long, default_value_t = 20)]
    events: usize,
}

/// Measures two events: `baseline` goes to the responsive subscribers, and `hanging` also goes to
/// one that never responds.
pub(crate) fn run(options: &FanOutOptions) -> Result<()> {
    let binary = gateway_binary(Build::Dist)?;
    let scratch = tempfile::tempdir()?;
    let responsive_subscribers = (0..options.subscribers)
        .map(|_| start_function(scratch.path()))
        .collect::<Result<Vec<_>>>()?;
    // The kernel accepts its connections, and nothing reads them.
    let hanging_subscriber = TcpListener::bind(loopback(0))?;

    let mut functions = vec![subscriber(
        hanging_subscriber.local_addr()?.port(),
        "hanging",
    )];
    for (_process, port) in &responsive_subscribers {
        functions.push(subscriber(*port, "baseline,hanging"));
    }
    let gateway_port = free_port()?;
    let _gateway = start_gateway(&binary, scratch.path(), gateway_port, &functions)?;

    let mut rows = Vec::new();
    for (event, case) in [("baseline", "all respond"), ("hanging", "one more hangs")] {
        progress(case);
        let delivery_millis = publish_series(options, gateway_port, event)?;
        rows.push(latency_row(case, &delivery_millis, &[0.5, 0.99, 1.0]));
    }

    let title = format!(
        "Delivery of {} events to {} subscribers",
        options.events, options.subscribers
    );
    print_table(&title, &["", "p50 ms", "p99 ms", "max ms"], &rows);
    Ok(())
}

fn start_gateway(
    binary: &Path,
    dir: &Path,
    port: u16,
    functions: &[Value],
) -> Result<BenchProcess> {
    let definitions = json!({ "Functions": functions });
    let mut command = BenchProcess::command(binary);
    command
        .arg("gateway")
        .env("SlimFaas__Store__Directory", "none")
        .env("MOCK_KUBERNETES_FUNCTIONS", definitions.to_string())
        .env("SLIMFAAS_PORTS", port.to_string())
        .env("SlimFaas__DrainTimeoutSeconds", "0");

    let mut gateway = BenchProcess::start("gateway", dir, &mut command)?;
    gateway
        .wait_until(|| Ok(request(port, "POST", "/publish-event/baseline", "")?.status == 204))?;
    Ok(gateway)
}

/// Publishes an event each [`INTERVAL`], and returns the latencies of all deliveries.
fn publish_series(options: &FanOutOptions, port: u16, event: &str) -> Result<Vec<f64>> {
    let mut millis = Vec::new();
    for _ in 0..options.events {
        interrupts::check()?;
        let start = Instant::now();
        millis.extend(publish(port, event, options.subscribers)?);
        std::thread::sleep(INTERVAL.saturating_sub(start.elapsed()));
    }
    Ok(millis)
}

/// Describes a function at `port` that subscribes to the comma-separated `events`.
fn subscriber(port: u16, events: &str) -> Value {
    json!({
        "Name": format!("f{port}"),
        "Url": format!("http://127.0.0.1:{port}"),
        "Annotations": { "SlimFaas/SubscribeEvents": events },
    })
}

/// Publishes one event and returns the latency of each successful delivery, in milliseconds.
fn publish(port: u16, event: &str, expected: usize) -> Result<Vec<f64>> {
    let prefer = format!(
        "prefer: return=representation, wait={}\r\n",
        INTERVAL.as_secs()
    );
    let response = request(port, "POST", &format!("/publish-event/{event}"), &prefer)?;
    let report: Value = serde_json::from_str(&response.body)?;

    let deliveries = report["Deliveries"]
        .as_array()
        .context("the report lists no deliveries")?;
    let delivered = deliveries
        .iter()
        .filter(|delivery| delivery["Outcome"] == "delivered");
    let millis: Vec<f64> = delivered
        .filter_map(|delivery| delivery["Milliseconds"].as_f64())
        .collect();

    ensure!(
        millis.len() == expected,
        "expected {expected} successful deliveries: {report}"
    );
    Ok(millis)
}
