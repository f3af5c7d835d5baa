//! `slimfaas gateway`, and the start and shutdown of gateways, which the local mode shares.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use slimfaas_config::env::{self, Loaded};
use slimfaas_config::{Config, OrchestratorConfig};
use slimfaas_gateway::app::source::{self, FunctionSource};
use slimfaas_gateway::app::{self, App};
use slimfaas_kubernetes::restore;
use slimfaas_model::problem::Problem;
use slimfaas_platform::signal::Termination;
use tokio::runtime::{self, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::exit::{CliFailure, problems_error};
use crate::output::note;

/// Maximum wait for blocking disk reads at exit.
const BLOCKING_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn run() -> Result<(), CliFailure> {
    let Loaded {
        mut config,
        warnings,
    } = env::from_process().map_err(CliFailure::invalid_config)?;
    start_log(&config, &warnings)?;
    source::create_or_disable_temporary_store(&mut config);

    let runtime = control_runtime()?;
    let source = open_source(&runtime, &mut config).map_err(CliFailure::invalid_config)?;
    Ok(serve(runtime, vec![(config, source)], |_| {})?)
}

/// Runs `slimfaas restore-workloads`.
pub(super) async fn restore_workloads() -> Result<(), CliFailure> {
    let Loaded { config, .. } = env::from_process().map_err(CliFailure::invalid_config)?;

    restore::run(&config, note)
        .await
        .context("workloads may still be asleep; see docs/operations/kubernetes.md#uninstall")?;
    note(&format!(
        "Restored all workloads of the gateways in {}.",
        config.namespace
    ));
    Ok(())
}

/// Connects to the configured orchestrator.
fn open_source(runtime: &Runtime, config: &mut Config) -> Result<FunctionSource> {
    match &config.orchestrator {
        OrchestratorConfig::Kubernetes => Ok(runtime.block_on(source::kubernetes(config))?),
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

/// Creates the runtime of the main thread.
pub(super) fn control_runtime() -> Result<Runtime> {
    runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start a runtime")
}

pub(super) fn start_log(config: &Config, warnings: &[Problem]) -> Result<()> {
    app::start_log(config)?;
    log_warnings(warnings);
    Ok(())
}

pub(super) fn log_warnings(warnings: &[Problem]) {
    for warning in warnings {
        tracing::warn!(key = warning.key, "{}", warning.message);
    }
}

/// Runs gateways until a termination signal; the local mode may have more than one. `on_started`
/// gets the first gateway, once all listen.
pub(super) fn serve(
    runtime: Runtime,
    gateways: Vec<(Config, FunctionSource)>,
    on_started: impl FnMut(&App),
) -> Result<()> {
    let result = runtime.block_on(async {
        let mut running = start_all(gateways, on_started).await?;
        while let Some(joined) = running.join_next().await {
            joined.context("the gateway panicked")??;
        }
        tracing::info!("ended");
        Ok(())
    });

    // Blocking work must not delay the exit.
    runtime.shutdown_timeout(BLOCKING_SHUTDOWN_TIMEOUT);
    result
}

/// Starts the gateways in reverse order, and calls `on_started` with gateway 0 once all have
/// started. Each stops only after the one that started before it, so gateway 0, on which the others
/// depend, stops last.
async fn start_all(
    gateways: Vec<(Config, FunctionSource)>,
    mut on_started: impl FnMut(&App),
) -> Result<JoinSet<Result<()>>> {
    let mut running = JoinSet::new();
    let mut previous_stopped = None;

    for (index, (config, source)) in gateways.into_iter().enumerate().rev() {
        log_config(&config)?;
        let termination = Termination::listen().context("cannot listen for signals")?;
        let app = App::build(config, source).await.context("cannot start")?;
        if index == 0 {
            on_started(&app);
        }
        log_addresses(&app);

        // The next iteration's gateway waits for this sender to be dropped before it stops.
        let (stopped_sender, stopped) = oneshot::channel();
        running.spawn(async move {
            let result = run_until_terminated(app, termination, previous_stopped).await;
            drop(stopped_sender);
            result
        });
        previous_stopped = Some(stopped);
    }

    Ok(running)
}

/// Runs a gateway until the signal has arrived and the sender of `previous_stopped` is dropped.
async fn run_until_terminated(
    app: App,
    mut termination: Termination,
    previous_stopped: Option<oneshot::Receiver<()>>,
) -> Result<()> {
    let shutdown = async {
        let signal = termination.wait().await;
        if let Some(stopped) = previous_stopped {
            let _ = stopped.await;
        }
        signal
    };
    app.run(shutdown).await.context("the gateway failed")?;
    Ok(())
}

fn log_config(config: &Config) -> Result<()> {
    let json = serde_json::to_string(config).context("failed to serialize the configuration")?;
    tracing::info!(config = %json, "configured");
    Ok(())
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
