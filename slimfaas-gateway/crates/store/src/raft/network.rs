//! openraft's calls to its peers.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt, OptionalSend, RaftNetworkV2};
use slimfaas_model::codec::{self, DecodeError, Reader, Writer};
use slimfaas_platform::clock;
use tokio::sync::{AcquireError, Semaphore};

use super::links::{PeerLinks, RaftCallError, kind};
use super::shared::{LogNews, StoreShared};
use super::types::{LogId, RaftMember, Snapshot, SnapshotImage, SpooledSnapshot, Types, Vote};
use super::wire;
use crate::state::tables::TableError;
use crate::status::ProblemKind;

/// Heartbeats take most of the CPU time of an idle gateway.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(125);

/// Time after a heartbeat for which a follower votes for no other node, and the leader accepts
/// entries. It is also the timeout of a heartbeat, since a later answer proves nothing.
pub(super) const LEASE: Duration = Duration::from_millis(290);

/// Timeout of a call with entries, which includes the peer's sync. A repeated call, which may be too
/// large for the first timeout, and a vote request get [`CALL_TIMEOUT_MAX`].
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT_MAX: Duration = Duration::from_secs(3);

/// Maximum wait for the next entry, which reports the commit index without a call of its own.
const COMMIT_REPORT_DELAY: Duration = Duration::from_millis(5);

/// Time for which entries accumulate for a follower that the majority did not need. If another
/// follower stalls, one commit is delayed by up to this time.
const SPARE_FOLLOWER_DELAY: Duration = Duration::from_millis(10);

/// A leader whose disk write takes longer sends no more appends or heartbeats, so that its peers elect another one.
/// A disk that is always slow gets the time of three more syncs.
const LEADER_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Syncs from a candidate's saved vote until its followers hear from it as their leader: a voter's
/// vote, the leader's committed vote, and the follower's.
const ELECTION_SYNCS: u32 = 3;

const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of the last chunk of a snapshot, which includes its installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

const UNREACHABLE_BACKOFF: Duration = Duration::from_millis(100);

/// Delay after the state could not be copied for a snapshot.
const SPOOL_BACKOFF: Duration = Duration::from_secs(5);

/// Capacity for the vote and the membership that precede the rows of a chunk.
const CHUNK_HEADER_BYTES: usize = 512;

type RpcResult<T> = Result<T, RPCError<Types>>;

