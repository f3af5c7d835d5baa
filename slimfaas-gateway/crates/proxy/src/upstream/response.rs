//! Reads a function's response body, over HTTP/1.1 or HTTP/2.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use slimfaas_model::queue::delivery;
use slimfaas_platform::clock;
use tokio::sync::mpsc;

use super::offer::ForwardFailure;
use super::pool::BusyConnection;
use crate::client::request_body::{BodyFault, UploadNote};
use crate::rejection::Rejection;

/// Data up to this size in bytes is copied. A slice would pin its whole read buffer for as long as
/// a slow client takes.
const COPIED_BYTES_MAX: usize = 4 * 1024;

/// Bytes of a body that are read at full speed. The rest is paced, so that an endless body
/// takes little CPU.
const THROTTLE_BURST_BYTES: usize = 8 << 20;

/// Bytes that are read between two pauses: 25 MiB per second.
const THROTTLE_STEP_BYTES: usize = 256 << 10;
const THROTTLE_PAUSE: Duration = Duration::from_millis(10);

/// A smaller frame counts as this many bytes, since it takes as much work.
const FRAME_BYTES_MIN: usize = 256;

/// Headers that belong to a kept response, including the function's CORS policy, and the size in
/// bytes above which one is ignored.
const CONTENT_HEADERS: [&str; 6] = [
    "content-type",
    "content-encoding",
    "location",
    "access-control-allow-origin",
    "access-control-allow-credentials",
    "access-control-expose-headers",
];
const CONTENT_HEADER_BYTES_MAX: usize = 2048;

/// The channel for the response of one attempt. It is complete only if the outcome is
/// [`Delivered::Response`](crate::queued::Delivered::Response).
pub type ResponseSink = mpsc::Sender<ResponsePart>;

/// A part of a function's response.
#[derive(Debug)]
pub enum ResponsePart {
    /// The headers that are kept; sent first.
    Head(Vec<(String, Bytes)>),
    /// The next bytes of the body.
    Data(Bytes),
}

impl ResponsePart {
    /// Returns the head of the response to a request for `path`.
    pub(crate) fn head(headers: &HeaderMap, path: &str) -> Self {
        // Visibility is decided by prefixes, so the start of a long path suffices.
        let path = &path.as_bytes()[..path.len().min(CONTENT_HEADER_BYTES_MAX)];
        let name = crate::wire::headers::CALL_PATH.to_owned();
        let mut kept = vec![(name, Bytes::copy_from_slice(path))];

        for name in CONTENT_HEADERS {
            if let Some(value) = headers.get(name)
                && value.len() <= CONTENT_HEADER_BYTES_MAX
            {
                kept.push((name.to_owned(), Bytes::copy_from_slice(value.as_bytes())));
            }
        }
        Self::Head(kept)
    }
}

/// The reason why a response ended early.
#[derive(Debug, thiserror::Error)]
pub enum ResponseFault {
    /// The function reset the HTTP/2 stream before the end of the body.
    #[error("the function closed the connection")]
    Closed,
    /// The request body failed after the response had begun.
    #[error("the client did not send the whole request")]
    Request,
    /// The gateway has revoked the token of its own stream, or its share of a budget.
    #[error("the gateway revoked the stream")]
    Revoked,
    /// The source of one of the gateway's own streams has failed.
    #[error("the stream was interrupted")]
    Interrupted,
    /// The connection or the HTTP/2 stream failed, or the body is invalid HTTP.
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

/// Attributes a failed request to its body if that has failed, and otherwise to the function.
pub(super) fn failure_of(error: &hyper::Error, note: &mut UploadNote) -> ForwardFailure {
    if let Some(failure) = note.take_failure() {
        return failure.into();
    }
    match BodyFault::behind(error) {
        Some(fault) => fault.failure().into(),
        // The body was shorter than its `Content-Length`.
        None if error.is_body_write_aborted() => ForwardFailure::ClientGone,
        None => Rejection::ResponseFailed.into(),
    }
}

/// A response body as it arrives, with the state of the request's upload.
pub(crate) struct FunctionBody {
    incoming: Incoming,
    note: UploadNote,
    /// The HTTP/1.1 connection; `None` for HTTP/2, whose connections are shared.
    connection: Option<BusyConnection>,
    /// Counts the response among those of its HTTP/2 connection.
    _stream: Option<Rc<()>>,
    /// The trailers have arrived, which end a body.
    has_trailers: bool,
}

impl FunctionBody {
    pub(super) fn http1(incoming: Incoming, note: UploadNote, connection: BusyConnection) -> Self {
        Self {
            incoming,
            note,
            connection: Some(connection),
            _stream: None,
            has_trailers: false,
        }
    }

