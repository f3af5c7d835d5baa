//! The store's calls between peers: their header, their errors, and when each peer was last seen.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use slimfaas_model::codec::{Codec, Reader, Writer, fixed, record};
use slimfaas_model::net::peer::{DesiredNodes, Peer};
use slimfaas_peer::{CallError, CallKind};
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::watch;

use super::options::StoreOptions;
use crate::status::{MemberStatus, UNSET};
use crate::transport::Transport;

/// First byte of a call.
pub(super) mod kind {
    pub(crate) const APPEND: u8 = 1;
    pub(crate) const VOTE: u8 = 2;
    pub(crate) const SNAPSHOT: u8 = 3;
    pub(crate) const PROPOSE: u8 = 4;
    /// Asks for the node's status. It is answered for any cluster, and while the files are closed.
    pub(crate) const HELLO: u8 = 5;
    pub(crate) const READ_INDEX: u8 = 6;
    pub(crate) const LEAVE: u8 = 7;
    /// Asks for the node's wall clock.
    pub(crate) const CLOCK: u8 = 8;
    pub(crate) const PRE_VOTE: u8 = 9;
    pub(crate) const TRANSFER_LEADER: u8 = 10;
}

const HELLO_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct PeerLinks {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) peers: watch::Receiver<Arc<[Peer]>>,
    pub(super) desired: watch::Receiver<DesiredNodes>,
    pub(super) node: u64,
    pub(super) name: Arc<str>,
    /// Id of the cluster; [`UNSET`] until this node belongs to one.
    cluster: AtomicU64,
    last_seen: Mutex<BTreeMap<u64, Instant>>,
    /// The last hello of each peer, by its name.
    hellos: Mutex<BTreeMap<String, Hello>>,
    /// Makes this node report to peers that it has a log, so that they wait for it.
    pub(super) is_bootstrapping: AtomicBool,
    /// The last contact with a leader or, as the leader, with a majority. openraft forgets it in
    /// each election.
    quorum_contact: Mutex<Option<Instant>>,
}

struct Hello {
    received_at: Instant,
    has_log: bool,
}

/// First byte of the answer to a call that was served; otherwise it is a [`CallRefusal`].
const SERVED: u8 = 0;

const HEADER_BYTES: usize = 1 + 3 * 8;

record! {
    /// The start of every call.
    pub(super) struct CallHeader {
        pub(super) kind: u8,
        pub(super) cluster: u64 as fixed,
        pub(super) from: u64 as fixed,
        pub(super) to: u64 as fixed,
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RaftCallError {
    #[error("peer {0} has no address now")]
    NoAddress(String),
    #[error(transparent)]
    Transport(#[from] CallError),
    #[error("peer at {0} {1}")]
    Refused(SocketAddr, CallRefusal),
}

impl RaftCallError {
    /// Returns whether the peer did not execute the call and will not, while a retry may succeed.
    pub(super) fn was_not_served(&self) -> bool {
        match self {
            Self::NoAddress(_) => true,
            Self::Transport(error) => matches!(error, CallError::NotDone(_)),
            Self::Refused(_, refusal) => {
                !matches!(refusal, CallRefusal::Malformed | CallRefusal::Failed)
            }
        }
    }
}

/// Reason why a peer did not serve a call: the first byte of its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr, thiserror::Error)]
#[repr(u8)]
pub(super) enum CallRefusal {
    #[error("is another node than before, and not a member yet")]
    NotThisNode = 1,
    #[error("belongs to another cluster")]
    OtherCluster = 2,
    #[error("is not the leader")]
    NotLeader = 3,
    /// The peer may have done a part.
    #[error("failed to serve the call")]
    Failed = 4,
    /// A retry would not help.
    #[error("has a version that rejects the call")]
    Malformed = 5,
    /// The files are closed, or the disk hangs.
    #[error("has a store that is starting, stopping or has failed")]
    Unavailable = 6,
}

impl PeerLinks {
    pub(super) fn new(options: &StoreOptions, node: u64, cluster: u64) -> Self {
        Self {
            transport: Arc::clone(&options.transport),
            peers: options.peers.clone(),
            desired: options.desired.clone(),
            node,
            name: Arc::clone(&options.name),
            cluster: AtomicU64::new(cluster),
            last_seen: Mutex::default(),
            hellos: Mutex::default(),
            is_bootstrapping: AtomicBool::new(false),
            quorum_contact: Mutex::default(),
        }
    }

    pub(super) fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Acquire)
    }

