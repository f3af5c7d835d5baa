//! Response bodies.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{FutureExt as _, LocalBoxFuture, MaybeDone, maybe_done, select};
use futures::stream::{self, BoxStream, LocalBoxStream, StreamExt as _};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::sync::mpsc;

use super::early_response;
use super::outcome::{OpenOutcome, RequestOutcome};
use crate::client::request_body::RequestBody;
use crate::client::streams::Stream;
use crate::upstream::response::{FunctionBody, ResponseFault};
use crate::upstream::slot::Slot;
use crate::wire::headers::prepare_response;

/// Bytes that a head or trailers count as while they wait for an HTTP/2 client.
const HEADER_FRAME_BYTES: u64 = 1;

/// A response body: the gateway's own bytes, or a function's stream.
pub struct Body {
    kind: BodyKind,
    /// The HTTP/2 request that it answers.
    stream: Option<Rc<Stream>>,
}

enum BodyKind {
    Full(Full<Bytes>),
    Function(Box<ResponseBody>),
    Chunks(Box<Chunks>),
}

/// A streamed body of the gateway itself.
struct Chunks {
    source: LocalBoxStream<'static, Result<Bytes, ResponseFault>>,
    /// Aborts the body once it is ready.
    abort: Option<MaybeDone<LocalBoxFuture<'static, ()>>>,
    /// The request's outcome, recorded when the body is dropped.
    _outcome: Option<OpenOutcome>,
}

impl Chunks {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, ResponseFault>>> {
        let is_aborted = self
            .abort
            .as_mut()
            .is_some_and(|abort| abort.poll_unpin(cx).is_ready());
        if is_aborted {
            Poll::Ready(Some(Err(ResponseFault::Revoked)))
        } else {
            self.source.poll_next_unpin(cx)
        }
    }
}

impl Body {
    /// Creates an empty body.
    pub fn empty() -> Self {
        Self::of(BodyKind::Full(Full::default()))
    }

    /// Creates a body that is complete in memory.
    pub fn full(bytes: impl Into<Bytes>) -> Self {
        Self::of(BodyKind::Full(Full::new(bytes.into())))
    }

    /// Creates a body that streams the received chunks until the sender is dropped.
    pub fn chunks(mut receiver: mpsc::Receiver<Bytes>) -> Self {
        Self::streamed(stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed_local())
    }

    /// Creates a body that streams `chunks`. An error aborts it, so that the client cannot take it
    /// for complete.
    pub fn try_chunks<E: 'static>(chunks: BoxStream<'static, Result<Bytes, E>>) -> Self {
        let source = chunks.map(|chunk| chunk.map_err(|_error| ResponseFault::Interrupted));
        Self::try_streamed(source.boxed_local())
    }

    /// Creates a body of the first `bytes` of a file, which holds no thread while the client is
    /// slow. A read error ends it early, so the response must have a `Content-Length`.
    pub fn file(file: std::fs::File, bytes: u64) -> Self {
        let chunks = RequestBody::stored(file, bytes).into_data_stream();
        let until_error = chunks.scan((), |(), chunk| std::future::ready(chunk.ok()));
        Self::streamed(until_error.boxed_local())
    }

    /// Calls `on_sent` once the connection has taken all `length` bytes, and never if the body or the
    /// connection ends earlier. The response must have a `Content-Length`.
    #[must_use]
    pub fn after_last_byte(self, mut length: u64, on_sent: impl Fn() + 'static) -> Self {
        if length == 0 {
            on_sent();
            return self;
        }

        // hyper does not poll a body of known length to its end, so the bytes are counted.
        let chunks = self
            .into_data_stream()
            .filter_map(|chunk| std::future::ready(chunk.ok()));
        let counted = chunks.inspect(move |chunk| {
            length = length.saturating_sub(chunk.len() as u64);
            if length == 0 {
                on_sent();
            }
        });
        Self::streamed(counted.boxed_local())
    }

    fn streamed(source: LocalBoxStream<'static, Bytes>) -> Self {
        Self::try_streamed(source.map(Ok).boxed_local())
    }

    fn try_streamed(source: LocalBoxStream<'static, Result<Bytes, ResponseFault>>) -> Self {
        Self::of(BodyKind::Chunks(Box::new(Chunks {
            source,
            abort: None,
            _outcome: None,
        })))
    }

    /// Aborts a streamed body of the gateway when `revoked`, or that of an earlier call, is ready,
    /// so that the client cannot take it for complete. Other bodies are not affected.
    pub fn abort_at(&mut self, revoked: impl Future<Output = ()> + 'static) {
        if let BodyKind::Chunks(chunks) = &mut self.kind {
            let abort = match chunks.abort.take() {
                Some(earlier) => select(earlier, revoked.boxed_local())
                    .map(drop)
                    .boxed_local(),
                None => revoked.boxed_local(),
            };
            chunks.abort = Some(maybe_done(abort));
        }
    }

    /// Records the outcome when the body ends. Returns it if the body is complete already.
    pub(crate) fn hold(&mut self, outcome: RequestOutcome) -> Option<RequestOutcome> {
        match &mut self.kind {
            BodyKind::Chunks(chunks) => {
                chunks._outcome = Some(OpenOutcome::new(outcome));
                None
            }
            BodyKind::Full(_) | BodyKind::Function(_) => Some(outcome),
        }
    }

    pub(crate) fn function(body: ResponseBody) -> Self {
        Self::of(BodyKind::Function(Box::new(body)))
    }

    fn of(kind: BodyKind) -> Self {
        Self { kind, stream: None }
    }

    /// Starts measuring how fast the client reads it.
    pub(crate) fn track_read_rate(&mut self, stream: Rc<Stream>) {
        stream.set_unread(HEADER_FRAME_BYTES);
        self.stream = Some(stream);
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = ResponseFault;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        let this = self.get_mut();
        let polled = match &mut this.kind {
            BodyKind::Full(full) => Pin::new(full).poll_frame(cx).map_err(|never| never),
            BodyKind::Function(body) => body.poll_frame(cx),
            BodyKind::Chunks(chunks) => chunks.poll_next(cx).map_ok(Frame::data),
        };

        if let Some(stream) = &this.stream {
            // Detects slow HTTP/2 readers: hyper polls again only once the client has room for
            // more, so this frame counts as unread until then.
            let unread_bytes = match &polled {
                Poll::Ready(Some(Ok(frame))) => frame_bytes(frame),
                _ => 0,
            };
            stream.set_unread(unread_bytes);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            BodyKind::Full(full) => full.is_end_stream(),
            BodyKind::Function(body) => body.is_end_stream(),
            BodyKind::Chunks(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            BodyKind::Full(full) => full.size_hint(),
            BodyKind::Function(body) => body.size_hint(),
            BodyKind::Chunks(_) => SizeHint::default(),
        }
    }
}

