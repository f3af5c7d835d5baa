//! Writes the responses of the fast path to the client.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use http::{HeaderMap, HeaderValue, Method, Response, header};
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;

use super::Persistence;
use super::codec::{self, FastPathRequest};
use super::fast_offer::RewrittenHead;
use crate::client::timeouts::Client;
use crate::context::connection::Connection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::response::{cors, early_response};
use crate::upstream::h1::{H1Body, ResponseFault};
use crate::upstream::message::{self, BodyFraming, BodyPart, write_header};
use crate::upstream::response::FunctionBody;
use crate::upstream::slot::Slot;
use crate::wire::io::poll_write_all;

/// Data up to this size is copied, so that it is written together with what is around it.
const COPIED_BYTES_MAX: usize = 4 * 1024;
/// Maximum bytes of small pieces that are coalesced into one write.
const JOINED_BYTES_MAX: usize = 16 * 1024;

/// The parts of a request that shape its response.
pub(super) struct FastPathReply {
    /// The page that sent the request, if the gateway adds the CORS headers.
    origin: Option<HeaderValue>,
    is_head: bool,
    persistence: Persistence,
}

impl FastPathReply {
    #[inline]
    pub(super) fn new(request: &FastPathRequest, function: &Function) -> Self {
        // The 202 of an asynchronous call is always the gateway's response.
        let function_owns_cors = request.is_by_host || function.spec.web.owns_cors;
        let origin = if function_owns_cors && !request.is_async {
            None
        } else {
            request.origin.clone()
        };
        let persistence = if request.closes {
            Persistence::Close
        } else {
            Persistence::KeepAlive
        };
        Self {
            origin,
            is_head: request.method == Method::HEAD,
            persistence,
        }
    }

    /// Sends a response that the gateway has generated. `output` is a reused buffer.
    pub(super) async fn send_local(
        &self,
        connection: &Connection,
        client: &Client,
        response: Response<Body>,
        output: &mut BytesMut,
    ) -> Persistence {
        let (mut head, body) = response.into_parts();
        let Ok(body) = body.collect().await else {
            return Persistence::Close;
        };
        let body = body.to_bytes();

        let headers = &mut head.headers;
        if let Some(origin) = &self.origin {
            headers.extend(cors_headers(connection, origin));
        }

        // The connection cannot be reused behind an unread request body. The gateway sets
        // `Connection` on its own responses only to close it.
        let has_unread_body = client.borrow().body_left() > 0;
        let must_close = self.persistence == Persistence::Close
            || has_unread_body
            || connection.closes_after_response()
            || headers.contains_key(header::CONNECTION);
        if must_close {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        output.clear();
        let reason = head.status.canonical_reason().unwrap_or_default();
        codec::write_status(output, head.status, reason);
        codec::write_map(headers, output);
        message::write_length(output, body.len() as u64);
        connection.core.date.write(output);
        output.extend_from_slice(b"\r\n");
        if !self.is_head {
            output.extend_from_slice(&body);
        }

        let written = write(client, output).await;
        if must_close || written.is_err() {
            Persistence::Close
        } else {
            Persistence::KeepAlive
        }
    }

    /// Appends the gateway's headers and the empty line to the head of a function's response.
    #[inline]
    pub(super) fn finish_head(
        &mut self,
        connection: &Connection,
        head: &mut RewrittenHead,
        timing: Option<String>,
    ) {
        let output = &mut head.bytes;
        if let Some(timing) = timing {
            write_header(output, "server-timing", timing.as_bytes());
        }
        if let Some(origin) = &self.origin
            && !head.found.allows_origin
        {
            codec::write_map(&cors_headers(connection, origin), output);
        }
        if !head.found.has_date {
            connection.core.date.write(output);
        }

        if self.persistence == Persistence::Close || connection.closes_after_response() {
            self.persistence = Persistence::Close;
            write_header(output, "connection", b"close");
        }
        output.extend_from_slice(b"\r\n");
    }

    /// Streams the function's response to the client. `output` already holds the response's head.
    ///
    /// Fails if a write to the client fails. Dropping `outcome` then records the disconnect.
    pub(super) async fn relay(
        &self,
        client: &Client,
        mut output: BytesMut,
        mut body: H1Body,
        slot: Slot,
        outcome: RequestOutcome,
    ) -> io::Result<Persistence> {
        let encoding = BodyEncoding::of(&body);
        loop {
            match poll_fn(|cx| poll_step(client, &output, &mut body, cx)).await {
                RelayStep::Data(length) => {
                    if encoding == BodyEncoding::Chunked {
                        // One read can yield thousands of tiny chunks; let other tasks run.
                        tokio::task::coop::consume_budget().await;
                    }
                    encoding.begin_chunk(length, &mut output);
                    if should_coalesce(length, &output) {
                        encoding.append_data(body.data(length), &mut output);
                    } else {
                        write_data(client, &mut output, &mut body, length, encoding).await?;
                    }
                    body.skip(length);
                }
                RelayStep::Flush => write_while_uploading(client, &mut output, &mut body).await?,
                RelayStep::End => break,
                RelayStep::ClientGone => return Ok(Persistence::Close),
                RelayStep::UpstreamFailed(fault) => {
                    outcome.record_abort(&fault);
                    return Ok(Persistence::Close);
                }
            }
        }
        encoding.end_body(&mut output);

        if body.expects_upload(outcome.status) {
            // The function responded before it read the whole request. Boxed because this is rare.
            Box::pin(finish_early_response(client, output, body, slot, outcome)).await?;
            return Ok(self.persistence);
        }

        // Release the slot and the upstream connection before the last write, so that other
        // requests need not wait for a slow client.
        drop(slot);
        body.return_to_pool(clock::now());

        if self.persistence == Persistence::Close {
            // Lets the kernel send the last bytes and the FIN in one packet.
            client.borrow().queue_last(&mut output);
        }
        write(client, &mut output).await?;
        outcome.complete();
        Ok(self.persistence)
    }
}

/// The transfer coding of a response body that is sent to the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyEncoding {
    /// The length is known, so the data needs no framing.
    Identity,
    Chunked,
}

