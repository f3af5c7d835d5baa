//! HTTP/1.1 connections to functions. The task that uses a connection writes and reads it, so that
//! a call costs no channel and no second task.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Method, StatusCode};
use hyper::body::{Body as _, Frame, SizeHint};
use slimfaas_model::queue::delivery;
use slimfaas_platform::clock;
use slimfaas_platform::net::upstream::UpstreamStream;
use slimfaas_registry::view::Endpoint;
use tokio::io::AsyncWrite as _;

use super::message::{BodyFraming, BodyPart, Malformed, ResponseHead, read_response, write_header};
use super::pool::{H1, Pool, PooledConnection};
use crate::client::request_body::{BodyFault, RequestBody};
use crate::wire::h2_limits::HEADS_MAX;
use crate::wire::io::poll_write_all;

/// Data up to this size is copied for a client that may read slowly, which frees the rest of its
/// buffer.
const COPIED_BYTES_MAX: usize = 4 * 1024;

/// A request that can be sent over HTTP/1.1, to one endpoint after the other.
pub(crate) trait H1Request {
    /// The form in which the caller needs the response head.
    type Head;

    fn method(&self) -> &Method;

    /// Returns whether it is idempotent (RFC 9110 §9.2.2) and can be sent again.
    fn is_repeatable(&self) -> bool;

    /// The bytes for this endpoint, and the body.
    fn upload(&mut self, endpoint: &Endpoint) -> H1Upload;

    /// Takes back an upload of which nothing was sent.
    fn take_back(&mut self, unsent: H1Upload);

    fn read(
        &self,
        head: &ResponseHead<'_, '_>,
        endpoint: &Endpoint,
    ) -> Result<Self::Head, Malformed>;
}

/// The reason why an HTTP/1.1 request got no response.
pub(crate) enum H1Failure {
    /// Nothing of the request was sent.
    Unsent,
    /// The function closed the connection or sent invalid HTTP.
    NoResponse,
    /// The client did not send the whole request.
    Body(BodyFault),
}

/// Sends the request over a pooled connection or a new one, and waits for the head of the response.
///
/// A pooled connection may have been closed by the server. The request then moves to the next
/// connection: always if nothing of it was sent, and otherwise once if it is idempotent. A failure
/// on a new connection is final.
pub(crate) async fn send<R: H1Request>(
    pool: &Rc<Pool>,
    endpoint: &Arc<Endpoint>,
    request: &mut R,
) -> Result<(R::Head, H1Body), H1Failure> {
    let mut may_have_been_received = false;

    loop {
        let pooled = take_usable(pool, endpoint);
        let is_reused = pooled.is_some();
        let mut connection = match pooled {
            Some(connection) => connection,
            // Boxed to keep the future of calls on pooled connections small.
            None => match Box::pin(pool.connect(endpoint)).await {
                Ok(stream) => Box::new(H1::new(pool, stream, endpoint)),
                // The request may have crashed this replica, so others do not get it.
                Err(_) if may_have_been_received => return Err(H1Failure::NoResponse),
                Err(_) => return Err(H1Failure::Unsent),
            },
        };

        let may_resend = is_reused && !may_have_been_received && request.is_repeatable();
        let mut upload = request.upload(endpoint);
        // On a persistent connection, an unread body could be parsed as the next request.
        let must_close = upload.has_body() && may_ignore_body(endpoint, request.method());
        if must_close {
            upload.announce_close();
        }

        let result = connection
            .exchange(pool, endpoint, request, &mut upload)
            .await;
        match result {
            Ok(response) => {
                let body = H1Body {
                    connection: PooledConnection::new(pool, endpoint.id, connection),
                    upload: upload.into_unfinished(),
                    framing: response.framing,
                    keeps_open: response.keeps_open && !must_close,
                };
                return Ok((response.head, body));
            }
            // In these two cases the pooled connection was stale: retry on the next one.
            Err(ExchangeFailure::Unsent) if is_reused => request.take_back(upload),
            Err(ExchangeFailure::Closed) if may_resend => may_have_been_received = true,
            Err(failure) => return Err(final_failure(failure, request, upload)),
        }
    }
}

/// Takes a connection from the pool, and discards those that are no longer usable.
#[inline]
fn take_usable(pool: &Rc<Pool>, endpoint: &Endpoint) -> Option<Box<H1>> {
    while let Some(mut connection) = pool.take(endpoint.id) {
        if connection.is_usable() {
            return Some(connection);
        }
    }
    None
}

