//! `bench depth`: stores a million calls for a paused function, then delivers them. Memory and
//! latency must not depend on the length of the queue.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::json;
use xtask::binaries::{Build, gateway_binary};
use xtask::interrupts;
use xtask::terminal::{line, progress};

use crate::gateways::{BenchGateways, function, metric};
use crate::load::{BenchLoad, Protocol};
use crate::measure::{Sample, disk_syncs, measure, memory, print_table, quantile, write_json};
use crate::process::{loopback, start_function};

const NAME: &str = "deep";
const BODY_BYTES: usize = 1024;
/// Calls of one measurement.
const STEP: u64 = 50_000;
/// Timeout for storing or delivering the requests of one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// Sampling interval while the queue drains.
const INTERVAL: Duration = Duration::from_millis(500);
/// Delay before memory is read, since allocators release it lazily.
const SETTLE: Duration = Duration::from_secs(2);

/// Seconds since the function was resumed, and calls delivered until then.
type DrainProgress = Vec<(f64, u64)>;

#[derive(Args)]
pub(crate) struct DepthOptions {
    /// Gateway nodes
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// Requests to enqueue; a multiple of 50000
    #[arg(long, default_value_t = 1_000_000)]
    elements: u64,
    /// Concurrent callers
    #[arg(long, default_value_t = 64)]
    callers: usize,
    /// Calls that the function handles at once
    #[arg(long, default_value_t = 64)]
    slots: u32,
    /// Write all measurements to this file
    #[arg(long)]
    json: Option<PathBuf>,
}

pub(crate) fn run(options: &DepthOptions) -> Result<()> {
    let DepthOptions {
        nodes,
        elements,
        callers,
        slots,
        json,
    } = options;
    ensure!(
        *elements > 0 && elements.is_multiple_of(STEP),
        "--elements must be a multiple of {STEP}"
    );
    let binary = gateway_binary(Build::Dist)?;
    let scratch = tempfile::tempdir()?;
    let disk = disk_syncs(scratch.path())?;
    let (_function, port) = start_function(scratch.path())?;
    let gateways = BenchGateways::start(
        &binary,
        scratch.path(),
        *nodes,
        &function(NAME, port, *slots),
    )?;
    gateways.set_paused(NAME, true)?;
    let mut stages = vec![stage("before the first call", &gateways, scratch.path())?];
    let load = BenchLoad {
        addresses: gateways.ports.iter().copied().map(loopback).collect(),
        protocol: Protocol::Http {
            path: format!("/async-function/{NAME}/0"),
            headers: String::new(),
            upload: BODY_BYTES,
            status: 202,
            download: 0,
        },
        connections: *callers,
        window: 1,
        warmup: Duration::ZERO,
        period: STEP_TIMEOUT,
        requests: STEP,
    };
    let mut samples = Vec::new();
    for step in 1..=elements / STEP {
        let sample = measure(&load, &gateways.processes)?;
        progress(&format!(
            "{:>8} stored: {:>6.0}/s",
            step * STEP,
            sample.requests_per_second
        ));
        samples.push(sample);
    }
    std::thread::sleep(SETTLE);
    stages.push(stage("all stored", &gateways, scratch.path())?);
    gateways.set_paused(NAME, false)?;
    let (delivered, highest) = drain(&gateways)?;
    stages.push(vec![
        "highest while draining".to_owned(),
        each(&highest),
        String::new(),
    ]);
    std::thread::sleep(SETTLE);
    stages.push(stage("all delivered", &gateways, scratch.path())?);

    let rows: Vec<_> = samples
        .iter()
        .zip(1..)
        .map(|(sample, step)| step_row(step * STEP, sample))
        .collect();
    let title = format!("{nodes} node(s), {callers} callers, {BODY_BYTES} bytes each");
    print_table(
        &title,
        &[
            "stored",
            "req/s",
            "p50 ms",
            "p99 ms",
            "RSS MiB of each node",
        ],
        &rows,
    );
    print_table(
        "Nodes",
        &["", "RSS MiB of each", "files of all, MiB"],
        &stages,
    );
    show_delivered(&delivered, *slots);
    line(&format!(
        "\nthis disk, 4 KiB and fdatasync: p50 {:.2} ms",
        quantile(disk, 0.5)
    ));
    write_json(
        json.as_deref(),
        &json!({ "steps": samples, "stages": stages, "delivered": delivered }),
    )
}

fn step_row(stored: u64, sample: &Sample) -> Vec<String> {
    vec![
        stored.to_string(),
        format!("{:.0}", sample.requests_per_second),
        format!("{:.2}", sample.p50_micros / 1e3),
        format!("{:.2}", sample.p99_micros / 1e3),
        each(&sample.memory_mib),
    ]
}

/// Memory of each node, and the size of all files.
fn stage(name: &str, gateways: &BenchGateways, dir: &Path) -> Result<Vec<String>> {
    let memory = gateways
        .processes
        .iter()
        .map(memory)
        .collect::<Result<Vec<_>>>()?;
    let sizes = xtask::packages::output(std::process::Command::new("du").args(["-sm"]).arg(dir))?;
    let size = sizes.split_whitespace().next().unwrap_or_default();
    Ok(vec![name.to_owned(), each(&memory), size.to_owned()])
}

fn each(mebibytes: &[f64]) -> String {
    mebibytes
        .iter()
        .map(|value| format!("{value:.0}"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Waits until all queued requests are delivered. Returns each node's highest memory too.
fn drain(gateways: &BenchGateways) -> Result<(DrainProgress, Vec<f64>)> {
    let start = Instant::now();
    let count = |name| metric(gateways.ports[0], name, &format!("function=\"{NAME}\""));
    let stored = count("slimfaas_async_enqueued_total")?;
    let (mut delivered, mut highest) = (vec![(0.0, 0)], vec![0.0; gateways.processes.len()]);
    let (mut last, mut deadline) = (0, start + STEP_TIMEOUT);
    while last < stored {
        std::thread::sleep(INTERVAL);
        interrupts::check()?;
        let done = count("slimfaas_async_succeeded_total")?;
        delivered.push((start.elapsed().as_secs_f64(), done));
        for (highest, process) in highest.iter_mut().zip(&gateways.processes) {
            *highest = memory(process)?.max(*highest);
        }
        if done >= last + STEP || done == stored {
            progress(&format!("{done:>8} of {stored} delivered"));
            (last, deadline) = (done, Instant::now() + STEP_TIMEOUT);
        }
        ensure!(
            Instant::now() < deadline,
            "deliveries stalled at {done} of {stored}"
        );
    }
    Ok((delivered, highest))
}

/// Prints the rate of each quarter of the calls.
fn show_delivered(delivered: &[(f64, u64)], slots: u32) {
    let all = delivered.last().map_or(0, |(_, count)| *count);
    let reached = |quarter: u64| {
        delivered
            .iter()
            .find(|(_, count)| *count >= all * quarter / 4)
            .copied()
            .unwrap_or_default()
    };
    let rows = (1..=4).map(|quarter| {
        let (from, to) = (reached(quarter - 1), reached(quarter));
        vec![
            format!("quarter {quarter}"),
            format!("{:.0}", (to.1 - from.1) as f64 / (to.0 - from.0)),
        ]
    });
    print_table(
        &format!("Delivered to a function with {slots} slots"),
        &["", "calls/s"],
        &rows.collect::<Vec<_>>(),
    );
}
