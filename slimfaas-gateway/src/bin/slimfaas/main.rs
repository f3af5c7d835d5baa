//! The gateway's command line: arguments, runtimes, exit codes.

mod check;
mod commands;
mod connection;
mod local;
mod output;
mod publish;
mod store;
mod why;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use check::CheckArguments;
use clap::{CommandFactory, Parser, Subcommand};
use commands::DailyCommand;
use local::LocalCommand;
use publish::PublishArguments;
use slimfaas_config::env::{self, Loaded};
use slimfaas_config::{Config, OrchestratorConfig};
use slimfaas_gateway::app::{App, source};
use slimfaas_gateway::example;
use slimfaas_local::child;
use slimfaas_model::problem::Problem;
use slimfaas_platform::signal;
use store::StoreCommand;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

const EXIT_FAILURE: u8 = 1;
/// Exit code for an invalid local manifest, as in SlimFaas (.NET).
const EXIT_MANIFEST: u8 = 2;
/// Exit code for an invalid environment: `EX_USAGE` of sysexits.
const EXIT_CONFIG: u8 = 64;
/// Exit code for a command that cannot be executed, as in shells.
const EXIT_NOT_STARTED: u8 = 127;

/// Maximum wait for blocking disk reads at exit.
const BLOCKING_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Scales Kubernetes workloads and local processes to zero, and starts them on the HTTP call that
/// needs them.
///
/// Try it: `slimfaas local run -- python3 -m http.server {port}`, then
/// `curl localhost:30021/function/app/`.
#[derive(Parser)]
#[command(name = "slimfaas", version)]
struct GatewayCli {
    #[command(subcommand)]
    command: GatewayCommand,
}

#[derive(Subcommand)]
enum GatewayCommand {
    /// Serve the functions of a cluster; options are environment variables (docs/configuration.md).
    Gateway,
    /// Serve functions that run as local processes.
    #[command(subcommand)]
    Local(LocalCommand),
    #[command(flatten)]
    Daily(DailyCommand),
    /// Find mistakes in an installation on Kubernetes, or in manifests.
    ///
    /// It examines annotations, ports, RBAC, storage, node agents and ingresses. The exit code is 1
    /// if there are errors.
    #[command(after_help = check::EXAMPLES)]
    Check(CheckArguments),
    /// Publish a CloudEvent to a gateway, and show the result of each delivery.
    ///
    /// The exit code is 0 if every subscriber received the event, and 1 otherwise. Try it:
    /// `slimfaas publish com.example.report.due --source /nightly --data '{"day":"monday"}'`
    Publish(Box<PublishArguments>),
    /// Inspect, back up, restore and recover the store of queued requests and jobs.
    ///
    /// Run it where the gateway runs, as its user. If the gateway is stopped, it works on the
    /// files.
    #[command(subcommand, after_help = store::EXAMPLES)]
    Store(StoreCommand),
    /// Print the completions for a shell, as in `source <(slimfaas completion bash)`.
    Completion { shell: clap_complete::Shell },
    /// Run the example function.
    ExampleFunction {
        /// The port to listen on, or several separated by commas.
        #[arg(long, env = "PORT", default_value = "8080", value_delimiter = ',')]
        port: Vec<u16>,
        /// The name to show in responses.
        #[arg(long, env = "FUNCTION_NAME", default_value = "example")]
        name: String,
        /// The replica index, appended to the name.
        #[arg(long, env = "SLIMFAAS_REPLICA_INDEX", default_value_t = 0)]
        replica: u32,
        /// Delay before listening, in milliseconds, to simulate a slow start.
        #[arg(long, env = "START_DELAY_MS", default_value_t = 0)]
        start_delay_ms: u64,
        /// Time for which calls get 500 once it listens, in milliseconds. /health succeeds
        /// meanwhile.
        #[arg(long, env = "LOADING_MS", default_value_t = 0)]
        loading_ms: u64,
    },
    /// Run the example job, which prints words.
    ExampleJob {
        words: Vec<String>,
        /// Pause after each word, in milliseconds.
        #[arg(long, env = "PAUSE_MS", default_value_t = 0)]
        pause_ms: u64,
        /// The job's exit code.
        #[arg(long, env = "EXIT_CODE", default_value_t = 0)]
        exit_code: u8,
    },
    /// Execute a replica's command; used internally by `local up`.
    #[command(name = child::SUBCOMMAND, hide = true)]
    LocalChild {
        /// PID of the parent process; the child exits with it.
        parent: u32,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        command: Vec<OsString>,
    },
    /// Kill the remaining descendants of a gateway; used internally by `local up`.
    #[command(name = child::REAPER_SUBCOMMAND, hide = true)]
    LocalReaper { run: String },
}

