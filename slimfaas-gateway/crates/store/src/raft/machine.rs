//! The state machine for openraft. Building a snapshot is free: the state is copied only when a
//! peer needs it.

use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};

use super::shared::StoreShared;
use super::snapshot::SnapshotSource;
use super::types::{
    LogId, Snapshot, SnapshotImage, SnapshotMeta, StoredMembership, StoredState, Types,
};
use super::writer::{Job, StateChange, WriterHandle};
use crate::state::snapshot::rows_of;

pub(super) type Raft = openraft::Raft<Types, StateMachine>;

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
    async fn image(&self) -> io::Result<Snapshot> {
        let (last_log_id, last_membership) = self.applied();
        self.disk.make_readable(&self.shared).await?;

        Ok(Snapshot {
            meta: SnapshotMeta {
                last_log_id,
                last_membership,
            },
            snapshot: SnapshotImage::Stored(Arc::new(self.source.clone())),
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
    type SnapshotData = SnapshotImage;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.image().await
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotImage;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self.applied())
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        let replies = self.disk.ask(|done| Job::Apply { entries, done }).await?;

        for (responder, reply) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotImage,
    ) -> io::Result<()> {
        // Released once the rows are installed.
        let _received = match snapshot {
            SnapshotImage::Received(received) => Some(received),
            SnapshotImage::Stored(source) => {
                self.copy(&*source).await.map_err(io::Error::other)?;
                None
            }
        };

        let meta = Box::new(meta.clone());
        Ok(self.disk.change(StateChange::Install(meta)).await?)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.shared.applied.lock().last.is_none() {
            return Ok(None);
        }
        self.image().await.map(Some)
    }
}
