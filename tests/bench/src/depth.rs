//! `bench depth`: stores a million calls for a paused function, then delivers them. Memory and
//! latency must not depend on the length of the queue.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use serde::Serialize;
use xtask::binaries::{Build, gateway_binary};
use xtask::interrupts;
use xtask::terminal::{line, progress};

use crate::gateways::{BenchGateways, function, metric};
use crate::load::{BenchLoad, HttpExchange, Protocol};
use crate::measure::{Sample, measure, print_table, quantile, time_disk_syncs, write_json};
use crate::process::start_function;

const NAME: &str = "deep";
const BODY_BYTES: usize = 1024;
/// Calls of one measurement.
const CALLS_PER_STEP: u64 = 50_000;
/// Timeout for storing or delivering the requests of one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// Sampling interval while the queue drains.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before memory is read, since allocators release it lazily.
const SETTLE_TIME: Duration = Duration::from_secs(2);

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

/// The measurements of one run.
#[derive(Serialize)]
struct DepthResults {
    readings: DrainProgress,
    /// Rows with the memory and the file sizes at each stage.
    usage_rows: Vec<Vec<String>>,
    fill_samples: Vec<Sample>,
}

pub(crate) fn run(options: &DepthOptions) -> Result<()> {
    ensure!(
        options.elements > 0 && options.elements.is_multiple_of(CALLS_PER_STEP),
        "--elements must be a multiple of {CALLS_PER_STEP}"
    );

    let binary = gateway_binary(Build::Dist)?;
    let scratch = tempfile::tempdir()?;
    let disk_ms = quantile(time_disk_syncs(scratch.path())?, 0.5);
    let (_function, port) = start_function(scratch.path())?;
    let definition = function(NAME, port, options.slots);
    let gateways = BenchGateways::start(&binary, scratch.path(), options.nodes, &definition)?;

    let results = fill_and_drain(options, &gateways, scratch.path())?;

    print_steps(options, &results.fill_samples);
    let head = ["", "RSS MiB of each", "files of all, MiB"];
    print_table("Nodes", &head, &results.usage_rows);
    print_delivered(&results.readings, options.slots);
    line(&format!(
        "\nthis disk, 4 KiB and fdatasync: p50 {disk_ms:.2} ms"
    ));
    write_json(options.json.as_deref(), &results)
}

/// Fills the queue of the paused function and then drains it, recording memory at each stage.
fn fill_and_drain(
    options: &DepthOptions,
    gateways: &BenchGateways,
    dir: &Path,
) -> Result<DepthResults> {
    gateways.pause(NAME)?;
    let mut usage_rows = vec![usage_row("before the first call", gateways, dir)?];

    let fill_samples = fill(options, gateways)?;
    std::thread::sleep(SETTLE_TIME);
    usage_rows.push(usage_row("all stored", gateways, dir)?);

    gateways.resume(NAME)?;
    let DrainResults {
        readings,
        peak_memory_mib,
    } = drain(gateways)?;
    usage_rows.push(peak_usage_row(&peak_memory_mib));

    std::thread::sleep(SETTLE_TIME);
    usage_rows.push(usage_row("all delivered", gateways, dir)?);
    Ok(DepthResults {
        readings,
        usage_rows,
        fill_samples,
    })
}

/// Stores all calls, and returns a sample for each [`CALLS_PER_STEP`] of them.
fn fill(options: &DepthOptions, gateways: &BenchGateways) -> Result<Vec<Sample>> {
    let path = format!("/async-function/{NAME}/0");
    let load = BenchLoad {
        addresses: gateways.addresses(),
        protocol: Protocol::Http(HttpExchange::enqueue(&path, "", BODY_BYTES)),
        connections: options.callers,
        window: 1,
        warmup: Duration::ZERO,
        period: STEP_TIMEOUT,
        max_requests: CALLS_PER_STEP,
    };

    let mut samples = Vec::new();
    for step in 1..=options.elements / CALLS_PER_STEP {
        let sample = measure(&load, &gateways.processes)?;
        progress(&format!(
            "{:>8} stored: {:>6.0}/s",
            step * CALLS_PER_STEP,
            sample.requests_per_second
        ));
        samples.push(sample);
    }
    Ok(samples)
}

