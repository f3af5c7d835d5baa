//! HTTP/1.1 with hyper's client: one request at a time on each connection of the pool.

use std::mem;
use std::rc::Rc;

use http::{HeaderMap, HeaderValue, Method, Request, Response, Version, header, request, response};
use hyper::body::Body as _;
use slimfaas_platform::clock;
use slimfaas_registry::view::Endpoint;

use super::h1_connection::H1Connection;
use super::offer::ForwardFailure;
use super::pool::{BusyConnection, Pool};
use super::response::{FunctionBody, failure_of};
use crate::client::request_body::RequestBody;
use crate::rejection::Rejection;
use crate::wire::headers;

/// Sets `Host`, and replaces the client's framing by that of `body`.
pub(super) fn prepare(
    head: &mut request::Parts,
    body: &RequestBody,
    host: &HeaderValue,
    endpoint: &Endpoint,
) {
    head.version = Version::HTTP_11;
    let headers = &mut head.headers;
    headers.insert(header::HOST, host.clone());

    if body.is_end_stream() {
        // Without a body, most methods need no length.
        if let Some(length) = headers.get_mut(header::CONTENT_LENGTH) {
            *length = HeaderValue::from_static("0");
        }
        return;
    }

    if let Some(length) = body.size_hint().exact() {
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    } else if !headers.contains_key(header::CONTENT_LENGTH) {
        // hyper would omit the body of a GET.
        let chunked = HeaderValue::from_static("chunked");
        headers.insert(header::TRANSFER_ENCODING, chunked);
    }

    if may_ignore_body(endpoint, &head.method) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Returns whether the server may leave a body unread. On a persistent connection, some servers
/// then parse it as the next request, which the gateway has not authorized and whose response
/// another client would get (RFC 9110 §9.3.1).
fn may_ignore_body(endpoint: &Endpoint, method: &Method) -> bool {
    endpoint.closes_after_body || !matches!(*method, Method::POST | Method::PUT | Method::PATCH)
}

/// Sends a request that [`prepare`] has prepared, and waits for the head of the response. If it
/// stays unsent, `head` and `body` are intact.
///
/// The server may have closed a pooled connection. A request that hyper has not begun to send then
/// moves to the next one. Any other is resent on a new connection, if it is idempotent (RFC 9110
/// §9.2.2), has no body, and has got no byte of a response. A failure on a new connection is final.
///
/// So is a failure after the connect timeout: the pod may have vanished meanwhile, and the reset may
/// come from the next owner of its address.
pub(super) async fn send(
    pool: &Rc<Pool>,
    endpoint: &Endpoint,
    head: &mut request::Parts,
    body: &mut RequestBody,
) -> Result<(Response<()>, FunctionBody), ForwardFailure> {
    let is_repeatable = head.method.is_idempotent() && body.is_end_stream();
    let started = clock::now();
    let mut may_have_been_received = false;

    loop {
        // Whatever has closed one pooled connection may have closed the others too.
        let pooled = if may_have_been_received {
            None
        } else {
            pool.take(endpoint.id)
        };
        let is_reused = pooled.is_some();
        let connection = match pooled {
            Some(connection) => Some(connection),
            // Boxed to keep the future of calls on pooled connections small.
            None => Box::pin(pool.open_h1(endpoint)).await,
        };
        let Some(mut connection) = connection else {
            break;
        };

        let may_resend = is_reused && is_repeatable;
        let mut note = body.note();
        let mut request = Request::new(mem::take(body));
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        *request.headers_mut() = if may_resend {
            head.headers.clone()
        } else {
            mem::take(&mut head.headers)
        };

        let mut error = match connection.send(request).await {
            Ok(response) => {
                let (mut response, incoming) = response.into_parts();
                let connection = accept(&response, &head.method, connection, pool, endpoint)?;

                // Clients close the connection after a response of an older version.
                response.version = Version::HTTP_11;
                let body = FunctionBody::http1(incoming, note, connection);
                return Ok((Response::from_parts(response, ()), body));
            }
            Err(error) => error,
        };

        if let Some(unsent) = error.take_message() {
            let (unsent_head, unsent_body) = unsent.into_parts();
            head.headers = unsent_head.headers;
            *body = unsent_body.without_note();
            if !is_reused {
                break;
            }
        } else if may_resend
            && !connection.has_response_begun()
            && started.elapsed() < pool.connect_timeout()
        {
            may_have_been_received = true;
        } else {
            return Err(failure_of(error.error(), &mut note));
        }
    }

    // The request may have crashed this replica, so others do not get it.
    if may_have_been_received {
        return Err(Rejection::ResponseFailed.into());
    }
    Err(ForwardFailure::Unsent(()))
}

/// Checks the framing of the response to a request with `method`, and decides what becomes of its
/// connection.
fn accept(
    response: &response::Parts,
    method: &Method,
    connection: H1Connection,
    pool: &Rc<Pool>,
    endpoint: &Endpoint,
) -> Result<BusyConnection, Rejection> {
    if connection.is_flooded() {
        return Err(Rejection::ResponseFailed);
    }
    let framing = Framing::of(&response.headers)?;

    // After a response of HTTP/1.0, hyper would use that version, and omit chunked bodies.
    let home = if !framing.closes && response.version == Version::HTTP_11 {
        Some((Rc::clone(pool), endpoint.id))
    } else {
        None
    };

    // A server that was asked to close the connection may still read the body.
    let declines_upload = framing.closes && !may_ignore_body(endpoint, method);
    Ok(BusyConnection {
        connection,
        home,
        declines_upload,
    })
}

/// The framing headers of a response (RFC 9112 §6), and its `close` connection option.
#[derive(Default)]
struct Framing {
    has_coding: bool,
    length: Option<u64>,
    closes: bool,
}

impl Framing {
    /// Fails for an unknown transfer coding, and for an invalid length, which hyper checks only if
    /// the body's end depends on it. Beside a transfer coding, hyper has removed the length.
    fn of(headers: &HeaderMap) -> Result<Self, Rejection> {
        let mut framing = Self::default();
        for (name, value) in headers {
            if name == header::CONTENT_LENGTH {
                framing.add_lengths(value)?;
            } else if name == header::CONNECTION {
                let mut options = headers::items(value);
                framing.closes |= options.any(|option| option.eq_ignore_ascii_case("close"));
            } else if name == header::TRANSFER_ENCODING {
                framing.has_coding = true;
            }
        }

        if framing.has_coding && headers::has_unknown_coding(headers) {
            return Err(Rejection::ResponseFailed);
        }
        Ok(framing)
    }

    /// Some proxies make a list of repeated lengths, which must all be equal (RFC 9110 §8.6).
    fn add_lengths(&mut self, value: &HeaderValue) -> Result<(), Rejection> {
        for item in value.as_bytes().split(|byte| *byte == b',') {
            let length =
                headers::parse_length(item.trim_ascii()).ok_or(Rejection::ResponseFailed)?;
            if *self.length.get_or_insert(length) != length {
                return Err(Rejection::ResponseFailed);
            }
        }
        Ok(())
    }
}