/// Converts a failure that is not retried on this endpoint. An unsent request gets its body back,
/// so that it can be sent to another one.
#[inline]
fn final_failure(
    failure: ExchangeFailure,
    request: &mut impl H1Request,
    upload: H1Upload,
) -> H1Failure {
    match failure {
        ExchangeFailure::Unsent => {
            request.take_back(upload);
            H1Failure::Unsent
        }
        ExchangeFailure::Closed | ExchangeFailure::Malformed => H1Failure::NoResponse,
        ExchangeFailure::Body(fault) => H1Failure::Body(fault),
    }
}

/// Returns whether the server may leave a body unread. On a persistent connection, some servers
/// then parse it as the next request, which the gateway has not authorized and whose response
/// another client would get (RFC 9110 §9.3.1).
fn may_ignore_body(endpoint: &Endpoint, method: &Method) -> bool {
    endpoint.closes_after_body || !matches!(*method, Method::POST | Method::PUT | Method::PATCH)
}

enum ExchangeFailure {
    Unsent,
    /// The connection closed before the first byte of a response.
    Closed,
    Malformed,
    Body(BodyFault),
}

impl From<Malformed> for ExchangeFailure {
    fn from(_error: Malformed) -> Self {
        Self::Malformed
    }
}

/// The head of a final response, and what it says about the connection.
struct FinalHead<H> {
    head: H,
    framing: BodyFraming,
    keeps_open: bool,
}

impl H1 {
    /// Sends the request until the head of its final response has arrived.
    async fn exchange<R: H1Request>(
        &mut self,
        pool: &Pool,
        endpoint: &Endpoint,
        request: &mut R,
        upload: &mut H1Upload,
    ) -> Result<FinalHead<R::Head>, ExchangeFailure> {
        let mut interim_heads = 0;
        poll_fn(|cx| {
            // The response may come before all of the request was sent.
            self.drive_upload(upload, cx)?;
            self.poll_final_head(pool, endpoint, request, &mut interim_heads, cx)
        })
        .await
    }

    /// Sends as much of `upload` as possible. Fails only if no response can be expected.
    #[inline]
    fn drive_upload(
        &mut self,
        upload: &mut H1Upload,
        cx: &mut Context<'_>,
    ) -> Result<(), ExchangeFailure> {
        match upload.poll_send(&mut self.stream, cx) {
            Poll::Ready(Err(UploadFault::Body(fault))) => Err(ExchangeFailure::Body(fault)),
            Poll::Ready(Err(UploadFault::Connection)) if !upload.is_begun => {
                Err(ExchangeFailure::Unsent)
            }
            // A server that has stopped reading may still have sent a response.
            Poll::Ready(Ok(()) | Err(UploadFault::Connection)) | Poll::Pending => Ok(()),
        }
    }

    /// Reads until the head of the final response is complete or exceeds the size limit.
    #[inline]
    fn poll_final_head<R: H1Request>(
        &mut self,
        pool: &Pool,
        endpoint: &Endpoint,
        request: &R,
        interim_heads: &mut u8,
        cx: &mut Context<'_>,
    ) -> Poll<Result<FinalHead<R::Head>, ExchangeFailure>> {
        loop {
            ready!(self.poll_head_bytes(pool, cx))?;
            if let Some(head) = self.take_final_head(endpoint, request, interim_heads)? {
                return Poll::Ready(Ok(head));
            }
            if self.input.len() > pool.head_bytes_max() {
                return Poll::Ready(Err(ExchangeFailure::Malformed));
            }
        }
    }

