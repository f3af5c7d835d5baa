//! The task of a link: connects when there is something to send and closes idle connections.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slimfaas_model::address::Address;
use slimfaas_model::backoff::Backoff;
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_runtime::net;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::client::PeerClient;
use crate::handshake::{self, HandshakeError, Negotiated, Versions};
use crate::key::{Keys, PeerKey};
use crate::limits::{
    BACKOFF_MAX, BACKOFF_MIN, CURRENT_KEY_AFTER, HANDSHAKE_TIMEOUT, IDLE_MAX, PING_PERIOD, RETIRE_TIMEOUT, SILENCE_MAX,
};
use crate::link::{PeerLink, Retirement};
use crate::pipe::{self, ConnectionError, RecordReader, RecordWriter};
use crate::service::NotDone;
use crate::stats::{ConnectionGuard, PeerStats};

/// State shared by all links of a gateway.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) client: PeerClient,
    pub(crate) name: Arc<str>,
    pub(crate) versions: Versions,
    pub(crate) keys: watch::Receiver<Arc<Keys>>,
    pub(crate) stats: Arc<PeerStats>,
}

impl Dialer {
    /// Runs until the link has been idle for a while or its peer has left.
    pub(crate) async fn run(mut self, link: Arc<PeerLink>) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        while self.wait_for_work(&link).await {
            match self.connect(&link).await {
                Ok((stream, negotiated)) => {
                    link.connected();
                    backoff.reset();
                    tracing::debug!(peer = %link.address, "connected to peer");
                    let ended = self.transfer(&link, stream, negotiated).await;
                    link.disconnected();
                    match ended {
                        Ok(()) => tracing::debug!(peer = %link.address, "closed connection to peer"),
                        Err(reason) => tracing::info!(peer = %link.address, %reason, "lost connection to peer"),
                    }
                }
                Err(reason) => {
                    let delay = backoff.next_delay();
                    if !matches!(reason, HandshakeError::Io(_)) {
                        self.stats.handshakes_failed_outgoing.fetch_add(1, Ordering::Relaxed);
                    }
                    // The first failure only; a missing key is logged by its source.
                    if delay == BACKOFF_MIN && !matches!(reason, HandshakeError::NoKey) {
                        tracing::warn!(peer = %link.address, %reason, "failed to connect to peer; will retry");
                    }
                    let is_refused =
                        matches!(&reason, HandshakeError::Io(error) if error.kind() == ErrorKind::ConnectionRefused);
                    let why =
                        if is_refused { NotDone::NotRunning } else { NotDone::Unreachable(reason.to_string().into()) };
                    link.unreachable(clock::now() + delay, &why);
                }
            }
        }
    }

    /// Waits until there is something to send; returns false if the link has ended instead.
    async fn wait_for_work(&self, link: &Arc<PeerLink>) -> bool {
        loop {
            if link.has_work() {
                return true;
            }
            if link.is_unwanted() && self.client.end_if_idle(link) {
                return false;
            }
            tokio::select! {
                biased; // work keeps the link
                () = link.sendable.notified() => {}
                () = link.attention.notified() => {}
                () = tokio::time::sleep(IDLE_MAX) => {}
            }
        }
    }

    /// Tries the keys in order, since the peer may not have the current one yet.
    async fn connect(&mut self, link: &PeerLink) -> Result<(net::TcpStream, Negotiated), HandshakeError> {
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
    ) -> Result<(net::TcpStream, Negotiated), HandshakeError> {
        let mut stream = net::connect(&Address::Socket(link.address), HANDSHAKE_TIMEOUT).await?;
        let negotiated = handshake::initiate(&mut stream, key, &self.name, self.versions).await?;
        Ok((stream, negotiated))
    }

    async fn transfer(
        &mut self,
        link: &Arc<PeerLink>,
        stream: net::TcpStream,
        negotiated: Negotiated,
    ) -> Result<(), ConnectionError> {
        let stats = Arc::clone(&self.stats);
        let _open = ConnectionGuard::count(&stats.outgoing);
        let (mut reader, mut writer) = pipe::split(stream, negotiated.session, &stats);
        // The peer accepts this side only after the first record.
        link.ping();
        tokio::select! {
            // A reply that has arrived counts, whatever happens to the connection.
            biased;
            error = read(link, &mut reader) => Err(error),
            error = write(link, &mut writer) => Err(error),
            () = self.supervise(link, &negotiated.key) => Ok(()),
        }
    }

    /// Resolves when the connection should close.
    async fn supervise(&mut self, link: &Arc<PeerLink>, key: &PeerKey) {
        // Reconnects at once when the keys change, and after a while when the peer did not have the current key yet.
        let mut check_key_at = clock::now() + CURRENT_KEY_AFTER;
        let mut retire_by: Option<Instant> = None;
        loop {
            let ping = clock::now() + PING_PERIOD;
            let next = retire_by.map_or(ping, |retire_by| ping.min(retire_by));
            tokio::select! {
                biased; // reasons to close first
                changed = self.keys.changed() => match changed {
                    Ok(()) => check_key_at = clock::now(),
                    Err(_ended) => return,
                },
                () = link.attention.notified() => {}
                () = tokio::time::sleep_until(next) => link.ping(),
            }
            let now = clock::now();
            let is_outdated = now >= check_key_at && self.keys.borrow_and_update().current() != Some(key);
            if is_outdated || link.is_unwanted() {
                link.retire();
            }
            match link.retirement() {
                Retirement::Ended => return,
                Retirement::None => retire_by = None,
                Retirement::Pending => {
                    // One slow call must not delay new ones any longer.
                    if now >= *retire_by.get_or_insert(now + RETIRE_TIMEOUT) {
                        link.resume();
                        (retire_by, check_key_at) = (None, now + CURRENT_KEY_AFTER);
                    }
                }
            }
        }
    }
}

async fn read(link: &PeerLink, reader: &mut RecordReader) -> ConnectionError {
    loop {
        let taken = match timeout(SILENCE_MAX, reader.record()).await {
            Ok(record) => record.and_then(|record| Ok(link.take(record)?)),
            Err(_elapsed) => Err(ConnectionError::Silent),
        };
        if let Err(error) = taken {
            return error;
        }
    }
}

async fn write(link: &PeerLink, writer: &mut RecordWriter) -> ConnectionError {
    loop {
        match writer.flush(|record| link.fill(record)).await {
            Ok(true) => {}
            Ok(false) => link.sendable.notified().await,
            Err(error) => return error,
        }
    }
}
