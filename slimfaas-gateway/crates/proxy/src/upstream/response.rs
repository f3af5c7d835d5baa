//! Reads a function's response body, over HTTP/1.1 or HTTP/2.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use slimfaas_runtime::clock;

use super::h1::{H1Body, ResponseFault};
use crate::request_body::{BodyFault, FaultNote};

/// A response body as it arrives.
pub(crate) enum FunctionBody {
    Http1(H1Body),
    /// An HTTP/2 body, with the fault of the request's body, which the connection does not report.
    Http2(Incoming, FaultNote),
}

impl FunctionBody {
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        match self {
            Self::Http1(body) => body.poll_frame(cx),
            Self::Http2(body, _) => Pin::new(body).poll_frame(cx).map_err(ResponseFault::Http2),
        }
    }

    /// Returns whether the response ended because the client did not send its whole request.
    pub(crate) fn is_cut_by_client(&self, fault: &ResponseFault) -> bool {
        match (self, fault) {
            (_, ResponseFault::Request(_)) => true,
            (Self::Http2(_, note), ResponseFault::Http2(error)) => {
                note.get().is_some() || BodyFault::behind(error).is_some()
            }
            _ => false,
        }
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.framing().is_over(),
            Self::Http2(body, _) => body.is_end_stream(),
        }
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Http2(body, _) => body.size_hint(),
        }
    }

    /// Returns the connection to the pool after a complete response.
    pub(crate) fn release(self, now: clock::Instant) {
        if let Self::Http1(body) = self {
            body.give_back(now);
        }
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
