//! The calls from one peer: receives requests, runs services and sends replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::frame::{Frames, MessageHead, PeerFrame, ProtocolError};
use crate::inbox::{PeerInbox, WholeMessage};
use crate::limits::{BULK_BYTES_MAX, CALLS_MAX, CLOSE_GRACE, SILENCE_MAX, bulk_bytes};
use crate::outbox::PeerOutbox;
use crate::pipe::{ConnectionError, RecordReader, RecordWriter};
use crate::service::{CallKind, ERROR_BYTES_MAX, PeerService, ReplyStatus};
use crate::stats::PeerStats;

#[derive(Default)]
pub(crate) struct Services(Mutex<[Option<Arc<dyn PeerService>>; CallKind::ALL.len()]>);

impl Services {
    pub(crate) fn register(&self, kind: CallKind, service: Arc<dyn PeerService>) {
        self.0.lock()[kind.index()] = Some(service);
    }

    fn of(&self, kind: CallKind) -> Option<Arc<dyn PeerService>> {
        self.0.lock()[kind.index()].clone()
    }
}

pub(crate) struct IncomingCalls {
    from: Arc<str>,
    services: Arc<Services>,
    stats: Arc<PeerStats>,
    state: Mutex<ServingState>,
    /// Signals that there is something to send, or that the connection is closing.
    wake_writer: Notify,
}

#[derive(Default)]
struct ServingState {
    outbox: PeerOutbox,
    inbox: PeerInbox,
    /// Calls in progress, from the first part of the request to the last part of the reply.
    calls: BTreeMap<u32, IncomingCall>,
    bulk: usize,
    /// Refusals that are not sent yet.
    refusals: usize,
    closing: bool,
}

struct IncomingCall {
    kind: CallKind,
    bulk: usize,
    task: Option<AbortHandle>,
    answered: bool,
}

impl IncomingCalls {
    pub(crate) fn new(from: Arc<str>, services: &Arc<Services>, stats: &Arc<PeerStats>) -> Arc<Self> {
        Arc::new(Self {
            from,
            services: Arc::clone(services),
            stats: Arc::clone(stats),
            state: Mutex::default(),
            wake_writer: Notify::new(),
        })
    }

    /// Asks the caller to reconnect; calls are accepted until it does.
    pub(crate) fn leave(&self) {
        self.state.lock().outbox.push_control(PeerFrame::Leave);
        self.wake_writer.notify_one();
    }

