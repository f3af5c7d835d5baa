//! Sends a request to an endpoint and streams the response back, over this core's pooled
//! connections.
//!
//! The task of a request drives its HTTP/1.1 connection. HTTP/2 connections are shared by requests,
//! so each has a task.

pub(crate) mod h1;
mod h2;
pub(crate) mod message;
pub(crate) mod pool;
pub(crate) mod response;
pub mod slot;
pub(crate) mod upgrade;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version,
    header, request,
};
use hyper::ext::ReasonPhrase;
use slimfaas_model::host::Host;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_registry::view::Endpoint;

use self::h1::{H1Failure, H1Request, H1Upload};
use self::message::{Malformed, ResponseHead, write_header};
use self::response::FunctionBody;
use self::upgrade::Tunnel;
use crate::budget::Exhausted;
use crate::budget::body::{Buffer, Revoked};
use crate::client::request_body::{BodyFault, RequestBody};
use crate::queued::deliver::ResponseSink;
use crate::rejection::Rejection;
use crate::wire::headers::{self, HeaderScan};

use self::pool::Pool;
pub use h1::ResponseFault;
use hyper::body::Body as _;

/// A request that can be offered to one endpoint after the other.
pub(crate) trait Offer: Sized {
    type Response;

    fn set_header(&mut self, name: HeaderName, value: HeaderValue);

    /// Returns whether the function's `HttpTimeout` does not apply.
    fn is_untimed(&self) -> bool {
        false
    }

    /// Sends the request and waits for the head of the response.
    async fn send(
        self,
        pool: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<Self::Response, ForwardFailure<Self>>;

    fn status(response: &Self::Response) -> StatusCode;
}

/// A request for an endpoint, with headers that can be changed and a body that may still arrive.
pub(crate) struct Outbound {
    head: request::Parts,
    body: RequestBody,
    /// The target without the endpoint's base path.
    inner: Option<Uri>,
    /// The target comes from a redirect, and already includes the endpoint's base path.
    is_redirected: bool,
    /// The host to ask for; `None` asks for the endpoint's address.
    pub(crate) host: Option<HeaderValue>,
    /// See [`Offer::is_untimed`].
    pub(crate) is_untimed: bool,
}

/// The reason why a request got no response.
pub(crate) enum ForwardFailure<R = Box<Outbound>> {
    /// Nothing of the request was sent: it may be offered to another endpoint.
    Unsent(R),
    /// The request must not be offered again: the function may have received it, or a limit was
    /// reached.
    Final(Rejection),
    /// The client closed the connection.
    ClientGone,
}

/// A function's response with its connection; `relay` turns it into the client's response.
pub(crate) struct UpstreamResponse {
    pub(crate) response: Response<()>,
    pub(crate) body: UpstreamBody,
}

pub(crate) enum UpstreamBody {
    Function(FunctionBody),
    Tunnel(Tunnel),
}

impl UpstreamResponse {
    pub(crate) fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// Reads the whole body into `sink`, finishes the upload, and returns the head. Closing the
    /// connection instead would cancel the handler.
    pub(crate) async fn consume_body(
        self,
        sink: Option<&ResponseSink>,
    ) -> Result<Response<()>, ResponseFault> {
        if let UpstreamBody::Function(body) = self.body {
            response::consume(body, self.response.status().as_u16(), sink).await?;
        }
        Ok(self.response)
    }
}

/// Rewrites the head for the function. `path_offset` is where the function's own path starts;
/// `peer` is the client's address. Clients may upgrade the connection to WebSocket and to
/// `upgrade_protocols`.
pub fn prepare(
    head: &mut request::Parts,
    path_offset: usize,
    peer: &HeaderValue,
    upgrade_protocols: &[String],
) {
    let scan = HeaderScan::of(&head.headers);
    if scan.has_hop_by_hop {
        upgrade::remember(head, upgrade_protocols);
    }
    if head.version == Version::HTTP_2 {
        headers::join_cookies(&mut head.headers);
    }
    let target = head
        .uri
        .path_and_query()
        .expect("a routed request has a path");
    let inner = headers::inner_target(target, path_offset);
    headers::prepare_request(&mut head.headers, scan, head.uri.authority(), peer);
    head.uri = inner;
}

/// Sends the request and waits up to `timeout` for the head of the response. The caller holds a
/// slot of the endpoint.
pub(crate) async fn send<R: Offer>(
    pool: &Rc<Pool>,
    endpoint: &Arc<Endpoint>,
    request: R,
    timeout: Duration,
) -> Result<R::Response, ForwardFailure<R>> {
    let sent = tokio::time::timeout(timeout, request.send(pool, endpoint)).await;
    sent.unwrap_or_else(|_elapsed| {
        pool.stop_sharing(endpoint.id);
        Err(ForwardFailure::Final(Rejection::ResponseTimeout {
            after: timeout,
        }))
    })
}

impl Offer for Box<Outbound> {
    type Response = UpstreamResponse;

