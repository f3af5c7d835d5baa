//! Copies the state for a snapshot or a backup.
//!
//! A snapshot is copied to a temporary file at the speed of the disk, and sent from there. Sending
//! it from a read transaction would let a slow receiver grow the database without limit: redb
//! reuses no page until it ends.

use std::sync::Arc;

use super::files::StoreFiles;
use super::spool::SpoolWriter;
use super::state_database::StateImage;
use super::types::{SnapshotMeta, SpooledSnapshot, StoredState};
use crate::state::snapshot::{SnapshotPosition, chunk_at};
use crate::state::tables::Result;
use crate::volume::Volume;

#[derive(Clone)]
pub(crate) struct SnapshotSource {
    pub(crate) files: Arc<StoreFiles>,
    /// Location of the temporary file; `None` keeps a snapshot of any size in memory.
    pub(crate) volume: Option<Volume>,
}

impl SnapshotSource {
    /// Copies a state as the chunks of [`chunk_at`], to which the caller may add more. Blocks.
    pub(crate) fn copy_rows(&self, image: &StateImage) -> Result<SpoolWriter> {
        let mut spool = SpoolWriter::new(self.volume.as_ref())?;
        let mut next = Some(SnapshotPosition::start());
        while let Some(position) = next {
            let (chunk, rest) = chunk_at(image, &position)?;
            spool.push(&chunk)?;
            next = rest;
        }
        Ok(spool)
    }
}

impl StoredState for SnapshotSource {
    fn spool(&self) -> Result<SpooledSnapshot> {
        let image = self.files.image()?;
        let chunks = self.copy_rows(&image)?.finish()?;
        let progress = image.progress()?;
        Ok(SpooledSnapshot {
            meta: SnapshotMeta {
                last_log_id: progress.applied,
                last_membership: progress.membership,
            },
            chunks,
        })
    }
}
