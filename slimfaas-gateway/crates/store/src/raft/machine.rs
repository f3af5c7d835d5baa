//! The state machine for openraft. A snapshot is a read transaction of the database, not a copy: building one is free,
//! and it is streamed from the disk when a peer needs it.

use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{AnyError, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageIOError};
use redb::Database;

use super::database::{StateImage, row};
use super::logfile::LogFile;
use super::shared::StoreShared;
use super::snapshot::{ChunkReader, SnapshotImage};
use super::types::{EntryReplies, LogEntry, LogId, SnapshotMeta, StorageError, StoredMembership, Types};
use super::wire;
use super::writer::{Job, WriterHandle};
use crate::state::snapshot::{SnapshotPosition, chunk_at, rows_of};
use crate::state::tables::{self, TableError};

#[derive(Clone)]
pub(super) struct StateMachine {
    database: Arc<Database>,
    file: Arc<LogFile>,
    disk: Arc<WriterHandle>,
    shared: Arc<StoreShared>,
}

impl StateMachine {
    pub(super) fn new(
        database: Arc<Database>,
        file: Arc<LogFile>,
        disk: Arc<WriterHandle>,
        shared: Arc<StoreShared>,
    ) -> Self {
        Self { database, file, disk, shared }
    }

    /// The state with all applied entries.
    async fn image(&self) -> Result<Snapshot<Types>, StorageError> {
        let shown = self.disk.make_readable(&self.shared).await;
        shown.map_err(|error| StorageIOError::read_state_machine(AnyError::new(&error)))?;
        image(&self.database, &self.file).map_err(|error| {
            self.shared.fail(&error);
            StorageIOError::read_state_machine(AnyError::new(&error)).into()
        })
    }

    /// Copies the state of another database.
    async fn copy(&self, read_chunk: &ChunkReader) -> Result<(), StorageError> {
        let read = |error: TableError| StorageIOError::read_snapshot(None, AnyError::new(&error));
        let (mut next, mut fresh) = (Some(SnapshotPosition::start()), true);
        while let Some(position) = next {
            let chunk;
            (chunk, next) = read_chunk(&position).map_err(read)?;
            let rows = rows_of(chunk).map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?;
            let received = self.disk.ask(|done| Job::Receive { rows, fresh, done }).await;
            received.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)))?;
            fresh = false;
        }
        Ok(())
    }
}

/// The last applied entry and the membership, as stored.
pub(super) fn applied(state: &StateImage) -> tables::Result<(Option<LogId>, StoredMembership)> {
    let membership = state.raft_row(row::MEMBERSHIP, wire::read_stored_membership)?;
    Ok((state.raft_row(row::APPLIED, wire::read_log_id)?, membership.unwrap_or_default()))
}

fn image(database: &Database, file: &Arc<LogFile>) -> tables::Result<Snapshot<Types>> {
    let state = StateImage::now(database, file)?;
    let (last_log_id, last_membership) = applied(&state)?;
    let snapshot_id = last_log_id.map_or("empty".to_owned(), |last| {
        format!("{}-{:x}-{}", last.leader_id.term, last.leader_id.node_id, last.index)
    });
    let meta = SnapshotMeta { last_log_id, last_membership, snapshot_id };
    let read_chunk: ChunkReader = Box::new(move |position| chunk_at(&state, position));
    Ok(Snapshot { meta, snapshot: Box::new(SnapshotImage::Stored(read_chunk)) })
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        self.image().await
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok(self.shared.applied())
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<EntryReplies>, StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect();
        let answers = self.disk.ask(|done| Job::Apply { entries, done }).await;
        answers.map_err(|error| StorageIOError::write_state_machine(AnyError::new(&error)).into())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotImage>, StorageError> {
        // Only for openraft's own transfer, which `serve.rs` replaces.
        Ok(self.image().await?.snapshot)
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotImage>,
    ) -> Result<(), StorageError> {
        // Released once the rows are installed.
        let _received = match *snapshot {
            SnapshotImage::Received(received) => Some(received),
            SnapshotImage::Stored(read_chunk) => {
                self.copy(&read_chunk).await?;
                None
            }
        };
        let meta = Box::new(meta.clone());
        let installed = self.disk.ask(|done| Job::Install { meta, done }).await;
        installed.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        if self.shared.applied().0.is_none() {
            return Ok(None);
        }
        self.image().await.map(Some)
    }
}
