//! The task of a link: connects, runs the connection, and retires it when it is idle or its key is
//! outdated.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt as _;
use futures::future::Either;
use futures::stream::FuturesUnordered;
use h2::client::Builder;
use slimfaas_model::net::address::Address;
use slimfaas_platform::metrics::InProgress;
use slimfaas_platform::{clock, net};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::handshake::{self, HandshakeError, PeerStream, Versions};
use crate::key::{Keys, PeerKey};
use crate::limits::{BACKOFF_MIN, CALLS_MAX, CURRENT_KEY_AFTER, HANDSHAKE_TIMEOUT, IDLE_MAX};
use crate::link::{LinkState, PeerLink};
use crate::service::NotDone;
use crate::stats::PeerStats;
use crate::wire::{self, ConnectionError};

/// State shared by all links of a gateway.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) name: Arc<str>,
    pub(crate) versions: Versions,
    pub(crate) keys: watch::Receiver<Arc<Keys>>,
    pub(crate) stats: Arc<PeerStats>,
}

impl Dialer {
    /// Connects, and runs the connection until it ends.
    pub(crate) async fn run(mut self, link: Arc<PeerLink>) {
        let peer = link.address;
        let (stream, key) = match self.connect(&link).await {
            Ok(connected) => connected,
            Err(error) => return self.record_failure(&link, &error),
        };
        tracing::debug!(%peer, "connected to peer");

        match self.run_connection(&link, stream, &key).await {
            Ok(()) => tracing::debug!(%peer, "closed connection to peer"),
            Err(reason) => tracing::info!(%peer, %reason, "lost connection to peer"),
        }
        link.retire();
    }

    /// Records a failed attempt, and makes the link's calls fail until its backoff ends.
    fn record_failure(&self, link: &PeerLink, reason: &HandshakeError) {
        let mut backoff = link.backoff.clone();
        let delay = backoff.next_delay();

        // An I/O error means that the peer is unreachable, not that authentication failed.
        if !matches!(reason, HandshakeError::Io(_)) {
            self.stats
                .handshakes_failed_outgoing
                .fetch_add(1, Ordering::Relaxed);
        }

        // An outage is logged once: the delay grows with each failure, so only the first has the
        // minimum. A missing key is already logged where the keys are read.
        let is_first_failure = delay == BACKOFF_MIN;
        if is_first_failure && !matches!(reason, HandshakeError::NoKey) {
            tracing::warn!(peer = %link.address, %reason, "failed to connect to peer; will retry");
        }

        let call_error = match reason {
            // The host is reachable, but nothing listens on the peer port.
            HandshakeError::Io(error) if error.kind() == ErrorKind::ConnectionRefused => {
                NotDone::NotRunning
            }
            _ => NotDone::Unreachable(reason.to_string().into()),
        };
        link.state.send_replace(LinkState::Failed {
            error: call_error,
            until: clock::now() + delay,
            backoff,
        });
    }

    /// Tries the keys in order, since the peer may not have the current one yet.
    async fn connect(&mut self, link: &PeerLink) -> Result<(PeerStream, PeerKey), HandshakeError> {
        let keys = Arc::clone(&self.keys.borrow_and_update());

        let mut rejected = HandshakeError::NoKey;
        for key in keys.all() {
            match timeout(HANDSHAKE_TIMEOUT, self.connect_with(link, key)).await {
                Ok(Err(HandshakeError::KeyRejected)) => rejected = HandshakeError::KeyRejected,
                Ok(result) => return result,
                Err(_elapsed) => return Err(HandshakeError::TimedOut),
            }
        }
        Err(rejected)
    }

    async fn connect_with(
        &self,
        link: &PeerLink,
        key: &PeerKey,
    ) -> Result<(PeerStream, PeerKey), HandshakeError> {
        let socket = net::connect(&Address::Socket(link.address), HANDSHAKE_TIMEOUT).await?;
        let stream =
            handshake::initiate(socket, key, &self.name, self.versions, &self.stats).await?;
        Ok((stream, key.clone()))
    }

    /// Runs HTTP/2 on an authenticated connection until it ends.
    async fn run_connection(
        &mut self,
        link: &PeerLink,
        stream: PeerStream,
        key: &PeerKey,
    ) -> Result<(), ConnectionError> {
        let stats = Arc::clone(&self.stats);
        let _connection_gauge = InProgress::count(&stats.outgoing);

        let mut builder = wire::configured!(Builder::new());
        let (sender, mut connection) = builder
            .enable_push(false)
            .initial_max_send_streams(CALLS_MAX)
            .handshake(stream)
            .await?;
        link.open(sender);

        let pings = connection.ping_pong().expect("taken once");
        let retirement = self.retire_when_stale(link, key);
        // This task wakes for every call; `FuturesUnordered` polls the two watchers only when they
        // were woken themselves. `retirement` never resolves, so any output is a keep-alive error.
        let mut watchers = FuturesUnordered::from_iter([
            Either::Left(wire::keep_alive(pings)),
            Either::Right(retirement),
        ]);

        tokio::select! {
            biased; // a reply that has arrived counts, whatever happens to the connection
            result = connection => Ok(result?),
            Some(keep_alive_error) = watchers.next() => Err(keep_alive_error),
        }
    }

    /// Retires the link once it is idle or its key is outdated. Never resolves, so that running
    /// calls can finish.
    async fn retire_when_stale<T>(&mut self, link: &PeerLink, key: &PeerKey) -> T {
        tokio::select! {
            biased; // the order does not matter
            () = self.outdated(key) => {}
            () = idle(link) => {}
        }

        link.retire();
        std::future::pending().await
    }

    /// Resolves at once when the current key changes, and after a while when the peer did not have
    /// it yet.
    async fn outdated(&mut self, key: &PeerKey) {
        let _ = timeout(CURRENT_KEY_AFTER, self.keys.changed()).await;
        let _ = self.keys.wait_for(|keys| keys.current() != Some(key)).await;
    }
}

async fn idle(link: &PeerLink) {
    while link.is_used.swap(false, Ordering::Relaxed) {
        sleep(IDLE_MAX).await;
    }
}