    fn set_header(&mut self, name: HeaderName, value: HeaderValue) {
        self.head.headers.insert(name, value);
    }

    fn is_untimed(&self) -> bool {
        self.is_untimed
    }

    async fn send(
        mut self,
        pool: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<UpstreamResponse, ForwardFailure> {
        if let Some(base) = endpoint.url.path.as_ref().filter(|_| !self.is_redirected) {
            // The target without a base path is kept for the next endpoint.
            let inner = self.inner.get_or_insert_with(|| self.head.uri.clone());
            match headers::below(base, inner) {
                Some(target) => self.head.uri = target,
                None => return Err(ForwardFailure::Final(Rejection::TargetTooLong)),
            }
        }
        let (response, body) = match endpoint.protocol {
            UpstreamProtocol::H2c => h2::send(pool, endpoint, self).await?,
            UpstreamProtocol::Http1 => {
                let protocol = upgrade::announce(&mut self.head);
                let (response, body) = match h1::send(pool, endpoint, &mut *self).await {
                    Ok(answer) => answer,
                    Err(H1Failure::Unsent) => return Err(ForwardFailure::Unsent(self)),
                    Err(H1Failure::NoResponse) => {
                        return Err(ForwardFailure::Final(Rejection::ResponseFailed));
                    }
                    Err(H1Failure::Body(fault)) => return Err(fault.into()),
                };
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    let tunnel = protocol
                        .and_then(|name| Tunnel::new(&mut self.head, &response, name, body));
                    // Without one, the client would take the bytes of the other protocol for a
                    // response.
                    let tunnel = tunnel.ok_or(ForwardFailure::Final(Rejection::ResponseFailed))?;
                    return Ok(UpstreamResponse {
                        response,
                        body: UpstreamBody::Tunnel(tunnel),
                    });
                }
                (response, FunctionBody::Http1(body))
            }
        };
        Ok(UpstreamResponse {
            response,
            body: UpstreamBody::Function(body),
        })
    }

    fn status(response: &UpstreamResponse) -> StatusCode {
        response.status()
    }
}

impl H1Request for Outbound {
    type Head = Response<()>;

    fn method(&self) -> &Method {
        &self.head.method
    }

    fn is_repeatable(&self) -> bool {
        self.head.method.is_idempotent() && self.body.is_end_stream()
    }

    fn upload(&mut self, endpoint: &Endpoint) -> H1Upload {
        let headers = &self.head.headers;
        let declared = headers
            .get(header::CONTENT_LENGTH)
            .and_then(|value| message::parse_length(value.as_bytes()));
        let length = if self.body.is_end_stream() {
            Some(0)
        } else {
            declared.or(self.body.size_hint().exact())
        };
        let head = write_request(
            &self.head,
            self.host.as_ref().unwrap_or(&endpoint.authority),
            length,
        );
        if length == Some(0) {
            return H1Upload::whole(head, Bytes::new());
        }
        let trailers = if length.is_none() {
            headers::announced_trailers(headers)
        } else {
            Vec::new()
        };
        let body = std::mem::replace(&mut self.body, RequestBody::of(Bytes::new()));
        H1Upload::streamed(head, body, length, trailers)
    }

    fn take_back(&mut self, unsent: H1Upload) {
        if let Some(body) = unsent.into_body() {
            self.body = body;
        }
    }

