//! `bench instructions`: instructions of the gateway's own code for one synchronous call. The count
//! is stable within 1 % on any machine of an architecture, so it reveals regressions that timings
//! would hide.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use xtask::binaries::{Build, gateway_binary};
use xtask::packages;
use xtask::terminal::line;

use crate::load::{BenchLoad, HttpExchange, Protocol};
use crate::process::{BenchProcess, free_port, loopback, request, start_function};
use crate::sync::gateway_settings;

const CALLS: u64 = 20_000;
const PATH: &str = "/function/bench/64";
/// Maximum duration of the measurement; Valgrind slows the gateway down about fifty times.
const PERIOD: Duration = Duration::from_secs(600);

#[derive(Args)]
pub(crate) struct InstructionOptions {
    /// Fail if a call needs more than this
    #[arg(long)]
    at_most: Option<u64>,
}

pub(crate) fn run(options: &InstructionOptions) -> Result<()> {
    ensure!(
        packages::find("valgrind").is_some(),
        "valgrind is not installed"
    );

    let scratch = tempfile::tempdir()?;
    let (_function, function_port) = start_function(scratch.path())?;
    let port = free_port()?;
    let gateway = start_gateway(scratch.path(), port, function_port)?;
    let calls = send_instrumented_calls(&gateway, port)?;

    // Valgrind reports its count when the process exits.
    drop(gateway);
    let per_call = read_count(&scratch.path().join("gateway.log"))? / calls;
    line(&format!("a call takes {per_call} instructions"));
    ensure!(
        options.at_most.is_none_or(|limit| per_call <= limit),
        "more than {:?}: see docs/reference/benchmarks.md",
        options.at_most
    );
    Ok(())
}

fn start_gateway(dir: &Path, port: u16, function_port: u16) -> Result<BenchProcess> {
    let mut command = BenchProcess::command("valgrind");
    command.args([
        "--tool=callgrind",
        "--instr-atstart=no",
        "--callgrind-out-file=/dev/null",
    ]);
    command.arg(gateway_binary(Build::Release)?);
    gateway_settings(&mut command, port, function_port, 1);

    let mut gateway = BenchProcess::start("gateway", dir, &mut command)?;
    gateway.wait_until(|| Ok(request(port, "GET", PATH, "")?.status == 200))?;
    Ok(gateway)
}

/// Returns the number of calls during which instructions were counted.
fn send_instrumented_calls(gateway: &BenchProcess, port: u16) -> Result<u64> {
    let load = BenchLoad {
        addresses: vec![loopback(port)],
        protocol: Protocol::Http(HttpExchange::get(PATH, 64)),
        connections: 1,
        window: 1,
        warmup: Duration::from_secs(1),
        period: PERIOD,
        max_requests: CALLS,
    };

    let latencies = load.run(|| set_instrumentation(gateway, "on"))?;
    set_instrumentation(gateway, "off")?;
    Ok(latencies.histogram.len())
}

fn set_instrumentation(gateway: &BenchProcess, state: &str) -> Result<()> {
    let output = Command::new("callgrind_control")
        .args(["-i", state, &gateway.id().to_string()])
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "callgrind_control: {stderr}");
    Ok(())
}

fn read_count(log: &Path) -> Result<u64> {
    let text = std::fs::read_to_string(log)?;
    let (_, count) = text
        .lines()
        .find_map(|line| line.split_once("Collected : "))
        .context("valgrind has counted nothing")?;
    Ok(count.trim().parse()?)
}
