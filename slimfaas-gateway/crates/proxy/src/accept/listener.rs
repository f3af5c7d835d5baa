//! Accepts the connections of one port, and serves each until it ends or times out.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::{Request, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use slimfaas_config::Limits;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::net::{TcpListener, TcpStream};

use crate::client::streams::{Stream, StreamExecutor};
use crate::client::timeouts::{
    ClientStream, ClientTimeouts, ConnectionActivity, ResponseRate, TooSlow,
};
use crate::context::connection::{Connection, ServiceClient};
use crate::context::gateway::Core;
use crate::fast_path;
use crate::forward::tcp;
use crate::serve::{Handlers, serve_request};
use crate::wire::h2_limits::LimitedHttp2;

/// HTTP/2 flow-control windows of a stream and of a connection, in bytes.
const H2_STREAM_WINDOW: u32 = 256 * 1024;
const H2_CONNECTION_WINDOW: u32 = 1024 * 1024;

/// Divisor of the windows of connections without a permit of [`crate::Gateway::h2_windows`]. The
/// result matches what an HTTP/1.1 connection may buffer.
const H2_NARROWER: u32 = 16;

/// Bytes of an HTTP/2 response that are buffered for a slow client, besides the last piece. This
/// fills one frame.
const H2_SEND_BYTES: usize = 16 * 1024;

/// HTTP/2 keep-alive settings. A client that disappears silently is detected after interval plus
/// timeout.
const H2_PING_INTERVAL: Duration = Duration::from_secs(60);
const H2_PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Pause after a failure to accept.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The servers for connections with wide and with narrow HTTP/2 windows.
#[derive(Clone)]
pub(super) struct Servers {
    wide: Rc<Server>,
    narrow: Rc<Server>,
}

struct Server {
    http: auto::Builder<StreamExecutor>,
    handlers: Rc<Handlers>,
}

impl Servers {
    pub(super) fn new(core: &Core, handlers: Handlers) -> Self {
        let handlers = Rc::new(handlers);
        let wide = Server {
            http: http_server(core, 1),
            handlers: Rc::clone(&handlers),
        };
        let narrow = Server {
            http: http_server(core, H2_NARROWER),
            handlers,
        };
        Self {
            wide: Rc::new(wide),
            narrow: Rc::new(narrow),
        }
    }
}

fn client_timeouts(limits: &Limits) -> ClientTimeouts {
    ClientTimeouts {
        head: limits.headers_timeout,
        idle: limits.keep_alive_timeout,
        response: ResponseRate {
            bytes_per_second: limits.response_bytes_per_second,
            grace: limits.response_rate_grace,
        },
    }
}

fn http_server(core: &Core, window_divisor: u32) -> auto::Builder<StreamExecutor> {
    let limits = &core.gateway.limits;
    let mut builder = auto::Builder::new(core.streams.clone());
    builder
        .http1()
        // `timeouts` does this, with one timer per connection instead of one per request.
        .header_read_timeout(None)
        .max_buf_size(limits.header_bytes)
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.h2_streams)
        .max_header_list_size(u32::try_from(limits.header_bytes).unwrap_or(u32::MAX))
        .initial_stream_window_size(H2_STREAM_WINDOW / window_divisor)
        .initial_connection_window_size(H2_CONNECTION_WINDOW / window_divisor)
        .max_send_buf_size(H2_SEND_BYTES)
        .keep_alive_interval(H2_PING_INTERVAL)
        .keep_alive_timeout(H2_PING_TIMEOUT);
    builder
}