impl BodyEncoding {
    #[inline]
    fn of(body: &H1Body) -> Self {
        match body.framing() {
            BodyFraming::Length(_) => Self::Identity,
            BodyFraming::Chunks(_) | BodyFraming::UntilClose => Self::Chunked,
        }
    }

    #[inline]
    fn begin_chunk(self, length: usize, output: &mut BytesMut) {
        if self == Self::Chunked {
            output.extend_from_slice(format!("{length:x}\r\n").as_bytes());
        }
    }

    /// Appends the data of a chunk, and ends the chunk.
    #[inline]
    fn append_data(self, data: &[u8], output: &mut BytesMut) {
        output.extend_from_slice(data);
        output.extend_from_slice(self.chunk_end());
    }

    #[inline]
    fn chunk_end(self) -> &'static [u8] {
        match self {
            Self::Identity => b"",
            Self::Chunked => b"\r\n",
        }
    }

    #[inline]
    fn end_body(self, output: &mut BytesMut) {
        if self == Self::Chunked {
            output.extend_from_slice(b"0\r\n\r\n");
        }
    }
}

fn cors_headers(connection: &Connection, origin: &HeaderValue) -> HeaderMap {
    cors::headers(&connection.gateway().origin_policy.cors, origin)
}

enum RelayStep {
    /// This many bytes of the body are available.
    Data(usize),
    /// Buffered output is written before waiting for more.
    Flush,
    End,
    ClientGone,
    UpstreamFailed(ResponseFault),
}

/// Polls the response body. While it is pending and `output` is flushed, watches for a disconnect.
#[inline]
fn poll_step(
    client: &Client,
    output: &BytesMut,
    body: &mut H1Body,
    cx: &mut Context<'_>,
) -> Poll<RelayStep> {
    while let Poll::Ready(part) = body.poll_part(cx) {
        match part {
            Ok(BodyPart::Data(length)) => return Poll::Ready(RelayStep::Data(length)),
            Ok(BodyPart::End) => return Poll::Ready(RelayStep::End),
            // Clients that ask for trailers are served by hyper.
            Ok(BodyPart::Trailers(_)) => {}
            Err(ResponseFault::Request(_)) => return Poll::Ready(RelayStep::ClientGone),
            Err(fault) => return Poll::Ready(RelayStep::UpstreamFailed(fault)),
        }
    }

    if !output.is_empty() {
        return Poll::Ready(RelayStep::Flush);
    }
    ready!(client.borrow_mut().poll_closed(cx));
    Poll::Ready(RelayStep::ClientGone)
}

/// Returns whether `length` bytes of data are appended to `output`, to be written later.
fn should_coalesce(length: usize, output: &BytesMut) -> bool {
    length <= COPIED_BYTES_MAX && output.len() < JOINED_BYTES_MAX
}

/// Writes `output`, the next `length` bytes of the body, and the end of their chunk.
async fn write_data(
    client: &Client,
    output: &mut BytesMut,
    body: &mut H1Body,
    length: usize,
    encoding: BodyEncoding,
) -> io::Result<()> {
    if !body.is_uploading() {
        let chunk_end = encoding.chunk_end();
        return write(client, output.chain(body.data(length)).chain(chunk_end)).await;
    }

    encoding.append_data(body.data(length), output);
    write_while_uploading(client, output, body).await
}

/// Writes the end of a response that is complete before its request, and then finishes the upload.
async fn finish_early_response(
    client: &Client,
    mut output: BytesMut,
    mut body: H1Body,
    slot: Slot,
    outcome: RequestOutcome,
) -> io::Result<()> {
    write_while_uploading(client, &mut output, &mut body).await?;
    early_response::finish_upload(FunctionBody::Http1(body), slot, outcome).await;
    Ok(())
}

async fn write(client: &Client, mut pieces: impl Buf) -> io::Result<()> {
    poll_fn(|cx| poll_write_all(TokioIo::new(&mut *client.borrow_mut()), &mut pieces, cx)).await
}

/// Writes to the client while the upload continues, since a client may send its whole request
/// before it reads.
async fn write_while_uploading(
    client: &Client,
    output: &mut BytesMut,
    body: &mut H1Body,
) -> io::Result<()> {
    poll_fn(|cx| {
        let written = poll_write_all(TokioIo::new(&mut *client.borrow_mut()), output, cx);
        if written.is_pending() {
            // The next part reports a failure.
            let _ = body.poll_upload(cx);
        }
        written
    })
    .await
}
