//! Sends a request of the fast path to an endpoint, and rewrites the head of its response.

use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use slimfaas_model::access::path::RequestPath;
use slimfaas_registry::view::Endpoint;
use slimfaas_telemetry::propagation::{Carrier, superseded_by};

use super::codec::{FastPathRequest, FoundHeaders, write_response};
use crate::client::request_body::RequestBody;
use crate::forward::web::mount::Mount;
use crate::rejection::Rejection;
use crate::upstream::h1::{self, H1Body, H1Failure, H1Request, H1Upload};
use crate::upstream::message::{Malformed, ResponseHead};
use crate::upstream::offer::{ForwardFailure, Offer};
use crate::upstream::pool::Pool;

/// Initial capacities in bytes, which fit most heads.
const REQUEST_HEAD_BYTES: usize = 512;
const RESPONSE_HEAD_BYTES: usize = 1024;

/// A fast-path request that can be offered to endpoints.
pub(super) struct FastPathOffer {
    pub(super) request: FastPathRequest,
    /// The part of the body that arrived together with the head.
    pub(super) received_body: Bytes,
    /// The remainder of the body, if the client is still sending it.
    pub(super) unread_body: Option<RequestBody>,
}

pub(crate) struct FastPathResponse {
    pub(super) head: RewrittenHead,
    pub(super) body: H1Body,
}

/// The head of the client's response, without its empty last line.
pub(crate) struct RewrittenHead {
    pub(super) status: StatusCode,
    pub(super) bytes: BytesMut,
    pub(super) found: FoundHeaders,
}

impl Carrier for FastPathRequest {
    fn header(&self, name: &str) -> Option<&[u8]> {
        if name == "traceparent" {
            self.traceparent.as_ref().map(HeaderValue::as_bytes)
        } else {
            Self::header(self, name)
        }
    }
}

impl Offer for Box<FastPathOffer> {
    type Response = FastPathResponse;

    fn set_header(&mut self, name: HeaderName, value: HeaderValue) {
        self.request.set_header(&name, value, superseded_by(&name));
    }

    fn path(&self) -> Option<RequestPath<'_>> {
        Some(self.request.call().path)
    }

    fn copy_if_safe(&self) -> Option<Self> {
        if !self.request.method.is_safe() || self.request.length > 0 {
            return None;
        }
        Some(Self::new(FastPathOffer {
            request: self.request.clone(),
            received_body: Bytes::new(),
            unread_body: None,
        }))
    }

    async fn send(
        mut self,
        pool: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<FastPathResponse, ForwardFailure<Self>> {
        match h1::send(pool, endpoint, &mut *self).await {
            // The client would take the bytes of the other protocol for a response.
            Ok((head, _)) if head.status == StatusCode::SWITCHING_PROTOCOLS => {
                Err(Rejection::ResponseFailed.into())
            }
            Ok((head, body)) => Ok(FastPathResponse { head, body }),
            Err(H1Failure::NoResponse) => Err(Rejection::ResponseFailed.into()),
            Err(H1Failure::Unsent) => Err(ForwardFailure::Unsent(self)),
            Err(H1Failure::Body(fault)) => Err(fault.into()),
        }
    }

    fn status(response: &FastPathResponse) -> StatusCode {
        response.head.status
    }
}

impl H1Request for FastPathOffer {
    type Head = RewrittenHead;

    fn method(&self) -> &Method {
        &self.request.method
    }

    fn is_repeatable(&self) -> bool {
        self.request.method.is_idempotent() && self.request.length == 0
    }

    fn upload(&mut self, endpoint: &Endpoint) -> H1Upload {
        let mut head = BytesMut::with_capacity(REQUEST_HEAD_BYTES);
        self.request.write_head(
            &endpoint.authority,
            endpoint.url.path.as_deref().unwrap_or_default(),
            &mut head,
        );

        match self.unread_body.take() {
            None => H1Upload::whole(head, self.received_body.clone()),
            Some(mut body) => {
                body.put_back(self.received_body.clone());
                H1Upload::streamed(head, body, Some(self.request.length), Vec::new())
            }
        }
    }

    fn take_back(&mut self, unsent: H1Upload) {
        self.unread_body = unsent.into_body();
    }

    fn read(
        &self,
        head: &ResponseHead<'_, '_>,
        endpoint: &Endpoint,
    ) -> Result<Self::Head, Malformed> {
        let request = &self.request;
        let mut bytes = BytesMut::with_capacity(RESPONSE_HEAD_BYTES);
        let found = write_response(
            head,
            &request.method,
            |headers| mount_of(request).relocate(headers, &endpoint.url),
            &mut bytes,
        )?;
        Ok(RewrittenHead {
            status: head.status,
            bytes,
            found,
        })
    }
}

fn mount_of(request: &FastPathRequest) -> Mount {
    let host = HeaderValue::from_bytes(request.host()).ok();
    Mount::new(request.prefix(), host, request.preserves_host)
}
