//! Loads the options, starts the workers of each binding, and drains them at shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::StatusCode;
use slimfaas_model::problem::Problem;
use slimfaas_platform::drain;
use slimfaas_platform::net;
use slimfaas_platform::signal::Termination;
use slimfaas_platform::workers::Workers;
use tokio::task::JoinSet;

use crate::gateway::GatewayClient;
use crate::metrics::ConnectorMetrics;
use crate::options::{self, DeliveryMode, KafkaOptions};
use crate::{client, consumer, monitor};

/// Maximum wait for in-flight requests after SIGTERM; Kubernetes allows 30 s in total.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads the options from environment variables and from the properties file that they name.
///
/// # Errors
/// Returns all invalid options at once, or else the client properties that librdkafka rejects.
pub fn load_options(variables: &BTreeMap<String, String>) -> Result<KafkaOptions, Vec<Problem>> {
    let read = |file: &str| std::fs::read_to_string(file).map_err(|error| error.to_string());
    let options = options::load(variables, read)?;
    let problems = client::check(&options);
    if problems.is_empty() {
        Ok(options)
    } else {
        Err(problems)
    }
}

/// Runs the connector on the calling thread until SIGTERM or SIGINT, then drains. librdkafka has
/// its own threads.
///
/// # Errors
/// Fails if the runtime, the signal handlers or the metrics port cannot be set up, or if a worker
/// fails.
pub fn run(options: &KafkaOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start a runtime")?;
    let result = runtime.block_on(serve(options));
    // Calls to Kafka may still block.
    runtime.shutdown_background();
    result
}

async fn serve(options: &KafkaOptions) -> anyhow::Result<()> {
    let mut termination = Termination::listen().context("cannot listen for signals")?;
    let (trigger, watch) = drain::channel();
    let metrics = Arc::<ConnectorMetrics>::default();
    let mut workers = Workers::default();
    let listener = net::listen_everywhere(options.port)
        .with_context(|| format!("cannot listen on port {}", options.port))?;
    let shown = Arc::clone(&metrics);
    let server = net::status::serve(listener, move |path| match path {
        "/metrics" => (StatusCode::OK, shown.text()),
        "/health" => (StatusCode::OK, "OK".to_owned()),
        _ => (StatusCode::NOT_FOUND, String::new()),
    });
    // It serves until the process ends.
    let _server = JoinSet::from_iter([server]);
    for binding in &options.bindings {
        let name = format!("{} to {}", binding.topic, binding.target);
        let binding = Arc::new(binding.clone());
        let client = client::ClientSettings::new(options, &binding);
        let gateway = Arc::new(GatewayClient::new(options, &binding, &metrics));
        let stop = watch.named(&name);
        workers.spawn(
            format!("monitor of {name}"),
            monitor::run(client.clone(), Arc::clone(&gateway), stop.clone()),
        );
        if !matches!(binding.delivery, DeliveryMode::Wake(_)) {
            workers.spawn(
                format!("consumer of {name}"),
                consumer::run(client, gateway, stop),
            );
        }
        tracing::info!(
            topic = binding.topic,
            group = binding.group,
            target = binding.target,
            delivery = ?binding.delivery,
            "started"
        );
    }
    drop(watch);
    tokio::select! {
        // A failure first: its name must not be lost.
        biased;
        failure = workers.failed() => return Err(failure.into()),
        signal = termination.wait() => tracing::info!(signal, "stopping"),
    }
    trigger.drain(DRAIN_TIMEOUT).await;
    workers
        .join(Duration::from_secs(5))
        .await
        .map_or(Ok(()), |failure| Err(failure.into()))
}
