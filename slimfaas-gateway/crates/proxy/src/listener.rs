//! One core of the traffic plane: its own runtime, listening sockets and connections.

use std::convert::Infallible;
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
use hyper_util::rt::TokioTimer;
use hyper_util::server::conn::auto;
use slimfaas_config::Limits;
use slimfaas_runtime::clock::{self, Tick};
use slimfaas_runtime::drain;
use slimfaas_runtime::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::JoinSet;

use super::streams::{Stream, StreamExecutor};
use super::upstream::{Pool, PoolLimits};
use super::{Core, Gateway, direct, serve_request};
use crate::caller::Connection;
use crate::deliver::{self, Deliveries};
use crate::direct::HttpDate;
use crate::io::ReadBuffers;
use crate::pace::{Pace, PaceLimits, PacedStream, ResponseRate, TooSlow};

/// HTTP/2: most bytes of one stream, and of one connection, that hyper holds until we read them.
const H2_STREAM_WINDOW: u32 = 256 * 1024;
const H2_CONNECTION_WINDOW: u32 = 1024 * 1024;

/// HTTP/2 connections that have these windows: together 32 MiB. Further ones have a sixteenth of them, which is what a
/// connection of HTTP/1.1 may buffer too.
pub const H2_WIDE_WINDOWS: usize = 32;
const H2_NARROWER: u32 = 16;

/// HTTP/2: bytes of one response that wait for a slow client, beside the last piece. The least that fills a frame.
const H2_SEND_BYTES: usize = 16 * 1024;

/// HTTP/2: a client that has vanished without a word (a laptop that sleeps) is noticed after both.
const H2_PING_INTERVAL: Duration = Duration::from_secs(60);
const H2_PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs one core until drained; call it on a thread of its own. It keeps at most `kept_upstream` unused connections to
/// functions.
pub fn run(
    listeners: Vec<std::net::TcpListener>,
    gateway: Arc<Gateway>,
    kept_upstream: usize,
    deliveries: Deliveries,
    drain: drain::Watch,
) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
    runtime.block_on(async move {
        let buffers = Rc::<ReadBuffers>::default();
        let pool = Pool::new(pool_limits(&gateway.limits, kept_upstream), Rc::clone(&buffers));
        let streams = StreamExecutor::default();
        let servers = [1, H2_NARROWER].map(|narrower| Rc::new(server(&gateway.limits, narrower, streams.clone())));
        let core = Rc::new(Core { gateway, pool, streams, buffers, date: HttpDate::default() });
        let mut accepting = JoinSet::new();
        for listener in listeners {
            let listener = TcpListener::from_std(listener)?;
            accepting.spawn_local(accept(listener, Rc::clone(&core), servers.clone(), drain.clone()));
        }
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

/// Every connection holds the core; so it is ours alone once they are gone.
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

fn pace_limits(limits: &Limits) -> PaceLimits {
    PaceLimits {
        head: limits.headers_timeout,
        idle: limits.keep_alive_timeout,
        response: ResponseRate {
            bytes_per_second: limits.response_bytes_per_second,
            grace: limits.response_rate_grace,
        },
    }
}

fn server(limits: &Limits, narrower: u32, streams: StreamExecutor) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(streams);
    builder
        .http1()
        // `pace` does this, with one timer for a connection instead of one for each request.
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

async fn accept(
    listener: TcpListener,
    core: Rc<Core>,
    [wide, narrow]: [Rc<auto::Builder<StreamExecutor>>; 2],
    mut drain: drain::Watch,
) {
    loop {
        let accepted = tokio::select! {
            biased; // a drained core must not take another connection
            () = drain.signaled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                let Ok(local) = stream.local_addr() else { continue };
                let pace = Pace::accepted(Tick::of(clock::now()));
                let Ok(admitted) = core.gateway.admission.connection(peer.ip(), &pace) else { continue };
                let connection = Connection::new(&core, &stream, peer, local, drain.clone(), pace, admitted);
                let server = Rc::clone(if connection.has_wide_windows() { &wide } else { &narrow });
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

#[expect(clippy::disallowed_methods, reason = "a connection's task is held by its drain watch")]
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
    let limits = pace_limits(&gateway.limits);
    let io = PacedStream::new(stream, &connection.pace, limits.response);
    let io = if connection.may_be_direct() {
        let serving = pin!(direct::serve(&connection, io));
        let is_in_use = |_: Pin<&mut _>| connection.pace.unused_since().is_none();
        attend(&connection, limits, &mut drain, serving, is_in_use).await.flatten()
    } else {
        Some(io)
    };
    if let Some(io) = io {
        // Boxed to keep the future of other connections small.
        Box::pin(serve_with_hyper(io, &connection, &server, limits, &mut drain)).await;
    }
    if connection.pace.is_stalled() {
        gateway.stats.not_taken(1);
    }
}

/// Serves all kinds of requests, over HTTP/1.1 and HTTP/2.
async fn serve_with_hyper(
    io: PacedStream,
    connection: &Rc<Connection>,
    server: &auto::Builder<StreamExecutor>,
    limits: PaceLimits,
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
        // Boxed, so that an HTTP/2 request that was refused, and whose response the client does not take, is small. And an
        // `async` block around it would have twice its size.
        Box::pin(serve_request(Rc::clone(&served), request, stream)).map(Ok::<_, Infallible>)
    });
    let serving = pin!(server.serve_connection_with_upgrades(io, service));
    let finish = |serving: Pin<&mut auto::UpgradeableConnection<'_, _, _, _>>| {
        serving.graceful_shutdown();
        true
    };
    if let Some(Err(error)) = attend(connection, limits, drain, serving, finish).await {
        tracing::debug!(peer = %connection.peer, error, "connection ended");
    }
}

/// Serves the connection until it ends, the client is too slow, or the gateway shuts down. Then `finish` is called, and
/// returns whether there is something to finish.
async fn attend<F: Future>(
    connection: &Connection,
    limits: PaceLimits,
    drain: &mut drain::Watch,
    mut serving: Pin<&mut F>,
    finish: impl FnOnce(Pin<&mut F>) -> bool,
) -> Option<F::Output> {
    {
        // In a collection, because that polls it only when it was woken itself, and not for each request.
        let event = async {
            tokio::select! {
                biased; // either
                too_slow = watch(connection, limits) => Some(too_slow),
                () = drain.signaled() => None,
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

/// Resolves when the client has been too slow. Until then it ends single requests whose responses are not taken.
async fn watch(connection: &Connection, limits: PaceLimits) -> TooSlow {
    loop {
        let now = Tick::of(clock::now());
        let ended = connection.streams.end_too_slow(now, limits.response);
        connection.core.gateway.stats.not_taken(ended);
        match connection.pace.check(now, limits) {
            Err(fault) => return fault,
            Ok(wait) => tokio::time::sleep(wait.max(Duration::from_millis(1))).await,
        }
    }
}
