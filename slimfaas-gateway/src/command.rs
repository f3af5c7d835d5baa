//! The command line. `gateway`, `local`, `store` and `example` are the commands of those names, and
//! `project` finds the gateway that `local` has started.

mod example;
mod gateway;
mod local;
mod project;
mod store;

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use slimfaas_cli::exit::{CliFailure, EXIT_NOT_STARTED};
use slimfaas_cli::{ClientCommand, block_on, control_runtime};
use slimfaas_local::child;

use self::example::{ExampleFunctionArguments, ExampleJobArguments};
use self::local::LocalCommand;
use self::store::StoreCommand;

/// Puts idle Kubernetes workloads to sleep, and wakes them on the next request.
///
/// On a cluster, begin with `slimfaas status`. To try it on this machine, run
/// `slimfaas local run -- python3 -m http.server --bind 127.0.0.1 {port}`, and then
/// `curl localhost:30021/function/app/`.
#[derive(Parser)]
#[command(name = "slimfaas", version)]
#[cfg_attr(not(feature = "kubernetes"), command(after_help = format!("Note: {}.", slimfaas_cli::NO_KUBERNETES)))]
struct GatewayCli {
    #[command(subcommand)]
    command: GatewayCommand,
}

#[derive(Subcommand)]
enum GatewayCommand {
    /// Serve the functions of a cluster.
    ///
    /// Its options are environment variables (docs/reference/configuration.md).
    Gateway,
    /// Serve functions that run as local processes.
    #[command(subcommand)]
    Local(LocalCommand),
    #[command(flatten)]
    Client(Box<ClientCommand>),
    /// Inspect, back up, restore and recover the store of queued requests and jobs.
    ///
    /// Run it where the gateway runs, as its user. If the gateway is stopped, it works on the
    /// files.
    #[command(subcommand, after_help = store::EXAMPLES)]
    Store(StoreCommand),
    /// Run the example function.
    ExampleFunction(ExampleFunctionArguments),
    /// Run the example job, which prints words.
    ExampleJob(ExampleJobArguments),
    /// Execute a replica's command; used internally by `local up`.
    #[command(name = child::SUBCOMMAND, hide = true)]
    LocalChild {
        /// The number by which the gateway finds the descendants.
        #[arg(long)]
        mark: Option<u64>,
        /// PID of the parent process; the child exits with it.
        parent: u32,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        command: Vec<OsString>,
    },
    /// Kill the remaining descendants of a gateway; used internally by `local up`.
    #[command(name = child::REAPER_SUBCOMMAND, hide = true)]
    LocalReaper { first: u64, last: u64 },
}

/// Executes the command in the process's arguments.
pub(super) fn run() -> Result<(), CliFailure> {
    let matches = slimfaas_cli::help::group_by_task(GatewayCli::command()).get_matches();
    let GatewayCli { command } =
        GatewayCli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    match command {
        GatewayCommand::Gateway => gateway::run(control_runtime()?),
        GatewayCommand::Local(command) => local::run(command),
        GatewayCommand::Client(command) => command.run(project::find_gateway),
        GatewayCommand::Store(command) => store::run(&control_runtime()?, command),
        GatewayCommand::ExampleFunction(arguments) => block_on(example::run_function(&arguments)),
        GatewayCommand::ExampleJob(arguments) => block_on(example::run_job(arguments)),
        GatewayCommand::LocalChild {
            mark,
            parent,
            command,
        } => {
            // Returns only if the command cannot be executed.
            let error = child::become_command(parent, mark, &command);
            Err(CliFailure::new(EXIT_NOT_STARTED, error))
        }
        GatewayCommand::LocalReaper { first, last } => {
            child::reap(first, last);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arguments_are_consistent() {
        GatewayCli::command().debug_assert();
    }

    #[test]
    fn the_help_lists_each_command_under_one_task() {
        let syntax = GatewayCli::command();
        let help = slimfaas_cli::help::group_by_task(syntax.clone())
            .render_help()
            .to_string();

        for command in syntax.get_subcommands() {
            let name = command.get_name();
            let rows = help.matches(&format!("\n  {name} ")).count();
            assert_eq!(
                rows,
                usize::from(!command.is_hide_set()),
                "{name} in {help}"
            );
        }
    }
}