/// An error with its exit code.
struct CliFailure {
    code: u8,
    error: anyhow::Error,
}

impl From<anyhow::Error> for CliFailure {
    fn from(error: anyhow::Error) -> Self {
        Self {
            code: EXIT_FAILURE,
            error,
        }
    }
}

fn main() -> ExitCode {
    let result = match GatewayCli::parse().command {
        GatewayCommand::Gateway => gateway(),
        GatewayCommand::Local(command) => local::run(command),
        GatewayCommand::Daily(command) => block_on(commands::run(command)),
        GatewayCommand::Check(arguments) => block_on(check::run(arguments)),
        GatewayCommand::Publish(event) => block_on(publish::run(*event)),
        GatewayCommand::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut GatewayCli::command(), "slimfaas", &mut script);
            output::print(&script).map_err(CliFailure::from)
        }
        GatewayCommand::LocalReaper { run } => {
            child::reap(&run);
            Ok(())
        }
        GatewayCommand::Store(command) => {
            control_runtime().and_then(|runtime| store::run(&runtime, command))
        }
        GatewayCommand::ExampleFunction {
            port,
            name,
            replica,
            start_delay_ms,
            loading_ms,
        } => {
            let [delay, loading] = [start_delay_ms, loading_ms].map(Duration::from_millis);
            run_example(
                &port,
                &format!("{name}-{replica}"),
                example::SlowStart { delay, loading },
            )
        }
        GatewayCommand::ExampleJob {
            words,
            pause_ms,
            exit_code,
        } => run_example_job(&words, Duration::from_millis(pause_ms), exit_code),
        GatewayCommand::LocalChild { parent, command } => Err(CliFailure {
            code: EXIT_NOT_STARTED,
            error: child::become_command(parent, &command).into(),
        }),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader of a pipe, such as `head`, has seen enough.
        Err(CliFailure { error, .. }) if error.is::<output::ClosedOutput>() => ExitCode::SUCCESS,
        Err(CliFailure { code, error }) => {
            writeln!(io::stderr(), "slimfaas: {}", format_error(&error)).ok();
            ExitCode::from(code)
        }
    }
}

/// Formats an error with its causes, omitting those that its message already contains.
fn format_error(error: &anyhow::Error) -> String {
    error
        .chain()
        .skip(1)
        .map(ToString::to_string)
        .fold(error.to_string(), |text, cause| {
            if text.contains(&cause) {
                text
            } else {
                format!("{text}: {cause}")
            }
        })
}

fn invalid(invalid: env::Invalid) -> CliFailure {
    CliFailure {
        code: EXIT_CONFIG,
        error: invalid.into(),
    }
}

fn start_log(config: &Config, warnings: &[Problem]) -> Result<(), CliFailure> {
    slimfaas_gateway::app::start_log(config).map_err(anyhow::Error::from)?;
    warn(warnings);
    Ok(())
}

fn warn(problems: &[Problem]) {
    for problem in problems {
        tracing::warn!(key = problem.key, "{}", problem.message);
    }
}

