//! `cargo xtask bench`: what the gateway costs on this machine, beside other software in the same
//! minutes. Not part of any test. `docs/reference/benchmarks.md` explains the figures.
//!
//! `load.rs` is the client, `process.rs` starts what is measured, `measure.rs` combines them; the
//! other files are one benchmark each.
#![expect(
    clippy::disallowed_methods,
    reason = "development tools read the environment and the clock directly"
)]

mod cluster;
mod coldstart;
mod delays;
mod depth;
mod events;
mod function;
mod gateways;
mod http2;
mod idle;
mod instructions;
mod load;
mod measure;
mod process;
mod queue;
mod sync;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use xtask::cargo::cargo;
use xtask::ebpf;
use xtask::packages::run as run_command;
use xtask::terminal::exit_code;

#[derive(Parser)]
#[command(
    bin_name = "cargo xtask bench",
    about = "Benchmarks of the gateway",
    disable_help_subcommand = true
)]
struct BenchArguments {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Synchronous calls: directly, through nginx, HAProxy and the gateway
    Sync(sync::SyncOptions),
    /// Memory of client connections that are not in use
    Idle(idle::IdleOptions),
    /// Instructions of one synchronous call; needs Valgrind
    Instructions(instructions::InstructionOptions),
    /// Connections and throughput with and without the eBPF programs; needs root
    Identity,
    /// Time from a call to a function without replicas to its first byte
    Coldstart(coldstart::ColdstartOptions),
    /// Storing asynchronous calls, beside NATS JetStream and Redis Streams
    Queue(queue::QueueOptions),
    /// Storing a million calls for a paused function, then delivering them
    Depth(depth::DepthOptions),
    /// Memory of a million delayed calls with keys, and the lateness of calls that fall due among
    /// them
    Delays(delays::DelayOptions),
    /// Latency of event fan-out, with and without a subscriber that hangs
    Events(events::FanOutOptions),
    /// The gateway and the agent with a real API server and up to 20,000 pods; needs root
    Cluster(cluster::ClusterOptions),
    /// Serve the function that other benchmarks call
    #[command(hide = true)]
    Function { port: u16 },
}

fn main() -> ExitCode {
    exit_code(run(BenchArguments::parse().benchmark).map(|()| true))
}

fn run(benchmark: Benchmark) -> Result<()> {
    if let Benchmark::Function { port } = benchmark {
        return function::serve(process::loopback(port), |_| ());
    }

    xtask::interrupts::catch()?;
    match benchmark {
        Benchmark::Sync(options) => sync::run(&options),
        Benchmark::Idle(options) => idle::run(&options),
        Benchmark::Instructions(options) => instructions::run(&options),
        Benchmark::Coldstart(options) => coldstart::run(&options),
        Benchmark::Queue(options) => queue::run(&options),
        Benchmark::Depth(options) => depth::run(&options),
        Benchmark::Delays(options) => delays::run(&options),
        Benchmark::Events(options) => events::run(&options),
        Benchmark::Cluster(options) => cluster::run(&options),
        Benchmark::Identity | Benchmark::Function { .. } => identity(),
    }
}

/// The benchmark is part of the black-box package, which creates nodes and pods from cgroups.
fn identity() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "the eBPF programs need root"
    );

    let object = ebpf::build()?;
    let mut bench = cargo(&[
        "bench",
        "--package",
        "slimfaas-tests",
        "--bench",
        "identity",
    ]);
    bench
        .env(ebpf::OBJECT_VARIABLE, object)
        .env("SLIMFAAS_REQUIRE", "all");
    run_command(&mut bench)
}
