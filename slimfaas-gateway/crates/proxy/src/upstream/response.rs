//! Relays a function's response body to the client.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use slimfaas_runtime::clock;

use super::h1::{H1Body, ResponseFault};
use super::headers::prepare_response;
use crate::body::{BodyFault, FaultNote};
use crate::outcome::RequestOutcome;
use crate::slot::Slot;

/// A response body as it arrives.
pub(super) enum FunctionBody {
    Http1(H1Body),
    /// With the fault of the request's body, which the connection does not report.
    Http2(Incoming, FaultNote),
}

impl FunctionBody {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        match self {
            Self::Http1(body) => body.poll_frame(cx),
            Self::Http2(body, _) => Pin::new(body).poll_frame(cx).map_err(ResponseFault::Http2),
        }
    }

    /// Whether the response ended because the client did not send its whole request.
    fn is_cut_by_client(&self, fault: &ResponseFault) -> bool {
        match (self, fault) {
            (_, ResponseFault::Request(_)) => true,
            (Self::Http2(_, note), ResponseFault::Http2(error)) => {
                note.get().is_some() || BodyFault::behind(error).is_some()
            }
            _ => false,
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.framing().is_over(),
            Self::Http2(body, _) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Http2(body, _) => body.size_hint(),
        }
    }

    /// After the whole response.
    fn release(self, now: clock::Instant) {
        if let Self::Http1(body) = self {
            body.give_back(now);
        }
    }
}

/// A response body with its connection. At its end the connection returns to the pool, the slot is released and the
/// outcome is recorded.
pub(crate) struct ResponseBody {
    /// `None` once it is complete.
    incoming: Option<FunctionBody>,
    slot: Option<Slot>,
    outcome: Option<RequestOutcome>,
}

impl ResponseBody {
    pub(super) fn new(incoming: FunctionBody, slot: Slot, outcome: RequestOutcome) -> Self {
        Self { incoming: Some(incoming), slot: Some(slot), outcome: Some(outcome) }
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        let mut frame = incoming.poll_frame(cx);
        match &mut frame {
            Poll::Ready(Some(Err(fault))) => match self.outcome.take() {
                // The client is gone: dropping the outcome records that.
                Some(outcome) if incoming.is_cut_by_client(fault) => drop(outcome),
                Some(outcome) => outcome.response_cut(fault),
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
        frame
    }

    fn complete(&mut self) {
        self.slot = None;
        let Some(outcome) = self.outcome.take() else { return };
        let now = outcome.complete();
        if let Some(incoming) = self.incoming.take() {
            incoming.release(now);
        }
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(FunctionBody::is_end_stream)
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or_else(|| SizeHint::with_exact(0), FunctionBody::size_hint)
    }
}

/// Reads and drops a body of up to `left` bytes, then returns the connection to the pool.
pub(super) async fn discard(mut incoming: FunctionBody, mut left: u64) {
    loop {
        match poll_fn(|cx| incoming.poll_frame(cx)).await {
            Some(Ok(frame)) => {
                let read = frame.data_ref().map_or(0, |data| data.len() as u64);
                let Some(rest) = left.checked_sub(read) else { return };
                left = rest;
            }
            Some(Err(_broken)) => return,
            None => break,
        }
    }
    incoming.release(clock::now());
}

impl Drop for ResponseBody {
    /// hyper drops a body of known length after its last byte, without polling its end.
    fn drop(&mut self) {
        if self.outcome.is_some() && self.is_end_stream() {
            self.complete();
        }
    }
}
