//! The example function (`slimfaas example-function`) and the example job (`slimfaas example-job`).
//!
//! Benchmarks use the function as their backend, so it must be fast. `routes` has its responses.

mod routes;

use std::future::Future;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use futures::future::{FutureExt, try_join_all};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulShutdown;
use slimfaas_cli::exit::CliFailure;
use slimfaas_platform::net::{self, TcpListener};
use slimfaas_platform::signal::Termination;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::routes::ExampleFunction;

/// Maximum wait for in-flight requests at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Backoff after a failed accept, which mostly means too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

#[derive(Args)]
pub(crate) struct ExampleFunctionArguments {
    /// The IP address to listen on; by default, all of them.
    #[arg(long)]
    address: Option<IpAddr>,
    /// The port to listen on, or several separated by commas.
    #[arg(long, env = "PORT", default_value = "8080", value_delimiter = ',')]
    port: Vec<u16>,
    /// The name to show in responses.
    #[arg(long, env = "FUNCTION_NAME", default_value = "example")]
    name: String,
    /// The replica index, appended to the name.
    #[arg(long, env = "SLIMFAAS_REPLICA_INDEX", default_value_t = 0)]
    replica: u32,
    /// Delay before listening, in milliseconds, to simulate a slow start.
    #[arg(long, env = "START_DELAY_MS", default_value_t = 0)]
    start_delay_ms: u64,
    /// Time for which calls get 500 once it listens, in milliseconds. /health succeeds
    /// meanwhile.
    #[arg(long, env = "LOADING_MS", default_value_t = 0)]
    loading_ms: u64,
}

#[derive(Args)]
pub(crate) struct ExampleJobArguments {
    words: Vec<String>,
    /// Pause after each word, in milliseconds.
    #[arg(long, env = "PAUSE_MS", default_value_t = 0)]
    pause_ms: u64,
    /// The job's exit code.
    #[arg(long, env = "EXIT_CODE", default_value_t = 0)]
    exit_code: u8,
}

/// Serves HTTP/1.1 and h2c until a termination signal, then finishes running requests. The name
/// appears in the responses, with the port if there are several.
pub(crate) async fn run_function(arguments: &ExampleFunctionArguments) -> anyhow::Result<()> {
    let mut termination = Termination::listen().context("cannot listen for signals")?;
    let stop = &termination.wait().map(drop).shared();
    sleep(Duration::from_millis(arguments.start_delay_ms)).await;

    let servers = arguments.port.iter().map(|&port| async move {
        let mut name = format!("{}-{}", arguments.name, arguments.replica);
        if arguments.port.len() > 1 {
            name += &format!(":{port}");
        }
        let listener = match arguments.address {
            Some(address) => TcpListener::bind((address, port)).await?,
            None => net::listen_everywhere(port)?,
        };
        let loading_time = Duration::from_millis(arguments.loading_ms);
        serve(listener, &name, loading_time, stop.clone()).await
    });
    try_join_all(servers)
        .await
        .context("the example function failed")?;
    Ok(())
}

/// Prints each word on a line, with a pause after it.
pub(crate) async fn run_job(arguments: ExampleJobArguments) -> Result<(), CliFailure> {
    for word in &arguments.words {
        writeln!(io::stdout(), "{word}").context("the example job cannot write")?;
        sleep(Duration::from_millis(arguments.pause_ms)).await;
    }

    if arguments.exit_code != 0 {
        let error = anyhow!("the example job failed as requested");
        return Err(CliFailure::new(arguments.exit_code, error));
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
            async move { Ok::<_, !>(function.serve(request).await) }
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