fn print_steps(options: &DepthOptions, samples: &[Sample]) {
    let DepthOptions { nodes, callers, .. } = options;
    let rows: Vec<_> = samples
        .iter()
        .zip(1..)
        .map(|(sample, step)| step_row(step * CALLS_PER_STEP, sample))
        .collect();
    let title = format!("{nodes} node(s), {callers} callers, {BODY_BYTES} bytes each");
    let head = [
        "stored",
        "req/s",
        "p50 ms",
        "p99 ms",
        "RSS MiB of each node",
    ];
    print_table(&title, &head, &rows);
}

fn step_row(stored: u64, sample: &Sample) -> Vec<String> {
    vec![
        stored.to_string(),
        format!("{:.0}", sample.requests_per_second),
        format!("{:.2}", sample.p50_micros / 1e3),
        format!("{:.2}", sample.p99_micros / 1e3),
        format_list(&sample.memory_mib),
    ]
}

/// Memory of each node, and the size of all files.
fn usage_row(name: &str, gateways: &BenchGateways, dir: &Path) -> Result<Vec<String>> {
    let memory = gateways.memory_mib()?;
    let sizes = xtask::packages::output(std::process::Command::new("du").args(["-sm"]).arg(dir))?;
    let size = sizes.split_whitespace().next().unwrap_or_default();
    Ok(vec![name.to_owned(), format_list(&memory), size.to_owned()])
}

/// Like [`usage_row`], for the drain, during which file sizes are not sampled.
fn peak_usage_row(memory_mib: &[f64]) -> Vec<String> {
    vec![
        "highest while draining".to_owned(),
        format_list(memory_mib),
        String::new(),
    ]
}

fn format_list(mebibytes: &[f64]) -> String {
    mebibytes
        .iter()
        .map(|value| format!("{value:.0}"))
        .collect::<Vec<_>>()
        .join(", ")
}

struct DrainResults {
    readings: DrainProgress,
    /// Highest resident memory of each node.
    peak_memory_mib: Vec<f64>,
}

/// Samples deliveries and memory until all queued requests are delivered.
fn drain(gateways: &BenchGateways) -> Result<DrainResults> {
    let start = Instant::now();
    let port = gateways.ports[0];
    let label = format!("function=\"{NAME}\"");
    let stored_count = metric(port, "slimfaas_async_enqueued_total", &label)?;

    // Each reading holds the elapsed seconds and the calls delivered until then.
    let mut readings = vec![(0.0, 0)];
    let mut peak_memory_mib = vec![0.0; gateways.processes.len()];
    let mut last_milestone = 0;
    let mut deadline = start + STEP_TIMEOUT;
    while last_milestone < stored_count {
        std::thread::sleep(SAMPLE_INTERVAL);
        interrupts::check()?;

        let delivered_count = metric(port, "slimfaas_async_succeeded_total", &label)?;
        readings.push((start.elapsed().as_secs_f64(), delivered_count));
        for (peak, current) in peak_memory_mib.iter_mut().zip(gateways.memory_mib()?) {
            *peak = current.max(*peak);
        }

        // Each step of deliveries gets a new deadline, so that only a stall times out.
        if delivered_count >= last_milestone + CALLS_PER_STEP || delivered_count == stored_count {
            progress(&format!("{delivered_count:>8} of {stored_count} delivered"));
            last_milestone = delivered_count;
            deadline = Instant::now() + STEP_TIMEOUT;
        }
        ensure!(
            Instant::now() < deadline,
            "deliveries stalled at {delivered_count} of {stored_count}"
        );
    }

    Ok(DrainResults {
        readings,
        peak_memory_mib,
    })
}

/// Prints the rate of each quarter of the calls.
fn print_delivered(delivered: &DrainProgress, slots: u32) {
    let mut rows = Vec::new();
    for quarter in 1..=4 {
        let (start_seconds, start_count) = end_of_quarter(delivered, quarter - 1);
        let (end_seconds, end_count) = end_of_quarter(delivered, quarter);
        let rate = (end_count - start_count) as f64 / (end_seconds - start_seconds);
        rows.push(vec![format!("quarter {quarter}"), format!("{rate:.0}")]);
    }

    let title = format!("Delivered to a function with {slots} slots");
    print_table(&title, &["", "calls/s"], &rows);
}

/// Returns the first reading at which so many quarters of all calls were delivered.
fn end_of_quarter(delivered: &DrainProgress, quarter: u64) -> (f64, u64) {
    let total = delivered.last().map_or(0, |(_, count)| *count);
    delivered
        .iter()
        .find(|(_, count)| *count >= total * quarter / 4)
        .copied()
        .unwrap_or_default()
}
