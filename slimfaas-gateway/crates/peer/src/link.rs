//! The calls to one peer: queued requests, pending replies, and the connection that they share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_runtime::clock::{self, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use crate::frame::{Frames, MessageHead, PeerFrame, ProtocolError};
use crate::inbox::PeerInbox;
use crate::limits::{BULK_BYTES_MAX, CALLS_MAX, IDLE_MAX};
use crate::outbox::{PeerOutbox, Withdrawn};
use crate::service::{CallError, CallKind, ERROR_BYTES_MAX, Lost, NotDone, ReplyStatus};

type CallResult = Result<Bytes, CallError>;

/// The outgoing calls to one peer. The link's task (`dial`) ends after an idle period.
pub(crate) struct PeerLink {
    pub(crate) address: SocketAddr,
    calls: Arc<Semaphore>,
    bulk: Arc<Semaphore>,
    state: Mutex<LinkState>,
    pub(crate) sendable: Notify,
    /// Signals that the link may have to close.
    pub(crate) attention: Notify,
}

struct LinkState {
    outbox: PeerOutbox,
    inbox: PeerInbox,
    calls: BTreeMap<u32, OutgoingCall>,
    next_id: u32,
    /// Earliest time of the next connection attempt after a failure, and the reason of that failure.
    down: Option<(Instant, NotDone)>,
    last_used: Instant,
    /// The peer has left the membership.
    leaving: bool,
    /// No call starts on the current connection; queued ones wait for the next.
    retiring: bool,
    ended: bool,
}

struct OutgoingCall {
    kind: CallKind,
    /// The request was sent completely.
    sent: bool,
    done: oneshot::Sender<CallResult>,
    _permits: CallPermits,
}

/// A call's share of the link's limits.
pub(crate) struct CallPermits {
    _bulk: Option<OwnedSemaphorePermit>,
    _call: OwnedSemaphorePermit,
}

pub(crate) enum Retirement {
    None,
    /// The connection closes once its calls have ended.
    Pending,
    Ended,
}

pub(crate) enum Enqueued {
    Waiting(PendingCall),
    LinkEnded,
}

impl PeerLink {
    pub(crate) fn new(address: SocketAddr) -> Self {
        let state = LinkState {
            outbox: PeerOutbox::default(),
            inbox: PeerInbox::default(),
            calls: BTreeMap::new(),
            next_id: 0,
            down: None,
            last_used: clock::now(),
            leaving: false,
            retiring: false,
            ended: false,
        };
        Self {
            address,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            bulk: Arc::new(Semaphore::new(BULK_BYTES_MAX)),
            state: Mutex::new(state),
            sendable: Notify::new(),
            attention: Notify::new(),
        }
    }

    /// Waits until the limits allow one more call with `bulk` bytes.
    pub(crate) async fn reserve(&self, bulk: usize) -> CallPermits {
        const OPEN: &str = "the semaphore is never closed";
        let bulk = match u32::try_from(bulk).expect("a call fits an empty connection") {
            0 => None,
            bytes => Some(Arc::clone(&self.bulk).acquire_many_owned(bytes).await.expect(OPEN)),
        };
        // After the bulk permits, so that waiting transfers do not use up the calls.
        CallPermits { _bulk: bulk, _call: Arc::clone(&self.calls).acquire_owned().await.expect(OPEN) }
    }

    pub(crate) fn enqueue(
        self: &Arc<Self>,
        kind: CallKind,
        payload: Bytes,
        deadline: Instant,
        permits: CallPermits,
    ) -> Result<Enqueued, NotDone> {
        let now = clock::now();
        let mut state = self.state.lock();
        if state.ended {
            return Ok(Enqueued::LinkEnded);
        }
        if let Some((until, why)) = &state.down
            && now < *until
        {
            return Err(why.clone());
        }
        let (done, reply) = oneshot::channel();
        let id = state.free_id();
        let millis = deadline.saturating_duration_since(now).as_millis();
        state.outbox.push(id, kind as u8, u32::try_from(millis).unwrap_or(u32::MAX), payload);
        state.calls.insert(id, OutgoingCall { kind, sent: false, done, _permits: permits });
        state.last_used = now;
        drop(state);
        self.sendable.notify_one();
        Ok(Enqueued::Waiting(PendingCall { link: Arc::clone(self), id, reply }))
    }

    pub(crate) fn fill(&self, record: &mut Vec<u8>) {
        let mut state = self.state.lock();
        let LinkState { outbox, calls, retiring, .. } = &mut *state;
        let ended = |id| {
            if let Some(call) = calls.get_mut(&id) {
                call.sent = true;
            }
        };
        match *retiring {
            true => outbox.fill_begun(record, ended),
            false => outbox.fill(record, ended),
        }
    }

    pub(crate) fn take(&self, record: &[u8]) -> Result<(), ProtocolError> {
        let mut state = self.state.lock();
        for frame in Frames(record) {
            match frame? {
                PeerFrame::Begin { id, head, data } => state.begin_reply(id, head, data)?,
                PeerFrame::More { id, data } => {
                    if let Some(whole) = state.inbox.more(id, data)? {
                        state.settle(id, whole.head, whole.payload)?;
                    }
                }
                PeerFrame::Pong => {}
                PeerFrame::Leave => state.retiring = true,
                PeerFrame::Cancel { .. } | PeerFrame::Ping => return Err(ProtocolError::WrongDirection),
            }
        }
        if state.retiring {
            // That may have been the last reply.
            self.attention.notify_one();
        }
        Ok(())
    }