/// The reason why a peer did not get a snapshot.
#[derive(Debug, thiserror::Error)]
enum SendSnapshotError {
    #[error("it is not installed yet")]
    NotInstalled,
    #[error("the log after the snapshot was purged meanwhile")]
    LogPurged,
    #[error("this node no longer leads")]
    NotLeader,
    #[error(transparent)]
    Closed(#[from] AcquireError),
    #[error(transparent)]
    Copy(#[from] TableError),
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Call(#[from] RaftCallError),
    #[error(transparent)]
    Answer(#[from] DecodeError),
}

#[derive(Clone)]
pub(super) struct RaftPeers {
    links: Arc<PeerLinks>,
    shared: Arc<StoreShared>,
    /// The volume has room for one copy of the state.
    snapshots: Arc<Semaphore>,
}

impl RaftPeers {
    pub(super) fn new(links: Arc<PeerLinks>, shared: Arc<StoreShared>) -> Self {
        Self {
            links,
            shared,
            snapshots: Arc::new(Semaphore::new(1)),
        }
    }

    fn is_too_slow_to_lead(&self) -> bool {
        self.shared.disk.writing_for() > LEADER_WRITE_TIMEOUT + 3 * self.shared.disk.sync_time()
    }

    /// Returns whether the election in which this node last voted may still be waiting for disks.
    fn is_election_syncing(&self) -> bool {
        let voted_at = *self.shared.log.voted_at.lock();
        let election_time = ELECTION_SYNCS * self.shared.disk.sync_time();
        voted_at.is_some_and(|at| clock::now() < at + election_time)
    }

    /// Returns whether a peer has answered the last poll, with a working disk.
    fn is_responsive(&self, node: u64) -> bool {
        self.shared
            .peer_reports()
            .iter()
            .any(|peer| peer.node == node && !peer.has(ProblemKind::DiskStalled))
    }
}

pub(super) struct PeerConnection {
    network: RaftPeers,
    node: u64,
    name: String,
    /// The timeout of the next call with entries.
    entries_timeout: Duration,
}

/// The last indices that a peer has, and knows to be committed, after a call.
#[derive(Clone, Copy)]
struct PeerKnowledge {
    last: Option<u64>,
    committed: Option<u64>,
}

impl RaftNetworkFactory<Types> for RaftPeers {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, member: &RaftMember) -> PeerConnection {
        PeerConnection {
            network: self.clone(),
            node: target,
            name: member.name.clone(),
            entries_timeout: ENTRIES_TIMEOUT,
        }
    }
}

/// Makes openraft back off before its next call.
fn unreachable(reason: impl ToString) -> Unreachable<Types> {
    Unreachable::from_string(reason)
}

impl RaftNetworkV2<Types> for PeerConnection {
    type SnapshotData = SnapshotImage;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        if self.network.is_too_slow_to_lead() {
            return Err(unreachable("this node's disk is too slow to lead").into());
        }

        let body = wire::append_request(&rpc);
        if rpc.entries.is_empty() {
            return self
                .call(kind::APPEND, &body, LEASE, wire::read_append_response)
                .await;
        }

        // openraft purges no entry while it replicates it, so a slow follower could fill the disk.
        if rpc.prev_log_id < *self.network.shared.log.purged.borrow() {
            return Err(unreachable("the peer is too far behind, and needs a snapshot").into());
        }

        let timeout = std::mem::replace(&mut self.entries_timeout, CALL_TIMEOUT_MAX);
        let response = self
            .call(kind::APPEND, &body, timeout, wire::read_append_response)
            .await?;
        self.entries_timeout = ENTRIES_TIMEOUT;
        if let Ok(matching) = response {
            self.record_progress(matching);
        }
        Ok(response)
    }

    /// Sends one request after the other, like the default, but pauses before it takes the next one
    /// (see [`Self::pause`]). The leader has only one entry in flight, so pipelining gains nothing.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        // The state is `None` after a failure, which ends the stream.
        let responses = stream::unfold(Some((self, requests, Pause::None)), move |state| {
            let option = option.clone();
            async move {
                let (connection, mut requests, pause) = state?;
                connection.pause(pause).await;

                let request = requests.next().await?;
                let peer = PeerKnowledge {
                    last: request.last_log_id().index(),
                    committed: request.leader_commit.index(),
                };
                let bytes = request.entries.iter().map(wire::entry_size).sum();

                let response = connection.append_entries(request, option).await;
                if !matches!(response, Ok(Ok(_))) {
                    return Some((response, None));
                }
                let pause = Pause::after(peer, bytes, &connection.network.shared);
                Some((response, Some((connection, requests, pause))))
            }
        });
        std::future::ready(Ok(responses.boxed())).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        let body = wire::vote_request(&rpc);
        self.call(
            kind::VOTE,
            &body,
            CALL_TIMEOUT_MAX,
            wire::read_vote_response,
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        // openraft's election timeout runs during the syncs of an election. With slow disks, each
        // election would be ended by the next.
        if self.network.is_election_syncing() {
            return Err(unreachable("the last election may still succeed").into());
        }

        let body = wire::vote_request(&rpc);
        self.call(
            kind::PRE_VOTE,
            &body,
            CALL_TIMEOUT_MAX,
            wire::read_vote_response,
        )
        .await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        let body = wire::transfer_request(&rpc);
        self.call(
            kind::TRANSFER_LEADER,
            &body,
            CALL_TIMEOUT_MAX,
            wire::read_transfer_response,
        )
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        // The peer discards an incomplete snapshot when the next one begins.
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            never = self.retain_log_after(snapshot.meta.last_log_id) => never,
            sent = self.send_snapshot(vote, snapshot) => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => Err(unreachable(error).into()),
            },
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_BACKOFF)))
    }
}

/// A wait between two calls to a follower, which saves calls and syncs. An entry with effects ends
/// it, since that may assign a delivery to the follower.
#[derive(Clone, Copy)]
enum Pause {
    None,
    /// Waits for the next entry, whose call also reports the commit index. A busy leader thus makes
    /// one call for each entry instead of two.
    UntilNextEntry(PeerKnowledge),
    /// Lets entries accumulate for a follower whose last ones were committed before it answered, so
    /// that it stores them with one sync. The followers of the latest majority are never delayed.
    Spare(PeerKnowledge),
}

impl Pause {
    /// Returns the pause after a successful call with `bytes` of entries.
    fn after(peer: PeerKnowledge, bytes: usize, shared: &StoreShared) -> Self {
        // A peer that gets full calls is catching up, and must not be slowed down.
        if bytes == 0 || bytes >= shared.budget.entry {
            Self::None
        } else if shared.log.news.borrow().committed < peer.last {
            Self::UntilNextEntry(peer)
        } else {
            Self::Spare(peer)
        }
    }
}

impl PeerConnection {
    async fn call<T>(
        &self,
        kind: u8,
        body: &[u8],
        timeout: Duration,
        decode: fn(&mut Reader) -> codec::Result<T>,
    ) -> RpcResult<T> {
        let links = &self.network.links;
        let answer = links.call(self.node, &self.name, kind, body, timeout).await;
        let mut reader = Reader::new(answer.map_err(unreachable)?);
        Ok(decode(&mut reader).map_err(unreachable)?)
    }