    /// Refuses new calls; the connection ends after the running ones.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.leave();
    }

    /// Runs requests, beginning with a record that was already read.
    pub(crate) async fn read(self: &Arc<Self>, first: Vec<u8>, reader: &mut RecordReader) -> ConnectionError {
        let mut tasks = JoinSet::new();
        let mut taken = self.take(&first, &mut tasks).map_err(ConnectionError::from);
        drop(first);
        loop {
            if let Err(error) = taken {
                return error;
            }
            // Bounds the number of finished tasks.
            while tasks.try_join_next().is_some() {}
            taken = match timeout(SILENCE_MAX, reader.record()).await {
                Ok(record) => record.and_then(|record| Ok(self.take(record, &mut tasks)?)),
                Err(_elapsed) => Err(ConnectionError::Silent),
            };
        }
    }

    /// Writes replies; `Ok` after the last one of a closing connection.
    pub(crate) async fn write(&self, writer: &mut RecordWriter) -> Result<(), ConnectionError> {
        loop {
            if writer.flush(|record| self.state.lock().fill(record)).await? {
                continue;
            }
            if self.state.lock().is_over() {
                // Calls that cross the `Leave` frame are still refused, so their outcome is known.
                tokio::time::sleep(CLOSE_GRACE).await;
                while writer.flush(|record| self.state.lock().fill(record)).await? {}
                return Ok(());
            }
            self.wake_writer.notified().await;
        }
    }

    pub(crate) fn take(self: &Arc<Self>, record: &[u8], tasks: &mut JoinSet<()>) -> Result<(), ProtocolError> {
        for frame in Frames(record) {
            match frame? {
                PeerFrame::Begin { id, head, data } => {
                    let whole = self.begin(id, head, data)?;
                    self.start(whole, tasks);
                }
                PeerFrame::More { id, data } => {
                    let whole = self.state.lock().inbox.more(id, data)?;
                    self.start(whole, tasks);
                }
                PeerFrame::Cancel { id } => {
                    // Aborted without the lock, which the task's drop takes.
                    let task = self.state.lock().cancel(id);
                    task.inspect(AbortHandle::abort);
                }
                PeerFrame::Ping => {
                    self.state.lock().outbox.push_control(PeerFrame::Pong);
                    self.wake_writer.notify_one();
                }
                PeerFrame::Pong | PeerFrame::Leave => return Err(ProtocolError::WrongDirection),
            }
        }
        Ok(())
    }

    fn begin(&self, id: u32, head: MessageHead, data: &[u8]) -> Result<Option<WholeMessage>, ProtocolError> {
        let mut state = self.state.lock();
        if state.calls.contains_key(&id) {
            return Err(ProtocolError::Repeated(id));
        }
        let kind = CallKind::of(head.code).filter(|kind| self.services.of(*kind).is_some());
        match state.admit(kind, head.total as usize) {
            Ok(call) => {
                state.bulk += call.bulk;
                state.calls.insert(id, call);
                state.inbox.begin(id, head, data)
            }
            Err(refusal) => {
                state.refuse(id, refusal)?;
                self.wake_writer.notify_one();
                Ok(None)
            }
        }
    }

    fn start(self: &Arc<Self>, whole: Option<WholeMessage>, tasks: &mut JoinSet<()>) {
        let Some(WholeMessage { id, head, payload }) = whole else { return };
        let kind = CallKind::of(head.code).expect("the call was admitted");
        let service = self.services.of(kind).expect("the call was admitted");
        self.stats.served[kind.index()].fetch_add(1, Ordering::Relaxed);
        let responder = Responder { serving: Arc::clone(self), id };
        let task = tasks.spawn(async move {
            let answer = service.serve(Arc::clone(&responder.serving.from), payload);
            match timeout(Duration::from_millis(head.millis.into()), answer).await {
                Ok(Ok(reply)) => responder.serving.answer(id, ReplyStatus::Done, reply),
                Ok(Err(error)) => responder.fail(error.0),
                // The caller times out as well and treats the outcome as unknown.
                Err(_elapsed) => drop(responder.serving.state.lock().cancel(id)),
            }
        });
        // The call is gone if its reply was already sent.
        if let Some(call) = self.state.lock().calls.get_mut(&id) {
            call.task = Some(task);
        }
    }

    fn answer(&self, id: u32, outcome: ReplyStatus, reply: Bytes) {
        let mut state = self.state.lock();
        // The call may have been cancelled.
        let Some(call) = state.calls.get_mut(&id).filter(|call| !call.answered) else { return };
        call.answered = true;
        let (outcome, reply) = match outcome == ReplyStatus::Done && reply.len() > call.kind.limits().reply {
            true => (ReplyStatus::Failed, Bytes::from_static(b"the reply is larger than its kind allows")),
            false => (outcome, reply),
        };
        state.outbox.push(id, outcome as u8, 0, reply);
        drop(state);
        self.wake_writer.notify_one();
    }
}

impl ServingState {
    fn admit(&self, kind: Option<CallKind>, total: usize) -> Result<IncomingCall, ReplyStatus> {
        let kind = kind.ok_or(ReplyStatus::NoService)?;
        if self.closing {
            return Err(ReplyStatus::Closing);
        }
        if total > kind.limits().request {
            return Err(ReplyStatus::TooLarge);
        }
        let bulk = bulk_bytes(kind, total);
        if self.calls.len() >= CALLS_MAX || self.bulk + bulk > BULK_BYTES_MAX {
            return Err(ReplyStatus::Busy);
        }
        Ok(IncomingCall { kind, bulk, task: None, answered: false })
    }

    fn refuse(&mut self, id: u32, outcome: ReplyStatus) -> Result<(), ProtocolError> {
        self.refusals += 1;
        // A peer that respects the limits gets few refusals, and reads them.
        if self.refusals > CALLS_MAX {
            return Err(ProtocolError::TooManyRefused);
        }
        self.outbox.push(id, outcome as u8, 0, Bytes::new());
        Ok(())
    }

    fn fill(&mut self, record: &mut Vec<u8>) {
        let Self { outbox, calls, bulk, refusals, .. } = self;
        outbox.fill(record, |id| match calls.remove(&id) {
            Some(call) => *bulk -= call.bulk,
            None => *refusals -= 1,
        });
    }

    fn cancel(&mut self, id: u32) -> Option<AbortHandle> {
        let call = self.calls.remove(&id)?;
        self.bulk -= call.bulk;
        self.inbox.withdraw(id);
        self.outbox.withdraw(id);
        call.task
    }

    fn is_over(&self) -> bool {
        self.closing && self.calls.is_empty() && self.outbox.is_empty()
    }
}

/// Replies with an error when dropped without an answer, which happens when the service panics.
struct Responder {
    serving: Arc<IncomingCalls>,
    id: u32,
}

impl Responder {
    fn fail(&self, mut text: String) {
        text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX));
        self.serving.answer(self.id, ReplyStatus::Failed, text.into());
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.fail("the service panicked".to_owned());
    }
}