    pub(super) fn set_cluster(&self, cluster: u64) {
        self.cluster.store(cluster, Ordering::Release);
    }

    /// Records that a peer called, or answered a call.
    pub(super) fn saw(&self, node: u64) {
        self.last_seen.lock().insert(node, clock::now());
    }

    pub(super) fn last_seen(&self, node: u64) -> Option<Instant> {
        self.last_seen.lock().get(&node).copied()
    }

    /// Records a contact with a leader or a majority, if there was one, and returns the last one.
    pub(super) fn record_quorum_contact(&self, at: Option<Instant>) -> Option<Instant> {
        let mut contact = self.quorum_contact.lock();
        *contact = at.max(*contact);
        *contact
    }

    pub(super) fn received_hello(&self, name: String, has_log: bool) {
        let hello = Hello {
            received_at: clock::now(),
            has_log,
        };
        self.hellos.lock().insert(name, hello);
    }

    /// Peers that sent a hello recently, and whether they had a log.
    pub(super) fn recent_hellos(&self, within: Duration) -> Vec<(String, bool)> {
        let now = clock::now();
        let mut hellos = self.hellos.lock();
        hellos.retain(|_, hello| now.saturating_duration_since(hello.received_at) <= within);
        hellos
            .iter()
            .map(|(name, hello)| (name.clone(), hello.has_log))
            .collect()
    }

    /// Sends a hello to each other discovered peer, and returns the statuses of those that answer.
    pub(super) async fn poll(&self, has_log: bool) -> Vec<MemberStatus> {
        let peers = self.peers.borrow().clone();
        let others = peers.iter().filter(|peer| peer.name != self.name);
        let answers = join_all(others.map(|peer| self.hello(peer, has_log))).await;
        answers.into_iter().flatten().collect()
    }

    /// Tells a peer this node's name and whether it has a log, and returns the peer's status.
    pub(super) async fn hello(&self, peer: &Peer, has_log: bool) -> Option<MemberStatus> {
        let body = (self.name.to_string(), has_log).to_row();
        let answer = self
            .call_at(peer.address, UNSET, kind::HELLO, &body, HELLO_TIMEOUT)
            .await
            .ok()?;
        // Another gateway may have the address by now.
        MemberStatus::read(&mut Reader::new(answer))
            .ok()
            .filter(|status| status.name == *peer.name)
    }

    /// Calls a node at the current address of its name: pods return with other addresses.
    pub(super) async fn call(
        &self,
        node: u64,
        name: &str,
        kind: u8,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, RaftCallError> {
        let Some(address) = self.address_of(name) else {
            return Err(RaftCallError::NoAddress(name.to_owned()));
        };

        let answer = self.call_at(address, node, kind, body, timeout).await?;
        self.saw(node);
        Ok(answer)
    }

    fn address_of(&self, name: &str) -> Option<SocketAddr> {
        let peers = self.peers.borrow();
        let peer = peers.iter().find(|peer| &*peer.name == name)?;
        Some(peer.address)
    }

    /// Calls the node at an address, which rejects the call if it is not `target`. `kind` is one of
    /// the constants in the `kind` module. Returns the response without its status byte.
    pub(super) async fn call_at(
        &self,
        address: SocketAddr,
        target: u64,
        kind: u8,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, RaftCallError> {
        let header = CallHeader {
            kind,
            cluster: self.cluster(),
            from: self.node,
            to: target,
        };
        let mut writer = Writer::with_capacity(body.len() + HEADER_BYTES);
        header.write(&mut writer);
        writer.raw(body);
        let payload = Bytes::from(writer.0);

        // Snapshots have their own lane, so that their chunks do not delay heartbeats.
        let lane = if kind == kind::SNAPSHOT {
            CallKind::Snapshot
        } else {
            CallKind::Raft
        };
        let response = self.transport.call(address, lane, payload, timeout).await?;

        // The first byte tells whether the peer has served the call, or why not.
        let refusal = match response.first() {
            Some(&SERVED) => return Ok(response.slice(1..)),
            Some(&code) => CallRefusal::from_repr(code).unwrap_or(CallRefusal::Failed),
            None => CallRefusal::Failed,
        };
        Err(RaftCallError::Refused(address, refusal))
    }
}

pub(super) fn served(body: &[u8]) -> Bytes {
    [&[SERVED], body].concat().into()
}

pub(super) fn refused(refusal: CallRefusal) -> Bytes {
    Bytes::copy_from_slice(&[refusal as u8])
}
