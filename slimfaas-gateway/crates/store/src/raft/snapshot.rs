//! Snapshots that are being sent or received.
//!
//! A snapshot is copied to a temporary file at the speed of the disk, and sent from there. Sending
//! it from a read transaction would let a slow receiver grow the database without limit: redb
//! reuses no page until it ends.

use std::fmt;
use std::io::{self, Read, Seek, Write};
use std::sync::Arc;

use bytes::Bytes;
use tempfile::SpooledTempFile;
use tokio::sync::OwnedMutexGuard;

use super::files::StoreFiles;
use super::state_database::{StateImage, StateProgress};
use super::types::{LogId, SnapshotMeta, StoredMembership};
use crate::state::snapshot::{SnapshotPosition, chunk_at};
use crate::state::tables::{Result, TableError};
use crate::volume::Volume;

/// A snapshot up to this size stays in memory, so that the smallest volumes need no space for it.
const IN_MEMORY_BYTES: usize = 2 << 20;

/// The snapshot data that openraft passes between the state machine and the network.
pub(crate) enum SnapshotImage {
    /// This node's state, as of the time at which it is sent.
    Stored(SnapshotSource),
    /// A peer's state, which the writer has stored as the next generation.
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

#[derive(Clone)]
pub(crate) struct SnapshotSource {
    pub(super) files: Arc<StoreFiles>,
    /// Location of the temporary file; `None` keeps a snapshot of any size in memory.
    pub(super) volume: Option<Volume>,
}

/// A copy of the state, as the chunks of [`chunk_at`].
pub(super) struct SpooledSnapshot {
    pub(super) progress: StateProgress,
    /// Lengths of the chunks that were not read yet.
    lengths: std::vec::IntoIter<usize>,
    file: SpooledTempFile,
}

impl SnapshotSource {
    /// Copies the readable state, into at most half of the free space. Blocks.
    pub(super) fn spool(&self) -> Result<SpooledSnapshot> {
        self.spool_with(&self.files.image()?, std::iter::empty())
    }

    /// Copies a state like [`Self::spool`], followed by `more` chunks.
    pub(super) fn spool_with(
        &self,
        image: &StateImage,
        more: impl Iterator<Item = Result<Bytes>>,
    ) -> Result<SpooledSnapshot> {
        let (mut file, room) = match &self.volume {
            Some(volume) => (
                tempfile::spooled_tempfile_in(IN_MEMORY_BYTES, &volume.dir),
                volume.free()? / 2,
            ),
            None => (tempfile::spooled_tempfile(usize::MAX), u64::MAX),
        };
        let (mut lengths, mut next) = (Vec::new(), Some(SnapshotPosition::start()));
        let rows = std::iter::from_fn(|| {
            Some(chunk_at(image, &next.take()?).map(|(chunk, rest)| {
                next = rest;
                chunk
            }))
        });
        for chunk in rows.chain(more) {
            let chunk = chunk?;
            if file.stream_position()? + chunk.len() as u64 > room.max(IN_MEMORY_BYTES as u64) {
                return Err(TableError::Full);
            }
            file.write_all(&chunk)?;
            lengths.push(chunk.len());
        }
        file.rewind()?;
        Ok(SpooledSnapshot {
            progress: image.progress()?,
            lengths: lengths.into_iter(),
            file,
        })
    }
}

impl SpooledSnapshot {
    /// Returns whether all chunks were read. A snapshot has at least one.
    pub(super) fn is_done(&self) -> bool {
        self.lengths.as_slice().is_empty()
    }

    /// Returns the number of chunks that were not read yet.
    pub(super) fn remaining(&self) -> usize {
        self.lengths.len()
    }

    /// Reads the next chunk. Blocks.
    pub(super) fn next_chunk(&mut self) -> io::Result<Bytes> {
        let mut chunk = vec![0; self.lengths.next().ok_or(io::ErrorKind::UnexpectedEof)?];
        self.file.read_exact(&mut chunk)?;
        Ok(chunk.into())
    }
}

pub(super) fn meta(last_log_id: Option<LogId>, last_membership: StoredMembership) -> SnapshotMeta {
    let snapshot_id = last_log_id.map_or("empty".to_owned(), |last| last.to_string());
    SnapshotMeta {
        last_log_id,
        last_membership,
        snapshot_id,
    }
}

/// Sender, id and next chunk number of the snapshot that is arriving.
pub(crate) struct IncomingSnapshot {
    pub(super) from: u64,
    pub(super) id: String,
    pub(super) next: u64,
}

/// The received rows. While this exists no other snapshot can replace them, even if the call that
/// brought the last ones is cancelled.
pub(crate) type ReceivedSnapshot = OwnedMutexGuard<Option<IncomingSnapshot>>;
