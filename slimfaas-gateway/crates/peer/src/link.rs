//! One outgoing connection, from its first attempt to its end, as its callers see it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use h2::Reason;
use h2::client::{ResponseFuture, SendRequest};
use slimfaas_model::backoff::Backoff;
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::timeout_at;

use crate::limits::{BULK_BYTES_MAX, CALLS_MAX, bulk_bytes};
use crate::service::{CallError, CallKind, ERROR_BYTES_MAX, Lost, NotDone};
use crate::wire;

pub(crate) struct PeerLink {
    pub(crate) address: SocketAddr,
    /// Delays after failed attempts, which continue those of the link that this one replaces.
    pub(crate) backoff: Backoff,
    pub(crate) state: watch::Sender<LinkState>,
    /// A call has started since the last check for idleness.
    pub(crate) is_used: AtomicBool,
    calls: Semaphore,
    bulk: Semaphore,
}

pub(crate) enum LinkState {
    Connecting,
    Open(SendRequest<Bytes>),
    /// The attempt failed. Calls fail with `why`, and from `until` on they make another one.
    Failed {
        why: NotDone,
        until: Instant,
        backoff: Backoff,
    },
    /// New calls need a new link. The connection closes when its calls have ended.
    Retired,
}

impl PeerLink {
    pub(crate) fn new(address: SocketAddr, backoff: Backoff) -> Self {
        Self {
            address,
            backoff,
            state: watch::Sender::new(LinkState::Connecting),
            is_used: AtomicBool::new(true),
            calls: Semaphore::new(CALLS_MAX),
            bulk: Semaphore::new(BULK_BYTES_MAX),
        }
    }

    pub(crate) fn retire(&self) {
        self.state.send_replace(LinkState::Retired);
    }

    /// Makes a call. Returns `None` if the link is retired and no service has seen the request.
    pub(crate) async fn call(
        &self,
        kind: CallKind,
        payload: &Bytes,
        deadline: Instant,
    ) -> Option<Result<Bytes, CallError>> {
        let (response, _permits) =
            match timeout_at(deadline, self.send(kind, payload, deadline)).await {
                Ok(Ok(sent)) => sent?,
                Ok(Err(why)) => return Some(Err(CallError::NotDone(why))),
                Err(_elapsed) => return Some(Err(CallError::NotDone(NotDone::Deadline))),
            };
        let reply = async {
            let (head, mut body) = response.await?.into_parts();
            let body = wire::read_body(&mut body, kind.limits().reply.max(ERROR_BYTES_MAX)).await?;
            Ok::<_, h2::Error>(wire::into_result(head.status, body))
        };
        let lost = match timeout_at(deadline, reply).await {
            Ok(Ok(result)) => return Some(result),
            // The peer has not processed streams after the last one of its GOAWAY (RFC 9113,
            // section 8.7).
            Ok(Err(error))
                if error.is_remote()
                    && error.is_go_away()
                    && error.reason() == Some(Reason::NO_ERROR) =>
            {
                self.retire();
                return None;
            }
            Ok(Err(error)) => match error.reason().filter(|_| error.is_remote()) {
                Some(Reason::REFUSED_STREAM) => {
                    return Some(Err(CallError::NotDone(NotDone::Busy)));
                }
                // The peer has noticed the deadline first.
                Some(Reason::CANCEL) => Lost::Deadline,
                _ => Lost::Disconnected,
            },
            Err(_elapsed) => Lost::Deadline,
        };
        Some(Err(CallError::Unknown(lost)))
    }

    /// Waits for the limits and the connection, and queues the request.
    async fn send(
        &self,
        kind: CallKind,
        payload: &Bytes,
        deadline: Instant,
    ) -> Result<Option<(ResponseFuture, [SemaphorePermit<'_>; 2])>, NotDone> {
        const OPEN: &str = "the link is never closed";
        let bulk = u32::try_from(bulk_bytes(kind, payload.len()))
            .expect("a call fits an empty connection");
        let permits = [
            self.bulk.acquire_many(bulk).await.expect(OPEN),
            self.calls.acquire().await.expect(OPEN),
        ];
        let mut state = self.state.subscribe();
        let mut sender = match &*state
            .wait_for(|state| !matches!(state, LinkState::Connecting))
            .await
            .expect(OPEN)
        {
            LinkState::Open(sender) => sender.clone(),
            LinkState::Failed { why, .. } => return Err(why.clone()),
            LinkState::Connecting | LinkState::Retired => return Ok(None),
        };
        self.is_used.store(true, Ordering::Relaxed);
        let request = wire::request(
            kind,
            payload.len(),
            deadline.saturating_duration_since(clock::now()),
        );
        // Fails after a GOAWAY, an error of the connection, or its last stream id.
        let Ok((response, mut body)) = sender.send_request(request, false) else {
            self.retire();
            return Ok(None);
        };
        // The response reports a failure.
        body.send_data(payload.clone(), true).ok();
        Ok(Some((response, permits)))
    }
}
