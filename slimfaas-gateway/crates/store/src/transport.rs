//! The store's RPC transport to peers. The peer port authenticates both sides.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use slimfaas_peer::{CallError, CallKind, PeerClient};
use slimfaas_platform::clock;

/// Carries the store's calls to peers. Tests and simulations replace the network through it.
pub trait Transport: Send + Sync + 'static {
    /// Sends a call to the peer port at `to`, where [`crate::Store::serve`] answers it.
    fn call(&self, to: SocketAddr, lane: Lane, payload: Bytes, timeout: Duration) -> Calling<'_>;
}

/// A call in flight, which resolves to the peer's answer.
pub type Calling<'a> = BoxFuture<'a, Result<Bytes, TransportError>>;

/// Traffic class of a call, so that snapshots do not delay Raft's other calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Replication, votes, proposals and other short calls.
    Raft,
    /// Chunks of a snapshot.
    Snapshot,
}

/// Failure of a call to a peer.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The peer did not receive the call.
    #[error("peer cannot be reached: {0}")]
    NotSent(String),
    /// The peer may have received the call.
    #[error("peer did not answer: {0}")]
    NotAnswered(String),
}

impl Transport for PeerClient {
    fn call(&self, to: SocketAddr, lane: Lane, payload: Bytes, timeout: Duration) -> Calling<'_> {
        let kind = match lane {
            Lane::Raft => CallKind::Raft,
            Lane::Snapshot => CallKind::Snapshot,
        };
        Box::pin(async move {
            let called = PeerClient::call(self, to, kind, payload, clock::now() + timeout).await;
            called.map_err(|error| match error {
                CallError::NotDone(why) => TransportError::NotSent(why.to_string()),
                CallError::Unknown(_) | CallError::Failed(_) => {
                    TransportError::NotAnswered(error.to_string())
                }
            })
        })
    }
}

/// The transport of a node without peers.
pub(crate) struct NoPeers;

impl Transport for NoPeers {
    fn call(
        &self,
        to: SocketAddr,
        _lane: Lane,
        _payload: Bytes,
        _timeout: Duration,
    ) -> Calling<'_> {
        let error = TransportError::NotSent(format!("{to}: this node has no peer port"));
        Box::pin(std::future::ready(Err(error)))
    }
}
