//! `slimfaas local-child`: executes the command of a replica so that its process dies with the
//! gateway.
//!
//! Linux can kill a process when its parent ends, but only the process itself can request that. So
//! the gateway starts itself with this subcommand, which sets the parent-death signal and then
//! executes the command.
//!
//! That signal does not reach the command's own children. `slimfaas local-reaper` kills those by
//! their `mark` when the gateway has ended. If the reaper was killed too, the next gateway does (see
//! `state`).

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{Signal, getppid, set_parent_process_death_signal};

use crate::mark;

/// Name of the subcommand:
/// `slimfaas local-child [--mark=<mark>] <pid of the gateway> <binary> [arguments…]`.
pub const SUBCOMMAND: &str = "local-child";

/// Name of the subcommand: `slimfaas local-reaper <first mark> <last mark>`.
pub const REAPER_SUBCOMMAND: &str = "local-reaper";

/// Waits for the end of standard input, and then kills every process with a mark from `first` to
/// `last`.
pub fn reap(first: u64, last: u64) {
    // A read error also means that the gateway is gone.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());

    mark::kill(&(first..=last));
}

/// Executes `command`; returns only on failure. `parent` is the pid of the gateway.
pub fn become_command(parent: u32, mark: Option<u64>, command: &[OsString]) -> io::Error {
    let Some((binary, arguments)) = command.split_first() else {
        return io::Error::new(io::ErrorKind::InvalidInput, "no command given");
    };
    if let Err(error) = die_with(parent) {
        return error;
    }
    if let Some(mark) = mark
        && let Err(error) = mark::set_own(mark)
    {
        return error;
    }

    let error = Command::new(binary).args(arguments).exec();
    io::Error::new(error.kind(), format!("{}: {error}", binary.display()))
}

fn die_with(parent: u32) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;

    // The parent may have ended before the request.
    let is_alive =
        getppid().is_some_and(|pid| pid.as_raw_nonzero().get().cast_unsigned() == parent);
    if is_alive {
        Ok(())
    } else {
        Err(io::Error::other("the gateway has ended"))
    }
}
