//! HTTP/1.1 with hyper's client: one request at a time on each connection of the pool.

use std::io;
use std::rc::Rc;

use http::{HeaderMap, HeaderValue, Method, Request, Response, Version, header, request};
use hyper::body::{Body as _, Incoming};
use slimfaas_registry::view::Endpoint;

use super::h1_connection::H1Connection;
use super::offer::ForwardFailure;
use super::pool::{BusyConnection, Pool};
use super::response::{FunctionBody, failure_of};
use crate::client::request_body::RequestBody;
use crate::rejection::Rejection;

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
/// The server may have closed a pooled connection. The request then moves to the next connection:
/// always if hyper has not begun to send it, and otherwise once if it is idempotent (RFC 9110 §9.2.2) and
/// has no body. A failure on a new connection is final.
pub(super) async fn send(
    pool: &Rc<Pool>,
    endpoint: &Endpoint,
    head: &mut request::Parts,
    body: &mut RequestBody,
) -> Result<(Response<()>, FunctionBody), ForwardFailure> {
    let is_repeatable = head.method.is_idempotent() && body.is_end_stream();
    let mut may_have_been_received = false;

    loop {
        let pooled = pool.take(endpoint.id);
        let is_reused = pooled.is_some();
        let connection = match pooled {
            Some(connection) => Some(connection),
            // Boxed to keep the future of calls on pooled connections small.
            None => Box::pin(pool.open_h1(endpoint)).await,
        };
        let Some(mut connection) = connection else {
            break;
        };

        let may_resend = is_reused && is_repeatable && !may_have_been_received;
        let mut note = body.note();
        let mut request = Request::new(body.take());
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        *request.headers_mut() = if may_resend {
            head.headers.clone()
        } else {
            std::mem::take(&mut head.headers)
        };

        let mut error = match connection.send(request).await {
            Ok(response) => {
                let (head, incoming, connection) = accept(response, connection, pool, endpoint)?;
                return Ok((head, FunctionBody::http1(incoming, note, connection)));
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
        } else if may_resend && is_disconnect(error.error()) {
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

/// Returns whether the server has closed or reset the connection, instead of sending invalid HTTP.
fn is_disconnect(error: &hyper::Error) -> bool {
    let source = std::error::Error::source(error);
    error.is_incomplete_message() || source.is_some_and(|source| source.is::<io::Error>())
}

/// Checks the framing of a response, and decides whether its connection may be reused.
fn accept(
    response: Response<Incoming>,
    connection: H1Connection,
    pool: &Rc<Pool>,
    endpoint: &Endpoint,
) -> Result<(Response<()>, Incoming, BusyConnection), Rejection> {
    if connection.is_flooded() {
        return Err(Rejection::ResponseFailed);
    }

    let (mut head, incoming) = response.into_parts();
    let is_chunked = is_chunked(&head.headers)?;

    // An intermediary may have used the length instead of the chunks.
    let is_ambiguous = is_chunked && head.headers.contains_key(header::CONTENT_LENGTH);
    // After a response of HTTP/1.0, hyper would use that version, and omit chunked bodies.
    let home = if is_ambiguous || head.version != Version::HTTP_11 {
        None
    } else {
        Some((Rc::clone(pool), endpoint.id))
    };

    // Clients close the connection after a response of an older version.
    head.version = Version::HTTP_11;
    let connection = BusyConnection { connection, home };
    Ok((Response::from_parts(head, ()), incoming, connection))
}

/// Fails for any other transfer coding, which would reach the client without the header that names
/// it.
fn is_chunked(headers: &HeaderMap) -> Result<bool, Rejection> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => Ok(false),
        (Some(coding), None) if coding.as_bytes().eq_ignore_ascii_case(b"chunked") => Ok(true),
        (Some(_), _) => Err(Rejection::ResponseFailed),
    }
}
