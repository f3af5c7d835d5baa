//! The client for calls to peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_runtime::clock::Instant;
use tokio::sync::mpsc;

use crate::limits::{CONNECTIONS_MAX, bulk_bytes};
use crate::link::{Enqueued, PeerLink};
use crate::service::{CallError, CallKind, Lost, NotDone};
use crate::stats::PeerStats;

/// Calls peers. Cheap to clone. Nothing is sent before [`crate::PeerNetwork::run`].
#[derive(Clone)]
pub struct PeerClient(Arc<ClientState>);

struct ClientState {
    links: Mutex<BTreeMap<SocketAddr, Arc<PeerLink>>>,
    /// Passes new links to the task that runs them. Holds at most [`CONNECTIONS_MAX`], and is closed at shutdown.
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

    /// Calls the peer at `address` and waits for its reply; connects if necessary. Dropping the future cancels the
    /// call. Concurrent calls to one peer are not ordered, and large payloads do not delay small ones.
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
        loop {
            let link = self.link(address).map_err(CallError::NotDone)?;
            let permits = tokio::time::timeout_at(deadline, link.reserve(bulk_bytes(kind, payload.len()))).await;
            let permits = permits.map_err(|_elapsed| CallError::NotDone(NotDone::Deadline))?;
            match link.enqueue(kind, payload.clone(), deadline, permits).map_err(CallError::NotDone)? {
                // The link ended after being idle; the next one is new.
                Enqueued::LinkEnded => continue,
                Enqueued::Waiting(mut call) => {
                    return match tokio::time::timeout_at(deadline, &mut call.reply).await {
                        Ok(Ok(result)) => result,
                        Ok(Err(_gone)) => Err(CallError::Unknown(Lost::Disconnected)),
                        Err(_elapsed) => call.time_out(),
                    };
                }
            }
        }
    }

    fn link(&self, address: SocketAddr) -> Result<Arc<PeerLink>, NotDone> {
        if self.0.closing.load(Ordering::Relaxed) {
            return Err(NotDone::Closing);
        }
        let mut links = self.0.links.lock();
        if let Some(link) = links.get(&address) {
            return Ok(Arc::clone(link));
        }
        if links.len() >= CONNECTIONS_MAX {
            return Err(NotDone::TooManyPeers);
        }
        let link = Arc::new(PeerLink::new(address));
        self.0.new_links.send(Arc::clone(&link)).map_err(|_ended| NotDone::Closing)?;
        links.insert(address, Arc::clone(&link));
        Ok(link)
    }

    /// Ends a link without calls; false if it has some.
    pub(crate) fn end_if_idle(&self, link: &Arc<PeerLink>) -> bool {
        // Under the lock that `link` takes, so that every link in the map runs.
        let mut links = self.0.links.lock();
        let ended = link.end_if_idle();
        if ended {
            links.remove(&link.address);
        }
        ended
    }

    pub(crate) fn leave(&self, address: SocketAddr) {
        if let Some(link) = self.0.links.lock().get(&address) {
            link.leave();
        }
    }

    /// Starts no more calls, and closes every connection once its calls have ended.
    pub(crate) fn close(&self) {
        self.0.closing.store(true, Ordering::Relaxed);
        self.0.links.lock().values().for_each(|link| link.leave());
    }
}
