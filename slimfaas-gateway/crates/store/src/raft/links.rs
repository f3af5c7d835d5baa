//! The store's calls between peers: their header, their errors, and when each peer was last seen.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::codec::{Codec, DecodeError, Reader, Writer};
use slimfaas_model::peer::{DesiredNodes, Peer};
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::watch;

use super::elections::ElectionState;
use crate::StoreOptions;
use crate::status::{MemberStatus, UNSET};
use crate::transport::{Lane, Transport, TransportError};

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
    /// Peers that sent a hello: when, and whether they had a log.
    hellos: Mutex<BTreeMap<String, (Instant, bool)>>,
    /// Makes this node report to peers that it has a log, so that they wait for it.
    pub(super) is_bootstrapping: AtomicBool,
    pub(super) elections: Arc<ElectionState>,
}

const HEADER_BYTES: usize = 1 + 3 * 8;

/// The start of every call.
pub(super) struct CallHeader {
    pub(super) kind: u8,
    pub(super) cluster: u64,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl CallHeader {
    pub(super) fn write(&self, writer: &mut Writer) {
        writer.byte(self.kind);
        [self.cluster, self.from, self.to]
            .into_iter()
            .for_each(|number| writer.fixed(number));
    }

    /// The header of a call, and the rest of it.
    pub(super) fn read(payload: Bytes) -> Result<(Self, Bytes), DecodeError> {
        let mut reader = Reader::new(payload.clone());
        let header = Self {
            kind: reader.byte()?,
            cluster: reader.fixed()?,
            from: reader.fixed()?,
            to: reader.fixed()?,
        };
        Ok((header, payload.slice(HEADER_BYTES..)))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RaftCallError {
    /// The peer did not execute the call, and will not.
    #[error("{0}")]
    NotServed(String),
    /// The peer's version does not support the call, so a retry would not help.
    #[error("{0}")]
    Unsupported(String),
    /// The peer did not answer. It may have executed the call, or may do so later.
    #[error("{0}")]
    Unknown(String),
    /// The peer failed, and may have done a part.
    #[error("{0}")]
    Failed(String),
}

/// Reason why a peer did not serve a call: the first byte of its answer, which is zero for success.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallRefusal {
    NotThisNode = 1,
    OtherCluster = 2,
    NotLeader = 3,
    Failed = 4,
    Malformed = 5,
    /// The files are closed, or the disk hangs.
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
            elections: Arc::default(),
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

    pub(super) fn received_hello(&self, name: String, has_log: bool) {
        self.hellos.lock().insert(name, (clock::now(), has_log));
    }

    /// Peers that sent a hello recently, and whether they had a log.
    pub(super) fn recent_hellos(&self, within: Duration) -> Vec<(String, bool)> {
        let now = clock::now();
        let mut hellos = self.hellos.lock();
        hellos.retain(|_, (at, _)| now.saturating_duration_since(*at) <= within);
        hellos
            .iter()
            .map(|(name, (_, has_log))| (name.clone(), *has_log))
            .collect()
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
        let address = self
            .peers
            .borrow()
            .iter()
            .find(|peer| &*peer.name == name)
            .map(|peer| peer.address);
        let Some(address) = address else {
            return Err(RaftCallError::NotServed(format!(
                "peer {name} has no address now"
            )));
        };
        let answer = self.call_at(address, node, kind, body, timeout).await?;
        self.saw(node);
        Ok(answer)
    }

    /// Calls the node at an address, which rejects the call if it is not `node`.
    pub(super) async fn call_at(
        &self,
        address: SocketAddr,
        node: u64,
        kind: u8,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, RaftCallError> {
        let mut writer = Writer::with_capacity(body.len() + HEADER_BYTES);
        CallHeader {
            kind,
            cluster: self.cluster(),
            from: self.node,
            to: node,
        }
        .write(&mut writer);
        writer.raw(body);
        let lane = if kind == kind::SNAPSHOT {
            Lane::Snapshot
        } else {
            Lane::Raft
        };
        let called = self
            .transport
            .call(address, lane, writer.0.into(), timeout)
            .await;
        let answer = called.map_err(|error| match error {
            TransportError::NotSent(_) => RaftCallError::NotServed(error.to_string()),
            TransportError::NotAnswered(_) => RaftCallError::Unknown(error.to_string()),
        })?;
        let refused = |what: &str| {
            Err(RaftCallError::NotServed(format!(
                "peer at {address} {what}"
            )))
        };
        match answer.first() {
            Some(0) => Ok(answer.slice(1..)),
            Some(1) => refused("is another node than before, and not a member yet"),
            Some(2) => refused("belongs to another cluster"),
            Some(3) => refused("is not the leader"),
            Some(6) => refused("cannot use its disk"),
            Some(5) => Err(RaftCallError::Unsupported(format!(
                "peer at {address} has a version that rejects the call"
            ))),
            _ => Err(RaftCallError::Failed(format!(
                "peer at {address} failed to serve the call"
            ))),
        }
    }
}

pub(super) fn served(body: &[u8]) -> Bytes {
    let mut answer = Vec::with_capacity(body.len() + 1);
    answer.push(0);
    answer.extend_from_slice(body);
    answer.into()
}

pub(super) fn refused(refusal: CallRefusal) -> Bytes {
    Bytes::copy_from_slice(&[refusal as u8])
}
