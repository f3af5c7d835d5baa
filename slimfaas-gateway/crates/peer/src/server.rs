//! Accepts connections from peers and authenticates them.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use h2::server::Builder;
use parking_lot::Mutex;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::drain;
use slimfaas_platform::metrics::InProgress;
use slimfaas_platform::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::handshake::{self, HandshakeError, Versions};
use crate::key::{Keys, PeerKey};
use crate::limits::{CONNECTIONS_MAX, HANDSHAKE_TIMEOUT, PENDING_MAX, REVOKED_GRACE};
use crate::serving::{IncomingCalls, Services};
use crate::stats::PeerStats;
use crate::stream::EncryptedStream;
use crate::wire::{self, ConnectionError};

/// Delay after a failed accept, for example when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Minimum interval between log lines about rejected connections; the metric counts all of them.
const REJECTION_LOG_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct PeerServer {
    pub(crate) versions: Versions,
    pub(crate) keys: watch::Receiver<Arc<Keys>>,
    pub(crate) services: Arc<Services>,
    pub(crate) stats: Arc<PeerStats>,
    pub(crate) logged: Arc<Mutex<Option<Instant>>>,
}

struct AuthenticatedPeer {
    stream: EncryptedStream,
    key: PeerKey,
    caller: Arc<str>,
}

impl PeerServer {
    /// Accepts until the drain starts; resolves when the last connection has ended.
    pub(crate) async fn run(self, listener: TcpListener, mut drain: drain::Watch) {
        let mut pending: JoinSet<Option<AuthenticatedPeer>> = JoinSet::new();
        let mut oldest: VecDeque<AbortHandle> = VecDeque::new();
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                biased; // the drain first, then what frees a connection
                () = drain.signaled() => break,
                Some(_) = connections.join_next() => {}
                Some(authenticated) = pending.join_next() => {
                    if let Ok(Some(peer)) = authenticated
                        && connections.len() < CONNECTIONS_MAX
                    {
                        connections.spawn(self.clone().serve(peer, drain.clone()));
                    }
                }
                accepted = listener.accept() => {
                    let Ok((stream, address)) = accepted else {
                        sleep(ACCEPT_RETRY_DELAY).await;
                        continue;
                    };
                    oldest.retain(|task| !task.is_finished());
                    if oldest.len() >= PENDING_MAX
                        && let Some(task) = oldest.pop_front()
                    {
                        task.abort();
                        self.record_rejection(address, &HandshakeError::TimedOut);
                    }
                    oldest.push_back(pending.spawn(self.clone().authenticate(stream, address)));
                }
            }
        }
        drop((listener, pending));
        while connections.join_next().await.is_some() {}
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

    async fn handshake(&self, mut stream: TcpStream) -> Result<AuthenticatedPeer, HandshakeError> {
        stream.set_nodelay(true)?;
        let keys = Arc::clone(&self.keys.borrow());
        let negotiated = handshake::respond(&mut stream, &keys, self.versions).await?;
        let mut stream = EncryptedStream::new(stream, negotiated.session, &self.stats);
        match poll_fn(|cx| stream.poll_record(cx)).await {
            Ok(true) => Ok(AuthenticatedPeer {
                stream,
                key: negotiated.key,
                caller: negotiated.caller,
            }),
            Ok(false) | Err(_) => Err(HandshakeError::Unauthenticated),
        }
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
        let handshake = timeout(
            HANDSHAKE_TIMEOUT,
            wire::configured!(Builder::new()).handshake(peer.stream),
        );
        let mut connection = handshake
            .await
            .map_err(|_elapsed| ConnectionError::Silent)??;
        let pings = connection.ping_pong().expect("taken once");
        let (serving, mut calls) = (
            IncomingCalls::new(peer.caller, &self.services, &self.stats),
            JoinSet::new(),
        );
        let (mut signaled, mut forced) = (drain.clone(), drain);
        // `FuturesUnordered` polls these only when they were woken themselves, not for each call.
        let mut events = FuturesUnordered::from_iter([
            signaled.signaled().map(|()| None).boxed(),
            self.revoked(&peer.key).map(|()| None).boxed(),
            forced.forced().map(|()| Some(Ok(()))).boxed(),
            self.revoked(&peer.key)
                .then(|()| sleep(REVOKED_GRACE))
                .map(|()| Some(Ok(())))
                .boxed(),
            wire::keep_alive(pings)
                .map(|error| Some(Err(error)))
                .boxed(),
        ]);
        loop {
            tokio::select! {
                biased; // requests that have arrived are handled, whatever happens to the connection
                accepted = connection.accept() => {
                    let Some((request, respond)) = accepted.transpose()? else { return Ok(()) };
                    // Bounds the number of finished tasks.
                    while calls.try_join_next().is_some() {}
                    calls.spawn(Arc::clone(&serving).serve(request, respond));
                }
                Some(event) = events.next() => match event {
                    None => connection.graceful_shutdown(),
                    Some(ended) => return ended,
                },
            }
        }
    }

    async fn revoked(&self, key: &PeerKey) {
        if self
            .keys
            .clone()
            .wait_for(|keys| !keys.accepts(key))
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    fn record_rejection(&self, address: SocketAddr, failure: &HandshakeError) {
        // Port probes connect and disconnect without a handshake.
        if matches!(failure, HandshakeError::Io(_)) {
            tracing::debug!(%address, %failure, "connection to the peer port ended before the handshake");
            return;
        }
        self.stats
            .handshakes_failed_incoming
            .fetch_add(1, Ordering::Relaxed);
        let now = clock::now();
        let mut logged = self.logged.lock();
        if logged.is_none_or(|last| now >= last + REJECTION_LOG_PERIOD) {
            *logged = Some(now);
            tracing::warn!(%address, %failure, "rejected a connection to the peer port; not logging others for a minute");
        }
    }
}
