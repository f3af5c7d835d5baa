//! The command line of the node agent.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Parser, Subcommand};
use slimfaas_agent::capabilities::{CapabilityReport, check_this_machine};
use slimfaas_agent::kernel::pins::Pins;
use slimfaas_agent::kernel::{Kernel, LoadOptions};
use slimfaas_agent::{AgentPaths, RunOptions, read_object};
use slimfaas_config::plural::counted;
use slimfaas_config::{Log, LogFormat, duration};
use slimfaas_platform::signal::Termination;
use slimfaas_telemetry::log;

/// Exit status if identity cannot run on this node, or the command failed.
const EXIT_FAILURE: u8 = 1;
/// Exit status for invalid arguments (`EX_USAGE`).
const EXIT_USAGE: u8 = 64;
/// Exit status if the output could not be written (`EX_IOERR`).
const EXIT_OUTPUT: u8 = 74;

/// The node agent of SlimFaas: tags connections and guards private functions in the kernel
#[derive(Parser)]
#[command(
    name = "slimfaas-agent",
    version,
    after_help = "Exit status: 0 done, 1 a requirement is missing or the command failed, \
                  64 invalid arguments, 74 output could not be written."
)]
struct AgentCli {
    #[command(subcommand)]
    command: AgentCommand,
}

#[derive(Subcommand)]
enum AgentCommand {
    /// Tag the connections of this node's pods and guard its private functions
    ///
    /// Where a bpffs is mounted, the programs stay attached after the agent ends, unless it is
    /// uninstalled.
    Run(Box<RunArguments>),
    /// Wait until the node's agent guards this pod; for an init container without privileges
    Wait,
    /// Replace the key that signs tags on all nodes, without rejecting any caller
    ///
    /// Updates the agents' Secret three times. If it is interrupted, run it again.
    RotateKey {
        /// Namespace of the agents
        #[arg(long, env = "SLIMFAAS_NAMESPACE", default_value = "slimfaas-agents")]
        namespace: String,
        /// Seconds in which all agents must receive an update; a broken watch is noticed within 100
        #[arg(long, default_value = "120", value_parser = duration::parse)]
        step_seconds: Duration,
    },
    /// Thaw frozen pods when the agent ends
    ///
    /// Runs beside the agent, with the same mounts. The agent freezes no pod without it.
    Watchdog {
        /// Directory that is shared with the agent: `run --watchdog`
        #[arg(env = "SLIMFAAS_WATCHDOG")]
        dir: PathBuf,
        /// Root of the cgroup v2 hierarchy [default: found as by `run`]
        #[arg(long, env = "SLIMFAAS_CGROUP")]
        cgroup: Option<PathBuf>,
    },
    /// Check whether in-kernel identity can run on this node, and print what is missing
    ///
    /// Only reads /proc and /sys.
    Check {
        /// Print the report as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Load the eBPF programs, print the verifier's statistics, and unload them
    ///
    /// Attaches nothing. Requires CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN.
    Verify {
        /// File of the eBPF programs [default: the one next to this executable]
        programs: Option<PathBuf>,
        /// Also load the program that freezing pods needs
        #[arg(long)]
        freezing: bool,
    },
    /// Detach the programs that agents have left on this node, and remove their maps
    ///
    /// Stop the running agent first.
    Detach {
        /// Directory of the agent's pins in a bpffs [default: found as by `run`]
        #[arg(long, env = "SLIMFAAS_PINS")]
        pins: Option<PathBuf>,
        /// Keep running afterwards and pass the pod's probes, which confirms the uninstall
        #[arg(long)]
        stay: bool,
        /// Address of the probes [default: port 3263 of all addresses]
        #[arg(long, env = "SLIMFAAS_AGENT_LISTEN")]
        listen: Option<SocketAddr>,
    },
    /// Remove the programs from all nodes, and fail unless each node confirms it
    ///
    /// Replaces the agents with `detach --stay`. Delete their DaemonSet afterwards.
    Uninstall {
        /// Namespace of the agents
        #[arg(long, env = "SLIMFAAS_NAMESPACE", default_value = "slimfaas-agents")]
        namespace: String,
        /// Seconds in which all nodes must confirm
        #[arg(long, env = "SLIMFAAS_UNINSTALL_SECONDS", default_value = "180")]
        #[arg(value_parser = duration::parse)]
        timeout_seconds: Duration,
    },
}

#[derive(Args)]
struct RunArguments {
    #[command(flatten)]
    options: RunOptions,
    /// Log filter, for example `info` or `info,kube=debug`
    #[arg(long, env = "SLIMFAAS_LOG", default_value = "info")]
    log: String,
}

fn main() -> ExitCode {
    let arguments = match AgentCli::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => return print_usage(&error),
    };

    let result = match arguments.command {
        AgentCommand::Check { json } => return check(json),
        AgentCommand::Run(options) => run(*options),
        AgentCommand::Wait => wait(),
        AgentCommand::RotateKey {
            namespace,
            step_seconds,
        } => rotate_key(&namespace, step_seconds),
        AgentCommand::Watchdog { dir, cgroup } => watchdog(&dir, cgroup),
        AgentCommand::Verify { programs, freezing } => verify(programs.as_deref(), freezing),
        AgentCommand::Detach { pins, stay, listen } => {
            let pins = pins
                .as_deref()
                .map(Pins::new)
                .or_else(AgentPaths::find_pins);
            if stay {
                detach_and_stay(pins, listen)
            } else {
                detach(pins)
            }
        }
        AgentCommand::Uninstall {
            namespace,
            timeout_seconds,
        } => uninstall(&namespace, timeout_seconds),
    };