    /// Receives more of a response's head.
    #[inline]
    fn poll_head_bytes(
        &mut self,
        pool: &Pool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ExchangeFailure>> {
        self.poll_read(pool, usize::MAX, cx).map(|read| match read {
            Ok(1..) => Ok(()),
            Ok(0) | Err(_) if self.input.is_empty() => Err(ExchangeFailure::Closed),
            Ok(0) | Err(_) => Err(ExchangeFailure::Malformed),
        })
    }

    /// Consumes the received heads up to the final one. Returns `None` if that is incomplete.
    /// `interim_heads` counts the skipped 1xx responses across calls, to limit their number.
    #[inline]
    fn take_final_head<R: H1Request>(
        &mut self,
        endpoint: &Endpoint,
        request: &R,
        interim_heads: &mut u8,
    ) -> Result<Option<FinalHead<R::Head>>, Malformed> {
        while !self.input.is_empty() {
            let parsed = read_response(&self.input, request.method(), |head| {
                read_if_final(request, head, endpoint)
            })?;
            let Some((length, final_head)) = parsed else {
                return Ok(None);
            };
            self.input.advance(length);
            if final_head.is_some() {
                return Ok(final_head);
            }

            *interim_heads += 1;
            if *interim_heads == HEADS_MAX {
                return Err(Malformed);
            }
        }
        Ok(None)
    }
}

#[inline]
fn read_if_final<R: H1Request>(
    request: &R,
    head: &ResponseHead<'_, '_>,
    endpoint: &Endpoint,
) -> Result<Option<FinalHead<R::Head>>, Malformed> {
    if head.status.is_informational() && head.status != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(None);
    }
    Ok(Some(FinalHead {
        head: request.read(head, endpoint)?,
        framing: head.body,
        keeps_open: head.keeps_open,
    }))
}

/// A request on its way to a function.
pub(crate) struct H1Upload {
    /// The head, or the line before a chunk.
    start: BytesMut,
    data: Bytes,
    /// The line break after a chunk.
    end: &'static [u8],
    /// The streamed rest of the body; `None` if all of it is in `data`.
    body: Option<Box<UploadBody>>,
    /// Nothing follows after `end`.
    is_last: bool,
    /// Something was sent.
    is_begun: bool,
    /// TLS still buffers a part of what was written.
    is_flushing: bool,
}

struct UploadBody {
    frames: RequestBody,
    /// Bytes of `Content-Length` that `frames` has not yielded yet; `None` for a chunked body.
    left: Option<u64>,
    /// The trailers that the head announces.
    trailers: Vec<http::HeaderName>,
}

enum UploadFault {
    /// Writing to the server failed. It may have responded already.
    Connection,
    Body(BodyFault),
}

impl H1Upload {
    /// A request whose body is in memory.
    pub(crate) fn whole(head: BytesMut, body: Bytes) -> Self {
        Self {
            start: head,
            data: body,
            end: b"",
            body: None,
            is_last: true,
            is_begun: false,
            is_flushing: false,
        }
    }

    /// Creates a request with a streamed body of `length` bytes; `None` selects chunked encoding.
    pub(crate) fn streamed(
        head: BytesMut,
        frames: RequestBody,
        length: Option<u64>,
        trailers: Vec<http::HeaderName>,
    ) -> Self {
        let body = Some(Box::new(UploadBody {
            frames,
            left: length,
            trailers,
        }));
        Self {
            body,
            is_last: false,
            ..Self::whole(head, Bytes::new())
        }
    }

    /// The body, of which nothing was sent.
    pub(crate) fn into_body(self) -> Option<RequestBody> {
        let mut frames = self.body?.frames;
        frames.put_back(self.data);
        Some(frames)
    }

    fn has_body(&self) -> bool {
        self.body.is_some() || !self.data.is_empty()
    }

    /// Adds `Connection: close` to the unsent head. It comes first, since some servers read only
    /// one such header.
    #[cold]
    fn announce_close(&mut self) {
        let line_end = self
            .start
            .iter()
            .position(|byte| *byte == b'\n')
            .expect("a head has a request line");
        let headers = self.start.split_off(line_end + 1);
        write_header(&mut self.start, "connection", b"close");
        self.start.extend_from_slice(&headers);
    }

    /// Returns the upload unless all of it was sent.
    #[inline]
    fn into_unfinished(self) -> Option<Box<Self>> {
        if self.is_last && !self.has_pending() {
            return None;
        }
        Some(Box::new(self))
    }

    fn has_pending(&self) -> bool {
        self.is_flushing || !(self.start.is_empty() && self.data.is_empty() && self.end.is_empty())
    }

