//! Accepts the connections of one port, and serves each until it ends or times out.

use std::error::Error;
use std::net::SocketAddr;
use std::pin::pin;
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
use slimfaas_model::service::ServiceTarget;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::net::{TcpListener, TcpStream};

use crate::client::streams::{Stream, StreamExecutor};
use crate::client::timeouts::{
    ClientStream, ClientTimeouts, ConnectionActivity, ResponseRate, TooSlow,
};
use crate::context::connection::Connection;
use crate::context::gateway::Core;
use crate::forward::{recent_caller, tcp};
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

/// Accepts connections until the drain; on the port of a `service`, all are for that target.
pub(super) async fn accept(
    listener: TcpListener,
    service: Option<ServiceTarget>,
    core: Rc<Core>,
    servers: Servers,
    mut drain: drain::Watch,
) {
    // Only the local mode identifies callers by the exact address that they connect to, which takes
    // a system call.
    let cached_local_address = if core.gateway.origin_policy.is_local_mode() {
        None
    } else {
        listener.local_addr().ok()
    };

    loop {
        let accept_result = tokio::select! {
            biased; // a drained core must not take another connection
            () = drain.signaled() => return,
            result = listener.accept() => result,
        };
        let (stream, peer) = match accept_result {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is a lack of file descriptors, so give connections time to close.
                tracing::warn!(%error, "cannot accept connections: check the limit of open files");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        // Dropping the stream closes a connection that has already failed or is not admitted.
        if let Some(local) = cached_local_address.or_else(|| stream.local_addr().ok())
            && let Some(connection) = admit(&core, &stream, peer, local, service.as_ref(), &drain)
        {
            spawn_connection(stream, connection, &servers, drain.clone());
        }
    }
}

/// Creates the state of an accepted connection. Returns `None` if the connection budget and its
/// reserve are exhausted, or the Service denies the caller.
fn admit(
    core: &Rc<Core>,
    stream: &TcpStream,
    peer: SocketAddr,
    local: SocketAddr,
    service: Option<&ServiceTarget>,
    drain: &drain::Watch,
) -> Option<Rc<Connection>> {
    let activity = ConnectionActivity::accepted(Tick::of(clock::now()));
    let admission = &core.gateway.admission;
    let payer = core.gateway.payer(peer.ip());
    let grant = admission.connection(payer, &activity).ok()?;
    let mut connection = Connection::new(core, stream, peer, local, drain.clone(), activity, grant);

    if let Some(target) = service {
        connection.service = Some(connection.authorize_service(target)?);
    }
    Some(Rc::new(connection))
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

/// Serves a connection as a TCP relay, or as HTTP.
async fn serve_connection(
    stream: TcpStream,
    connection: Rc<Connection>,
    server: Rc<Server>,
    mut drain: drain::Watch,
) {
    let gateway = connection.gateway();
    let _open_connection_guard = gateway.stats.connection();

    // Only the port of a Service can carry protocols other than HTTP.
    if let Some(service) = connection.service.as_deref() {
        let Some(function) = Box::pin(connection.admit_to_service()).await else {
            return;
        };
        let authorization = &service.authorization;
        if Box::pin(tcp::is_relayed(authorization, &function, &stream)).await {
            return Box::pin(tcp::relay(stream, &connection, authorization)).await;
        }
    }

    if gateway.origin_policy.is_local_mode() {
        Box::pin(recent_caller::identify_local_caller(&connection)).await;
    }

    let response_rate_min = client_timeouts(&gateway.limits).response;
    let io = ClientStream::new(stream, &connection.activity, response_rate_min);
    serve_http(io, &connection, &server, &mut drain).await;

    if connection.activity.is_slow_reader() {
        gateway.stats.slow_readers.add(1, &[]);
    }
}

/// Serves HTTP/1.1 or HTTP/2 until the connection ends or times out.
async fn serve_http(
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
        .map(Ok::<_, !>)
    });

    // The filter uses tokio's I/O traits, while the stream and the server use hyper's.
    let io = TokioIo::new(LimitedHttp2::from_client(TokioIo::new(io)));
    let mut serving = pin!(server.http.serve_connection_with_upgrades(io, service));

    // `FuturesUnordered` polls this future only when it was woken itself, not on each request.
    let mut watchdog = FuturesUnordered::from_iter([timeout_or_drain(connection, drain)]);
    let interruption = tokio::select! {
        biased; // timeouts are checked only when the connection has nothing to do
        result = &mut serving => return log_end(connection, result),
        interruption = watchdog.next() => interruption,
    };
    drop(watchdog);
    if let Some(Interruption::Timeout(too_slow)) = interruption {
        tracing::debug!(peer = %connection.peer, ?too_slow, "closing a connection");
        return;
    }

    // hyper ends the connection itself after its last request.
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        biased; // a finished connection takes precedence over a timeout
        result = serving => log_end(connection, result),
        _too_slow = watch_timeouts(connection) => {}
        () = drain.forced() => {}
    }
}

fn log_end(connection: &Connection, result: Result<(), Box<dyn Error + Send + Sync>>) {
    if let Err(error) = result {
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

/// The reason why the gateway ends a connection.
enum Interruption {
    Timeout(TooSlow),
    /// The requests in flight may finish.
    Drain,
}

async fn timeout_or_drain(connection: &Connection, drain: &mut drain::Watch) -> Interruption {
    tokio::select! {
        biased; // the order does not matter
        too_slow = watch_timeouts(connection) => Interruption::Timeout(too_slow),
        () = drain.signaled() => Interruption::Drain,
        () = connection.goaway.notified() => Interruption::Drain,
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
