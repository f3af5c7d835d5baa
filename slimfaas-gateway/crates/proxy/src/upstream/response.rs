//! Reads a function's response body, over HTTP/1.1 or HTTP/2.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use slimfaas_model::queue::delivery;
use slimfaas_platform::clock;
use tokio::sync::mpsc;
use tokio::sync::oneshot::error::TryRecvError;

use super::h1::{H1Body, ResponseFault};
use crate::client::request_body::{BodyFault, UploadNote};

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

/// A response body as it arrives.
pub(crate) enum FunctionBody {
    Http1(H1Body),
    /// An HTTP/2 body, with the state of the request's upload.
    Http2(Incoming, UploadNote),
}

impl FunctionBody {
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        match self {
            Self::Http1(body) => body.poll_frame(cx),
            Self::Http2(body, _) => match Pin::new(&mut *body).poll_frame(cx) {
                // hyper reports a reset with NO_ERROR as the end of the body, even without
                // END_STREAM.
                Poll::Ready(None) if !body.is_end_stream() => {
                    Poll::Ready(Some(Err(ResponseFault::Closed)))
                }
                frame => frame.map_err(ResponseFault::Http2),
            },
        }
    }

    /// Waits for the next frame, and returns `None` at the end of the body.
    async fn next_frame(&mut self) -> Result<Option<Frame<Bytes>>, ResponseFault> {
        poll_fn(|cx| self.poll_frame(cx)).await.transpose()
    }

    /// Returns whether the response ended because the client did not send its whole request.
    pub(crate) fn is_aborted_by_client(&self, fault: &ResponseFault) -> bool {
        match (self, fault) {
            (_, ResponseFault::Request(_)) => true,
            (Self::Http2(_, note), ResponseFault::Http2(error)) => {
                !note.is_empty() || BodyFault::behind(error).is_some()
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

    /// Returns whether the server still expects a part of the request after its complete response
    /// with `status`. An HTTP/2 server declines it with an error status or by resetting the stream
    /// (RFC 9113 §8.1).
    pub(crate) fn expects_upload(&mut self, status: u16) -> bool {
        match self {
            Self::Http1(body) => body.expects_upload(status),
            // A fault stays in the note for `finish_upload`.
            Self::Http2(_, note) => {
                let has_fault = !note.is_empty();
                let is_unfinished = has_fault || note.try_recv() == Err(TryRecvError::Empty);
                is_unfinished && delivery::is_success(status)
            }
        }
    }

    /// Waits until the rest of the request is sent or declined. Requires [`Self::expects_upload`].
    pub(crate) async fn finish_upload(self) -> Result<(), ResponseFault> {
        match self {
            Self::Http1(body) => body.finish_upload().await,
            Self::Http2(_, note) => match note.await {
                Ok(_fault) => Err(ResponseFault::Request(BodyFault::Short)),
                Err(_ended) => Ok(()),
            },
        }
    }

    /// Returns the connection to the pool after a complete response.
    pub(crate) fn release(self, now: clock::Instant) {
        if let Self::Http1(body) = self {
            body.return_to_pool(now);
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
