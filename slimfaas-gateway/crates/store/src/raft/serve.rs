//! Answers peers' calls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::Snapshot;
use slimfaas_model::codec::{Codec, DecodeError, Reader, Writer};
use slimfaas_platform::clock;
use tokio::sync::Mutex;

use super::conflict;
use super::links::{CallHeader, CallRefusal, kind, refused, served};
use super::members::Departures;
use super::proposer::StoreContext;
use super::snapshot::{IncomingSnapshot, SnapshotImage};
use super::types::{LogId, Vote};
use super::wire;
use super::writer::StateChange;
use crate::state::entry::Batch;
use crate::state::snapshot::rows_of;
use crate::status::{ProblemKind, StoreProblem, UNSET};

/// Calls are refused while a write takes longer: Raft would queue them, with their entries, without
/// a limit.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct StoreServer {
    context: StoreContext,
    pub(super) departures: Departures,
    /// The snapshot that is arriving, one chunk at a time. Locked until it is installed
    /// (`ReceivedSnapshot`).
    incoming: Arc<Mutex<Option<IncomingSnapshot>>>,
}

impl StoreServer {
    pub(super) fn new(context: StoreContext) -> Self {
        Self {
            context,
            departures: Departures::default(),
            incoming: Arc::default(),
        }
    }

    pub(super) async fn serve(&self, header: &CallHeader, body: Bytes) -> Bytes {
        if let Some(refusal) = self.refusal(header) {
            return refused(refusal);
        }
        // A candidate does not hear from the leader, so it does not learn of its deliveries either.
        if header.kind != kind::VOTE {
            self.context.links.saw(header.from);
        }
        match self.answer(header, body).await {
            Ok(answer) => answer,
            Err(DecodeError(problem)) => {
                let kind = header.kind;
                tracing::warn!(
                    kind,
                    problem,
                    "malformed call from a peer: check that all peers have the same version"
                );
                refused(CallRefusal::Malformed)
            }
        }
    }

    fn refusal(&self, header: &CallHeader) -> Option<CallRefusal> {
        let own = self.context.links.cluster();
        let joins = own == UNSET && matches!(header.kind, kind::APPEND | kind::SNAPSHOT);
        let shared = &self.context.shared;
        if header.to != self.context.links.node {
            Some(CallRefusal::NotThisNode)
        } else if header.cluster != own && !joins {
            Some(CallRefusal::OtherCluster)
        } else {
            let is_unavailable =
                shared.disk.writing_for() > WRITE_TIMEOUT || shared.failure.borrow().is_some();
            is_unavailable.then_some(CallRefusal::Unavailable)
        }
    }

    /// Records the call of a leader whose log has these entries. Returns false, and closes the
    /// store, if following it would drop a committed entry.
    fn may_follow(&self, leader: Vote, mut entries: impl Iterator<Item = LogId>) -> bool {
        let StoreContext { links, shared, .. } = &self.context;
        // Before the vote is read, so that it cannot be an entry of a later leader.
        let committed = shared.committed();
        // A former leader may not know yet that its term is over. Raft rejects its call.
        if Some(leader) < *shared.vote.lock() {
            return true;
        }
        links.elections.heard_from_leader();
        let is_excluded =
            |committed: &LogId| entries.any(|entry| conflict::excludes(&entry, committed));
        let Some(committed) = committed.filter(is_excluded) else {
            return true;
        };
        let message = format!(
            "the leader lacks entries that this gateway has committed (up to index {}); an older copy of a peer's \
             volume was probably restored. The files are kept: run `slimfaas store recover` on this gateway to \
             deliver its requests, or `slimfaas store reset --force` to discard them",
            committed.index
        );
        shared.fail(StoreProblem::new(ProblemKind::LogConflict, message));
        false
    }

