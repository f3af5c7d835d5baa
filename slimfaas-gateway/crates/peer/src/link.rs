//! One outgoing connection, from its first attempt to its end, as its callers see it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use h2::Reason;
use h2::client::{ResponseFuture, SendRequest};
use http::StatusCode;
use slimfaas_model::time::backoff::Backoff;
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::timeout_at;

use crate::limits::{BULK_BYTES_MAX, CALLS_MAX, IDLE_MAX, bulk_bytes};
use crate::service::{CallError, CallKind, ERROR_BYTES_MAX, Lost, NotDone};
use crate::wire;

const NEVER_CLOSED: &str = "the link is never closed";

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
    /// The attempt failed. Calls fail with `error`, and from `until` on they make another one.
    Failed {
        error: NotDone,
        until: Instant,
        backoff: Backoff,
    },
    /// New calls need a new link. The connection closes when its calls have ended.
    Retired,
}

impl LinkState {
    /// Returns whether the next call needs a new link. A link that is backing off is kept, so that
    /// its calls fail immediately.
    pub(crate) fn needs_replacement(&self) -> bool {
        match self {
            Self::Connecting | Self::Open(_) => false,
            Self::Failed { until, .. } => *until <= clock::now(),
            Self::Retired => true,
        }
    }
}

/// The failure of a call on one link.
pub(crate) enum LinkError {
    /// The link is retired, and no service has seen the request: retry on a new link.
    Retired,
    Call(CallError),
}

impl From<NotDone> for LinkError {
    fn from(reason: NotDone) -> Self {
        Self::Call(CallError::NotDone(reason))
    }
}

impl From<Lost> for LinkError {
    fn from(reason: Lost) -> Self {
        Self::Call(CallError::Unknown(reason))
    }
}

/// A call's share of the limits of its connection.
struct CallPermits<'a> {
    _bulk: SemaphorePermit<'a>,
    _call: SemaphorePermit<'a>,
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

    /// Lets calls use the connection, unless the link was retired while it connected.
    pub(crate) fn open(&self, sender: SendRequest<Bytes>) {
        self.state.send_modify(|state| {
            if matches!(state, LinkState::Connecting) {
                *state = LinkState::Open(sender);
            }
        });
    }

    pub(crate) fn retire(&self) {
        self.state.send_replace(LinkState::Retired);
    }

    /// Returns whether the link can be forgotten. A failed one is kept for a while, for its
    /// backoff.
    pub(crate) fn is_obsolete(&self) -> bool {
        match &*self.state.borrow() {
            LinkState::Connecting | LinkState::Open(_) => false,
            LinkState::Failed { until, .. } => clock::now() >= *until + IDLE_MAX,
            LinkState::Retired => true,
        }
    }

    /// Sends a request and waits for its reply.
    pub(crate) async fn call(
        &self,
        kind: CallKind,
        payload: &Bytes,
        deadline: Instant,
    ) -> Result<Bytes, LinkError> {
        let (response, _permits) = timeout_at(deadline, self.send(kind, payload, deadline))
            .await
            .map_err(|_elapsed| NotDone::Deadline)??;

        match timeout_at(deadline, read_response(kind, response)).await {
            Ok(Ok((status, body))) => wire::into_result(status, body).map_err(LinkError::Call),
            Ok(Err(error)) => Err(self.handle_stream_error(&error)),
            Err(_elapsed) => Err(Lost::Deadline.into()),
        }
    }

    /// Decides whether the peer may have processed a request whose stream failed.
    fn handle_stream_error(&self, error: &h2::Error) -> LinkError {
        if !error.is_remote() {
            return Lost::Disconnected.into();
        }

        match error.reason() {
            // The peer has not processed streams after the last one of its GOAWAY (RFC 9113,
            // section 8.7).
            Some(Reason::NO_ERROR) if error.is_go_away() => {
                self.retire();
                LinkError::Retired
            }
            Some(Reason::REFUSED_STREAM) => NotDone::Busy.into(),
            // The peer has noticed the deadline first.
            Some(Reason::CANCEL) => Lost::Deadline.into(),
            _ => Lost::Disconnected.into(),
        }
    }

    /// Waits for the limits and the connection, and queues the request.
    async fn send(
        &self,
        kind: CallKind,
        payload: &Bytes,
        deadline: Instant,
    ) -> Result<(ResponseFuture, CallPermits<'_>), LinkError> {
        let permits = self.acquire_permits(bulk_bytes(kind, payload.len())).await;
        let mut sender = self.wait_until_open().await?;
        self.is_used.store(true, Ordering::Relaxed);

        let timeout = deadline.saturating_duration_since(clock::now());
        let request = wire::request(kind, payload.len(), timeout);
        // Fails after a GOAWAY, an error of the connection, or its last stream id.
        let Ok((response, mut body)) = sender.send_request(request, false) else {
            self.retire();
            return Err(LinkError::Retired);
        };

        // If this fails, so does the response.
        let _ = body.send_data(payload.clone(), true);
        Ok((response, permits))
    }

    async fn acquire_permits(&self, bulk_bytes: usize) -> CallPermits<'_> {
        let bytes = u32::try_from(bulk_bytes).expect("a call fits an empty connection");
        CallPermits {
            _bulk: self.bulk.acquire_many(bytes).await.expect(NEVER_CLOSED),
            _call: self.calls.acquire().await.expect(NEVER_CLOSED),
        }
    }

    async fn wait_until_open(&self) -> Result<SendRequest<Bytes>, LinkError> {
        let mut states = self.state.subscribe();
        let state = states
            .wait_for(|state| !matches!(state, LinkState::Connecting))
            .await
            .expect(NEVER_CLOSED);

        match &*state {
            LinkState::Open(sender) => Ok(sender.clone()),
            LinkState::Failed { error, .. } => Err(error.clone().into()),
            LinkState::Connecting | LinkState::Retired => Err(LinkError::Retired),
        }
    }
}

async fn read_response(
    kind: CallKind,
    response: ResponseFuture,
) -> Result<(StatusCode, Bytes), h2::Error> {
    let (head, mut stream) = response.await?.into_parts();
    let bytes_max = kind.limits().reply.max(ERROR_BYTES_MAX);
    let body = wire::read_body(&mut stream, bytes_max).await?;
    Ok((head.status, body))
}