    async fn pause(&self, pause: Pause) {
        let (peer, delay) = match pause {
            Pause::None => return,
            Pause::UntilNextEntry(peer) => (peer, COMMIT_REPORT_DELAY),
            Pause::Spare(peer) => (peer, SPARE_FOLLOWER_DELAY),
        };
        let is_over = |news: &LogNews| {
            let has_effects = news.with_effects > peer.committed;
            match pause {
                Pause::UntilNextEntry(_) => has_effects || news.appended > peer.last,
                Pause::None | Pause::Spare(_) => has_effects,
            }
        };

        let mut news = self.network.shared.log.news.subscribe();
        let _ = tokio::time::timeout(delay, news.wait_for(is_over)).await;
    }

    /// Records that the peer is alive, so that the log after `last` is retained for it.
    fn record_progress(&self, last: Option<LogId>) {
        let index = last.map_or(0, |last| last.index);
        let mut retention = self.network.shared.retention.lock();
        retention.answered(self.node, index, clock::now());
    }

    /// Keeps the entries that follow a snapshot in the log, for as long as the peer answers polls.
    async fn retain_log_after(&self, last: Option<LogId>) -> ! {
        loop {
            if self.network.is_responsive(self.node) {
                self.record_progress(last);
            }
            tokio::time::sleep(HEARTBEAT).await;
        }
    }

    /// Sends the current state, which may have more committed entries than openraft expects.
    /// Returns the peer's vote.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<Vote, SendSnapshotError> {
        let shared = &self.network.shared;
        let SnapshotImage::Stored(source) = snapshot.snapshot else {
            return Err(SendSnapshotError::NotInstalled);
        };

        // Copying the state is expensive, so it waits until the peer can receive the copy.
        while !self.network.is_responsive(self.node) {
            tokio::time::sleep(UNREACHABLE_BACKOFF).await;
        }
        let permit = Arc::clone(&self.network.snapshots).acquire_owned().await?;

        // openraft continues with the log after this entry, and asks for a later snapshot after an
        // error.
        let resume_after = snapshot.meta.last_log_id;
        if resume_after < *shared.log.purged.borrow() {
            return Err(SendSnapshotError::LogPurged);
        }

        // The copying thread holds the permit, because it goes on if this future is dropped.
        let (spool_result, _permit) = shared.blocking(move || (source.spool(), permit)).await;
        let spooled = match spool_result {
            Ok(spooled) => spooled,
            Err(error) => {
                self.back_off_after_spool_error(&error).await;
                return Err(error.into());
            }
        };

        // This node may have lost its leadership meanwhile, and applied the entries of its
        // successor.
        if shared.vote_above(vote).is_some() {
            return Err(SendSnapshotError::NotLeader);
        }
        self.send_chunks(vote, spooled).await
    }

    /// Reports a failure to copy the state, and pauses, since openraft soon asks for another copy.
    async fn back_off_after_spool_error(&self, error: &TableError) {
        tracing::warn!(
            peer = self.name,
            %error,
            "failed to copy the state for a peer; will retry"
        );
        self.network.shared.read_failed(error);
        tokio::time::sleep(SPOOL_BACKOFF).await;
    }

    /// Sends the chunks of a snapshot until the last one or a higher vote. Returns the peer's vote.
    async fn send_chunks(
        &self,
        vote: Vote,
        snapshot: SpooledSnapshot,
    ) -> Result<Vote, SendSnapshotError> {
        let RaftPeers { links, shared, .. } = &self.network;
        let SpooledSnapshot { meta, mut chunks } = snapshot;
        let mut chunk_number = 0;

        loop {
            // The file moves to the blocking thread and back.
            let (rows, remaining_chunks) =
                shared.blocking(move || (chunks.next_chunk(), chunks)).await;
            chunks = remaining_chunks;
            let rows = rows?;
            let is_last = chunks.is_done();

            let mut writer = Writer::with_capacity(rows.len() + CHUNK_HEADER_BYTES);
            wire::write_vote(&mut writer, &vote);
            wire::write_snapshot_meta(&mut writer, &meta);
            writer.number(chunk_number);
            writer.flag(is_last);
            writer.bytes(&rows);

            // The peer installs the snapshot before it answers the last chunk.
            let timeout = if is_last {
                INSTALL_TIMEOUT
            } else {
                CHUNK_TIMEOUT
            };
            let response = links
                .call(self.node, &self.name, kind::SNAPSHOT, &writer.0, timeout)
                .await?;

            let peer_vote = wire::read_vote(&mut Reader::new(response))?;
            if is_last || peer_vote > vote {
                return Ok(peer_vote);
            }
            chunk_number += 1;
        }
    }
}
