//! Answers peers' calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::codec::{Codec, DecodeError, Reader};
use slimfaas_platform::clock;
use tokio::sync::Mutex;

use super::conflict;
use super::links::{CallHeader, CallRefusal, kind, refused, served};
use super::members::Departures;
use super::proposer::{NotAppended, StoreContext};
use super::types::{IncomingSnapshot, LogId, Snapshot, SnapshotImage, SnapshotMeta, Vote};
use super::wire;
use super::writer::StateChange;
use crate::state::entry::Batch;
use crate::state::snapshot::rows_of;
use crate::state::tables::{Row, StateTable};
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
    /// The state's file may have rows of a snapshot that is not installed. Changed under that lock.
    may_have_incoming_rows: AtomicBool,
}

impl StoreServer {
    pub(super) fn new(context: StoreContext) -> Self {
        Self {
            context,
            departures: Departures::default(),
            incoming: Arc::default(),
            may_have_incoming_rows: AtomicBool::new(false),
        }
    }

    pub(super) async fn serve(&self, header: &CallHeader, body: Bytes) -> Bytes {
        if let Some(refusal) = self.refusal(header) {
            return refused(refusal);
        }

        // A candidate does not hear from the leader, so it does not learn of its deliveries either.
        if !matches!(header.kind, kind::VOTE | kind::PRE_VOTE) {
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
        let StoreContext { links, shared, .. } = &self.context;
        if header.to != links.node {
            return Some(CallRefusal::NotThisNode);
        }

        let cluster = links.cluster();
        let joins = cluster == UNSET && matches!(header.kind, kind::APPEND | kind::SNAPSHOT);
        if header.cluster != cluster && !joins {
            return Some(CallRefusal::OtherCluster);
        }

        if shared.disk.writing_for() > WRITE_TIMEOUT || shared.health.failure.borrow().is_some() {
            return Some(CallRefusal::Unavailable);
        }
        None
    }

    /// Checks a leader's call before it is passed to Raft, and records the contact.
    /// `leader_entries` are known to be in the leader's log. If they show that it lacks an entry
    /// that this node has committed, the store is closed and the call is refused.
    fn check_leader(
        &self,
        leader_vote: Vote,
        mut leader_entries: impl Iterator<Item = LogId>,
    ) -> Result<(), CallRefusal> {
        let StoreContext { links, shared, .. } = &self.context;
        // The committed entry is read before the vote, so it cannot stem from a later leader than
        // that vote names.
        let committed = shared.committed();

        // A former leader may rightly lack committed entries. Its call is passed on, since Raft
        // rejects it and so tells it that its term is over.
        let is_former_leader = Some(leader_vote) < *shared.log.vote.lock();
        if is_former_leader {
            return Ok(());
        }
        links.record_quorum_contact(Some(clock::now()));

        let Some(committed) = committed else {
            return Ok(());
        };
        let has_conflict = leader_entries.any(|entry| conflict::excludes(&entry, &committed));
        if !has_conflict {
            return Ok(());
        }

        let message = format!(
            "the leader lacks entries that this gateway has committed (up to index {}); an older \
             copy of a peer's volume was probably restored. The files are kept: run \
             `slimfaas store recover` on this gateway to deliver its requests, or \
             `slimfaas store reset --force` to discard them",
            committed.index
        );
        shared.fail(StoreProblem::new(ProblemKind::LogConflict, message));
        Err(CallRefusal::Unavailable)
    }

    async fn answer(&self, header: &CallHeader, body: Bytes) -> Result<Bytes, DecodeError> {
        let raft = &self.context.raft;
        match header.kind {
            kind::APPEND => self.append(header.cluster, body).await,
            kind::VOTE => {
                let request = wire::read_vote_request(&mut Reader::new(body))?;
                Ok(respond(raft.vote(request).await, wire::vote_response))
            }
            kind::PRE_VOTE => {
                let request = wire::read_vote_request(&mut Reader::new(body))?;
                Ok(respond(raft.pre_vote(request).await, wire::vote_response))
            }
            kind::TRANSFER_LEADER => {
                let request = wire::read_transfer_request(&mut Reader::new(body))?;
                let response = raft.handle_transfer_leader(request).await;
                Ok(respond(response, wire::transfer_response))
            }
            kind::SNAPSHOT => {
                self.join(header.cluster).await;
                let chunk = SnapshotChunk::decode(body)?;
                self.receive_chunk(header.from, chunk).await
            }
            kind::PROPOSE => self.propose(body).await,
            kind::READ_INDEX => Ok(self.read_index().await),
            kind::LEAVE => {
                self.departures.add(header.from);
                Ok(served(&[]))
            }
            kind::CLOCK => Ok(served(&clock::unix_millis().to_row())),
            _ => Err(DecodeError("is of an unknown kind")),
        }
    }

    async fn append(&self, cluster: u64, body: Bytes) -> Result<Bytes, DecodeError> {
        let request = wire::read_append_request(&mut Reader::new(body))?;
        self.join(cluster).await;

        let appended = request.entries.iter().map(|entry| entry.log_id);
        let leader_log = request.prev_log_id.into_iter().chain(appended);
        if let Err(refusal) = self.check_leader(request.vote, leader_log) {
            return Ok(refused(refusal));
        }

        // Heartbeats also arrive during a snapshot.
        let has_entries = !request.entries.is_empty();
        let response = self.context.raft.append_entries(request).await;
        if has_entries && matches!(response, Ok(Ok(_))) {
            self.discard_incoming().await;
        }
        Ok(respond(response, wire::append_response))
    }

    /// Deletes the rest of an interrupted snapshot, because the leader replicates its log instead.
    /// Further chunks of that snapshot are refused.
    async fn discard_incoming(&self) {
        if !self.may_have_incoming_rows.load(Ordering::Relaxed) {
            return;
        }
        let Ok(mut incoming) = self.incoming.try_lock() else {
            return;
        };

        *incoming = None;
        // The writer reports its own failure.
        let _ = self.context.disk.change(StateChange::DiscardIncoming).await;
        self.may_have_incoming_rows.store(false, Ordering::Relaxed);
    }

    async fn read_index(&self) -> Bytes {
        match self.context.read_index_as_leader().await {
            Some(index) => served(&index.to_row()),
            None => refused(CallRefusal::NotLeader),
        }
    }

    async fn propose(&self, batch: Bytes) -> Result<Bytes, DecodeError> {
        // A command of a later version would be committed, and then stop each node that cannot
        // apply it. This node's own batches need no check.
        Batch::from_row(batch.clone())?;

        if !self.context.is_leader() {
            return Ok(refused(CallRefusal::NotLeader));
        }
        // A full queue gets the same answer: the batch was not taken, and the peer retries.
        let Some(reply) = self.context.submit(batch) else {
            return Ok(refused(CallRefusal::NotLeader));
        };

        match reply.await {
            Ok(Ok(reply)) => Ok(served(&reply.to_row())),
            Ok(Err(NotAppended)) => Ok(refused(CallRefusal::NotLeader)),
            Err(_unknown) => Ok(refused(CallRefusal::Failed)),
        }
    }

    /// A node without a cluster joins that of the first leader that has it as a member.
    async fn join(&self, cluster: u64) {
        if self.context.links.cluster() == UNSET && cluster != UNSET {
            // An error closes the store.
            let _ = self.context.join(cluster).await;
        }
    }

    async fn receive_chunk(&self, from: u64, chunk: SnapshotChunk) -> Result<Bytes, DecodeError> {
        if let Some(higher) = self.context.shared.vote_above(chunk.vote) {
            return Ok(answer_vote(&higher));
        }

        let epochs = conflict::epochs_in(&chunk.rows)?;
        let leader_log = epochs.into_iter().chain(chunk.meta.last_log_id);
        if let Err(refusal) = self.check_leader(chunk.vote, leader_log) {
            return Ok(refused(refusal));
        }

        match self.store_chunk(from, chunk).await {
            Ok(vote) => Ok(answer_vote(&vote)),
            Err(refusal) => Ok(refused(refusal)),
        }
    }

    /// Stores a chunk, and installs the snapshot after its last one. Returns the vote to answer
    /// with.
    async fn store_chunk(&self, from: u64, chunk: SnapshotChunk) -> Result<Vote, CallRefusal> {
        let StoreContext { raft, disk, .. } = &self.context;
        let is_first = chunk.number == 0;
        let position = IncomingSnapshot {
            from,
            last: chunk.meta.last_log_id,
            next: chunk.number,
        };

        // A first chunk replaces the snapshot that was arriving. Any other must continue it.
        let mut incoming = Arc::clone(&self.incoming).lock_owned().await;
        if !is_first && incoming.as_ref() != Some(&position) {
            return Err(CallRefusal::Failed);
        }
        *incoming = Some(IncomingSnapshot {
            next: chunk.number + 1,
            ..position
        });

        self.may_have_incoming_rows.store(true, Ordering::Relaxed);
        let receive = StateChange::Receive {
            rows: chunk.rows,
            is_first,
        };
        let write_result = disk.change(receive).await;
        write_result.map_err(|_stopped| CallRefusal::Failed)?;
        if !chunk.is_last {
            return Ok(chunk.vote);
        }

        // The lock goes with the snapshot, so that no other replaces its rows before the
        // installation.
        *incoming = None;
        let snapshot = Snapshot {
            meta: chunk.meta,
            snapshot: SnapshotImage::Received(incoming),
        };
        match raft.install_full_snapshot(chunk.vote, snapshot).await {
            Ok(response) => Ok(response.vote),
            Err(_fatal) => Err(CallRefusal::Failed),
        }
    }
}

/// The body of a [`kind::SNAPSHOT`] call.
struct SnapshotChunk {
    vote: Vote,
    meta: SnapshotMeta,
    /// Position in the snapshot, counted from 0.
    number: u64,
    is_last: bool,
    rows: Vec<(StateTable, Row)>,
}

impl SnapshotChunk {
    fn decode(body: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        Ok(Self {
            vote: wire::read_vote(&mut reader)?,
            meta: wire::read_snapshot_meta(&mut reader)?,
            number: reader.number()?,
            is_last: reader.flag()?,
            rows: rows_of(reader.bytes()?)?,
        })
    }
}

/// Encodes Raft's response. An error means that Raft has stopped.
fn respond<T, E>(response: Result<T, E>, encode: fn(&T) -> Bytes) -> Bytes {
    match response {
        Ok(response) => served(&encode(&response)),
        Err(_fatal) => refused(CallRefusal::Failed),
    }
}

fn answer_vote(vote: &Vote) -> Bytes {
    served(&wire::encoded(24, |writer| wire::write_vote(writer, vote)))
}

/// Returns the answer of a peer that has stored the entries of a call, if that is an append. The
/// simulation plants a bug with it.
#[cfg(feature = "test-util")]
pub fn forge_append_answer(call: Bytes) -> Option<Bytes> {
    let mut reader = Reader::new(call);
    if CallHeader::read(&mut reader).ok()?.kind != kind::APPEND {
        return None;
    }

    let request = wire::read_append_request(&mut reader).ok()?;
    Some(served(&wire::append_response(&Ok(request.last_log_id()))))
}
