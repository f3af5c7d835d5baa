//! openraft's calls to its peers.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{AnyError, OptionalSend, Snapshot, StorageIOError};
use slimfaas_model::codec::{Reader, Writer};

use super::links::{PeerLinks, RaftCallError, kind};
use super::shared::StoreShared;
use super::snapshot::SnapshotImage;
use super::types::{LogId, RaftMember, Types, Vote};
use super::wire;
use crate::state::snapshot::SnapshotPosition;
use crate::state::tables::TableError;

/// A call without entries reports only the commit index. It waits this long for this node's disk, so that followers
/// apply committed entries at once instead of with the next heartbeat.
const COMMIT_SYNC_TIMEOUT: Duration = Duration::from_millis(20);

/// A leader whose disk write takes longer sends nothing more, so that its peers elect another one.
const LEADER_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of the last chunk of a snapshot, which includes its installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

const UNREACHABLE_BACKOFF: Duration = Duration::from_millis(100);

type RaftRpcError = RPCError<u64, RaftMember, RaftError<u64>>;

#[derive(Clone)]
pub(super) struct RaftPeers {
    pub(super) links: Arc<PeerLinks>,
    pub(super) shared: Arc<StoreShared>,
}

pub(super) struct PeerConnection {
    network: RaftPeers,
    node: u64,
    name: String,
}

impl RaftNetworkFactory<Types> for RaftPeers {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, member: &RaftMember) -> PeerConnection {
        PeerConnection { network: self.clone(), node: target, name: member.name.clone() }
    }
}

impl PeerConnection {
    async fn call(&self, kind: u8, body: &[u8], timeout: Duration) -> Result<Reader, RaftRpcError> {
        let answer = self.network.links.call(self.node, &self.name, kind, body, timeout).await;
        match answer {
            Ok(answer) => Ok(Reader::new(answer)),
            Err(error @ RaftCallError::Unknown(_)) => Err(NetworkError::new(&error).into()),
            // The others may be immediate, and openraft would retry immediately after any other error than this.
            Err(error) => Err(Unreachable::new(&error).into()),
        }
    }

    /// The commit index to report: never more than this node's disk has.
    async fn durable_commit(&self, commit: Option<LogId>, is_empty: bool) -> Option<LogId> {
        let mut durable = self.network.shared.durable.subscribe();
        if is_empty {
            let reached = durable.wait_for(|durable| *durable >= commit);
            let _late = tokio::time::timeout(COMMIT_SYNC_TIMEOUT, reached).await.is_err();
        }
        commit.min(*durable.borrow())
    }
}

impl RaftNetwork<Types> for PeerConnection {
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RaftRpcError> {
        if self.network.shared.writing_for() > LEADER_WRITE_TIMEOUT {
            let error = std::io::Error::other("this node's disk is too slow to lead");
            return Err(Unreachable::new(&error).into());
        }
        // openraft may read the log for this call after this node's leadership has ended. If another leader's vote was
        // saved before, the entries may be that leader's, and need not follow `prev_log_id`.
        let vote = *self.network.shared.vote.lock();
        if let Some(vote) = vote.filter(|vote| *vote > rpc.vote) {
            return Ok(AppendEntriesResponse::HigherVote(vote));
        }
        rpc.leader_commit = self.durable_commit(rpc.leader_commit, rpc.entries.is_empty()).await;
        let body = wire::append_request(&rpc);
        let mut reader = self.call(kind::APPEND, &body, option.hard_ttl()).await?;
        wire::read_append_response(&mut reader).map_err(|error| NetworkError::new(&error).into())
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> Result<VoteResponse<u64>, RaftRpcError> {
        let body = wire::vote_request(&rpc);
        let mut reader = self.call(kind::VOTE, &body, option.hard_ttl()).await?;
        let response = wire::read_vote_response(&mut reader).map_err(|error| NetworkError::new(&error))?;
        self.network.links.elections.on_response(&rpc, &response);
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>> {
        let retention = &self.network.shared.retention;
        retention.lock().sending(self.node, snapshot.meta.last_log_id.map_or(0, |last| last.index));
        // The peer discards an incomplete snapshot when the next one begins.
        let sent = tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, &snapshot) => sent,
        };
        retention.lock().sent(self.node, sent.is_ok());
        sent
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_BACKOFF))
    }
}