    pub(super) fn http2(incoming: Incoming, note: UploadNote, stream: Rc<()>) -> Self {
        Self {
            incoming,
            note,
            connection: None,
            _stream: Some(stream),
            has_trailers: false,
        }
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        let is_http1 = self.connection.is_some();
        let frame = match ready!(Pin::new(&mut self.incoming).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(error)) if self.note.has_fault() || BodyFault::behind(&error).is_some() => {
                return Poll::Ready(Some(Err(ResponseFault::Request)));
            }
            Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
            None if is_http1 || self.is_end_stream() => return Poll::Ready(None),
            // hyper reports a reset with NO_ERROR as the end of the body, even without END_STREAM.
            None => return Poll::Ready(Some(Err(ResponseFault::Closed))),
        };

        self.has_trailers = frame.is_trailers();
        let frame = match frame.data_ref() {
            // The last frame pins at most one buffer, so it is not copied.
            Some(data) if is_http1 && data.len() <= COPIED_BYTES_MAX && !self.is_end_stream() => {
                Frame::data(Bytes::copy_from_slice(data))
            }
            _ => frame,
        };
        Poll::Ready(Some(Ok(frame)))
    }

    /// Waits for the next frame, and returns `None` at the end of the body.
    async fn next_frame(&mut self) -> Result<Option<Frame<Bytes>>, ResponseFault> {
        poll_fn(|cx| self.poll_frame(cx)).await.transpose()
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.has_trailers || self.incoming.is_end_stream()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }

    /// Returns whether the server still expects a part of the request after its complete response
    /// with `status`. It declines the rest with an error status, by closing the connection
    /// (RFC 9112 §9.5), or by resetting the stream (RFC 9113 §8.1).
    pub(crate) fn expects_upload(&mut self, status: u16) -> bool {
        if !self.note.has_body() || !delivery::is_success(status) {
            return false;
        }

        match &self.connection {
            Some(busy) if busy.declines_upload => false,
            Some(busy) => self.note.is_unfinished() || busy.connection.is_sending(),
            None => self.note.is_unfinished(),
        }
    }

    /// Waits until the rest of the request is sent or declined. Requires [`Self::expects_upload`].
    pub(crate) async fn finish_upload(self) -> Result<(), ResponseFault> {
        if let Some(busy) = self.connection {
            busy.connection.finish_sending().await;
        }
        if self.note.fails().await {
            return Err(ResponseFault::Request);
        }
        Ok(())
    }

    /// Returns the connection to the pool after a complete response.
    pub(crate) fn release(self, now: clock::Instant) {
        if let Some(connection) = self.connection {
            connection.release(now);
        }
    }
}

/// Reads a body of any size, then finishes the upload or returns the connection to the pool. `sink`
/// gets the data for as long as its receiver exists. Returns the start of the body, unless `status`
/// is a success.
pub(super) async fn consume(
    mut incoming: FunctionBody,
    status: u16,
    sink: Option<&ResponseSink>,
) -> Result<Vec<u8>, ResponseFault> {
    let is_failure = !delivery::is_success(status);
    let mut body_start = Vec::new();
    let mut bytes_until_pause = THROTTLE_BURST_BYTES;
    while let Some(frame) = incoming.next_frame().await? {
        // Trailers count as empty data. The minimum charge also throttles a flood of tiny frames.
        let data = frame.into_data().unwrap_or_default();
        let charged_bytes = data.len().max(FRAME_BYTES_MIN);
        if is_failure {
            let room = delivery::BODY_START_BYTES - body_start.len();
            body_start.extend_from_slice(&data[..data.len().min(room)]);
        }
        if let Some(sink) = sink {
            let _ = sink.send(ResponsePart::Data(data)).await;
        }

        bytes_until_pause = bytes_until_pause.saturating_sub(charged_bytes);
        if bytes_until_pause == 0 {
            tokio::time::sleep(THROTTLE_PAUSE).await;
            bytes_until_pause = THROTTLE_STEP_BYTES;
        }
        // One read can yield thousands of tiny chunks, which must not starve the core's other
        // tasks.
        tokio::task::coop::consume_budget().await;
    }

    if incoming.expects_upload(status) {
        incoming.finish_upload().await?;
    } else {
        incoming.release(clock::now());
    }
    Ok(body_start)
}
