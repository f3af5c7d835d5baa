//! `slimfaas gateway`, and the start and stop of the gateways of a process.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures::future::FutureExt;
use slimfaas_cli::exit::{CliFailure, problems_error};
use slimfaas_config::env::{self, Loaded};
use slimfaas_config::{Config, OrchestratorConfig};
use slimfaas_gateway::app::source::{self, FunctionSource};
use slimfaas_gateway::app::{self, App};
use slimfaas_model::problem::Problem;
use slimfaas_platform::signal::Termination;
use tokio::runtime::Runtime;
use tokio::sync::{Barrier, oneshot};
use tokio::task::JoinSet;

/// Maximum wait for blocking disk reads at exit.
const BLOCKING_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the gateway that the environment configures, until a termination signal.
pub(super) fn run(runtime: Runtime) -> Result<(), CliFailure> {
    // This comes first, because a container's first process loses a signal that it does not handle.
    let mut termination = listen_for_signals(&runtime)?;

    let Loaded {
        mut config,
        warnings,
    } = env::from_process().map_err(CliFailure::invalid_config)?;
    start_log(&config, &warnings)?;
    source::create_or_disable_temporary_store(&mut config);

    let opened = runtime.block_on(async {
        tokio::select! {
            source = Box::pin(open_source(&mut config)) => Some(source),
            _signal = termination.wait() => None,
        }
    });
    let Some(source) = opened else {
        tracing::info!("terminated during the start");
        runtime.shutdown_timeout(BLOCKING_SHUTDOWN_TIMEOUT);
        return Ok(());
    };

    let gateways = vec![(config, source.map_err(CliFailure::invalid_config)?)];
    Ok(run_gateways(runtime, termination, gateways, |_| {})?)
}

pub(super) fn listen_for_signals(runtime: &Runtime) -> Result<Termination> {
    let _context = runtime.enter();
    Termination::listen().context("cannot listen for signals")
}

/// Installs the process-wide logger, and logs `warnings`.
pub(super) fn start_log(config: &Config, warnings: &[Problem]) -> Result<()> {
    app::start_log(config)?;
    log_warnings(warnings);
    Ok(())
}

/// Connects to the configured orchestrator.
async fn open_source(config: &mut Config) -> Result<FunctionSource> {
    match &config.orchestrator {
        #[cfg(feature = "kubernetes")]
        OrchestratorConfig::Kubernetes => Ok(source::kubernetes::connect(config).await?),
        #[cfg(not(feature = "kubernetes"))]
        OrchestratorConfig::Kubernetes => Err(anyhow!(slimfaas_cli::NO_KUBERNETES)),
        OrchestratorConfig::Local => Err(anyhow!("start it with `slimfaas local up`")),
        OrchestratorConfig::Fixed(text) => {
            let (source, warnings) = source::fixed(text, config).map_err(|problems| {
                problems_error("the list of functions is invalid", &problems)
            })?;
            log_warnings(&warnings);
            Ok(source)
        }
    }
}

fn log_warnings(warnings: &[Problem]) {
    for warning in warnings {
        tracing::warn!(key = warning.key, "{}", warning.message);
    }
}

/// Runs gateways until a termination signal; the local mode may have more than one. `on_started`
/// gets the first gateway, once all listen. A Ctrl-C during the shutdown aborts the gateways.
pub(super) fn run_gateways(
    runtime: Runtime,
    termination: Termination,
    gateways: Vec<(Config, FunctionSource)>,
    on_started: impl FnMut(&App),
) -> Result<()> {
    let (signal_sender, signal) = oneshot::channel();
    let result = runtime.block_on(async {
        let running = start_all(signal, gateways, on_started).await?;
        tokio::select! {
            biased; // a shutdown that has completed is not reported as aborted
            result = wait_for_gateways(running) => result,
            () = wait_for_abort(termination, signal_sender) => {
                Err(anyhow!("Ctrl-C aborted the shutdown and the calls in flight"))
            }
        }
    });

    // Blocking work must not delay the exit.
    runtime.shutdown_timeout(BLOCKING_SHUTDOWN_TIMEOUT);
    result
}

