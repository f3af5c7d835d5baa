//! The production gateway for a fixed list of functions, with a worker that panics on SIGUSR1.

use anyhow::{Result, anyhow, bail};
use slimfaas_config::OrchestratorConfig;
use slimfaas_config::env::{self, Loaded};
use slimfaas_gateway::app::{App, source};
use slimfaas_platform::signal::Termination;
use tokio::signal::unix::{SignalKind, signal};

fn main() -> Result<()> {
    let Loaded { config, .. } = env::from_process()?;
    slimfaas_telemetry::log::start(&config.log)?;

    let OrchestratorConfig::Fixed(functions) = &config.orchestrator else {
        bail!("it needs MOCK_KUBERNETES_FUNCTIONS")
    };
    let (mut source, _) =
        source::fixed(functions, &config).map_err(|problems| anyhow!("{problems:?}"))?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        source.worker = panic_on_sigusr1(source.worker)?;

        let mut termination = Termination::listen()?;
        let app = App::build(config, source).await?;
        app.run(termination.wait(), async {}).await?;
        Ok(())
    })
}

/// Wraps `worker` so that it panics when the process receives SIGUSR1.
fn panic_on_sigusr1(worker: source::OrchestratorWorker) -> Result<source::OrchestratorWorker> {
    let mut panic_signal = signal(SignalKind::user_defined1())?;
    let wrapped: source::OrchestratorWorker = Box::new(move |readiness, shutdown| {
        Box::pin(async move {
            tokio::select! {
                () = worker(readiness, shutdown) => {}
                _ = panic_signal.recv() => panic!("out of luck"),
            }
        })
    });
    Ok(wrapped)
}
