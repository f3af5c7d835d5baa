//! HTTP/2 over TLS or with prior knowledge (gRPC): the requests of a core to an endpoint share as few
//! connections as flow control allows.

use std::mem;
use std::rc::Rc;

use http::uri::{Parts, Scheme};
use http::{HeaderValue, Request, Response, Uri, Version, header, request};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use slimfaas_registry::view::Endpoint;

use super::h2_connection::{H2Connection, STREAMS_MAX};
use super::offer::ForwardFailure;
use super::pool::Pool;
use super::response::{FunctionBody, failure_of};
use crate::client::request_body::RequestBody;
use crate::wire::h2_limits::LimitedHttp2;

/// Flow-control windows in bytes. A stream's window is what a client that stops reading leaves in
/// memory, so it must fit the budget of a connection. Adaptive windows would grow to 16 MiB.
const STREAM_WINDOW: u32 = 64 << 10;
const CONNECTION_WINDOW: u32 = STREAMS_MAX * STREAM_WINDOW;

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

async fn open(pool: &Rc<Pool>, endpoint: &Endpoint) -> Option<H2Connection> {
    let stream = Box::pin(pool.connect(endpoint)).await.ok()?;
    let (sender, driver) = http2::Builder::new(LocalExecutor)
        .timer(TokioTimer::new())
        .max_send_buf_size(SEND_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .handshake(TokioIo::new(LimitedHttp2::to_function(stream)))
        .await
        .ok()?;

    hyper::rt::Executor::execute(&LocalExecutor, driver);
    let connection = H2Connection {
        sender,
        handles: Rc::default(),
    };
    pool.put_shared(endpoint, connection.clone());
    Some(connection)
}

/// Sends a request that [`make_target_absolute`] has prepared. If it stays unsent, `head` and
/// `body` are intact.
pub(super) async fn send(
    pool: &Rc<Pool>,
    endpoint: &Endpoint,
    head: &mut request::Parts,
    body: &mut RequestBody,
) -> Result<(Response<()>, FunctionBody), ForwardFailure> {
    if let Some(connection) = pool.share(endpoint.id) {
        match send_on(connection, head, body).await {
            // The shared connection has just closed.
            Err(ForwardFailure::Unsent(())) => {}
            sent => return sent,
        }
    }

    match open(pool, endpoint).await {
        Some(connection) => send_on(connection, head, body).await,
        None => Err(ForwardFailure::Unsent(())),
    }
}

async fn send_on(
    mut connection: H2Connection,
    head: &mut request::Parts,
    body: &mut RequestBody,
) -> Result<(Response<()>, FunctionBody), ForwardFailure> {
    // hyper takes the request, and returns it if nothing was sent.
    let mut note = body.note();
    let (placeholder, ()) = Request::new(()).into_parts();
    let request = Request::from_parts(mem::replace(head, placeholder), mem::take(body));

    let mut error = match connection.sender.try_send_request(request).await {
        Ok(response) => {
            let (mut head, incoming) = response.into_parts();
            // A client of HTTP/1.1 must get that version.
            head.version = Version::HTTP_11;
            let body = FunctionBody::http2(incoming, note, connection.handles);
            return Ok((Response::from_parts(head, ()), body));
        }
        Err(error) => error,
    };
    let Some(unsent) = error.take_message() else {
        return Err(failure_of(error.error(), &mut note));
    };

    let (unsent_head, unsent_body) = unsent.into_parts();
    *head = unsent_head;
    *body = unsent_body.without_note();
    Err(ForwardFailure::Unsent(()))
}

/// Makes the target absolute, as HTTP/2 requires. Its authority is `host` if that is valid, and
/// otherwise the endpoint's.
pub(super) fn make_target_absolute(
    head: &mut request::Parts,
    host: Option<&HeaderValue>,
    endpoint: &Endpoint,
) {
    let scheme = if endpoint.url.is_https {
        Scheme::HTTPS
    } else {
        Scheme::HTTP
    };
    let mut hosts = host.into_iter().chain([&endpoint.authority]);

    let mut parts = Parts::default();
    parts.scheme = Some(scheme);
    parts.authority = hosts.find_map(|host| host.as_bytes().try_into().ok());
    parts.path_and_query = head.uri.path_and_query().cloned();

    head.uri = Uri::from_parts(parts).expect("scheme, authority and path make a target");
    head.version = Version::HTTP_2;
    head.headers.remove(header::HOST);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use slimfaas_model::spec::UpstreamProtocol;
    use slimfaas_platform::net::upstream::UpstreamConnector;
    use slimfaas_registry::view::{Address, BaseUrl};
    use tokio::task::LocalSet;

    use super::*;
    use crate::client::admission::Admission;
    use crate::upstream::pool::PoolLimits;

    fn endpoint(port: u16) -> Endpoint {
        let url = BaseUrl::http(Address::Socket(([10, 0, 0, 1], port).into()));
        Endpoint::new(&Arc::from("orders-0"), url, UpstreamProtocol::H2c)
    }

    #[tokio::test(start_paused = true)]
    async fn the_pool_keeps_few_idle_connections_and_all_busy_ones() {
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        let limits = PoolLimits {
            idle: 2,
            idle_total: 2,
            idle_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_secs(1),
            header_bytes: 16 << 10,
        };
        let connector = Arc::new(UpstreamConnector::new(false));
        let pool = Pool::new(limits, connector, Admission::new(100, false));

        let (stream, _server) = tokio::io::duplex(4096);
        let handshake = http2::handshake::<_, _, RequestBody>(LocalExecutor, TokioIo::new(stream));
        let (sender, _driver) = Box::pin(handshake).await.unwrap();

        let endpoints = [1, 2, 3, 4, 5, 6].map(endpoint);
        let mut requests = Vec::new();
        for (index, endpoint) in endpoints.iter().enumerate() {
            let connection = H2Connection {
                sender: sender.clone(),
                handles: Rc::default(),
            };
            if index == 3 {
                requests.push(connection.clone());
            }
            pool.put_shared(endpoint, connection);
        }

        let kept = endpoints.map(|endpoint| pool.share(endpoint.id).is_some());
        assert_eq!(kept, [true, true, false, true, false, true]);
        drop(requests);
    }
}
