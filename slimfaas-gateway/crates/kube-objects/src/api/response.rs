//! Reads a response one object at a time. All objects from the API server enter here.

use std::io;

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use kube::core::Status;

use crate::bounds::scanner::{BoundedObject, ResponsePart, ResponseScanner};
use crate::decode::Decode;

/// Maximum length of an error that is read. The API server may quote a whole object in it.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// Bytes after which other tasks get a turn, so that no probe or Lease waits for a whole list.
const BYTES_PER_TURN: usize = 256 << 10;

/// The body of a successful response.
pub(super) struct ApiResponse {
    body: Body,
    unread: Bytes,
    scanner: ResponseScanner,
    bytes_in_turn: usize,
}

impl ApiResponse {
    pub(super) fn new(body: Body, scanner: ResponseScanner) -> Self {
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
    pub(super) async fn into_object(mut self) -> kube::Result<Option<BoundedObject>> {
        let mut last = None;
        while let Some(ResponsePart::Object(object)) = self.next_part().await? {
            last = Some(object);
        }
        Ok(last)
    }
}

/// Sends a request, and returns the body of the response unless that is an error.
pub(super) async fn send(client: &Client, request: http::Request<Body>) -> kube::Result<Body> {
    let (head, mut body) = client.send(request).await?.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }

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

/// Returns a client for kube's own writers, which would decode their responses without bounds. It
/// gives them an empty object instead.
pub fn discarding_responses(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request| {
        let client = client.clone();
        async move {
            let mut body = send(&client, request).await?;
            while body.frame().await.transpose()?.is_some() {}
            Ok::<_, kube::Error>(http::Response::new(Body::from(b"{}".to_vec())))
        }
    });
    Client::new(service, namespace)
}
