//! Accepts connections from peers and authenticates them.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_runtime::drain;
use slimfaas_runtime::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::handshake::{self, HandshakeError, Versions};
use crate::key::{Keys, PeerKey};
use crate::limits::{CONNECTIONS_MAX, HANDSHAKE_TIMEOUT, PENDING_MAX, REVOKED_GRACE};
use crate::pipe::{self, RecordReader, RecordWriter};
use crate::serving::{IncomingCalls, Services};
use crate::stats::{ConnectionGuard, PeerStats};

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
    reader: RecordReader,
    writer: RecordWriter,
    key: PeerKey,
    caller: Arc<str>,
    /// The record that authenticated the peer.
    first: Vec<u8>,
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
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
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

    async fn authenticate(self, stream: TcpStream, address: SocketAddr) -> Option<AuthenticatedPeer> {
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
        let (mut reader, writer) = pipe::split(stream, negotiated.session, &self.stats);
        let first = reader.record().await.map_err(|_error| HandshakeError::Unauthenticated)?.to_vec();
        Ok(AuthenticatedPeer { reader, writer, key: negotiated.key, caller: negotiated.caller, first })
    }

    async fn serve(self, peer: AuthenticatedPeer, drain: drain::Watch) {
        let AuthenticatedPeer { mut reader, mut writer, key, caller, first } = peer;
        let _open = ConnectionGuard::count(&self.stats.incoming);
        let serving = IncomingCalls::new(Arc::clone(&caller), &self.services, &self.stats);
        let ended = tokio::select! {
            biased; // requests that have arrived are handled, whatever happens to the connection
            error = serving.read(first, &mut reader) => Err(error),
            written = serving.write(&mut writer) => written,
            () = self.supervise(&serving, &key, drain) => Ok(()),
        };
        if let Err(reason) = ended {
            tracing::debug!(peer = &*caller, %reason, "connection from peer ended");
        }
    }

    /// Closes the connection when the process drains or the key is revoked; resolves when its time is up.
    async fn supervise(&self, serving: &IncomingCalls, key: &PeerKey, mut drain: drain::Watch) {
        let mut keys = self.keys.clone();
        let revoked = async {
            if keys.wait_for(|keys| !keys.accepts(key)).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let mut forced = drain.clone();
        tokio::select! {
            biased; // the drain has a deadline of its own
            () = drain.signaled() => {
                serving.close();
                forced.forced().await;
            }
            () = revoked => {
                serving.leave();
                tokio::time::sleep(REVOKED_GRACE).await;
            }
        }
    }

    fn record_rejection(&self, address: SocketAddr, failure: &HandshakeError) {
        // Port probes connect and disconnect without a handshake.
        if matches!(failure, HandshakeError::Io(_)) {
            tracing::debug!(%address, %failure, "connection to the peer port ended before the handshake");
            return;
        }
        self.stats.handshakes_failed_incoming.fetch_add(1, Ordering::Relaxed);
        let now = clock::now();
        let mut logged = self.logged.lock();
        if logged.is_none_or(|last| now >= last + REJECTION_LOG_PERIOD) {
            *logged = Some(now);
            tracing::warn!(%address, %failure, "rejected a connection to the peer port; not logging others for a minute");
        }
    }
}