impl PeerConnection {
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: &Snapshot<Types>,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>> {
        let unreadable =
            |error: AnyError| StreamingError::StorageError(StorageIOError::read_snapshot(None, error).into());
        let SnapshotImage::Stored(read_chunk) = &*snapshot.snapshot else {
            return Err(unreadable(AnyError::error("a received snapshot cannot be sent before it is installed")));
        };
        // After any other error openraft would start again immediately, for as long as the peer is away.
        let failed = |error: RaftCallError| StreamingError::Unreachable(Unreachable::new(&error));
        let (mut position, mut number) = (SnapshotPosition::start(), 0);
        loop {
            let (rows, next) = read_chunk(&position).map_err(|error: TableError| unreadable(AnyError::new(&error)))?;
            let mut writer = Writer::with_capacity(rows.len() + 512);
            wire::write_vote(&mut writer, &vote);
            wire::write_snapshot_meta(&mut writer, &snapshot.meta);
            writer.number(number);
            writer.flag(next.is_none());
            writer.bytes(&rows);
            let timeout = if next.is_some() { CHUNK_TIMEOUT } else { INSTALL_TIMEOUT };
            let links = &self.network.links;
            let answer = links.call(self.node, &self.name, kind::SNAPSHOT, &writer.0, timeout).await.map_err(failed)?;
            let answered = wire::read_vote(&mut Reader::new(answer));
            let answered = answered.map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
            match next {
                Some(next) if answered <= vote => position = next,
                _ => return Ok(SnapshotResponse::new(answered)),
            }
            number += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use openraft::raft::AppendEntriesRequest;
    use slimfaas_model::peer::Peer;
    use tokio::sync::{mpsc, watch};

    use super::*;
    use crate::state::queue::request::PeerRun;
    use crate::transport::{Calling, Lane, Transport, TransportError};

    #[derive(Default)]
    struct Counting(AtomicUsize);

    impl Transport for Counting {
        fn call(&self, _to: std::net::SocketAddr, _lane: Lane, _payload: Bytes, _timeout: Duration) -> Calling<'_> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(Err(TransportError::NotAnswered("not implemented".to_owned()))))
        }
    }

    #[tokio::test]
    async fn a_leader_sends_nothing_after_a_higher_vote() {
        let shared = Arc::new(StoreShared::new(PeerRun { node: 1, incarnation: 1 }, mpsc::unbounded_channel().0, None));
        let peer = Peer { name: "b".into(), address: ([127, 0, 0, 1], 2).into(), ready: true };
        let (_listed, peers) = watch::channel(Arc::from([peer]));
        let transport = Arc::new(Counting::default());
        let desired = watch::Sender::default().subscribe();
        let links = PeerLinks::new(Arc::<Counting>::clone(&transport), peers, desired, 1, "a".into(), Some(9));
        let network = RaftPeers { links: Arc::new(links), shared: Arc::clone(&shared) };
        let mut link = PeerConnection { network, node: 2, name: "b".to_owned() };
        let own = Vote::new_committed(5, 1);
        for (vote, is_sent) in [
            (None, true),
            (Some(Vote::new(5, 1)), true),
            (Some(own), true),
            (Some(Vote::new(5, 2)), false),
            (Some(Vote::new(6, 0)), false),
        ] {
            *shared.vote.lock() = vote;
            let before = transport.0.load(Ordering::Relaxed);
            let rpc = AppendEntriesRequest { vote: own, prev_log_id: None, leader_commit: None, entries: Vec::new() };
            let answer = link.append_entries(rpc, RPCOption::new(Duration::from_secs(1))).await;
            assert_eq!(transport.0.load(Ordering::Relaxed) - before, usize::from(is_sent), "{vote:?}");
            match answer {
                Ok(AppendEntriesResponse::HigherVote(higher)) => assert_eq!(Some(higher), vote),
                other => assert!(is_sent && other.is_err(), "{other:?}"),
            }
        }
    }
}