/// Accepts connections until the drain; on the port of a `service`, all are for that function.
pub(super) async fn accept(
    listener: TcpListener,
    service: Option<FunctionId>,
    core: Rc<Core>,
    servers: Servers,
    mut drain: drain::Watch,
) {
    // Only the local mode identifies callers by the exact address that they connect to, which takes
    // a system call.
    let listener_address = if core.gateway.origin_policy.is_local_mode() {
        None
    } else {
        listener.local_addr().ok()
    };

    loop {
        let accepted = tokio::select! {
            biased; // a drained core must not take another connection
            () = drain.signaled() => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is a lack of file descriptors, so give connections time to close.
                tracing::warn!(%error, "cannot accept connections: check the limit of open files");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        // Each `continue` below drops the stream, which closes the connection: its socket has
        // failed, even the reserve of the budget is exhausted, or the Service denies its caller.
        let Some(local) = listener_address.or_else(|| stream.local_addr().ok()) else {
            continue;
        };

        let activity = ConnectionActivity::accepted(Tick::of(clock::now()));
        let Ok(admitted) = core.gateway.admission.connection(peer.ip(), &activity) else {
            continue;
        };
        let mut connection = Connection::new(
            &core,
            &stream,
            peer,
            local,
            drain.clone(),
            activity,
            admitted,
        );

        if let Some(function) = &service {
            let Some(client) = connection.authorize_service(&stream, function) else {
                continue;
            };
            connection.service = Some(client);
        }
        spawn_connection(stream, Rc::new(connection), &servers, drain.clone());
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a connection's task is held by its drain watch"
)]
fn spawn_connection(
    stream: TcpStream,
    connection: Rc<Connection>,
    servers: &Servers,
    drain: drain::Watch,
) {
    let server = if connection.has_wide_windows() {
        Rc::clone(&servers.wide)
    } else {
        Rc::clone(&servers.narrow)
    };

    let holder = Arc::clone(connection.admitted.holding());
    let serving = tokio::task::spawn_local(serve_connection(stream, connection, server, drain));
    holder.served_by(serving.abort_handle());
}

/// Serves a connection as a TCP relay, on the fast path, or with hyper. The relay and hyper are
/// boxed to keep the future of an idle connection small.
async fn serve_connection(
    stream: TcpStream,
    connection: Rc<Connection>,
    server: Rc<Server>,
    mut drain: drain::Watch,
) {
    let gateway = connection.gateway();
    let _open = gateway.stats.connection();

    if let Some(ServiceClient { authorization, .. }) = connection.service.as_deref()
        && let Some(function) = connection.service_function()
        && Box::pin(tcp::is_relayed(authorization, &function, &stream)).await
    {
        return Box::pin(tcp::relay(stream, &connection, authorization, function)).await;
    }

    let rate = client_timeouts(&gateway.limits).response;
    let io = ClientStream::new(stream, &connection.activity, rate);
    let left_for_hyper = if connection.allows_fast_path() {
        let serving = pin!(fast_path::serve(&connection, &server.handlers, io));
        let activity = &connection.activity;
        let output = supervise(&connection, &mut drain, serving, |_| activity.is_in_use()).await;
        output.flatten()
    } else {
        Some(io)
    };
    if let Some(io) = left_for_hyper {
        Box::pin(serve_with_hyper(io, &connection, &server, &mut drain)).await;
    }

    if connection.activity.is_stalled() {
        gateway.stats.slow_readers.add(1, &[]);
    }
}

/// Serves all kinds of requests, over HTTP/1.1 and HTTP/2.
async fn serve_with_hyper(
    io: ClientStream,
    connection: &Rc<Connection>,
    server: &Server,
    drain: &mut drain::Watch,
) {
    let service = service_fn(|request: Request<Incoming>| {
        let stream = open_stream(connection, request.version());
        let handlers = Rc::clone(&server.handlers);
        // Boxed, so that a rejected HTTP/2 request whose response is never read stays small. An
        // `async` block around the future would double its size.
        Box::pin(serve_request(
            Rc::clone(connection),
            handlers,
            request,
            stream,
        ))
        .map(Ok::<_, Infallible>)
    });
    let io = TokioIo::new(LimitedHttp2::from_client(TokioIo::new(io)));
    let serving = pin!(server.http.serve_connection_with_upgrades(io, service));

    let output = supervise(connection, drain, serving, |serving| {
        // hyper ends the connection itself after its last request.
        serving.graceful_shutdown();
        true
    })
    .await;
    if let Some(Err(error)) = output {
        tracing::debug!(peer = %connection.peer, error, "connection ended");
    }
}

/// Registers an HTTP/2 request, whose task hyper spawns next.
fn open_stream(connection: &Connection, version: Version) -> Option<Rc<Stream>> {
    if version != Version::HTTP_2 {
        return None;
    }

    let stream = Rc::<Stream>::default();
    connection.streams.add(&stream);
    connection.core.streams.expect(&stream);
    Some(stream)
}

/// Serves the connection until it ends, the client times out, or the drain starts. On drain,
/// `begin_shutdown` is called and returns whether requests are still in flight.
async fn supervise<F: Future>(
    connection: &Connection,
    drain: &mut drain::Watch,
    mut serving: Pin<&mut F>,
    begin_shutdown: impl FnOnce(Pin<&mut F>) -> bool,
) -> Option<F::Output> {
    {
        // `FuturesUnordered` polls this future only when it was woken itself, not on each request.
        let mut interruptions = FuturesUnordered::from_iter([interruption(connection, drain)]);
        let interruption = tokio::select! {
            biased; // timeouts are checked only when the connection has nothing to do
            output = serving.as_mut() => return Some(output),
            interruption = interruptions.next() => interruption,
        };
        if let Some(Interruption::Timeout(too_slow)) = interruption {
            tracing::debug!(peer = %connection.peer, ?too_slow, "closing a connection");
            return None;
        }
    }

    if !begin_shutdown(serving.as_mut()) {
        return None;
    }
    tokio::select! {
        biased; // a finished connection takes precedence over a timeout
        output = serving => Some(output),
        _too_slow = watch_timeouts(connection) => None,
        () = drain.forced() => None,
    }
}

/// The reason why the gateway ends a connection.
enum Interruption {
    Timeout(TooSlow),
    /// The requests in flight may finish.
    Drain,
}

async fn interruption(connection: &Connection, drain: &mut drain::Watch) -> Interruption {
    tokio::select! {
        biased; // the order does not matter
        too_slow = watch_timeouts(connection) => Interruption::Timeout(too_slow),
        () = drain.signaled() => Interruption::Drain,
        () = goaway(connection) => Interruption::Drain,
    }
}

/// Resolves when the client of a Service should reconnect.
async fn goaway(connection: &Connection) {
    match &connection.service {
        Some(service) => service.goaway.notified().await,
        None => std::future::pending().await,
    }
}

/// Resolves when the connection times out. Until then, aborts HTTP/2 requests whose responses are
/// read too slowly.
async fn watch_timeouts(connection: &Connection) -> TooSlow {
    let limits = client_timeouts(&connection.gateway().limits);
    loop {
        let now = Tick::of(clock::now());
        let aborted_streams = connection.streams.end_too_slow(now, limits.response);
        if aborted_streams > 0 {
            connection
                .gateway()
                .stats
                .slow_readers
                .add(aborted_streams, &[]);
        }

        match connection.activity.check(now, limits) {
            Err(fault) => return fault,
            Ok(wait) => tokio::time::sleep(wait.max(Duration::from_millis(1))).await,
        }
    }
}
