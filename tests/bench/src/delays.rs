//! `bench delays`: stores a million delayed calls, each with an idempotency key, and then measures
//! how late further calls reach the function after their delay.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use xtask::binaries::{Build, gateway_binary};
use xtask::interrupts;
use xtask::terminal::progress;

use crate::function;
use crate::gateways::{BenchGateways, function as function_at, metric};
use crate::load::{BenchLoad, Protocol, UNIQUE};
use crate::measure::{measure, memory, print_table, quantile};
use crate::process::{TIMEOUT, free_port, loopback, request};

const PATH: &str = "/async-function/later/0";
/// Calls of one measurement.
const STEP: u64 = 100_000;
/// Delay of the timed calls, and the interval at which they are sent.
const DELAY: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_millis(10);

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

pub(crate) fn run(
    DelayOptions {
        nodes,
        elements,
        calls,
    }: &DelayOptions,
) -> Result<()> {
    let (binary, scratch, port) = (
        gateway_binary(Build::Dist)?,
        tempfile::tempdir()?,
        free_port()?,
    );
    let (sender, delivered) = mpsc::channel();
    std::thread::spawn(move || function::serve(port, move |time| _ = sender.send(time)));
    let gateways = BenchGateways::start(
        &binary,
        scratch.path(),
        *nodes,
        &function_at("later", port, 64),
    )?;
    let headers = format!("slimfaas-delay: 86400\r\nidempotency-key: {UNIQUE}\r\n");
    let load = BenchLoad {
        addresses: gateways.ports.iter().copied().map(loopback).collect(),
        protocol: Protocol::Http {
            path: PATH.to_owned(),
            headers,
            upload: 256,
            status: 202,
            download: 0,
        },
        connections: 256,
        window: 1,
        warmup: Duration::ZERO,
        period: Duration::from_secs(600),
        requests: STEP,
    };
    let mut rows = Vec::new();
    for _ in 0..elements / STEP {
        let sample = measure(&load, &gateways.processes)?;
        let count = |name| metric(gateways.ports[0], name, "").map(|count| count.to_string());
        let highest = sample.memory_mib.iter().copied().fold(0.0, f64::max);
        let stored = count("slimfaas_function_queue_delayed_items")?;
        progress(&format!(
            "{stored:>8} stored: {:>6.0}/s",
            sample.requests_per_second
        ));
        let keys = count("slimfaas_function_idempotency_keys")?;
        rows.push(vec![
            stored,
            keys,
            format!("{:.0}", sample.requests_per_second),
            format!("{highest:.0}"),
        ]);
    }
    print_table(
        &format!("{nodes} node(s)"),
        &["delayed", "keys", "req/s", "RSS MiB of the largest node"],
        &rows,
    );

    let (mut due, delay) = (
        Vec::new(),
        format!("slimfaas-delay: {}\r\n", DELAY.as_secs()),
    );
    for port in gateways.ports.iter().cycle().take(*calls) {
        interrupts::check()?;
        due.push(Instant::now() + DELAY);
        let answer = request(*port, "POST", PATH, &delay)?;
        ensure!(
            answer.status == 202,
            "status {}: {}",
            answer.status,
            answer.body
        );
        std::thread::sleep(INTERVAL);
    }
    // The calls fall due in the order in which they were sent.
    let late = due.into_iter().map(|due| {
        let called = delivered
            .recv_timeout(TIMEOUT)
            .context("a call was not delivered")?;
        Ok(called
            .checked_duration_since(due)
            .context("a call was delivered early")?
            .as_secs_f64()
            * 1e3)
    });
    let late = late.collect::<Result<Vec<_>>>()?;
    let highest = gateways
        .processes
        .iter()
        .map(memory)
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .fold(0.0, f64::max);
    let mut row = [0.5, 0.99, 1.0]
        .map(|part| format!("{:.1}", quantile(late.iter().copied(), part)))
        .to_vec();
    row.push(format!("{highest:.0}"));
    print_table(
        "From the end of the delay to the function",
        &["p50 ms", "p99 ms", "max ms", "RSS MiB"],
        &[row],
    );
    Ok(())
}
