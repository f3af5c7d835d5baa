//! The failures of administrative operations. Each text names the next step.

use std::io;

use slimfaas_model::id::RequestId;

use super::checks::UnsafeOperation;
use crate::backup::BackupError;
use crate::bodies::Missing;
use crate::state::tables::TableError;
use crate::state::version::VERSION_MAX;

/// The reason why an operation of [`crate::StoreAdmin`] failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The operation may lose work, and was not forced.
    #[error(transparent)]
    Unsafe(#[from] UnsafeOperation),
    /// A write has not returned for several seconds.
    #[error("this gateway's disk hangs: check its volume, or use another gateway")]
    DiskStalled,
    /// Operations on the files exclude each other.
    #[error("another backup or repair is in progress on this gateway: try again later")]
    Busy,
    /// There is nothing to back up.
    #[error(
        "this gateway has no log: take the backup on one that has; see `slimfaas store status`"
    )]
    NoLog,
    /// The body of this request cannot be backed up.
    #[error("request {0}: {1}. Try another gateway")]
    BodyUnavailable(RequestId, Missing),
    /// The backup has this unsupported cluster version.
    #[error(
        "the backup has cluster version {0}, and this release supports {VERSION_MAX}: upgrade it \
         first"
    )]
    LaterVersion(u32),
    /// A backup with this many MiB of requests does not fit.
    #[error(
        "the volume has no room for the backup's {0} MiB of requests: enlarge it to eight times \
         that"
    )]
    NoRoom(u64),
    /// The backup is unusable, or its transfer failed.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The files cannot be read or written.
    #[error(transparent)]
    Files(#[from] TableError),
}

impl From<io::Error> for AdminError {
    fn from(error: io::Error) -> Self {
        Self::Files(error.into())
    }
}
