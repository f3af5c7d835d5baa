//! Holds responses to the bounds. All objects from the API server enter here: those of lists and
//! watches by [`ApiResponse::open`], and all others by the layer of [`bounded`].

use std::io;

use bytes::{Buf, Bytes};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use kube::core::Status;

use crate::bounds::TEXT_BYTES_MAX;
use crate::bounds::scanner::{BoundedObject, ResponsePart, ResponseScanner, ResponseShape};
use crate::decode::Decode;

/// Maximum length of an error that is read. The API server may quote a whole object in it.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// Bytes after which other tasks get a turn, so that no probe or Lease waits for a whole list.
const BYTES_PER_TURN: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
#[error("the object is too large or too deeply nested to be read; make it smaller")]
struct ObjectTooLarge;

/// Marks a request whose sender holds the response to the bounds.
#[derive(Clone)]
struct ScannedBySender;

/// Returns a client that holds each response to the bounds before kube decodes it.
///
/// Reading an object beyond the bounds fails, so that no write is based on missing fields. A write
/// succeeds, and returns the outline.
pub fn bounded(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request| send_bounded(client.clone(), request));
    Client::new(service, namespace)
}

/// Discards the object that a write has returned. The write has succeeded even if that cannot be
/// decoded, as with a time on the last day of the year 9999.
///
/// # Errors
/// Fails if the request has.
pub fn written<T>(result: kube::Result<T>) -> kube::Result<()> {
    match result {
        Ok(_) | Err(kube::Error::SerdeError(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn send_bounded(client: Client, request: Request<Body>) -> kube::Result<Response<Body>> {
    let is_read = request.method() == Method::GET;
    let is_scanned = request.extensions().get::<ScannedBySender>().is_some();
    let scanner = scanner_for(&request, ResponseShape::Object);

    let response = successful(client.send(request).await?).await?;
    if is_scanned || is_stream(&response) {
        return Ok(response);
    }

    let (head, body) = response.into_parts();
    let json = match ApiResponse::new(body, scanner).into_object().await? {
        BoundedObject::Outline(_) if is_read => {
            return Err(kube::Error::Service(ObjectTooLarge.into()));
        }
        BoundedObject::Whole(json) | BoundedObject::Outline(json) => json,
    };
    Ok(Response::from_parts(head, Body::from(json.into_bytes())))
}

/// Returns whether the response is a container's log or a port forwarding, instead of an object.
fn is_stream(response: &Response<Body>) -> bool {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    response.status() == StatusCode::SWITCHING_PROTOCOLS
        || content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"))
}

fn scanner_for<B>(request: &Request<B>, shape: ResponseShape) -> ResponseScanner {
    // Records can fill the mebibyte that a ConfigMap holds, and JSON escapes their quotes.
    let segments: Vec<_> = request.uri().path().split('/').collect();
    let text_bytes_max = match segments[..] {
        [.., "api", "v1", "configmaps"]
        | [.., "namespaces", _, "configmaps"]
        | [.., "namespaces", _, "configmaps", _] => 2 * TEXT_BYTES_MAX,
        _ => TEXT_BYTES_MAX,
    };
    ResponseScanner::new(shape, text_bytes_max)
}

/// The body of a successful response.
pub(super) struct ApiResponse {
    body: Body,
    unread: Bytes,
    scanner: ResponseScanner,
    bytes_in_turn: usize,
}

impl ApiResponse {
    /// Sends a request for a list or a watch.
    pub(super) async fn open(
        client: &Client,
        mut request: Request<Vec<u8>>,
        shape: ResponseShape,
    ) -> kube::Result<Self> {
        let scanner = scanner_for(&request, shape);
        request.extensions_mut().insert(ScannedBySender);

        let response = successful(client.send(request.map(Body::from)).await?).await?;
        Ok(Self::new(response.into_body(), scanner))
    }

    fn new(body: Body, scanner: ResponseScanner) -> Self {
        Self {
            body,
            unread: Bytes::new(),
            scanner,
            bytes_in_turn: 0,
        }
    }

    /// Returns the next part, or `None` at the end of the body.
    pub(super) async fn next_part(&mut self) -> kube::Result<Option<ResponsePart>> {
        loop {
            if self.bytes_in_turn >= BYTES_PER_TURN {
                self.bytes_in_turn = 0;
                tokio::task::yield_now().await;
            }

            let mut rest = &self.unread[..];
            let part = self.scanner.scan(&mut rest);
            let consumed = self.unread.len() - rest.len();
            self.unread.advance(consumed);
            self.bytes_in_turn += consumed;
            if part.is_some() {
                return Ok(part);
            }

            // An idle watch must not keep a buffer of the connection alive.
            self.unread = Bytes::new();
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            self.unread = frame?.into_data().unwrap_or_default();
        }
    }

    /// Reads the body to its end, and returns its object.
    async fn into_object(mut self) -> kube::Result<BoundedObject> {
        let mut last = None;
        while let Some(ResponsePart::Object(object)) = self.next_part().await? {
            last = Some(object);
        }
        last.ok_or_else(incomplete)
    }
}

/// Turns a response with an error status into an error.
async fn successful(response: Response<Body>) -> kube::Result<Response<Body>> {
    if response.status().is_success() || response.status().is_informational() {
        return Ok(response);
    }

    let (head, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    while bytes.len() < ERROR_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    bytes.truncate(ERROR_BYTES_MAX);

    // A proxy answers in plain text, and so does the API server for an unknown kind.
    let text = String::from_utf8_lossy(&bytes);
    let status = Status::from_json(&text).unwrap_or_else(|_| {
        Status::failure(text.trim(), "Unparsed").with_code(head.status.as_u16())
    });
    Err(kube::Error::Api(status.boxed()))
}

/// Returns the error for a response that lacks a part.
pub(super) fn incomplete() -> kube::Error {
    kube::Error::Service(io::Error::other("the response is incomplete").into())
}
