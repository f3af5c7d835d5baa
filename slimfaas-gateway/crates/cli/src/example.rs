//! The example function (`slimfaas example-function`) and the example job (`slimfaas example-job`).
//!
//! Benchmarks use the function as their backend, so it must be fast. `command` has the
//! arguments of both, and `routes` the responses of the function.

pub(crate) mod command;
mod routes;

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt, try_join_all};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulShutdown;
use slimfaas_platform::net::{self, TcpListener};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::routes::ExampleFunction;

/// Maximum wait for in-flight requests at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Backoff after a failed accept, which mostly means too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The phases of a simulated slow start.
#[derive(Clone, Copy, Debug)]
struct SlowStart {
    /// Time before the function listens.
    delay: Duration,
    /// Time for which it then answers with 500.
    loading: Duration,
}

/// Serves HTTP/1.1 and h2c on `ports` until `stop`, then finishes running requests. `name` appears
/// in its responses, with the port if there are several. Without an `address`, it listens on all.
///
/// # Errors
/// Fails if it cannot listen on one of the ports.
async fn run(
    address: Option<IpAddr>,
    ports: &[u16],
    name: &str,
    start: SlowStart,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    sleep(start.delay).await;

    let stop = &stop.shared();
    let servers = ports.iter().map(|&port| async move {
        let name = if ports.len() > 1 {
            format!("{name}:{port}")
        } else {
            name.to_owned()
        };
        let listener = match address {
            Some(address) => TcpListener::bind((address, port)).await?,
            None => net::listen_everywhere(port)?,
        };
        serve(listener, &name, start.loading, stop.clone()).await
    });
    try_join_all(servers).await.map(drop)
}

/// The example job: prints each word on a line, with a pause after it.
///
/// # Errors
/// Fails if writing to `out` fails.
async fn work(words: &[String], pause: Duration, mut out: impl io::Write) -> io::Result<()> {
    for word in words {
        writeln!(out, "{word}")?;
        out.flush()?;
        sleep(pause).await;
    }
    Ok(())
}

/// Serves the example function on `listener` until `stop`, and then drains its connections.
/// For the first `loading_time`, most routes answer with 500 to simulate a slow start.
async fn serve(
    listener: TcpListener,
    name: &str,
    loading_time: Duration,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let function = Arc::new(ExampleFunction::new(name, loading_time));

    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).pipeline_flush(true);
    server.http2().timer(TokioTimer::new());

    let graceful = GracefulShutdown::new();
    let mut connections = JoinSet::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        let accepted = tokio::select! {
            // Shutdown is polled first, so that nothing is accepted after it.
            biased;
            () = &mut stop => break,
            accepted = listener.accept() => accepted,
            // Frees the tasks of closed connections.
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, _peer)) = accepted else {
            // The usual cause is a lack of file descriptors, so an immediate retry would spin.
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        // A failure only costs latency, so the connection is served regardless.
        let _ = stream.set_nodelay(true);

        let function = Arc::clone(&function);
        let service = service_fn(move |request| {
            let function = Arc::clone(&function);
            async move { Ok::<_, Infallible>(function.serve(request).await) }
        });
        let connection = server.serve_connection_with_upgrades(TokioIo::new(stream), service);
        connections.spawn(graceful.watch(connection.into_owned()));
    }

    drop(listener);
    // Requests that outlast the timeout are aborted with their tasks.
    let _ = timeout(DRAIN_TIMEOUT, graceful.shutdown()).await;
    Ok(())
}

#[cfg(test)]
mod tests;
