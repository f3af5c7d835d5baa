//! Accepts connections from peers and authenticates them.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use h2::PingPong;
use h2::server::Builder;
use parking_lot::Mutex;
use slimfaas_model::net::peer::Peer;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::metrics::InProgress;
use slimfaas_platform::net::{TcpListener, TcpStream};
use slimfaas_platform::{drain, workers};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::handshake::{self, AuthenticatedPeer, HandshakeError, Versions};
use crate::key::{Keys, PeerKey};
use crate::limits::{CONNECTIONS_MAX, HANDSHAKE_TIMEOUT, PENDING_MAX, REVOKED_GRACE};
use crate::serving::{IncomingCalls, Services};
use crate::stats::PeerStats;
use crate::wire::{self, ConnectionError};

/// Delay after a failed accept, for example when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Minimum interval between log lines about rejected connections; the metric counts all of them.
const REJECTION_LOG_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct PeerServer {
    pub(crate) versions: Versions,
    pub(crate) keys: watch::Receiver<Arc<Keys>>,
    pub(crate) membership: watch::Receiver<Arc<[Peer]>>,
    pub(crate) services: Arc<Services>,
    pub(crate) stats: Arc<PeerStats>,
    /// Time at which a rejected connection was last logged.
    pub(crate) last_warning: Arc<Mutex<Option<Instant>>>,
}

/// The connections that are not authenticated yet.
#[derive(Default)]
struct PendingHandshakes {
    tasks: JoinSet<Option<AuthenticatedPeer>>,
    oldest_first: VecDeque<PendingHandshake>,
}

struct PendingHandshake {
    source: SocketAddr,
    task: AbortHandle,
}

impl PendingHandshakes {
    /// Removes the oldest handshake that is not from the address of a peer, or else the oldest.
    fn take_evictable(&mut self, peers: &[Peer]) -> Option<PendingHandshake> {
        let index = self
            .oldest_first
            .iter()
            .position(|handshake| !is_listed(handshake.source.ip(), peers));
        self.oldest_first.remove(index.unwrap_or(0))
    }
}

fn is_listed(source: IpAddr, peers: &[Peer]) -> bool {
    // A dual-stack listener reports IPv4 sources as IPv4-mapped addresses.
    let source = source.to_canonical();
    peers
        .iter()
        .any(|peer| peer.address.ip().to_canonical() == source)
}

/// A reason to stop serving a connection.
enum CloseEvent {
    /// Send GOAWAY, and let the running calls finish.
    Graceful,
    /// Drop the running calls.
    Forced,
    Failed(ConnectionError),
}

impl PeerServer {
    /// Accepts until the drain starts; resolves when the last connection has ended.
    pub(crate) async fn run(self, listener: TcpListener, mut drain: drain::Watch) {
        let mut handshakes = PendingHandshakes::default();
        let mut connections = JoinSet::new();

        loop {
            tokio::select! {
                biased; // the drain first, then reaping, which makes room under the limit
                () = drain.signaled() => break,
                Some(_) = connections.join_next() => {}
                Some(handshake_result) = handshakes.tasks.join_next() => {
                    // `Ok(None)` is a failed handshake, which its task has recorded. A peer beyond
                    // the limit is disconnected, and dials again.
                    if let Ok(Some(peer)) = handshake_result
                        && connections.len() < CONNECTIONS_MAX
                    {
                        connections.spawn(self.clone().serve(peer, drain.clone()));
                    }
                }
                accepted = listener.accept() => match accepted {
                    Ok((stream, address)) => self.start_handshake(&mut handshakes, stream, address),
                    // Usually a lack of file descriptors; an immediate retry would spin.
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                },
            }
        }

        // Refuses new peers while the established connections finish their calls.
        drop(listener);
        drop(handshakes);
        while connections.join_next().await.is_some() {}
    }

    /// Spawns the handshake of a new connection. At the limit, another handshake is evicted.
    fn start_handshake(
        &self,
        pending: &mut PendingHandshakes,
        stream: TcpStream,
        address: SocketAddr,
    ) {
        pending
            .oldest_first
            .retain(|handshake| !handshake.task.is_finished());
        let peers = Arc::clone(&self.membership.borrow());
        if pending.oldest_first.len() >= PENDING_MAX
            && let Some(evicted) = pending.take_evictable(&peers)
        {
            evicted.task.abort();
            self.record_rejection(evicted.source, &HandshakeError::TimedOut);
        }

        let handshake = self.clone().authenticate(stream, address);
        let task = pending.tasks.spawn(handshake);
        pending.oldest_first.push_back(PendingHandshake {
            source: address,
            task,
        });
    }

