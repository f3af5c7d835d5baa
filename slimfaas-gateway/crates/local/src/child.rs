//! `slimfaas local-child`: executes the command of a replica so that its process dies with the
//! gateway.
//!
//! Linux can kill a process when its parent ends, but only the process itself can request that. So
//! the gateway starts itself with this subcommand, which sets the parent-death signal and then
//! executes the command.
//!
//! That signal does not reach the command's own children. `slimfaas local-reaper` kills those when
//! the gateway has ended. If the reaper was killed too, the next gateway does (see `state`).

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};

use crate::procfs;

/// Name of the subcommand: `slimfaas local-child <pid of the gateway> <binary> [arguments…]`.
pub const SUBCOMMAND: &str = "local-child";

/// Name of the subcommand: `slimfaas local-reaper <value of RUN_VARIABLE>`.
pub const REAPER_SUBCOMMAND: &str = "local-reaper";

/// Variable that marks all descendants of one gateway, also those that have left their process
/// group.
pub(crate) const RUN_VARIABLE: &str = "SLIMFAAS_LOCAL_RUN";

/// Variable that marks the descendants of one replica or job run in the same way.
pub(crate) const PROCESS_VARIABLE: &str = "SLIMFAAS_LOCAL_PROCESS";

/// Maximum number of searches for marked processes, which may fork meanwhile.
const SWEEPS_MAX: usize = 10;

/// Waits for the end of standard input, and then kills every process with this value of
/// `SLIMFAAS_LOCAL_RUN`.
pub fn reap(run: &str) {
    // A read error also means that the gateway is gone.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());

    kill_marked(RUN_VARIABLE, run);
}

/// Kills the processes that were started with this variable, and returns their number.
pub(crate) fn kill_marked(name: &str, value: &str) -> usize {
    let mut killed = BTreeSet::new();
    for _ in 0..SWEEPS_MAX {
        let killed_before = killed.len();
        for stat in procfs::all() {
            if procfs::has_variable(stat.pid, name, value)
                && let Some(pid) = Pid::from_raw(stat.pid)
                && kill_process(pid, Signal::KILL).is_ok()
            {
                killed.insert(stat.pid);
            }
        }
        if killed.len() == killed_before {
            break;
        }
    }
    killed.len()
}

/// Executes `command`; returns only on failure. `parent` is the pid of the gateway.
pub fn become_command(parent: u32, command: &[OsString]) -> io::Error {
    let Some((binary, arguments)) = command.split_first() else {
        return io::Error::new(io::ErrorKind::InvalidInput, "no command given");
    };
    if let Err(error) = die_with(parent) {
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
