//! The state machine for openraft. Building a snapshot is free: the state is copied only when a
//! peer needs it.

use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{AnyError, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageIOError};

use super::shared::StoreShared;
use super::snapshot::{self, SnapshotSource};
use super::types::{
    EntryReplies, LogEntry, LogId, SnapshotImage, SnapshotMeta, StorageError, StoredMembership,
    StoredState, Types,
};
use super::writer::{Job, StateChange, WriterHandle};
use crate::state::snapshot::rows_of;

#[derive(Clone)]
pub(super) struct StateMachine {
    pub(super) source: SnapshotSource,
    pub(super) disk: Arc<WriterHandle>,
    pub(super) shared: Arc<StoreShared>,
}

impl StateMachine {
    fn applied(&self) -> (Option<LogId>, StoredMembership) {
        let applied = self.shared.applied.lock();
        (applied.last, applied.membership.clone())
    }

    /// Returns a snapshot that has at least the applied entries.
    async fn image(&self) -> Result<Snapshot<Types>, StorageError> {
        let (last, membership) = self.applied();
        let readable = self.disk.make_readable(&self.shared).await;
        readable.map_err(|error| StorageIOError::read_state_machine(AnyError::new(&error)))?;

        let snapshot = Box::new(SnapshotImage::Stored(Arc::new(self.source.clone())));
        Ok(Snapshot {
            meta: snapshot::meta(last, membership),
            snapshot,
        })
    }

    /// Receives the state of another store in this process, as openraft's storage tests do.
    async fn copy(
        &self,
        source: &dyn StoredState,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let mut chunks = source.spool()?.chunks;
        let mut is_first = true;
        while !chunks.is_done() {
            let rows = rows_of(chunks.next_chunk()?)?;
            self.disk
                .change(StateChange::Receive { rows, is_first })
                .await?;
            is_first = false;
        }
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        self.image().await
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok(self.applied())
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
            SnapshotImage::Stored(source) => {
                self.copy(&*source).await.map_err(|error| {
                    StorageIOError::write_snapshot(None, AnyError::error(error))
                })?;
                None
            }
        };

        let meta = Box::new(meta.clone());
        let installed = self.disk.change(StateChange::Install(meta)).await;
        installed
            .map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        if self.shared.applied.lock().last.is_none() {
            return Ok(None);
        }
        self.image().await.map(Some)
    }
}
