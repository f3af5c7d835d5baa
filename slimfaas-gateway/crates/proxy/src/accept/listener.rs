//! One core of the data path, with its own runtime, listening sockets and connections.

use std::convert::Infallible;
use std::future::Future;
use std::io;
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
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::JoinSet;

use super::service_ports::{self, ServicePorts};
use crate::client::streams::{Stream, StreamExecutor};
use crate::client::timeouts::{
    ClientStream, ClientTimeouts, ConnectionActivity, ResponseRate, TooSlow,
};
use crate::context::connection::Connection;
use crate::fast_path::{self, HttpDate};
use crate::queued::deliver::{self, Deliveries};
use crate::upstream::pool::{Pool, PoolLimits};
use crate::wire::h2_limits::LimitedHttp2;
use crate::wire::io::ReadBuffers;
use crate::{Core, Gateway, serve_request};

/// HTTP/2 flow-control windows of a stream and of a connection, in bytes.
const H2_STREAM_WINDOW: u32 = 256 * 1024;
const H2_CONNECTION_WINDOW: u32 = 1024 * 1024;

/// Divisor of the windows of connections without a permit of [`Gateway::h2_windows`]. The result
/// matches what an HTTP/1.1 connection may buffer.
const H2_NARROWER: u32 = 16;

/// Bytes of an HTTP/2 response that are buffered for a slow client, besides the last piece. This
/// fills one frame.
const H2_SEND_BYTES: usize = 16 * 1024;

/// HTTP/2 keep-alive settings. A client that disappears silently is detected after interval plus
/// timeout.
const H2_PING_INTERVAL: Duration = Duration::from_secs(60);
const H2_PING_TIMEOUT: Duration = Duration::from_secs(20);

/// hyper's servers for connections with wide and with narrow HTTP/2 windows.
pub(crate) type Servers = [Rc<auto::Builder<StreamExecutor>>; 2];

/// Runs one core until drained; call it on a thread of its own. It keeps at most
/// `idle_upstream_max` unused connections to functions.
///
/// # Errors
///
/// Fails if the runtime cannot be created, a listener cannot be registered, or an accept loop
/// panics.
pub fn run(
    listeners: Vec<std::net::TcpListener>,
    service_ports: ServicePorts,
    gateway: Arc<Gateway>,
    idle_upstream_max: usize,
    deliveries: Deliveries,
    drain: drain::Watch,
) -> io::Result<()> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())?;
    runtime.block_on(async move {
        let buffers = Rc::<ReadBuffers>::default();
        let connector = Arc::clone(&gateway.connector);
        let limits = pool_limits(&gateway.limits, idle_upstream_max);
        let pool = Pool::new(
            limits,
            Rc::clone(&buffers),
            connector,
            gateway.admission.clone(),
        );
        let streams = StreamExecutor::default();
        let servers = [1, H2_NARROWER]
            .map(|narrower| Rc::new(server(&gateway.limits, narrower, streams.clone())));
        let core = Rc::new(Core {
            gateway,
            pool,
            streams,
            buffers,
            date: HttpDate::default(),
        });
        let mut accepting = JoinSet::new();
        for listener in listeners {
            let listener = TcpListener::from_std(listener)?;
            accepting.spawn_local(accept(
                listener,
                None,
                Rc::clone(&core),
                servers.clone(),
                drain.clone(),
            ));
        }
        accepting.spawn_local(service_ports::listen(
            service_ports,
            Rc::clone(&core),
            servers,
            drain.clone(),
        ));
        accepting.spawn_local(deliver::run(Rc::clone(&core), deliveries, drain.clone()));
        let mut end = drain.clone();
        drop(drain);
        while let Some(ended) = accepting.join_next().await {
            ended.map_err(io::Error::other)?;
        }
        // Connections hold their own watch; this core's runtime must outlive them.
        end.signaled().await;
        core_idle(&core, end).await;
        Ok(())
    })
}

/// Waits until all connections, which each hold a reference to the core, have closed or the drain
/// times out.
async fn core_idle(core: &Rc<Core>, mut end: drain::Watch) {
    let idle = async {
        while Rc::strong_count(core) > 1 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        biased; // an idle core needs no force
        () = idle => {}
        () = end.forced() => {}
    }
}

fn pool_limits(limits: &Limits, idle_total: usize) -> PoolLimits {
    PoolLimits {
        idle: limits.idle_upstream,
        idle_total,
        idle_timeout: limits.idle_upstream_timeout,
        connect_timeout: limits.connect_timeout,
        header_bytes: limits.header_bytes,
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

fn server(
    limits: &Limits,
    narrower: u32,
    streams: StreamExecutor,
) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(streams);
    builder
        .http1()
        // `timeouts` does this, with one timer per connection instead of one per request.
        .header_read_timeout(None)
        .max_buf_size(limits.header_bytes)
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.h2_streams)
        .max_header_list_size(u32::try_from(limits.header_bytes).unwrap_or(u32::MAX))
        .initial_stream_window_size(H2_STREAM_WINDOW / narrower)
        .initial_connection_window_size(H2_CONNECTION_WINDOW / narrower)
        .max_send_buf_size(H2_SEND_BYTES)
        .keep_alive_interval(H2_PING_INTERVAL)
        .keep_alive_timeout(H2_PING_TIMEOUT);
    builder
}

