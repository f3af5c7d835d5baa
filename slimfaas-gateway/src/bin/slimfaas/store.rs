//! `slimfaas store`: inspects, backs up and repairs the store. `target` finds it.

mod target;

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::net::Shutdown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use slimfaas_gateway::store_admin::{AdminOperation, StoreStatusView, format_bytes};
use slimfaas_platform::clock;
use slimfaas_store::backup::{BackupError, BackupHeader, BackupSummary, verify};
use slimfaas_store::filesystem;
use tokio::runtime::Runtime;

use self::target::{LocalTarget, StoreTarget, pause, reply};
use super::CliFailure;

/// Exit code of `status` for a store with a problem, and of `backup` and `verify` for missing
/// bodies.
const EXIT_UNHEALTHY: u8 = 3;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) const EXAMPLES: &str = "\
Examples:
  kubectl exec slimfaas-0 -- slimfaas store status
  kubectl exec slimfaas-0 -- slimfaas store backup - > slimfaas.backup
  kubectl exec -i slimfaas-0 -- slimfaas store restore - < slimfaas.backup
  slimfaas store backup slimfaas.backup --url http://slimfaas:5000 --token-file token

Runbooks: docs/operations.md";

#[derive(Subcommand)]
pub(super) enum StoreCommand {
    /// Show all members, their problems and the next steps.
    ///
    /// The exit code is 0 if all members are healthy voters, 3 if not, and 1 if the status is
    /// unavailable.
    Status {
        /// Print JSON instead of a table.
        #[arg(long)]
        json: bool,
        /// Wait up to this long for the store to become healthy.
        #[arg(long, value_name = "SECONDS", default_value_t = 0)]
        wait: u32,
        #[command(flatten)]
        target: StoreTarget,
    },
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
    /// An unusable backup changes nothing. Refuses if the present store holds requests or jobs.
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
    /// Refuses if requests, jobs or the quorum would be lost, or if the store cannot be read.
    Reset(RepairArguments),
}

#[derive(Args)]
pub(super) struct RepairArguments {
    /// Skip the safety checks; acknowledged requests may be lost.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: LocalTarget,
}

pub(super) fn run(runtime: &Runtime, command: StoreCommand) -> Result<(), CliFailure> {
    let execute = |operation, repair: RepairArguments| {
        reply(repair.target.send(runtime, operation, repair.force)?)
    };
    let done = match command {
        StoreCommand::Status { json, wait, target } => return status(runtime, &target, json, wait),
        StoreCommand::Backup { file, target } => {
            return report(&backup(runtime, &target, &file)?, io::stderr());
        }
        StoreCommand::Verify { file } => {
            return report(&copy(open(&file)?, io::sink())?, io::stdout());
        }
        StoreCommand::Restore { file, repair } => {
            restore(runtime, &repair, &file).map(|()| "Restored the backup")?
        }
        StoreCommand::Recover(repair) => {
            execute(AdminOperation::Recover, repair).map(|_| "Recovered the store")?
        }
        StoreCommand::Reset(repair) => {
            execute(AdminOperation::Reset, repair).map(|_| "Deleted this gateway's store")?
        }
    };
    writeln!(
        io::stdout(),
        "{done}. `slimfaas store status --wait 120` waits until all gateways have joined."
    )
    .ok();
    Ok(())
}

fn status(
    runtime: &Runtime,
    target: &StoreTarget,
    json: bool,
    wait_secs: u32,
) -> Result<(), CliFailure> {
    let deadline = clock::now() + Duration::from_secs(wait_secs.into());
    let fetch = || -> Result<StoreStatusView> {
        serde_json::from_reader(target.read(runtime, AdminOperation::Status)?)
            .context("cannot read the status")
    };
    // Opening the files meanwhile would keep a gateway from starting.
    while clock::now() < deadline
        && !(target.may_run()? && fetch().is_ok_and(|status| status.healthy))
    {
        pause(runtime);
    }
    let status = fetch()?;
    let text = if json {
        format!("{:#}\n", serde_json::json!(status))
    } else {
        status.to_string()
    };
    io::stdout()
        .write_all(text.as_bytes())
        .context("cannot write to standard output")?;
    if status.healthy {
        return Ok(());
    }
    Err(CliFailure {
        code: EXIT_UNHEALTHY,
        error: anyhow!("the store is not healthy; see docs/operations.md"),
    })
}

fn backup(runtime: &Runtime, target: &StoreTarget, file: &Path) -> Result<BackupSummary> {
    if file.as_os_str() == "-" {
        let advice = "redirect it to a file, and run `kubectl exec` without -t";
        ensure!(
            !io::stdout().is_terminal(),
            "refusing to write a backup to a terminal: {advice}"
        );
        return copy(
            target.read(runtime, AdminOperation::Backup)?,
            io::stdout().lock(),
        );
    }
    let is_special = file
        .symlink_metadata()
        .is_ok_and(|metadata| !metadata.is_file());
    ensure!(
        !is_special,
        "{} is not a regular file: name one, or - for standard output",
        file.display()
    );
    let unwritable = || format!("cannot write {}; - selects standard output", file.display());
    let dir = file
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    // Its mode is 0600.
    let mut partial = tempfile::NamedTempFile::new_in(dir).with_context(unwritable)?;
    let former =
        former_backup(file).with_context(|| format!("refusing to replace {}", file.display()))?;
    let summary = copy(target.read(runtime, AdminOperation::Backup)?, &mut partial)?;
    partial.as_file().sync_all().with_context(unwritable)?;
    if let Some((reason, suffix)) = former.and_then(|former| reason_to_keep(&former, &summary)) {
        let mut kept = file.to_owned();
        kept.as_mut_os_string().push(suffix);
        std::fs::rename(file, &kept).with_context(unwritable)?;
        writeln!(
            io::stderr(),
            "warning: the new backup {reason}; kept the former one as {}",
            kept.display()
        )
        .ok();
    }
    partial.persist(file).with_context(unwritable)?;
    File::open(dir)?.sync_all().with_context(unwritable)?;
    Ok(summary)
}

