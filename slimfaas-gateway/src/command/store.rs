//! `slimfaas store`: inspects, backs up and repairs the store. `target` finds the store, `status`
//! formats its members, and `backup` reads and writes backup files.

mod backup;
mod status;
mod target;

use std::io::{self, BufRead, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::{Args, Subcommand};
use slimfaas_api::store::StoreStatus;
use slimfaas_cli::exit::{CliFailure, EXIT_UNHEALTHY};
use slimfaas_cli::output::pretty_json;
use slimfaas_cli::received::Received;
use slimfaas_config::duration;
use slimfaas_platform::clock;
use slimfaas_store::admin_socket::{AdminOperation, AdminRequest, receive};
use slimfaas_store::backup::BackupSummary;
use tokio::runtime::Runtime;

use self::status::format_status;
use self::target::{LocalTarget, StoreTarget, await_reply, pause};

pub(super) const EXAMPLES: &str = "\
Examples:
  kubectl exec slimfaas-0 -- slimfaas store status
  kubectl exec slimfaas-0 -- slimfaas store backup - > slimfaas.backup
  kubectl exec -i slimfaas-0 -- slimfaas store restore - < slimfaas.backup
  slimfaas store backup slimfaas.backup --url http://slimfaas:5000 --token-file token

Runbooks: docs/operations/operations.md";

#[derive(Subcommand)]
pub(super) enum StoreCommand {
    /// Show all members, their problems and the next steps, and what this gateway's store holds.
    ///
    /// The exit code is 0 if all members are healthy voters, 3 if not, and 1 if the status is
    /// unavailable.
    Status(StatusArguments),
    /// Save all queued requests and jobs while the gateway keeps serving.
    ///
    /// The backup contains the callers' credentials. A former backup in FILE is kept as
    /// FILE.CLUSTER if it is of another cluster, or may have more. The exit code is 3 if bodies are
    /// missing.
    Backup {
        /// The file to write, or - for standard output.
        file: PathBuf,
        #[command(flatten)]
        target: StoreTarget,
    },
    /// Check that a backup is complete and intact, and describe it; needs no store.
    Verify {
        /// The backup, or - for standard input.
        file: PathBuf,
    },
    /// Replace the store by a backup; run it on one gateway, which the others then join.
    ///
    /// An unusable backup changes nothing. Refuses if anything in the present store would be lost,
    /// and names it; --force discards that, and does so on all gateways if this one has a leader.
    Restore {
        /// The backup, or - for standard input.
        file: PathBuf,
        #[command(flatten)]
        repair: RepairArguments,
    },
    /// Continue from this gateway's files after most volumes were lost; the others then join it.
    ///
    /// Refuses if the store has a working leader, a peer has a better copy, or this gateway has
    /// none.
    Recover(RepairArguments),
    /// Delete this gateway's store, so that it joins its peers as a new member.
    ///
    /// Refuses if any content or the quorum would be lost, and names it, or if the store cannot be
    /// read.
    Reset(RepairArguments),
}

#[derive(Args)]
pub(super) struct StatusArguments {
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Wait up to this long for the store to become healthy.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration::parse)]
    wait: Duration,
    #[command(flatten)]
    target: StoreTarget,
}

#[derive(Args)]
pub(super) struct RepairArguments {
    /// Skip the safety checks; acknowledged requests may be lost.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: LocalTarget,
}

impl RepairArguments {
    fn send(&self, runtime: &Runtime, operation: AdminOperation) -> Result<UnixStream> {
        let request = AdminRequest {
            operation,
            force: self.force,
        };
        self.target.send(runtime, &request)
    }
}

/// Runs a subcommand of `slimfaas store`.
pub(super) fn run(runtime: &Runtime, command: StoreCommand) -> Result<(), CliFailure> {
    match command {
        StoreCommand::Status(arguments) => print_status(runtime, &arguments)?,
        StoreCommand::Backup { file, target } => {
            let summary = backup::save(runtime, &target, &file)?;
            // Standard output may carry the backup itself.
            report_backup(&summary, io::stderr())?;
        }
        StoreCommand::Verify { file } => {
            let summary = backup::copy_and_verify(backup::open(&file)?, io::sink())?;
            report_backup(&summary, io::stdout())?;
        }
        StoreCommand::Restore { file, repair } => {
            restore(runtime, &repair, &file)?;
            confirm_repair("Restored the backup");
        }
        StoreCommand::Recover(repair) => {
            await_reply(repair.send(runtime, AdminOperation::Recover)?)?;
            confirm_repair("Recovered the store");
        }
        StoreCommand::Reset(repair) => {
            report_discarded(await_reply(repair.send(runtime, AdminOperation::Reset)?)?);
            confirm_repair("Deleted this gateway's store");
        }
    }

    Ok(())
}

fn print_status(runtime: &Runtime, arguments: &StatusArguments) -> Result<(), CliFailure> {
    let status = wait_until_healthy(runtime, &arguments.target, arguments.wait)?;

    let text = if arguments.json {
        pretty_json(&status)?
    } else {
        format_status(&status)
    };
    io::stdout()
        .write_all(text.as_bytes())
        .context("cannot write to standard output")?;

    if !status.healthy {
        let error = anyhow!("the store is not healthy; see docs/operations/operations.md");
        return Err(CliFailure::new(EXIT_UNHEALTHY, error));
    }
    Ok(())
}

/// Returns the first healthy status, or else the status after `timeout`.
fn wait_until_healthy(
    runtime: &Runtime,
    target: &StoreTarget,
    timeout: Duration,
) -> Result<Received<StoreStatus>> {
    let deadline = clock::now() + timeout;
    while clock::now() < deadline {
        // Without a gateway, this process would open the files, and so keep one from starting.
        if target.has_gateway()?
            && let Ok(status) = fetch_status(runtime, target)
            && status.healthy
        {
            return Ok(status);
        }
        pause(runtime);
    }
    fetch_status(runtime, target)
}

fn fetch_status(runtime: &Runtime, target: &StoreTarget) -> Result<Received<StoreStatus>> {
    let stream = target.read(runtime, AdminOperation::Status)?;
    serde_json::from_reader(stream).context("cannot read the status")
}

fn restore(runtime: &Runtime, repair: &RepairArguments, file: &Path) -> Result<()> {
    let input = backup::open(file)?;
    let stream = repair.send(runtime, AdminOperation::Restore)?;

    let copied = backup::copy_and_verify(input, &stream);
    let _ = stream.shutdown(Shutdown::Write);

    // The gateway's error comes first: a refusal also breaks the transfer.
    report_discarded(await_reply(stream)?);
    backup::describe(&copied?, io::stdout())
}

/// Prints what a restore or a reset has discarded. The repair has succeeded even if that fails.
fn report_discarded(answer: impl BufRead) {
    if let Ok(Some(discarded)) = receive::<Option<String>>(answer) {
        let _ = writeln!(io::stdout(), "Discarded the former store with {discarded}.");
    }
}

/// Describes a backup, and fails if it lacks bodies.
fn report_backup(summary: &BackupSummary, out: impl Write) -> Result<(), CliFailure> {
    backup::describe(summary, out)?;

    if summary.missing_bodies > 0 {
        let error = anyhow!(
            "the backup can be restored, but lacks bodies: keep older backups, and try another \
             gateway"
        );
        return Err(CliFailure::new(EXIT_UNHEALTHY, error));
    }
    Ok(())
}

fn confirm_repair(outcome: &str) {
    // The repair has succeeded even if standard output is closed.
    let _ = writeln!(
        io::stdout(),
        "{outcome}. `slimfaas store status --wait 120` waits until all gateways have joined."
    );
}
