//! The binary `kubectl-slimfaas`: the commands of [`slimfaas_cli`], without the gateway.

use clap::{CommandFactory, FromArgMatches, Parser};
use slimfaas_cli::connection::LocalGateway;
use slimfaas_cli::{ClientCommand, exit, help};

/// Shows, wakes and stops the workloads that SlimFaas scales to zero.
#[derive(Parser)]
#[command(version)]
struct ClientCli {
    #[command(subcommand)]
    command: ClientCommand,
}

fn main() -> std::process::ExitCode {
    let matches = help::group_by_task(ClientCli::command()).get_matches();
    let ClientCli { command } =
        ClientCli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    exit::report(command.run(|| LocalGateway::Absent))
}
