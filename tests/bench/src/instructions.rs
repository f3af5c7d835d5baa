//! `bench instructions`: instructions of the gateway's own code for one synchronous call. The count
//! is stable within 1 % on any machine of an architecture, so it reveals regressions that timings
//! would hide.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use xtask::binaries::{Build, gateway_binary};
use xtask::packages;
use xtask::terminal::line;

use crate::load::{BenchLoad, Protocol};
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
    let mut command = BenchProcess::command("valgrind");
    command.args([
        "--tool=callgrind",
        "--instr-atstart=no",
        "--callgrind-out-file=/dev/null",
    ]);
    command.arg(gateway_binary(Build::Release)?);
    gateway_settings(&mut command, port, function_port, 1);
    let mut gateway = BenchProcess::start("gateway", scratch.path(), &mut command)?;
    gateway.wait_until(|| Ok(request(port, "GET", PATH, "")?.status == 200))?;
    let load = BenchLoad {
        addresses: vec![loopback(port)],
        protocol: Protocol::Http {
            path: PATH.to_owned(),
            headers: String::new(),
            upload: 0,
            status: 200,
            download: 64,
        },
        connections: 1,
        window: 1,
        warmup: Duration::from_secs(1),
        period: PERIOD,
        requests: CALLS,
    };
    let count = |state: &str| -> Result<()> {
        let done = Command::new("callgrind_control")
            .args(["-i", state, &gateway.id().to_string()])
            .output()?;
        ensure!(
            done.status.success(),
            "callgrind_control: {}",
            String::from_utf8_lossy(&done.stderr)
        );
        Ok(())
    };
    let calls = load.run(|| count("on"))?.histogram.len();
    count("off")?;
    drop(gateway);
    let log = std::fs::read_to_string(scratch.path().join("gateway.log"))?;
    let collected = log.lines().find_map(|line| line.split_once("Collected : "));
    let instructions: u64 = collected
        .context("valgrind has counted nothing")?
        .1
        .trim()
        .parse()?;
    let each = instructions / calls;
    line(&format!("a call takes {each} instructions"));
    ensure!(
        options.at_most.is_none_or(|most| each <= most),
        "more than {:?}: see docs/benchmarks.md",
        options.at_most
    );
    Ok(())
}