    pub(crate) fn ping(&self) {
        self.state.lock().outbox.push_control(PeerFrame::Ping);
        self.sendable.notify_one();
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.state.lock().outbox.is_empty()
    }

    /// Starts no more calls on the current connection.
    pub(crate) fn retire(&self) {
        self.state.lock().retiring = true;
    }

    pub(crate) fn retirement(&self) -> Retirement {
        let state = self.state.lock();
        if !state.retiring {
            return Retirement::None;
        }
        match state.outbox.has_partial_message() || state.calls.values().any(|call| call.sent) {
            true => Retirement::Pending,
            false => Retirement::Ended,
        }
    }

    /// Starts calls on the current connection again.
    pub(crate) fn resume(&self) {
        self.state.lock().retiring = false;
        self.sendable.notify_one();
    }

    /// The peer has left, or the link is idle.
    pub(crate) fn is_unwanted(&self) -> bool {
        let state = self.state.lock();
        state.leaving || clock::now() >= state.last_used + IDLE_MAX
    }

    pub(crate) fn leave(&self) {
        self.state.lock().leaving = true;
        self.attention.notify_one();
    }

    pub(crate) fn end_if_idle(&self) -> bool {
        let mut state = self.state.lock();
        state.ended = state.calls.is_empty();
        state.ended
    }

    pub(crate) fn connected(&self) {
        self.state.lock().down = None;
    }

    /// Fails all queued calls, and new ones before `until`.
    pub(crate) fn unreachable(&self, until: Instant, why: &NotDone) {
        let mut state = self.state.lock();
        state.down = Some((until, why.clone()));
        state.outbox = PeerOutbox::default();
        for (_, call) in std::mem::take(&mut state.calls) {
            call.done.send(Err(CallError::NotDone(why.clone()))).ok();
        }
    }

    /// The connection was lost. Unsent calls wait for the next one, the others fail.
    pub(crate) fn disconnected(&self) {
        let mut state = self.state.lock();
        state.retiring = false;
        let LinkState { outbox, inbox, calls, .. } = &mut *state;
        *inbox = PeerInbox::default();
        outbox.restart();
        let (kept, lost): (BTreeMap<_, _>, BTreeMap<_, _>) =
            std::mem::take(calls).into_iter().partition(|(id, _)| outbox.is_unsent(*id));
        *calls = kept;
        for (_, call) in lost {
            let error = match call.sent {
                true => CallError::Unknown(Lost::Disconnected),
                // Services only see complete requests.
                false => CallError::NotDone(NotDone::Disconnected),
            };
            call.done.send(Err(error)).ok();
        }
    }

    /// Cancels a call. `None`: it has already ended.
    fn abandon(&self, id: u32) -> Option<CallError> {
        let mut state = self.state.lock();
        let call = state.calls.remove(&id)?;
        state.inbox.withdraw(id);
        let withdrawn = state.outbox.withdraw(id);
        if withdrawn != Withdrawn::Unsent {
            state.outbox.push_control(PeerFrame::Cancel { id });
        }
        drop(state);
        self.sendable.notify_one();
        Some(match call.sent {
            true => CallError::Unknown(Lost::Deadline),
            false => CallError::NotDone(NotDone::Deadline),
        })
    }
}

impl LinkState {
    fn free_id(&mut self) -> u32 {
        loop {
            self.next_id = self.next_id.wrapping_add(1);
            if !self.calls.contains_key(&self.next_id) {
                return self.next_id;
            }
        }
    }

    fn begin_reply(&mut self, id: u32, head: MessageHead, data: &[u8]) -> Result<(), ProtocolError> {
        // The call may have been cancelled.
        let Some(call) = self.calls.get(&id) else { return Ok(()) };
        let outcome = ReplyStatus::of(head.code).ok_or(ProtocolError::UnknownStatus(head.code))?;
        let limit = if outcome == ReplyStatus::Done { call.kind.limits().reply } else { ERROR_BYTES_MAX };
        if head.total as usize > limit {
            return Err(ProtocolError::ReplyTooLarge);
        }
        match self.inbox.begin(id, head, data)? {
            Some(whole) => self.settle(id, whole.head, whole.payload),
            None => Ok(()),
        }
    }

    fn settle(&mut self, id: u32, head: MessageHead, payload: Bytes) -> Result<(), ProtocolError> {
        let outcome = ReplyStatus::of(head.code).ok_or(ProtocolError::UnknownStatus(head.code))?;
        self.last_used = clock::now();
        if let Some(call) = self.calls.remove(&id) {
            if !call.sent {
                // Refused before the request was sent completely.
                self.outbox.withdraw(id);
            }
            call.done.send(outcome.into_result(payload)).ok();
        }
        Ok(())
    }
}

/// A call that waits for its reply. Dropping it cancels the call.
pub(crate) struct PendingCall {
    link: Arc<PeerLink>,
    id: u32,
    pub(crate) reply: oneshot::Receiver<CallResult>,
}

impl PendingCall {
    /// Cancels the call at its deadline, unless the reply has just arrived.
    pub(crate) fn time_out(mut self) -> CallResult {
        match self.link.abandon(self.id) {
            Some(error) => Err(error),
            None => self.reply.try_recv().unwrap_or(Err(CallError::Unknown(Lost::Disconnected))),
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.link.abandon(self.id);
    }
}