    async fn authenticate(
        self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> Option<AuthenticatedPeer> {
        let failure = match timeout(HANDSHAKE_TIMEOUT, self.handshake(stream)).await {
            Ok(Ok(peer)) => return Some(peer),
            Ok(Err(failure)) => failure,
            Err(_elapsed) => HandshakeError::TimedOut,
        };
        self.record_rejection(address, &failure);
        None
    }

    async fn handshake(&self, stream: TcpStream) -> Result<AuthenticatedPeer, HandshakeError> {
        stream.set_nodelay(true)?;
        let keys = Arc::clone(&self.keys.borrow());
        handshake::respond(stream, &keys, self.versions, &self.stats).await
    }

    async fn serve(self, peer: AuthenticatedPeer, drain: drain::Watch) {
        let _open = InProgress::count(&self.stats.incoming);
        let caller = Arc::clone(&peer.caller);
        if let Err(reason) = self.serve_calls(peer, drain).await {
            tracing::debug!(peer = &*caller, %reason, "connection from peer ended");
        }
    }

    /// Runs the connection. When the process drains or the key is revoked, sends GOAWAY and lets
    /// the calls end.
    async fn serve_calls(
        &self,
        peer: AuthenticatedPeer,
        drain: drain::Watch,
    ) -> Result<(), ConnectionError> {
        let handshake = wire::configured!(Builder::new()).handshake(peer.stream);
        let mut connection = timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_elapsed| ConnectionError::Silent)??;

        let pings = connection.ping_pong().expect("taken once");
        let incoming = IncomingCalls::new(peer.caller, &self.services, &self.stats);
        let mut calls = JoinSet::new();
        let mut close_events = self.watch_close_events(&peer.key, &drain, pings);

        loop {
            tokio::select! {
                biased; // requests that have arrived are handled even if the connection ends
                accepted = connection.accept() => match accepted {
                    Some(Ok((request, respond))) => {
                        // Reaps finished calls, so that the set stays bounded.
                        while calls.try_join_next().is_some() {}
                        calls.spawn(Arc::clone(&incoming).serve(request, respond));
                    }
                    Some(Err(error)) => return Err(error.into()),
                    None => return Ok(()),
                },
                Some(event) = close_events.next() => match event {
                    // The loop keeps driving the connection until `accept` returns `None`.
                    CloseEvent::Graceful => connection.graceful_shutdown(),
                    CloseEvent::Forced => return Ok(()),
                    CloseEvent::Failed(error) => return Err(error),
                },
            }
        }
    }

    /// Returns the events that end a connection. `FuturesUnordered` polls them only when they were
    /// woken themselves, not for each call.
    fn watch_close_events<'a>(
        &'a self,
        key: &'a PeerKey,
        drain: &'a drain::Watch,
        pings: PingPong,
    ) -> FuturesUnordered<BoxFuture<'a, CloseEvent>> {
        let draining = async { drain.clone().signaled().await };
        let drain_expired = async { drain.clone().forced().await };
        let grace_expired = async {
            self.revoked(key).await;
            sleep(REVOKED_GRACE).await;
        };

        FuturesUnordered::from_iter([
            draining.map(|()| CloseEvent::Graceful).boxed(),
            self.revoked(key).map(|()| CloseEvent::Graceful).boxed(),
            drain_expired.map(|()| CloseEvent::Forced).boxed(),
            grace_expired.map(|()| CloseEvent::Forced).boxed(),
            wire::keep_alive(pings).map(CloseEvent::Failed).boxed(),
        ])
    }

    async fn revoked(&self, key: &PeerKey) {
        workers::wait_or_pending(&mut self.keys.clone(), |keys| !keys.accepts(key)).await;
    }

    /// Counts a failed incoming handshake. Warnings are rate-limited, since anyone who reaches the
    /// port can cause them.
    fn record_rejection(&self, address: SocketAddr, failure: &HandshakeError) {
        // Port probes connect and disconnect without a handshake.
        if matches!(failure, HandshakeError::Io(_)) {
            tracing::debug!(
                %address,
                %failure,
                "connection to the peer port ended before the handshake"
            );
            return;
        }

        self.stats
            .handshakes_failed_incoming
            .fetch_add(1, Ordering::Relaxed);

        let now = clock::now();
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last| now >= last + REJECTION_LOG_PERIOD) {
            *last_warning = Some(now);
            tracing::warn!(
                %address,
                %failure,
                "rejected a connection to the peer port; not logging others for a minute"
            );
        }
    }
}
