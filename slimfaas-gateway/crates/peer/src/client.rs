//! The client for calls to peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::time::backoff::Backoff;
use slimfaas_platform::clock::Instant;
use tokio::sync::mpsc;

use crate::limits::{BACKOFF_MAX, BACKOFF_MIN, CONNECTIONS_MAX, bulk_bytes};
use crate::link::{LinkError, LinkState, PeerLink};
use crate::service::{CallError, CallKind, NotDone};
use crate::stats::PeerStats;

/// Calls peers. Cheap to clone. Nothing is sent before [`crate::PeerNetwork::run`].
#[derive(Clone)]
pub struct PeerClient(Arc<ClientState>);

/// The calls that share a connection. Small ones never wait behind bulk transfers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TrafficClass {
    Small,
    Bulk,
}

struct ClientState {
    links: Mutex<BTreeMap<(SocketAddr, TrafficClass), Arc<PeerLink>>>,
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
        self.0.stats.record_call(kind, &result);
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

        let class = match bulk_bytes(kind, payload.len()) {
            0 => TrafficClass::Small,
            _ => TrafficClass::Bulk,
        };
        loop {
            let link = self
                .get_or_start_link(address, class)
                .map_err(CallError::NotDone)?;
            match link.call(kind, &payload, deadline).await {
                Ok(reply) => return Ok(reply),
                Err(LinkError::Call(error)) => return Err(error),
                Err(LinkError::Retired) => continue,
            }
        }
    }

    /// Returns the link to a peer. Starts a new one if there is none, it was retired, or the
    /// backoff after its failure has ended.
    fn get_or_start_link(
        &self,
        address: SocketAddr,
        class: TrafficClass,
    ) -> Result<Arc<PeerLink>, NotDone> {
        let mut links = self.0.links.lock();
        if self.0.closing.load(Ordering::Relaxed) {
            return Err(NotDone::Closing);
        }

        let mut next_backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        if let Some(existing) = links.get(&(address, class)) {
            let state = existing.state.borrow();
            if !state.needs_replacement() {
                return Ok(Arc::clone(existing));
            }
            // The new link inherits the backoff, so that delays grow with each failure.
            if let LinkState::Failed { backoff, .. } = &*state {
                next_backoff = backoff.clone();
            }
        }

        // Neither the replaced link nor obsolete ones count against the limit.
        links.remove(&(address, class));
        links.retain(|_, link| !link.is_obsolete());
        if links.len() >= CONNECTIONS_MAX {
            return Err(NotDone::TooManyPeers);
        }

        let link = Arc::new(PeerLink::new(address, next_backoff));
        self.0
            .new_links
            .send(Arc::clone(&link))
            .map_err(|_closed| NotDone::Closing)?;
        links.insert((address, class), Arc::clone(&link));
        Ok(link)
    }

    /// Closes the connections to a peer once their calls have ended.
    pub(crate) fn retire_links_to(&self, address: SocketAddr) {
        let links = self.0.links.lock();
        for class in [TrafficClass::Small, TrafficClass::Bulk] {
            if let Some(link) = links.get(&(address, class)) {
                link.retire();
            }
        }
    }

    /// Starts no more calls, and closes every connection once its calls have ended.
    pub(crate) fn close(&self) {
        self.0.closing.store(true, Ordering::Relaxed);
        for link in self.0.links.lock().values() {
            link.retire();
        }
    }
}