    fn read(
        &self,
        head: &ResponseHead<'_, '_>,
        _endpoint: &Endpoint,
    ) -> Result<Response<()>, Malformed> {
        let mut response = Response::new(());
        *response.status_mut() = head.status;
        *response.headers_mut() = message::header_map(head)?;
        if head.status.canonical_reason() != Some(head.reason)
            && let Ok(reason) = ReasonPhrase::try_from(head.reason.as_bytes())
        {
            response.extensions_mut().insert(reason);
        }
        Ok(response)
    }
}

/// Serializes an HTTP/1.1 request head. `length` is the body's size in bytes; `None` selects
/// chunked encoding.
pub fn write_request(head: &request::Parts, host: &HeaderValue, length: Option<u64>) -> BytesMut {
    const HEADER_BYTES: usize = 64;
    let target = head
        .uri
        .path_and_query()
        .map_or("/", |target| target.as_str());
    let mut output =
        BytesMut::with_capacity(target.len() + (head.headers.len() + 2) * HEADER_BYTES);
    for part in [head.method.as_str(), " ", target, " HTTP/1.1\r\n"] {
        output.extend_from_slice(part.as_bytes());
    }
    write_header(&mut output, "host", host.as_bytes());
    let length_text = length.map(|length| length.to_string());
    for (name, value) in &head.headers {
        match (name, &length_text) {
            (&header::HOST | &header::TRANSFER_ENCODING, _) | (&header::CONTENT_LENGTH, None) => {}
            (&header::CONTENT_LENGTH, Some(length)) => {
                write_header(&mut output, name.as_str(), length.as_bytes())
            }
            _ => write_header(&mut output, name.as_str(), value.as_bytes()),
        }
    }
    match length_text {
        None => write_header(&mut output, "transfer-encoding", b"chunked"),
        // Without a body most methods need no length.
        Some(length) if length != "0" && !head.headers.contains_key(header::CONTENT_LENGTH) => {
            write_header(&mut output, "content-length", length.as_bytes());
        }
        Some(_) => {}
    }
    output.extend_from_slice(b"\r\n");
    output
}

/// The failure of a request whose connection returned `error`.
fn failure_of(error: &hyper::Error) -> ForwardFailure {
    BodyFault::behind(error).map_or(ForwardFailure::Final(Rejection::ResponseFailed), |fault| {
        body_failure(fault.rejection())
    })
}

impl<R> From<BodyFault> for ForwardFailure<R> {
    fn from(fault: BodyFault) -> Self {
        body_failure(fault.rejection())
    }
}

/// Converts the result of [`BodyFault::rejection`].
fn body_failure<R>(rejection: Option<Rejection>) -> ForwardFailure<R> {
    rejection.map_or(ForwardFailure::ClientGone, ForwardFailure::Final)
}

impl Outbound {
    /// Creates a request, boxed because it is moved through several futures that would each reserve
    /// space for it.
    pub(crate) fn new(head: request::Parts, body: RequestBody) -> Box<Self> {
        Box::new(Self {
            head,
            body,
            inner: None,
            is_redirected: false,
            host: None,
            is_untimed: false,
        })
    }

    /// Asks for the host that the caller of a queued request or an event has named.
    pub(crate) fn restore_host(&mut self) {
        let is_valid = |host: &&HeaderValue| {
            host.to_str().ok().and_then(Host::parse).is_some() && !host.is_empty()
        };
        self.host = self
            .head
            .headers
            .get(headers::X_FORWARDED_HOST)
            .filter(is_valid)
            .cloned();
    }

    pub(crate) fn headers_mut(&mut self) -> &mut HeaderMap {
        &mut self.head.headers
    }

    pub(crate) fn head(&self) -> &request::Parts {
        &self.head
    }

    pub(crate) fn wants_upgrade(&self) -> bool {
        upgrade::is_requested(&self.head)
    }

    /// Buffers up to `limit` bytes of the body. True: it is complete, and `again` can copy the
    /// request.
    pub(crate) async fn buffer_body(
        &mut self,
        limit: usize,
        buffer: &mut Buffer,
    ) -> Result<bool, ForwardFailure> {
        Ok(self.body.read_ahead(limit, buffer).await?)
    }

    pub(crate) fn has_body(&self) -> bool {
        !self.body.is_end_stream()
    }

    /// Copies a request that is buffered or repeatable.
    pub(crate) fn again(&self) -> Box<Self> {
        let (inner, host) = (self.inner.clone(), self.host.clone());
        Box::new(Self {
            head: self.head.clone(),
            body: self.body.again(),
            inner,
            host,
            ..*self
        })
    }

    /// Copies the request like `again`, for a `target` that includes the endpoint's base path.
    pub(crate) fn redirected(&self, target: Uri) -> Box<Self> {
        let mut copy = self.again();
        copy.head.uri = target;
        copy.is_redirected = true;
        copy
    }

    /// Moves the head and the body into a request for hyper.
    fn take_request(&mut self) -> Request<RequestBody> {
        let head = std::mem::replace(&mut self.head, Request::new(()).into_parts().0);
        Request::from_parts(
            head,
            std::mem::replace(&mut self.body, RequestBody::of(Bytes::new())),
        )
    }

    /// Takes back a request that hyper returned unsent.
    fn put_back(&mut self, request: Request<RequestBody>) {
        let (head, body) = request.into_parts();
        (self.head, self.body) = (head, body.without_note());
    }
}

impl<R> From<Rejection> for ForwardFailure<R> {
    fn from(rejection: Rejection) -> Self {
        Self::Final(rejection)
    }
}

impl<R> From<Exhausted> for ForwardFailure<R> {
    fn from(error: Exhausted) -> Self {
        Self::Final(error.into())
    }
}

impl<R> From<Revoked> for ForwardFailure<R> {
    fn from(error: Revoked) -> Self {
        Self::Final(error.into())
    }
}
