//! A request on its way to an endpoint, over HTTP/1.1 or HTTP/2.

use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderName, HeaderValue, Response, StatusCode, Uri, Version, request};
use hyper::body::Body as _;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::net::host::Host;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_registry::view::Endpoint;
use slimfaas_telemetry::propagation;

use super::offer::{ForwardFailure, Offer};
use super::pool::Pool;
use super::response::{self, FunctionBody, ResponseFault, ResponseSink};
use super::upgrade::{self, Tunnel};
use super::{h1, h2};
use crate::budget::body::Buffer;
use crate::client::request_body::{BodyFault, RequestBody};
use crate::rejection::Rejection;
use crate::wire::headers::{self, HeaderScan};

/// A request for an endpoint, with headers that can be changed and a body that may still arrive.
pub(crate) struct Outbound {
    pub(crate) head: request::Parts,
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

pub(crate) type OutboundFailure = ForwardFailure<Box<Outbound>>;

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

    /// Reads the whole body into `sink`, finishes the upload, and returns the head. For a
    /// failure, it also returns the body's start. Closing the connection would cancel the handler.
    pub(crate) async fn consume_body(
        self,
        sink: Option<&ResponseSink>,
    ) -> Result<Response<Vec<u8>>, ResponseFault> {
        let mut body_start = Vec::new();
        if let UpstreamBody::Function(body) = self.body {
            body_start = response::consume(body, self.response.status().as_u16(), sink).await?;
        }
        Ok(self.response.map(|()| body_start))
    }
}

/// Rewrites the head for the function. `path_offset` is where the function's own path starts;
/// `peer` is the client's address. Clients may upgrade the connection to WebSocket.
pub(crate) fn prepare(head: &mut request::Parts, path_offset: usize, peer: &HeaderValue) {
    let scan = HeaderScan::of(&head.headers);
    if scan.has_hop_by_hop {
        upgrade::remember_websocket(head);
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
        let named = self.head.headers.get(headers::X_FORWARDED_HOST);
        self.host = named.filter(|host| is_valid_host(host)).cloned();
    }

    pub(crate) fn wants_upgrade(&self) -> bool {
        upgrade::is_requested(&self.head)
    }

    /// Buffers up to `limit` bytes of the body. True: it is complete, and `duplicate` can copy the
    /// request.
    pub(crate) async fn buffer_body(
        &mut self,
        limit: usize,
        buffer: &mut Buffer,
    ) -> Result<bool, BodyFault> {
        self.body.read_ahead(limit, buffer).await?;
        Ok(self.body.is_fully_buffered())
    }

    pub(crate) fn has_body(&self) -> bool {
        !self.body.is_end_stream()
    }

    /// Copies a request that is buffered or repeatable.
    pub(crate) fn duplicate(&self) -> Box<Self> {
        Box::new(Self {
            head: self.head.clone(),
            body: self.body.duplicate(),
            inner: self.inner.clone(),
            host: self.host.clone(),
            ..*self
        })
    }

    /// Copies the request like `duplicate`, for a `target` that includes the endpoint's base path.
    pub(crate) fn redirected(&self, target: Uri) -> Box<Self> {
        let mut copy = self.duplicate();
        copy.head.uri = target;
        copy.is_redirected = true;
        copy
    }

    fn prepend_base_path(&mut self, endpoint: &Endpoint) -> Result<(), Rejection> {
        if let Some(base) = &endpoint.url.path
            && !self.is_redirected
        {
            // The target without a base path is kept for the next endpoint.
            let inner = self.inner.get_or_insert_with(|| self.head.uri.clone());
            self.head.uri = headers::below(base, inner).ok_or(Rejection::TargetTooLong)?;
        }
        Ok(())
    }
}

fn is_valid_host(host: &HeaderValue) -> bool {
    !host.is_empty() && host.to_str().ok().and_then(Host::parse).is_some()
}

impl Offer for Box<Outbound> {
    type Response = UpstreamResponse;

    fn set_header(&mut self, name: HeaderName, value: HeaderValue) {
        propagation::set_header(&mut self.head.headers, name, value);
    }

    fn path(&self) -> Option<RequestPath<'_>> {
        let target = self.inner.as_ref().unwrap_or(&self.head.uri);
        Some(RequestPath::new(target.path()))
    }

    fn is_untimed(&self) -> bool {
        self.is_untimed
    }

    fn copy_if_safe(&self) -> Option<Self> {
        if !self.head.method.is_safe() || self.has_body() || self.wants_upgrade() {
            return None;
        }
        Some(self.duplicate())
    }

    /// Sends the request in the endpoint's protocol. A 101 over HTTP/1.1 opens a tunnel.
    async fn send(
        mut self,
        pool: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<UpstreamResponse, OutboundFailure> {
        self.prepend_base_path(endpoint)?;

        if endpoint.protocol == UpstreamProtocol::H2c {
            h2::make_target_absolute(&mut self.head, self.host.as_ref(), endpoint);
            let sent = h2::send(pool, endpoint, &mut self.head, &mut self.body).await;
            let (response, body) = sent.map_err(|failure| failure.returning(self))?;
            let body = UpstreamBody::Function(body);
            return Ok(UpstreamResponse { response, body });
        }

        let requested_upgrade = upgrade::announce(&mut self.head);
        let host = self.host.as_ref().unwrap_or(&endpoint.authority);
        h1::prepare(&mut self.head, &self.body, host, endpoint);
        let (mut response, body) =
            match h1::send(pool, endpoint, &mut self.head, &mut self.body).await {
                Ok(head_and_body) => head_and_body,
                Err(failure) => return Err(failure.returning(self)),
            };

        let body = if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // A client that requested no upgrade would parse the other protocol as a response.
            let protocol = requested_upgrade.ok_or(Rejection::ResponseFailed)?;
            let tunnel = Tunnel::open(&mut self.head, &mut response, protocol).await;
            UpstreamBody::Tunnel(tunnel.ok_or(Rejection::ResponseFailed)?)
        } else {
            UpstreamBody::Function(body)
        };
        Ok(UpstreamResponse { response, body })
    }

    fn status(response: &UpstreamResponse) -> StatusCode {
        response.status()
    }
}