    async fn answer(&self, header: &CallHeader, body: Bytes) -> Result<Bytes, DecodeError> {
        let StoreContext {
            raft,
            links,
            shared,
            ..
        } = &self.context;
        let mut reader = Reader::new(body.clone());
        match header.kind {
            kind::APPEND => {
                let request = wire::read_append_request(&mut reader)?;
                self.join(header.cluster).await;
                let entries = request
                    .prev_log_id
                    .into_iter()
                    .chain(request.entries.iter().map(|entry| entry.log_id));
                if !self.may_follow(request.vote, entries) {
                    return Ok(refused(CallRefusal::Unavailable));
                }
                let response = raft.append_entries(request).await;
                Ok(response.map_or_else(
                    |_fatal| refused(CallRefusal::Failed),
                    |ok| served(&wire::append_response(&ok)),
                ))
            }
            kind::VOTE => {
                let request = wire::read_vote_request(&mut reader)?;
                links
                    .elections
                    .before_vote(&request, *shared.durable.borrow());
                let response = raft.vote(request.clone()).await;
                if let Ok(response) = &response {
                    links.elections.after_vote(&request, response);
                }
                Ok(response.map_or_else(
                    |_fatal| refused(CallRefusal::Failed),
                    |ok| served(&wire::vote_response(&ok)),
                ))
            }
            kind::SNAPSHOT => {
                self.join(header.cluster).await;
                self.receive_chunk(header.from, reader).await
            }
            kind::PROPOSE => self.propose(body).await,
            kind::READ_INDEX => Ok(match raft.get_read_log_id().await {
                Ok((read, _)) => answer(|writer| writer.number(read.map_or(0, |read| read.index))),
                Err(_not_leader) => refused(CallRefusal::NotLeader),
            }),
            kind::LEAVE => {
                self.departures.add(header.from);
                Ok(served(&[]))
            }
            kind::CLOCK => Ok(answer(|writer| writer.number(clock::unix_millis()))),
            _ => Err(DecodeError("is of an unknown kind")),
        }
    }

    async fn propose(&self, batch: Bytes) -> Result<Bytes, DecodeError> {
        // A command of a later version would be committed, and then stop each node that cannot
        // apply it. This node's own batches need no check.
        Batch::from_row(batch.clone())?;
        let submitted = if self.context.leads() {
            self.context.submit(batch)
        } else {
            None
        };
        Ok(match submitted {
            Some(reply) => match reply.await {
                Ok(reply) => answer(|writer| reply.write(writer)),
                Err(_unknown) => refused(CallRefusal::Failed),
            },
            None => refused(CallRefusal::NotLeader),
        })
    }

    /// A node without a cluster joins that of the first leader that has it as a member.
    async fn join(&self, cluster: u64) {
        if self.context.links.cluster() == UNSET && cluster != UNSET {
            // An error closes the store.
            let _failed = self.context.join(cluster).await.is_err();
        }
    }

    async fn receive_chunk(&self, from: u64, mut reader: Reader) -> Result<Bytes, DecodeError> {
        let vote = wire::read_vote(&mut reader)?;
        let meta = wire::read_snapshot_meta(&mut reader)?;
        let (number, is_last) = (reader.number()?, reader.flag()?);
        let rows = rows_of(reader.bytes()?)?;
        let own = *self.context.shared.vote.lock();
        if let Some(higher) = own.filter(|own| *own > vote) {
            return Ok(answer_vote(&higher));
        }
        if !self.may_follow(
            vote,
            conflict::epochs_in(&rows)?
                .into_iter()
                .chain(meta.last_log_id),
        ) {
            return Ok(refused(CallRefusal::Unavailable));
        }
        let mut incoming = Arc::clone(&self.incoming).lock_owned().await;
        if number == 0 {
            *incoming = Some(IncomingSnapshot {
                from,
                id: meta.snapshot_id.clone(),
                next: 0,
            });
        }
        let is_expected = |arriving: &&mut IncomingSnapshot| {
            (arriving.from, &arriving.id, arriving.next) == (from, &meta.snapshot_id, number)
        };
        let Some(arriving) = incoming.as_mut().filter(is_expected) else {
            return Ok(refused(CallRefusal::Failed));
        };
        arriving.next += 1;
        if self
            .context
            .disk
            .change(StateChange::Receive {
                rows,
                fresh: number == 0,
            })
            .await
            .is_err()
        {
            return Ok(refused(CallRefusal::Failed));
        }
        if !is_last {
            return Ok(answer_vote(&vote));
        }
        *incoming = None;
        let snapshot = Snapshot {
            meta,
            snapshot: Box::new(SnapshotImage::Received(incoming)),
        };
        match self
            .context
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
        {
            Ok(response) => Ok(answer_vote(&response.vote)),
            Err(_fatal) => Ok(refused(CallRefusal::Failed)),
        }
    }
}

fn answer(write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut writer = Writer::default();
    write(&mut writer);
    served(&writer.0)
}

fn answer_vote(vote: &Vote) -> Bytes {
    answer(|writer| wire::write_vote(writer, vote))
}