/// Accepts connections until the drain; on the port of a `service`, all are for that function.
pub(crate) async fn accept(
    listener: TcpListener,
    service: Option<FunctionId>,
    core: Rc<Core>,
    [wide, narrow]: Servers,
    mut drain: drain::Watch,
) {
    // Only the local mode identifies callers by the exact address that they connect to, which takes
    // a system call.
    let listening = listener
        .local_addr()
        .ok()
        .filter(|_| !core.gateway.origin_policy.checks_all());
    loop {
        let accepted = tokio::select! {
            biased; // a drained core must not take another connection
            () = drain.signaled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                let Some(local) = listening.or_else(|| stream.local_addr().ok()) else {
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
                if service
                    .as_ref()
                    .is_some_and(|function| !connection.bind_to_service(&stream, function))
                {
                    continue;
                }
                let server = Rc::clone(if connection.has_wide_windows() {
                    &wide
                } else {
                    &narrow
                });
                spawn_connection(stream, Rc::new(connection), server, drain.clone());
            }
            Err(error) => {
                // Out of file descriptors, mostly: those in use must end first.
                tracing::warn!(%error, "cannot accept connections: check the limit of open files");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a connection's task is held by its drain watch"
)]
fn spawn_connection(
    stream: TcpStream,
    connection: Rc<Connection>,
    server: Rc<auto::Builder<StreamExecutor>>,
    drain: drain::Watch,
) {
    let holder = Arc::clone(connection.admitted.holding());
    let serving = tokio::task::spawn_local(serve_connection(stream, connection, server, drain));
    holder.served_by(serving.abort_handle());
}

async fn serve_connection(
    stream: TcpStream,
    connection: Rc<Connection>,
    server: Rc<auto::Builder<StreamExecutor>>,
    mut drain: drain::Watch,
) {
    let gateway = Arc::clone(&connection.core.gateway);
    let _open = gateway.stats.connection();
    if let Some(service) = &connection.service
        && let Some(function) = connection.service_function()
        && Box::pin(service.is_relayed(&function, &stream)).await
    {
        return Box::pin(service_ports::relay(stream, &connection, service, function)).await;
    }
    let limits = client_timeouts(&gateway.limits);
    let io = ClientStream::new(stream, &connection.activity, limits.response);
    let io = if connection.allows_fast_path() {
        let serving = pin!(fast_path::serve(&connection, io));
        let is_in_use = |_: Pin<&mut _>| connection.activity.unused_since().is_none();
        supervise(&connection, limits, &mut drain, serving, is_in_use)
            .await
            .flatten()
    } else {
        Some(io)
    };
    if let Some(io) = io {
        // Boxed to keep the future of other connections small.
        Box::pin(serve_with_hyper(
            io,
            &connection,
            &server,
            limits,
            &mut drain,
        ))
        .await;
    }
    if connection.activity.is_stalled() {
        gateway.stats.slow_readers.add(1, &[]);
    }
}

/// Serves all kinds of requests, over HTTP/1.1 and HTTP/2.
async fn serve_with_hyper(
    io: ClientStream,
    connection: &Rc<Connection>,
    server: &auto::Builder<StreamExecutor>,
    limits: ClientTimeouts,
    drain: &mut drain::Watch,
) {
    let served = Rc::clone(connection);
    let service = service_fn(move |request: Request<Incoming>| {
        let stream = (request.version() == Version::HTTP_2).then(|| {
            let stream = Rc::<Stream>::default();
            served.streams.add(&stream);
            served.core.streams.expect(&stream);
            stream
        });
        // Boxed, so that a rejected HTTP/2 request whose response is never read stays small. An
        // `async` block around the future would double its size.
        Box::pin(serve_request(Rc::clone(&served), request, stream)).map(Ok::<_, Infallible>)
    });
    let io = TokioIo::new(LimitedHttp2::from_client(TokioIo::new(io)));
    let serving = pin!(server.serve_connection_with_upgrades(io, service));
    let finish = |serving: Pin<&mut auto::UpgradeableConnection<'_, _, _, _>>| {
        serving.graceful_shutdown();
        true
    };
    if let Some(Err(error)) = supervise(connection, limits, drain, serving, finish).await {
        tracing::debug!(peer = %connection.peer, error, "connection ended");
    }
}

/// Serves the connection until it ends, the client times out, or the drain starts. On drain,
/// `finish` is called and returns whether requests are still in flight.
async fn supervise<F: Future>(
    connection: &Connection,
    limits: ClientTimeouts,
    drain: &mut drain::Watch,
    mut serving: Pin<&mut F>,
    finish: impl FnOnce(Pin<&mut F>) -> bool,
) -> Option<F::Output> {
    {
        // `FuturesUnordered` polls this future only when it was woken itself, not on each request.
        let event = async {
            tokio::select! {
                biased; // either
                too_slow = watch(connection, limits) => Some(too_slow),
                () = drain.signaled() => None,
                () = goaway(connection) => None,
            }
        };
        let mut events = FuturesUnordered::from_iter([event]);
        let event = tokio::select! {
            biased; // the rest is looked at only when the connection has nothing to do
            ended = serving.as_mut() => return Some(ended),
            event = events.next() => event.flatten(),
        };
        if let Some(too_slow) = event {
            tracing::debug!(peer = %connection.peer, ?too_slow, "closing a connection");
            return None;
        }
    }
    if !finish(serving.as_mut()) {
        return None;
    }
    tokio::select! {
        biased; // what can still finish does
        ended = serving => Some(ended),
        _too_slow = watch(connection, limits) => None,
        () = drain.forced() => None,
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
async fn watch(connection: &Connection, limits: ClientTimeouts) -> TooSlow {
    loop {
        let now = Tick::of(clock::now());
        let ended = connection.streams.end_too_slow(now, limits.response);
        if ended > 0 {
            connection.core.gateway.stats.slow_readers.add(ended, &[]);
        }
        match connection.activity.check(now, limits) {
            Err(fault) => return fault,
            Ok(wait) => tokio::time::sleep(wait.max(Duration::from_millis(1))).await,
        }
    }
}
