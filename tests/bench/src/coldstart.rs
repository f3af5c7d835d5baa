//! `bench coldstart`: what the gateway adds to a function's own start.
//!
//! Calls a function without replicas and subtracts the time that the same command needs to listen
//! when it is started directly. The rest is the gateway's: starting the process, detecting that it
//! listens, forwarding the call.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};
use xtask::binaries::{Build, gateway_binary};
use xtask::interrupts;
use xtask::terminal::progress;

use crate::measure::{latency_row, print_table, quantile};
use crate::process::{BenchProcess, TIMEOUT, free_port, loopback, request};

/// Interval between connection attempts. A busy loop would take a core from the function.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

#[derive(Args)]
pub(crate) struct ColdstartOptions {
    /// Number of cold starts
    #[arg(long, default_value_t = 20)]
    calls: usize,
    /// The function's command; `{slimfaas}` is the gateway's binary, and `{port}` the port to
    /// listen on, as is PORT
    #[arg(long, default_value = "{slimfaas} example-function")]
    function: String,
    /// A path of the function that returns 200
    #[arg(long, default_value = "/hello/cold")]
    path: String,
}

/// Alternates direct starts of the function with cold calls through the gateway, and prints both.
pub(crate) fn run(options: &ColdstartOptions) -> Result<()> {
    let binary = gateway_binary(Build::Dist)?;
    let binary_path = binary.display().to_string();
    let command: Vec<String> = options
        .function
        .split_whitespace()
        .map(|word| word.replace("{slimfaas}", &binary_path))
        .collect();
    ensure!(!command.is_empty(), "--function is empty");

    let scratch = tempfile::tempdir()?;
    let port = free_port()?;
    let mut gateway = start_gateway(scratch.path(), port, &command, &binary)?;
    // Discard the first start, which loads the binary into the page cache.
    time_direct_start(&command)?;

    let mut cold_call_millis = Vec::new();
    let mut direct_start_millis = Vec::new();
    for number in 1..=options.calls {
        gateway.wait_until(|| is_scaled_to_zero(port))?;
        direct_start_millis.push(time_direct_start(&command)?);

        let millis = time_call(port, &options.path)?;
        progress(&format!("call {number}: {millis:.2} ms"));
        cold_call_millis.push(millis);
    }

    print_results(&cold_call_millis, &direct_start_millis);
    Ok(())
}

fn is_scaled_to_zero(port: u16) -> Result<bool> {
    let response = request(port, "GET", "/status-function/cold", "")?;
    let status: Value = serde_json::from_str(&response.body)?;
    Ok(status["NumberReady"] == 0 && status["NumberRequested"] == 0)
}

/// Returns the milliseconds until the first byte of the response.
fn time_call(port: u16, path: &str) -> Result<f64> {
    let start = Instant::now();
    let answer = request(port, "GET", &format!("/function/cold{path}"), "")?;
    ensure!(
        answer.status == 200,
        "the function returned {}: {}",
        answer.status,
        answer.body
    );
    Ok(answer.first_byte.duration_since(start).as_secs_f64() * 1e3)
}

fn print_results(calls: &[f64], starts: &[f64]) {
    let median_start = quantile(starts.iter().copied(), 0.5);
    let added: Vec<f64> = calls.iter().map(|call| call - median_start).collect();

    let series = [
        ("call to first byte", calls),
        ("function's own start", starts),
        ("added by the gateway (call - median start)", &added),
    ];
    let rows = series.map(|(name, millis)| latency_row(name, millis, &[0.5, 0.99, 1.0]));
    let title = format!("Cold start, {} calls", calls.len());
    print_table(&title, &["", "p50 ms", "p99 ms", "max ms"], &rows);
}

/// Starts the function without the gateway; returns the milliseconds until it accepts a connection.
fn time_direct_start(command_template: &[String]) -> Result<f64> {
    interrupts::check()?;
    let port = free_port()?;
    let argv: Vec<String> = command_template
        .iter()
        .map(|word| word.replace("{port}", &port.to_string()))
        .collect();
    let mut command = Command::new(&argv[0]);
    command
        .args(&argv[1..])
        .env("PORT", port.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());

    let start = Instant::now();
    let mut child = command.spawn().context("cannot start the function")?;
    while TcpStream::connect(loopback(port)).is_err() && start.elapsed() < TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
    }
    let startup_time = start.elapsed();

    // Stop the function before reporting a timeout, so that no process is left behind.
    child.kill()?;
    child.wait()?;
    ensure!(
        startup_time < TIMEOUT,
        "the function does not listen on port {port}"
    );
    Ok(startup_time.as_secs_f64() * 1e3)
}

/// Starts a local gateway whose function `cold` scales to zero after one idle second.
fn start_gateway(
    dir: &Path,
    port: u16,
    function_command: &[String],
    binary: &Path,
) -> Result<BenchProcess> {
    let manifest = json!({
        "schemaVersion": 1,
        "name": "coldstart",
        "cluster": {
            "nodes": 1,
            "entrypointPort": free_port()?,
            "nodeHttpPortBase": port,
            "raftPortBase": free_port()?,
        },
        "state": { "mode": "ephemeral" },
        "functions": { "cold": {
            "command": function_command,
            "annotations": {
                "SlimFaas/Function": "true",
                "SlimFaas/ReplicasMin": "0",
                "SlimFaas/ReplicasAtStart": "1",
                "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "1",
            },
        } },
    });

    // JSON is valid YAML.
    let manifest_path = dir.join("slimfaas.local.yaml");
    std::fs::write(&manifest_path, manifest.to_string())?;

    let mut command = BenchProcess::command(binary);
    command
        .args(["local", "up", "-f"])
        .arg(&manifest_path)
        .current_dir(dir);
    let mut gateway = BenchProcess::start("gateway", dir, &mut command)?;
    gateway.wait_until(|| Ok(request(port, "GET", "/health", "")?.status == 200))?;
    Ok(gateway)
}
