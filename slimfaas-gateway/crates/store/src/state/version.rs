//! The cluster version, which selects the rules by which commands are applied.
//!
//! Replicas stay equal only if they apply each entry by the same rules, whichever release they run.
//! So the rules of a version never change. A new command, a new form of a row, or another outcome
//! of an existing command takes a new [`VERSION_MAX`], and applies only from the
//! `Command::Version` on that raises the state to it. The leader proposes that once all members
//! support it. The model is etcd's cluster version.

use crate::state::tables::{Result, TableError};

/// Version of a new cluster before its first `Command::Version`.
pub const VERSION_FIRST: u32 = 1;

/// Latest version whose rules this release has.
pub const VERSION_MAX: u32 = VERSION_FIRST;

/// The version of an imaginary next release, with which this crate tests upgrades. It changes a
/// rule: `Command::Configure` sets twice its slots. It also adds a command: `Command::Pause` for a
/// function without a name.
#[cfg(test)]
pub(crate) const VERSION_TEST: u32 = VERSION_MAX + 1;

/// Fails if a node that supports versions up to `supported` must not apply entries to a state of
/// this `version`.
pub(crate) fn check_supported(version: u32, supported: u32) -> Result<()> {
    if version <= supported {
        return Ok(());
    }
    let location = format!("cluster version {version}");
    Err(TableError::OtherVersion {
        location,
        problem: "is later than this gateway supports",
    })
}
