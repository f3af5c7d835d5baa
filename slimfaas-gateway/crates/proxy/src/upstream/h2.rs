//! HTTP/2 over TLS or with prior knowledge (gRPC): one connection per core and endpoint, shared by
//! its requests.

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use http::uri::{Parts, Scheme};
use http::{Response, Uri, Version, header};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use slimfaas_registry::view::Endpoint;

use super::pool::Pool;
use super::response::FunctionBody;
use super::{ForwardFailure, Outbound, body_failure, failure_of};
use crate::client::request_body::RequestBody;
use crate::wire::h2_limits::LimitedHttp2;

/// Flow-control windows in bytes. A stream's window is what a client that stops reading leaves in
/// memory, so it must fit the budget of a connection. Adaptive windows would grow to 16 MiB.
const STREAM_WINDOW: u32 = 64 << 10;
const CONNECTION_WINDOW: u32 = 32 * STREAM_WINDOW;

/// Bytes of a request body that are buffered for a function that does not read, besides the last
/// piece.
const SEND_BYTES: usize = 16 << 10;

/// Runs hyper's tasks on this core.
#[derive(Clone, Copy)]
pub(super) struct LocalExecutor;

impl<F> hyper::rt::Executor<F> for LocalExecutor
where
    F: Future + 'static,
{
    #[expect(
        clippy::disallowed_methods,
        reason = "these tasks end with the connection that they serve"
    )]
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}

async fn open(pool: &Rc<Pool>, endpoint: &Endpoint) -> Option<SendRequest<RequestBody>> {
    let stream = Box::pin(pool.connect(endpoint)).await.ok()?;
    let mut builder = http2::Builder::new(LocalExecutor);
    builder
        .timer(TokioTimer::new())
        .max_send_buf_size(SEND_BYTES);
    builder
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let (sender, driver) = builder
        .handshake(TokioIo::new(LimitedHttp2::to_function(stream)))
        .await
        .ok()?;
    hyper::rt::Executor::execute(&LocalExecutor, driver);
    pool.put_shared(endpoint, sender.clone());
    Some(sender)
}

pub(super) async fn send(
    pool: &Rc<Pool>,
    endpoint: &Arc<Endpoint>,
    mut outbound: Box<Outbound>,
) -> Result<(Response<()>, FunctionBody), ForwardFailure> {
    outbound.head.version = Version::HTTP_2;
    outbound.head.headers.remove(header::HOST);
    outbound.head.uri = absolute(&outbound, endpoint);
    let known = pool.share(endpoint.id);
    let mut reused = known.is_some();
    let mut sender = known;
    loop {
        let mut open_sender = match sender.take() {
            Some(sender) => sender,
            None => match open(pool, endpoint).await {
                Some(opened) => opened,
                None => return Err(ForwardFailure::Unsent(outbound)),
            },
        };
        let mut note = outbound.body.note();
        match open_sender.try_send_request(outbound.take_request()).await {
            Ok(response) => {
                let (mut head, body) = response.into_parts();
                // Clients close the connection after a response of an older version.
                head.version = Version::HTTP_11;
                return Ok((
                    Response::from_parts(head, ()),
                    FunctionBody::Http2(body, note),
                ));
            }
            Err(mut unsent) => match unsent.take_message() {
                Some(request) => {
                    outbound.put_back(request);
                    if !std::mem::take(&mut reused) {
                        return Err(ForwardFailure::Unsent(outbound));
                    }
                }
                None => {
                    let fault = note.try_recv().ok();
                    return Err(fault.map_or_else(|| failure_of(unsent.error()), body_failure));
                }
            },
        }
    }
}

fn absolute(outbound: &Outbound, endpoint: &Endpoint) -> Uri {
    let mut parts = Parts::default();
    parts.scheme = Some(if endpoint.url.is_https {
        Scheme::HTTPS
    } else {
        Scheme::HTTP
    });
    parts.authority = outbound
        .host
        .iter()
        .chain([&endpoint.authority])
        .find_map(|host| host.as_bytes().try_into().ok());
    parts.path_and_query = outbound.head.uri.path_and_query().cloned();
    Uri::from_parts(parts).expect("scheme, authority and path make a target")
}
