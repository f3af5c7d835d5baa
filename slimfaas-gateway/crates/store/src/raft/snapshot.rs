//! Handles to snapshots that are being sent or received. The rows stay in the database.

use std::fmt;

use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;

use crate::state::snapshot::SnapshotPosition;
use crate::state::tables::Result;

/// Reads the chunk at a position, and returns it with the position of the next one, if any.
pub(crate) type ChunkReader = Box<dyn Fn(&SnapshotPosition) -> Result<(Bytes, Option<SnapshotPosition>)> + Send + Sync>;

/// The snapshot data that openraft passes between the state machine and the network.
pub(crate) enum SnapshotImage {
    /// The state of this database, in one transaction.
    Stored(ChunkReader),
    /// A peer's state, which the writer has stored in a table of its own.
    Received(ReceivedSnapshot),
}

impl fmt::Debug for SnapshotImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stored(_) => "stored",
            Self::Received(_) => "received",
        })
    }
}

/// Sender, id and next chunk number of the snapshot that is arriving.
pub(crate) struct IncomingSnapshot {
    pub(super) from: u64,
    pub(super) id: String,
    pub(super) next: u64,
}

/// The received rows. While this exists no other snapshot can replace them, even if the call that brought the last ones
/// is cancelled.
pub(crate) type ReceivedSnapshot = OwnedMutexGuard<Option<IncomingSnapshot>>;