fn gateway() -> Result<(), CliFailure> {
    let Loaded {
        mut config,
        warnings,
    } = env::from_process().map_err(invalid)?;
    start_log(&config, &warnings)?;
    source::create_temporary_store(&mut config);
    let runtime = control_runtime()?;
    let source = match &config.orchestrator {
        OrchestratorConfig::Fixed(text) => {
            let (source, warnings) =
                source::fixed(text, &config).map_err(|problems| CliFailure {
                    code: EXIT_CONFIG,
                    error: listed("the list of functions is invalid", &problems),
                })?;
            warn(&warnings);
            source
        }
        OrchestratorConfig::Local => {
            return Err(CliFailure {
                code: EXIT_CONFIG,
                error: anyhow::anyhow!("start it with `slimfaas local up`"),
            });
        }
        OrchestratorConfig::Kubernetes => runtime
            .block_on(source::kubernetes(&mut config))
            .map_err(|error| CliFailure {
                code: EXIT_CONFIG,
                error: error.into(),
            })?,
    };
    serve(runtime, vec![(config, source)], |_| {})
}

fn listed(what: &str, problems: &[Problem]) -> anyhow::Error {
    let lines: String = problems
        .iter()
        .map(|problem| format!("\n  {problem}"))
        .collect();
    anyhow::anyhow!("{what}{lines}")
}

/// Runs gateways; the local mode may have more than one. `started` gets the first, once all listen.
fn serve(
    runtime: tokio::runtime::Runtime,
    nodes: Vec<(Config, source::FunctionSource)>,
    started: impl FnOnce(&App),
) -> Result<(), CliFailure> {
    let served = runtime.block_on(async {
        // The other gateways depend on the first, so they stop in reverse order: each waits for its
        // successor.
        let mut running = JoinSet::new();
        let mut follower: Option<oneshot::Receiver<()>> = None;
        let mut started = Some(started);
        for (node, (config, source)) in nodes.into_iter().enumerate().rev() {
            tracing::info!(config = %serde_json::to_string(&config).context("failed to serialize the configuration")?, "configured");
            let mut termination = signal::Termination::listen().context("cannot listen for signals")?;
            let app = App::build(config, source).await.context("cannot start")?;
            if let Some(started) = started.take_if(|_| node == 0) {
                started(&app);
            }
            let addresses: Vec<String> = app.addresses().iter().map(|address| format!("http://{address}")).collect();
            tracing::info!(addresses = addresses.join(" "), version = env!("CARGO_PKG_VERSION"), "serving");
            let (ended, watch) = oneshot::channel();
            let after = follower.replace(watch);
            running.spawn(async move {
                let terminated = async {
                    let signal = termination.wait().await;
                    if let Some(after) = after {
                        let _ended = after.await.is_err();
                    }
                    signal
                };
                let ran = app.run(terminated).await;
                drop(ended);
                ran
            });
        }
        while let Some(node) = running.join_next().await {
            node.context("the gateway panicked")?.context("the gateway failed")?;
        }
        tracing::info!("ended");
        Ok(())
    });
    // Blocking work must not delay the exit.
    runtime.shutdown_timeout(BLOCKING_SHUTDOWN_TIMEOUT);
    served
}

fn block_on(command: impl Future<Output = anyhow::Result<()>>) -> Result<(), CliFailure> {
    Ok(control_runtime()?.block_on(command)?)
}

fn control_runtime() -> Result<tokio::runtime::Runtime, CliFailure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    Ok(runtime.context("cannot start a runtime")?)
}

fn run_example(ports: &[u16], name: &str, start: example::SlowStart) -> Result<(), CliFailure> {
    control_runtime()?.block_on(async {
        let mut termination = signal::Termination::listen().context("cannot listen for signals")?;
        let stop = async {
            termination.wait().await;
        };
        Ok(example::run(ports, name, start, stop)
            .await
            .context("the example function failed")?)
    })
}

fn run_example_job(words: &[String], pause: Duration, exit_code: u8) -> Result<(), CliFailure> {
    let done = control_runtime()?.block_on(example::work(words, pause, io::stdout()));
    done.context("the example job cannot write")?;
    match exit_code {
        0 => Ok(()),
        code => Err(CliFailure {
            code,
            error: anyhow::anyhow!("the example job failed as requested"),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arguments_are_consistent() {
        GatewayCli::command().debug_assert();
    }
}