/// Waits until all gateways have ended, or one has failed.
async fn wait_for_gateways(mut running: JoinSet<Result<()>>) -> Result<()> {
    while let Some(joined) = running.join_next().await {
        joined.context("the gateway panicked")??;
    }
    tracing::info!("ended");
    Ok(())
}

/// Sends the name of the first signal to `gateways`, and then waits for a Ctrl-C. Other signals do
/// not abort the shutdown, since supervisors and closing terminals may send several.
async fn wait_for_abort(mut termination: Termination, gateways: oneshot::Sender<&'static str>) {
    let signal = termination.wait().await;
    let _ = gateways.send(signal);

    termination.wait_for_ctrl_c().await;
}

/// Starts the gateways in reverse order, and calls `on_started` with gateway 0 once all have
/// started.
///
/// At the signal, all drain their requests at once, while the store still has its majority. Then
/// they stop one after the other. Gateway 0 is the last, because it runs the local processes.
async fn start_all(
    signal: oneshot::Receiver<&'static str>,
    gateways: Vec<(Config, FunctionSource)>,
    mut on_started: impl FnMut(&App),
) -> Result<JoinSet<Result<()>>> {
    let signal = async move { signal.await.unwrap_or("aborted") }.shared();
    let all_drained = Arc::new(Barrier::new(gateways.len()));
    let mut running = JoinSet::new();
    let mut previous_stopped = None;

    for (index, (config, source)) in gateways.into_iter().enumerate().rev() {
        let json =
            serde_json::to_string(&config).context("failed to serialize the configuration")?;
        tracing::info!(config = %json, "configured");

        let app = App::build(config, source).await.context("cannot start")?;
        if index == 0 {
            on_started(&app);
        }
        log_addresses(&app);

        // The next iteration's gateway waits for this sender to be dropped before it stops.
        let (stopped_sender, stopped) = oneshot::channel();
        let signal = signal.clone();
        let turn = wait_for_turn(Arc::clone(&all_drained), previous_stopped);
        running.spawn(async move {
            let result = Box::pin(app.run(signal, turn)).await;
            drop(stopped_sender);
            result.context("the gateway failed")?;
            Ok(())
        });
        previous_stopped = Some(stopped);
    }

    Ok(running)
}

/// Waits until all gateways have drained, and the sender of `previous_stopped` is dropped.
///
/// A gateway that fails never arrives here. [`run_gateways`] then aborts the others.
async fn wait_for_turn(all_drained: Arc<Barrier>, previous_stopped: Option<oneshot::Receiver<()>>) {
    all_drained.wait().await;
    if let Some(stopped) = previous_stopped {
        let _ = stopped.await;
    }
}

fn log_addresses(app: &App) {
    let urls: Vec<String> = app
        .addresses()
        .iter()
        .map(|address| format!("http://{address}"))
        .collect();
    tracing::info!(
        addresses = urls.join(" "),
        version = env!("CARGO_PKG_VERSION"),
        "serving"
    );
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[test]
    fn a_turn_comes_after_all_drains_and_the_previous_stop() {
        let all_drained = Arc::new(Barrier::new(2));
        let (first_running, first_stopped) = oneshot::channel();
        let mut first = pin!(wait_for_turn(Arc::clone(&all_drained), None));
        let mut second = pin!(wait_for_turn(all_drained, Some(first_stopped)));

        assert_eq!(first.as_mut().now_or_never(), None);

        assert_eq!(second.as_mut().now_or_never(), None);
        assert_eq!(first.now_or_never(), Some(()));

        drop(first_running);
        assert_eq!(second.now_or_never(), Some(()));
    }
}