fn frame_bytes(frame: &Frame<Bytes>) -> u64 {
    match frame.data_ref() {
        Some(data) => data.len() as u64,
        None => HEADER_FRAME_BYTES,
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self::full(bytes)
    }
}

/// A response body with its connection. At its end the connection returns to the pool, the slot is
/// released and the outcome is recorded.
pub(crate) struct ResponseBody {
    /// The unread body; `None` once it is complete.
    incoming: Option<FunctionBody>,
    slot: Option<Slot>,
    outcome: Option<RequestOutcome>,
}

impl ResponseBody {
    pub(crate) fn new(incoming: FunctionBody, slot: Slot, outcome: RequestOutcome) -> Self {
        Self {
            incoming: Some(incoming),
            slot: Some(slot),
            outcome: Some(outcome),
        }
    }

    /// Relays the next frame from the function, and records the outcome when the body ends or
    /// fails.
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        let Some(incoming) = &mut self.incoming else {
            return Poll::Ready(None);
        };

        let mut polled = incoming.poll_frame(cx);
        match &mut polled {
            Poll::Ready(Some(Err(fault))) => match self.outcome.take() {
                // The client is gone: dropping the outcome records that.
                Some(outcome) if matches!(fault, ResponseFault::Request) => drop(outcome),
                Some(outcome) => outcome.record_abort(fault),
                None => {}
            },
            Poll::Ready(None) => self.complete(),
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(trailers) = frame.trailers_mut() {
                    prepare_response(trailers);
                }
            }
            Poll::Pending => {}
        }
        polled
    }

    fn complete(&mut self) {
        let Some(slot) = self.slot.take() else {
            return;
        };
        let Some(outcome) = self.outcome.take() else {
            return;
        };
        let Some(mut incoming) = self.incoming.take() else {
            return;
        };

        if incoming.expects_upload(outcome.status) {
            return early_response::spawn_upload(incoming, slot, outcome);
        }

        drop(slot);
        let now = outcome.complete();
        incoming.release(now);
    }

    fn is_end_stream(&self) -> bool {
        self.incoming
            .as_ref()
            .is_none_or(FunctionBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(0), FunctionBody::size_hint)
    }
}

impl Drop for ResponseBody {
    /// hyper drops a body of known length after its last byte, without polling its end, which
    /// HTTP/2 may send later.
    fn drop(&mut self) {
        let is_sent = self.is_end_stream() || self.size_hint().exact() == Some(0);
        if is_sent && self.outcome.is_some() {
            self.complete();
        }
    }
}