    match result {
        Ok(output) => match write!(io::stdout(), "{output}") {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::from(EXIT_OUTPUT),
        },
        Err(error) => match writeln!(io::stderr(), "slimfaas-agent: {error:#}") {
            Ok(()) => ExitCode::from(EXIT_FAILURE),
            Err(_) => ExitCode::from(EXIT_OUTPUT),
        },
    }
}

fn print_usage(error: &clap::Error) -> ExitCode {
    match error.print() {
        Err(_) => ExitCode::from(EXIT_OUTPUT),
        Ok(()) if error.use_stderr() => ExitCode::from(EXIT_USAGE),
        Ok(()) => ExitCode::SUCCESS,
    }
}

fn run(RunArguments { options, log }: RunArguments) -> anyhow::Result<String> {
    start_log(&log)?;

    runtime()?.block_on(async {
        let termination = Termination::listen().context("cannot listen for signals")?;
        slimfaas_agent::run(options, termination).await?;
        Ok(String::new())
    })
}

fn wait() -> anyhow::Result<String> {
    start_log("info")?;
    tracing::info!("waiting for the node's agent to guard this pod");

    runtime()?.block_on(async {
        // A container's first process ignores the signals that it does not handle.
        let mut termination = Termination::listen().context("cannot listen for signals")?;
        tokio::select! {
            result = slimfaas_agent::wait_for_guard() => result.context("cannot query the kernel")?,
            _signal = termination.wait() => anyhow::bail!("terminated before the pod was guarded"),
        }
        Ok(String::new())
    })
}

fn start_log(filter: &str) -> Result<(), log::LogError> {
    log::start(&Log {
        filter: filter.to_owned(),
        format: LogFormat::Json,
        no_color: true,
    })
}

fn rotate_key(namespace: &str, step: Duration) -> anyhow::Result<String> {
    start_log("info")?;

    runtime()?.block_on(slimfaas_agent::rotate_key(namespace, step))?;
    Ok("rotated the tag key\n".to_owned())
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start a runtime")
}

fn watchdog(dir: &Path, cgroup: Option<PathBuf>) -> anyhow::Result<String> {
    start_log("info")?;

    let root = match cgroup {
        Some(root) => root,
        None => AgentPaths::find_cgroups()?,
    };
    slimfaas_agent::freezer::run_watchdog(dir, &root).context("the watchdog has failed")?;
    Ok(String::new())
}

fn check(json: bool) -> ExitCode {
    let report = check_this_machine();
    match write_report(&report, json) {
        Err(_) => ExitCode::from(EXIT_OUTPUT),
        Ok(()) if report.identity_can_run => ExitCode::SUCCESS,
        Ok(()) => ExitCode::from(EXIT_FAILURE),
    }
}

fn write_report(report: &CapabilityReport, json: bool) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if json {
        serde_json::to_writer_pretty(&mut out, report)?;
        writeln!(out)?;
    } else {
        write!(out, "{report}")?;
    }
    out.flush()
}

fn verify(programs: Option<&Path>, freezing: bool) -> anyhow::Result<String> {
    let object = read_object(programs)?;
    // Reports missing requirements more clearly than the kernel does.
    AgentPaths::find()?;

    let mut kernel = Kernel::load(LoadOptions {
        object: &object,
        pins: None,
        freezing,
    })?;
    let commands = kernel.watch_commands();

    let mut table = String::from("program          instructions    processed by the verifier\n");
    for program in kernel.programs()? {
        let verified = program
            .verified_instructions
            .map_or_else(|| "unknown".to_owned(), |count| count.to_string());
        table += &format!(
            "{:<16} {:>12}  {verified:>28}\n",
            program.name, program.instructions
        );
    }
    if let Err(error) = commands {
        table += &format!("processes left by kubectl exec will not keep pods awake: {error}\n");
    }
    Ok(table)
}

fn detach(pins: Option<Pins>) -> anyhow::Result<String> {
    let Some(pins) = pins else {
        return Ok("no bpffs is mounted, so nothing can be pinned\n".to_owned());
    };

    let removed = pins.detach()?;
    Ok(format!("removed {removed} pinned programs and maps\n"))
}

fn detach_and_stay(pins: Option<Pins>, listen: Option<SocketAddr>) -> anyhow::Result<String> {
    start_log("info")?;

    runtime()?.block_on(async {
        let termination = Termination::listen().context("cannot listen for signals")?;
        slimfaas_agent::detach_and_stay(pins, listen, termination).await?;
        Ok(String::new())
    })
}

fn uninstall(namespace: &str, timeout: Duration) -> anyhow::Result<String> {
    let result = runtime()?.block_on(slimfaas_agent::uninstall(namespace, timeout))?;

    if result.nodes == 0 && result.skipped.is_none() {
        let warning = "the DaemonSet selects no node; nodes that it once selected keep their eBPF \
                       programs until they reboot\n";
        return Ok(warning.to_owned());
    }

    let nodes = counted(result.nodes, "node");
    let mut report = format!("removed the eBPF programs from {nodes}\n");
    if let Some(skipped) = result.skipped {
        report += &format!(
            "did not wait for {skipped}, which are being removed or never started an agent; any \
             programs stay there until a reboot\n"
        );
    }
    Ok(report)
}
