//! Writes the responses of the fast path to the client.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use http::{HeaderMap, HeaderValue, Method, Response, header};
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;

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
    /// The connection closes after the response.
    closes: bool,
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
        Self {
            origin,
            is_head: request.method == Method::HEAD,
            closes: request.closes,
        }
    }

    /// Sends a response of the gateway itself. Returns whether the connection can be used again.
    pub(super) async fn answer(
        &self,
        connection: &Connection,
        client: &Client,
        response: Response<Body>,
        output: &mut BytesMut,
    ) -> bool {
        let (mut head, body) = response.into_parts();
        let Ok(body) = body.collect().await else {
            return false;
        };
        let body = body.to_bytes();

        let headers = &mut head.headers;
        if let Some(origin) = &self.origin {
            headers.extend(cors_headers(connection, origin));
        }
        // The connection cannot be reused behind an unread request body.
        let is_sending = client.borrow().body_left() > 0;
        let closes = self.closes
            || is_sending
            || connection.is_last()
            || headers.contains_key(header::CONNECTION);
        if closes {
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

        write(client, output).await.is_ok() && !closes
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

        if self.closes || connection.is_last() {
            self.closes = true;
            write_header(output, "connection", b"close");
        }
        output.extend_from_slice(b"\r\n");
    }

    /// Sends the client what the function sends. `output` starts with the response's head. Returns
    /// whether the connection can be used again; otherwise the caller must shut it down.
    pub(super) async fn relay(
        &self,
        client: &Client,
        mut output: BytesMut,
        mut body: H1Body,
        slot: Slot,
        outcome: RequestOutcome,
    ) -> bool {
        let is_chunked = !matches!(body.framing(), BodyFraming::Length(_));
        loop {
            let length = match poll_fn(|cx| poll_step(client, &output, &mut body, cx)).await {
                RelayStep::Part(Ok(BodyPart::Data(length))) => length,
                RelayStep::Part(Ok(BodyPart::End)) => break,
                // Clients that ask for trailers are served by hyper.
                RelayStep::Part(Ok(BodyPart::Trailers(_))) => continue,
                // Dropping the outcome records that the client has disconnected.
                RelayStep::Part(Err(ResponseFault::Request(_))) | RelayStep::ClientGone => {
                    return false;
                }
                RelayStep::Part(Err(fault)) => {
                    outcome.response_cut(&fault);
                    return false;
                }
                RelayStep::Flush => {
                    if write_beside_upload(client, &mut output, &mut body)
                        .await
                        .is_err()
                    {
                        return false;
                    }
                    continue;
                }
            };

            let mut chunk_end: &[u8] = b"";
            if is_chunked {
                // One read can yield thousands of tiny chunks, which must not starve the core's
                // other tasks.
                tokio::task::coop::consume_budget().await;
                output.extend_from_slice(format!("{length:x}\r\n").as_bytes());
                chunk_end = b"\r\n";
            }

            if is_coalesced(length, &output) {
                output.extend_from_slice(body.data(length));
                output.extend_from_slice(chunk_end);
            } else {
                let written = write_data(client, &mut output, &mut body, length, chunk_end).await;
                if written.is_err() {
                    return false;
                }
            }
            body.skip(length);
        }
        if is_chunked {
            output.extend_from_slice(b"0\r\n\r\n");
        }

        if body.expects_upload(outcome.status) {
            // Boxed to keep the future of other calls small.
            let finished = Box::pin(finish_early(client, output, body, slot, outcome)).await;
            return finished.is_ok() && !self.closes;
        }

        // Release the slot and the upstream connection before the last write, so that other
        // requests need not wait for a slow client.
        drop(slot);
        body.give_back(clock::now());
        if self.closes {
            client.borrow().queue_last(&mut output);
        }
        if write(client, &mut output).await.is_err() {
            return false;
        }
        outcome.complete();
        !self.closes
    }
}

fn cors_headers(connection: &Connection, origin: &HeaderValue) -> HeaderMap {
    cors::headers(&connection.gateway().origin_policy.cors, origin)
}

enum RelayStep {
    Part(Result<BodyPart, ResponseFault>),
    /// Buffered output is written before waiting for more.
    Flush,
    ClientGone,
}

#[inline]
fn poll_step(
    client: &Client,
    output: &BytesMut,
    body: &mut H1Body,
    cx: &mut Context<'_>,
) -> Poll<RelayStep> {
    match body.poll_part(cx) {
        Poll::Ready(part) => Poll::Ready(RelayStep::Part(part)),
        Poll::Pending if !output.is_empty() => Poll::Ready(RelayStep::Flush),
        Poll::Pending => client
            .borrow_mut()
            .poll_closed(cx)
            .map(|()| RelayStep::ClientGone),
    }
}

/// Returns whether `length` bytes of data are appended to `output`, to be written later.
fn is_coalesced(length: usize, output: &BytesMut) -> bool {
    length <= COPIED_BYTES_MAX && output.len() < JOINED_BYTES_MAX
}

/// Writes `output`, the next `length` bytes of the body, and `chunk_end`.
async fn write_data(
    client: &Client,
    output: &mut BytesMut,
    body: &mut H1Body,
    length: usize,
    chunk_end: &[u8],
) -> io::Result<()> {
    if !body.is_uploading() {
        return write(client, output.chain(body.data(length)).chain(chunk_end)).await;
    }

    output.extend_from_slice(body.data(length));
    output.extend_from_slice(chunk_end);
    write_beside_upload(client, output, body).await
}

/// Writes the end of a response that is complete before its request, and then finishes the upload.
async fn finish_early(
    client: &Client,
    mut output: BytesMut,
    mut body: H1Body,
    slot: Slot,
    outcome: RequestOutcome,
) -> io::Result<()> {
    write_beside_upload(client, &mut output, &mut body).await?;
    early_response::finish_upload(FunctionBody::Http1(body), slot, outcome).await;
    Ok(())
}

async fn write(client: &Client, mut pieces: impl Buf) -> io::Result<()> {
    poll_fn(|cx| poll_write_all(TokioIo::new(&mut *client.borrow_mut()), &mut pieces, cx)).await
}

/// Writes to the client while the upload continues, since a client may send its whole request
/// before it reads.
async fn write_beside_upload(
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