/// Describes the backup in `file`; `None` if it is missing, empty or unusable. Fails for any other
/// content.
fn former_backup(file: &Path) -> Result<Option<BackupSummary>> {
    let Some(input) = filesystem::if_exists(File::open(file))? else {
        return Ok(None);
    };
    match verify(input, |_| {}) {
        Err(BackupError::Truncated(_) | BackupError::Corrupt(_) | BackupError::Aborted(_)) => {
            Ok(None)
        }
        Err(BackupError::NotABackup) => Err(anyhow!("it is not a backup; name another file")),
        verified => Ok(Some(verified?)),
    }
}

/// Returns why `new` must not overwrite `former`, and the suffix under which to keep that. Each
/// quality has its own, so that the number of files is bounded and a good backup is never
/// overwritten by a worse one.
fn reason_to_keep(former: &BackupSummary, new: &BackupSummary) -> Option<(&'static str, String)> {
    let reasons = [
        (
            new.header.cluster != former.header.cluster,
            "is of another cluster",
        ),
        (new.missing_bodies > former.missing_bodies, "lacks bodies"),
        (
            !new.header.is_linearizable && former.header.is_linearizable,
            "was taken without a leader",
        ),
        (new.header.index < former.header.index, "has an older state"),
    ];
    let (_, reason) = reasons.into_iter().find(|(applies, _)| *applies)?;
    let quality = match (former.missing_bodies, former.header.is_linearizable) {
        (0, true) => "",
        (0, false) => ".leaderless",
        _ => ".incomplete",
    };
    Some((reason, format!(".{:016x}{quality}", former.header.cluster)))
}

fn restore(runtime: &Runtime, repair: &RepairArguments, file: &Path) -> Result<()> {
    let input = open(file)?;
    let stream = repair
        .target
        .send(runtime, AdminOperation::Restore, repair.force)?;
    let copied = copy(input, &stream);
    let _closed = stream.shutdown(Shutdown::Write).is_err();
    // The gateway's error comes first: a refusal also breaks the transfer.
    reply(stream)?;
    describe(&copied?, io::stdout())
}

fn open(file: &Path) -> Result<Box<dyn Read>> {
    if file.as_os_str() != "-" {
        ensure!(
            !file.is_dir(),
            "{} is a directory: name a file that `slimfaas store backup` wrote",
            file.display()
        );
        return Ok(Box::new(
            File::open(file).with_context(|| format!("cannot read {}", file.display()))?,
        ));
    }
    ensure!(
        !io::stdin().is_terminal(),
        "standard input is a terminal: redirect it from the backup with <"
    );
    Ok(Box::new(io::stdin()))
}

/// Copies a backup, verifies it on the way, and reports the progress on standard error.
fn copy(input: impl Read, output: impl Write) -> Result<BackupSummary> {
    let (mut tee, mut shown) = (Tee { input, output }, clock::now());
    let summary = verify(&mut tee, |read| {
        if clock::now() >= shown + PROGRESS_INTERVAL {
            shown = clock::now();
            let total = read.header.request_bytes.max(read.bytes);
            writeln!(
                io::stderr(),
                "{} of about {}",
                format_bytes(read.bytes),
                format_bytes(total)
            )
            .ok();
        }
    })?;
    tee.output.flush()?;
    Ok(summary)
}

struct Tee<R, W> {
    input: R,
    output: W,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.output.write_all(&buffer[..read]).map(|()| read)
    }
}

/// Describes a backup, and fails if it lacks bodies.
fn report(summary: &BackupSummary, out: impl Write) -> Result<(), CliFailure> {
    describe(summary, out)?;
    if summary.missing_bodies == 0 {
        return Ok(());
    }
    let error = anyhow!(
        "the backup can be restored, but lacks bodies: keep older backups, and try another gateway"
    );
    Err(CliFailure {
        code: EXIT_UNHEALTHY,
        error,
    })
}

fn describe(summary: &BackupSummary, mut out: impl Write) -> Result<()> {
    let BackupSummary {
        header,
        entries,
        bodies,
        missing_bodies,
        bytes,
    } = summary;
    let BackupHeader {
        name,
        cluster,
        version,
        index,
        requests,
        ..
    } = header;
    let time = chrono::DateTime::from_timestamp_millis(header.created_ms.cast_signed())
        .unwrap_or_default();
    writeln!(
        out,
        "Verified a backup of {}: {requests} requests, {bodies} large bodies.",
        format_bytes(*bytes)
    )?;
    writeln!(
        out,
        "Taken on {name} at {time}: cluster {cluster:016x}, version {version}, log index {index}."
    )?;
    if *entries > 0 {
        writeln!(
            out,
            "It also has {entries} later log entries, which may add or complete requests when restored."
        )?;
    }
    if !header.is_linearizable {
        writeln!(
            out,
            "Taken without a leader: it has all that {name} had. If there are peers, they may have more."
        )?;
    }
    if *missing_bodies > 0 {
        writeln!(
            out,
            "warning: {missing_bodies} bodies were not found; their requests cannot be delivered"
        )?;
    }
    Ok(())
}
