//! The example function (`slimfaas example-function`) and the example job (`slimfaas example-job`).
//!
//! Benchmarks use the function as their backend, so it must be fast.

mod routes;

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulShutdown;
use slimfaas_runtime::net::{self, TcpListener};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Maximum wait for in-flight requests at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Backoff after a failed accept, which mostly means too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Serves HTTP/1.1 and h2c on `port` until `stop`, then finishes running requests. `name` appears in its responses.
/// `start_delay` simulates a slow start.
///
/// # Errors
/// Fails if it cannot listen on `port`.
pub async fn run(port: u16, name: &str, start_delay: Duration, stop: impl Future<Output = ()>) -> io::Result<()> {
    sleep(start_delay).await;
    let listener = net::listen(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
        // Fall back to IPv4.
        .or_else(|_| net::listen(SocketAddr::from(([0, 0, 0, 0], port))))?;
    serve(TcpListener::from_std(listener)?, name, stop).await
}

/// The example job: prints each word on a line, with a pause after it.
///
/// # Errors
/// Fails if writing to `out` fails.
pub async fn work(words: &[String], pause: Duration, mut out: impl io::Write) -> io::Result<()> {
    for word in words {
        writeln!(out, "{word}")?;
        out.flush()?;
        sleep(pause).await;
    }
    Ok(())
}

async fn serve(listener: TcpListener, name: &str, stop: impl Future<Output = ()>) -> io::Result<()> {
    let name: Arc<str> = name.into();
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).pipeline_flush(true);
    server.http2().timer(TokioTimer::new());
    let graceful = GracefulShutdown::new();
    let mut connections = JoinSet::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
            // Shutdown is polled first, so that nothing is accepted after it.
            biased;
            () = &mut stop => break,
            accepted = listener.accept() => {
                let Ok((stream, _peer)) = accepted else {
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                };
                stream.set_nodelay(true).ok();
                let name = Arc::clone(&name);
                let service = service_fn(move |request| {
                    let name = Arc::clone(&name);
                    async move { Ok::<_, Infallible>(routes::serve(request, &name).await) }
                });
                let connection = server.serve_connection_with_upgrades(TokioIo::new(stream), service);
                let connection = graceful.watch(connection.into_owned());
                connections.spawn(async move { connection.await.ok(); });
            }
            Some(_) = connections.join_next() => {}
        }
    }
    drop(listener);
    timeout(DRAIN_TIMEOUT, graceful.shutdown()).await.ok();
    Ok(())
}

#[cfg(test)]
mod tests;