    /// Sends as much as the connection takes. Ready once all was sent.
    fn poll_send(
        &mut self,
        stream: &mut UpstreamStream,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), UploadFault>> {
        loop {
            // The first data goes with the head, so that small requests are one packet.
            ready!(self.poll_refill(cx))?;
            ready!(self.poll_write(stream, cx)).map_err(|_closed| UploadFault::Connection)?;
            if self.is_last {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Takes the next frame of the body once the previous one was written. Pending only if there is
    /// nothing to write meanwhile.
    #[inline]
    fn poll_refill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), UploadFault>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(Ok(()));
        };
        if self.is_last || !self.data.is_empty() || !self.end.is_empty() {
            return Poll::Ready(Ok(()));
        }

        match Pin::new(&mut body.frames).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => Poll::Ready(self.buffer_frame(frame)),
            Poll::Ready(Some(Err(fault))) => Poll::Ready(Err(UploadFault::Body(fault))),
            Poll::Ready(None) => Poll::Ready(self.finish(HeaderMap::new())),
            Poll::Pending if self.has_pending() => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Writes and flushes the pending bytes.
    #[inline]
    fn poll_write(
        &mut self,
        stream: &mut UpstreamStream,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pending = (&mut self.start).chain((&mut self.data).chain(&mut self.end));
        let length = pending.remaining();
        let written = poll_write_all(&mut *stream, &mut pending, cx);
        if pending.remaining() < length {
            self.is_begun = true;
        }
        ready!(written)?;

        let UpstreamStream::Tls(tls) = stream else {
            return Poll::Ready(Ok(()));
        };
        let flushed = Pin::new(tls).poll_flush(cx);
        self.is_flushing = !matches!(flushed, Poll::Ready(Ok(())));
        flushed
    }

    /// Buffers a frame of the body for the next write. Trailers end the body.
    fn buffer_frame(&mut self, frame: Frame<Bytes>) -> Result<(), UploadFault> {
        match frame.into_data() {
            Ok(data) => {
                self.buffer_data(data);
                Ok(())
            }
            Err(frame) => self.finish(frame.into_trailers().unwrap_or_default()),
        }
    }

    /// Buffers `data` up to the `Content-Length`, or as a chunk if the body has no length.
    fn buffer_data(&mut self, mut data: Bytes) {
        let Some(body) = &mut self.body else {
            return;
        };

        if let Some(bytes_left) = &mut body.left {
            data.truncate(usize::try_from(*bytes_left).unwrap_or(usize::MAX));
            *bytes_left -= data.len() as u64;
            self.is_last = *bytes_left == 0;
        } else if !data.is_empty() {
            // Empty data is skipped, since an empty chunk would end the body.
            let size_line = format!("{:x}\r\n", data.len());
            self.start.extend_from_slice(size_line.as_bytes());
            self.end = b"\r\n";
        }
        self.data = data;
    }

    /// Ends the body, with the last chunk and trailers if it is chunked.
    fn finish(&mut self, trailers: HeaderMap) -> Result<(), UploadFault> {
        let Some(UploadBody {
            left,
            trailers: announced,
            ..
        }) = self.body.as_deref()
        else {
            return Ok(());
        };
        if left.is_some() {
            // The server would wait for the rest.
            return Err(UploadFault::Body(BodyFault::Short));
        }

        self.is_last = true;
        self.start.extend_from_slice(b"0\r\n");
        for (name, value) in trailers.iter().filter(|(name, _)| announced.contains(name)) {
            write_header(&mut self.start, name.as_str(), value.as_bytes());
        }
        self.start.extend_from_slice(b"\r\n");
        Ok(())
    }
}

/// The reason why a response ended early.
#[derive(Debug, thiserror::Error)]
pub enum ResponseFault {
    /// The connection closed before the end of the body.
    #[error("the function closed the connection")]
    Closed,
    /// The chunked encoding is invalid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The request body failed while the response was being relayed.
    #[error("the client did not send the whole request")]
    Request(#[source] BodyFault),
    /// The HTTP/2 stream failed.
    #[error(transparent)]
    Http2(#[from] hyper::Error),
}

/// The body of a response, with its connection.
pub(crate) struct H1Body {
    connection: PooledConnection,
    /// The unsent rest of the request.
    upload: Option<Box<H1Upload>>,
    framing: BodyFraming,
    keeps_open: bool,
}

impl H1Body {
    /// Returns the next part of the body. Data is never empty, and stays buffered for
    /// [`Self::data`].
    pub(crate) fn poll_part(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<BodyPart, ResponseFault>> {
        self.poll_upload(cx)?;
        let PooledConnection {
            connection, pool, ..
        } = &mut self.connection;

        loop {
            match self.framing.next(&mut connection.input)? {
                BodyPart::Data(0) => match ready!(connection.poll_read(pool, usize::MAX, cx)) {
                    Ok(1..) => {}
                    Ok(0) if self.framing == BodyFraming::UntilClose => {
                        self.framing = BodyFraming::Length(0)
                    }
                    Ok(0) | Err(_) => return Poll::Ready(Err(ResponseFault::Closed)),
                },
                part => return Poll::Ready(Ok(part)),
            }
        }
    }

    /// Returns whether a part of the request was not sent yet.
    pub(crate) fn is_uploading(&self) -> bool {
        self.upload.is_some()
    }

    /// Sends what it can of the rest of the request.
    pub(crate) fn poll_upload(&mut self, cx: &mut Context<'_>) -> Result<(), ResponseFault> {
        let Some(upload) = &mut self.upload else {
            return Ok(());
        };

        match upload.poll_send(&mut self.connection.connection.stream, cx) {
            Poll::Pending => {}
            Poll::Ready(Err(UploadFault::Body(fault))) => {
                return Err(ResponseFault::Request(fault));
            }
            Poll::Ready(Ok(())) => self.upload = None,
            Poll::Ready(Err(UploadFault::Connection)) => {
                // The server has stopped reading, but its response may still be complete.
                self.upload = None;
                self.keeps_open = false;
            }
        }
        Ok(())
    }

    /// Returns whether the server still expects a part of the request after its complete response
    /// with `status`. An error status or `Connection: close` declines it (RFC 9112 §9.5).
    pub(crate) fn expects_upload(&self, status: u16) -> bool {
        self.is_uploading() && self.keeps_open && delivery::is_success(status)
    }

    /// Sends the rest of the request after a complete response, unless the server closes the
    /// connection or sends more.
    ///
    /// The connection is not reused: a server that ignores the body might take it for the next
    /// request.
    pub(super) async fn finish_upload(mut self) -> Result<(), ResponseFault> {
        poll_fn(|cx| -> Poll<Result<(), ResponseFault>> {
            self.poll_upload(cx)?;
            if !self.is_uploading() {
                return Poll::Ready(Ok(()));
            }
            let PooledConnection {
                connection, pool, ..
            } = &mut self.connection;
            connection.poll_read(pool, 1, cx).map(|_declined| Ok(()))
        })
        .await
    }

    /// The next `bytes` of data.
    pub(crate) fn data(&self, bytes: usize) -> &[u8] {
        &self.connection.connection.input[..bytes]
    }

    /// Consumes `bytes` of data.
    pub(crate) fn skip(&mut self, bytes: usize) {
        self.connection.connection.input.advance(bytes);
        self.framing.take(bytes);
    }

    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ResponseFault>>> {
        Poll::Ready(match ready!(self.poll_part(cx)) {
            Ok(BodyPart::Data(bytes)) => Some(Ok(Frame::data(self.take_data(bytes)))),
            Ok(BodyPart::Trailers(trailers)) => Some(Ok(Frame::trailers(trailers))),
            Ok(BodyPart::End) => None,
            Err(fault) => Some(Err(fault)),
        })
    }

    fn take_data(&mut self, bytes: usize) -> Bytes {
        if bytes > COPIED_BYTES_MAX {
            self.framing.take(bytes);
            return self.connection.connection.input.split_to(bytes).freeze();
        }

        let data = Bytes::copy_from_slice(self.data(bytes));
        self.skip(bytes);
        data
    }

    pub(crate) fn framing(&self) -> BodyFraming {
        self.framing
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        match self.framing {
            BodyFraming::Length(left) => SizeHint::with_exact(left),
            BodyFraming::Chunks(_) | BodyFraming::UntilClose => SizeHint::default(),
        }
    }

    /// Returns the connection to the pool, if both sides have finished and keep it open.
    pub(crate) fn return_to_pool(self, now: clock::Instant) {
        let is_silent = self.connection.connection.input.is_empty();
        if self.framing.is_over() && self.keeps_open && self.upload.is_none() && is_silent {
            self.connection.return_to_pool(now);
        }
    }

    /// The connection of a response that switches protocols.
    pub(super) fn into_connection(self) -> H1 {
        *self.connection.connection
    }
}
