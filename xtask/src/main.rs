//! `cargo xtask`: the commands for developing this project. `cluster`, `image`, `bench` and `sim`
//! are separate binaries, which cargo builds when they are first run.
#![expect(
    clippy::disallowed_methods,
    reason = "development tools read the environment and the clock directly"
)]

mod test;
mod tidy;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use xtask::cargo::run_package;
use xtask::tools::{self, ToolSet};
use xtask::{ebpf, terminal};

#[derive(Parser)]
#[command(
    name = "xtask",
    bin_name = "cargo xtask",
    about = "Tests and benchmarks SlimFaas",
    disable_help_subcommand = true
)]
struct XtaskArguments {
    #[command(subcommand)]
    command: XtaskCommand,
}

#[derive(Subcommand)]
enum XtaskCommand {
    /// Run the unit tests, short simulations, and a black-box test of each feature
    Test(test::TestOptions),
    /// Run rustfmt, tidy, cargo-deny, clippy and rustdoc, and check the book and the workflows
    Lint,
    /// Check pure modules, import cycles, undeclared modules and the names in ARCHITECTURE.md
    Tidy,
    /// Simulate clusters with fault injection, one for each seed
    #[command(disable_help_flag = true)]
    Sim(ForwardedArguments),
    /// Simulate groups that sleep while their owners change them, one for each seed
    #[command(disable_help_flag = true)]
    SleepSim(ForwardedArguments),
    /// Benchmark the gateway beside nginx, HAProxy, NATS and Redis
    #[command(disable_help_flag = true)]
    Bench(ForwardedArguments),
    /// Install the tools that tests need; Debian packages only as root
    Tools {
        #[arg(default_value = "all")]
        set: ToolSet,
    },
    /// Build the eBPF programs of the node agent and verify them with this machine's kernel
    BuildEbpf(ebpf::EbpfOptions),
    /// Run a Kubernetes cluster on this machine, without Docker; needs root
    #[command(disable_help_flag = true)]
    Cluster(ForwardedArguments),
    /// Build the container images for tests, without Docker
    #[command(disable_help_flag = true)]
    Image(ForwardedArguments),
}

/// Arguments of another binary; `--help` lists them.
#[derive(Args)]
struct ForwardedArguments {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

impl ForwardedArguments {
    /// Replaces this process, so that signals and exit codes need no forwarding. Returns only on
    /// failure.
    fn run(&self, command: &mut Command) -> Result<bool> {
        let error = command.args(&self.arguments).exec();
        Err(error).with_context(|| format!("cannot run {}", command.get_program().display()))
    }
}

fn main() -> ExitCode {
    terminal::exit_code(run(XtaskArguments::parse().command))
}

/// Runs a command. Returns `Ok(false)` if it ran and reported a failure.
fn run(command: XtaskCommand) -> Result<bool> {
    const CLUSTER_TOOL: &str = "slimfaas-test-cluster";

    match command {
        XtaskCommand::Test(options) => test::run(&options),
        XtaskCommand::Lint => Ok(test::lint()),
        XtaskCommand::Tidy => tidy::run().map(|()| true),
        XtaskCommand::Tools { set } => install_tools(set).map(|()| true),
        XtaskCommand::BuildEbpf(options) => ebpf::build_and_verify(&options).map(|()| true),
        XtaskCommand::Sim(arguments) => arguments.run(&mut test::simulation::of_clusters()),
        XtaskCommand::SleepSim(arguments) => arguments.run(&mut test::simulation::of_groups()),
        XtaskCommand::Bench(arguments) => arguments.run(&mut run_package("slimfaas-bench")),
        XtaskCommand::Cluster(arguments) => arguments.run(&mut run_package(CLUSTER_TOOL)),
        XtaskCommand::Image(arguments) => arguments.run(run_package(CLUSTER_TOOL).arg("image")),
    }
}

fn install_tools(set: ToolSet) -> Result<()> {
    // Go's compiler uses the CPUs while the package managers wait for the network and the disk.
    std::thread::scope(|scope| {
        let downloads = scope.spawn(|| {
            tools::install_packages(set)?;
            ebpf::install_toolchain(set)
        });

        tools::install_go_tools(set)?;
        downloads.join().expect("the installation does not panic")
    })
}
