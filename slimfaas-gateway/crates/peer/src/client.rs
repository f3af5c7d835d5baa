//! The client for calls to peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::backoff::Backoff;
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::mpsc;

use crate::limits::{BACKOFF_MAX, BACKOFF_MIN, CONNECTIONS_MAX, IDLE_MAX, bulk_bytes};
use crate::link::{LinkState, PeerLink};
use crate::service::{CallError, CallKind, NotDone};
use crate::stats::PeerStats;

/// Calls peers. Cheap to clone. Nothing is sent before [`crate::PeerNetwork::run`].
#[derive(Clone)]
pub struct PeerClient(Arc<ClientState>);

struct ClientState {
    /// The links by peer, and by whether they are for bulk transfers.
    links: Mutex<BTreeMap<(SocketAddr, bool), Arc<PeerLink>>>,
    /// Passes new links to the task that runs them. Holds at most [`CONNECTIONS_MAX`], and is
    /// closed at shutdown.
    new_links: mpsc::UnboundedSender<Arc<PeerLink>>,
    closing: AtomicBool,
    stats: Arc<PeerStats>,
}

impl PeerClient {
    pub(crate) fn new(stats: &Arc<PeerStats>) -> (Self, mpsc::UnboundedReceiver<Arc<PeerLink>>) {
        let (new_links, links) = mpsc::unbounded_channel();
        let state = ClientState {
            links: Mutex::default(),
            new_links,
            closing: AtomicBool::new(false),
            stats: Arc::clone(stats),
        };
        (Self(Arc::new(state)), links)
    }

    /// Calls the peer at `address` and waits for its reply; connects if necessary. Dropping the
    /// future cancels the call. Concurrent calls to one peer are not ordered, and large payloads do
    /// not delay small ones.
    ///
    /// # Errors
    /// Returns a [`CallError`], whose variant says whether the peer may have processed the request.
    pub async fn call(
        &self,
        address: SocketAddr,
        kind: CallKind,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let result = self.try_call(address, kind, payload, deadline).await;
        self.0.stats.called(kind, &result);
        result
    }

    async fn try_call(
        &self,
        address: SocketAddr,
        kind: CallKind,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        if payload.len() > kind.limits().request {
            return Err(CallError::NotDone(NotDone::TooLarge));
        }
        let is_bulk = bulk_bytes(kind, payload.len()) > 0;
        loop {
            let link = self.link(address, is_bulk).map_err(CallError::NotDone)?;
            if let Some(result) = link.call(kind, &payload, deadline).await {
                return result;
            }
        }
    }

    /// Returns the current link, or starts one.
    fn link(&self, address: SocketAddr, is_bulk: bool) -> Result<Arc<PeerLink>, NotDone> {
        let mut links = self.0.links.lock();
        if self.0.closing.load(Ordering::Relaxed) {
            return Err(NotDone::Closing);
        }
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        if let Some(link) = links.get(&(address, is_bulk)) {
            match &*link.state.borrow() {
                LinkState::Retired => {}
                LinkState::Failed {
                    until,
                    backoff: longer,
                    ..
                } if *until <= clock::now() => backoff = longer.clone(),
                _ => return Ok(Arc::clone(link)),
            }
        }
        links.remove(&(address, is_bulk));
        links.retain(|_, link| match &*link.state.borrow() {
            LinkState::Connecting | LinkState::Open(_) => true,
            LinkState::Failed { until, .. } => clock::now() < *until + IDLE_MAX,
            LinkState::Retired => false,
        });
        if links.len() >= CONNECTIONS_MAX {
            return Err(NotDone::TooManyPeers);
        }
        let link = Arc::new(PeerLink::new(address, backoff));
        self.0
            .new_links
            .send(Arc::clone(&link))
            .map_err(|_ended| NotDone::Closing)?;
        links.insert((address, is_bulk), Arc::clone(&link));
        Ok(link)
    }

    /// Closes the connections to a peer once their calls have ended.
    pub(crate) fn leave(&self, address: SocketAddr) {
        self.0
            .links
            .lock()
            .range((address, false)..=(address, true))
            .for_each(|(_, link)| link.retire());
    }

    /// Starts no more calls, and closes every connection once its calls have ended.
    pub(crate) fn close(&self) {
        self.0.closing.store(true, Ordering::Relaxed);
        self.0.links.lock().values().for_each(|link| link.retire());
    }
}
