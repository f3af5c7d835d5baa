//! `bench delays`: stores a million delayed calls, each with an idempotency key, and then measures
//! how late further calls reach the function after their delay.

use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use xtask::binaries::{Build, gateway_binary};
use xtask::interrupts;
use xtask::terminal::progress;

use crate::function;
use crate::gateways::{ANY_LABEL, BenchGateways, function as function_at, metric};
use crate::load::{BenchLoad, HttpExchange, ID_PLACEHOLDER, Protocol};
use crate::measure::{measure, print_table, quantile};
use crate::process::{TIMEOUT, free_port, request};

const PATH: &str = "/async-function/later/0";
/// Calls of one measurement.
const CALLS_PER_BATCH: u64 = 100_000;
/// Delay of the timed calls, and the interval at which they are sent.
const DELAY: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_millis(10);
/// Delay of the stored calls: a day, so that none falls due during the benchmark.
const BACKLOG_DELAY_SECONDS: u64 = 86_400;
const BATCH_TIMEOUT: Duration = Duration::from_secs(600);
const BODY_BYTES: usize = 256;
const CONNECTIONS: usize = 256;

#[derive(Args)]
pub(crate) struct DelayOptions {
    /// Gateway nodes
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// Calls that are delayed by a day; rounded down to a multiple of 100000
    #[arg(long, default_value_t = 1_000_000)]
    elements: u64,
    /// Calls whose lateness is measured
    #[arg(long, default_value_t = 1000)]
    calls: usize,
}

pub(crate) fn run(options: &DelayOptions) -> Result<()> {
    let binary = gateway_binary(Build::Dist)?;
    let scratch = tempfile::tempdir()?;
    let port = free_port()?;
    let deliveries = function::spawn(port);
    let function = function_at("later", port, 64);
    let gateways = BenchGateways::start(&binary, scratch.path(), options.nodes, &function)?;

    let mut rows = Vec::new();
    for _ in 0..options.elements / CALLS_PER_BATCH {
        rows.push(store_batch(&gateways)?);
    }
    let head = ["delayed", "keys", "req/s", "RSS MiB of the largest node"];
    print_table(&format!("{} node(s)", options.nodes), &head, &rows);

    let due_times = send_timed_calls(&gateways, options.calls)?;
    let lateness = lateness_ms(&due_times, &deliveries)?;
    print_lateness(&lateness, &gateways.memory_mib()?);
    Ok(())
}

/// Stores [`CALLS_PER_BATCH`] delayed calls, each with its own idempotency key. Returns a table
/// row: the calls and keys stored so far, the request rate, and the memory of the largest node.
fn store_batch(gateways: &BenchGateways) -> Result<Vec<String>> {
    let headers =
        format!("slimfaas-delay: {BACKLOG_DELAY_SECONDS}\r\nidempotency-key: {ID_PLACEHOLDER}\r\n");
    let load = BenchLoad {
        addresses: gateways.addresses(),
        protocol: Protocol::Http(HttpExchange::enqueue(PATH, &headers, BODY_BYTES)),
        connections: CONNECTIONS,
        window: 1,
        warmup: Duration::ZERO,
        period: BATCH_TIMEOUT,
        max_requests: CALLS_PER_BATCH,
    };
    let sample = measure(&load, &gateways.processes)?;

    // The store is replicated, so one node reports the totals.
    let port = gateways.ports[0];
    let delayed_calls = metric(port, "slimfaas_function_queue_delayed_items", ANY_LABEL)?;
    let calls_per_second = sample.requests_per_second;
    progress(&format!(
        "{delayed_calls:>8} stored: {calls_per_second:>6.0}/s"
    ));

    let idempotency_keys = metric(port, "slimfaas_function_idempotency_keys", ANY_LABEL)?;
    Ok(vec![
        delayed_calls.to_string(),
        idempotency_keys.to_string(),
        format!("{calls_per_second:.0}"),
        format_largest(&sample.memory_mib),
    ])
}

fn format_largest(mebibytes: &[f64]) -> String {
    format!("{:.0}", mebibytes.iter().copied().fold(0.0, f64::max))
}

/// Sends calls with a short delay to the gateways in turn, and returns when each is due.
fn send_timed_calls(gateways: &BenchGateways, calls: usize) -> Result<Vec<Instant>> {
    let delay = format!("slimfaas-delay: {}\r\n", DELAY.as_secs());
    let mut due_times = Vec::new();
    for port in gateways.ports.iter().cycle().take(calls) {
        interrupts::check()?;
        due_times.push(Instant::now() + DELAY);
        let answer = request(*port, "POST", PATH, &delay)?;
        ensure!(
            answer.status == 202,
            "status {}: {}",
            answer.status,
            answer.body
        );
        std::thread::sleep(INTERVAL);
    }
    Ok(due_times)
}

fn lateness_ms(due_times: &[Instant], deliveries: &Receiver<Instant>) -> Result<Vec<f64>> {
    let mut lateness = Vec::new();
    // The calls fall due in the order in which they were sent.
    for due in due_times {
        let called = deliveries
            .recv_timeout(TIMEOUT)
            .context("a call was not delivered")?;
        let late_by = called
            .checked_duration_since(*due)
            .context("a call was delivered early")?;
        lateness.push(late_by.as_secs_f64() * 1e3);
    }
    Ok(lateness)
}

fn print_lateness(millis: &[f64], memory_mib: &[f64]) {
    let mut row = [0.5, 0.99, 1.0]
        .map(|part| format!("{:.1}", quantile(millis.iter().copied(), part)))
        .to_vec();
    row.push(format_largest(memory_mib));
    print_table(
        "From the end of the delay to the function",
        &["p50 ms", "p99 ms", "max ms", "RSS MiB"],
        &[row],
    );
}
