//! Loads the options, starts the workers of each binding, and drains them at shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::StatusCode;
use slimfaas_model::problem::Problem;
use slimfaas_platform::drain::{self, Watch};
use slimfaas_platform::net::{self, TcpListener};
use slimfaas_platform::signal::Termination;
use slimfaas_platform::workers::Workers;
use slimfaas_telemetry::Telemetry;
use tokio::task::JoinSet;

use crate::delivery::Deliverer;
use crate::gateway::GatewayClient;
use crate::metrics::ConnectorMetrics;
use crate::options::{self, KafkaOptions};
use crate::{client, consumer, monitor};

/// Maximum wait for in-flight requests after SIGTERM; Kubernetes allows 30 s in total.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum wait for the workers to end after the drain.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Memory for telemetry while the collector is unreachable.
const SPAN_BACKLOG_BYTES: usize = 8 << 20;

/// Reads the options from environment variables and from the properties file that they name.
///
/// # Errors
/// Returns all invalid options at once, or else the client properties that librdkafka rejects.
pub fn load_options(variables: &BTreeMap<String, String>) -> Result<KafkaOptions, Vec<Problem>> {
    let options = options::load(variables, |file| std::fs::read_to_string(file))?;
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
/// Fails if the runtime, the signal handlers, the metrics port or the export of traces cannot be
/// set up, or if a worker fails.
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

/// Runs all bindings until a worker fails or a signal arrives; after a signal, drains them.
async fn serve(options: &KafkaOptions) -> anyhow::Result<()> {
    let mut termination = Termination::listen().context("cannot listen for signals")?;

    let metrics = Arc::<ConnectorMetrics>::default();
    let listener = net::listen_everywhere(options.port)
        .with_context(|| format!("cannot listen on port {}", options.port))?;
    // Not a worker, since probes must also be answered during the drain.
    let mut status_server = JoinSet::new();
    status_server.spawn(serve_status(listener, Arc::clone(&metrics)));

    for warning in &options.warnings {
        tracing::warn!("{warning}");
    }
    let has_function = |_: &_| false;
    let telemetry = Telemetry::start(&options.telemetry, None, SPAN_BACKLOG_BYTES, has_function);

    let (drain_trigger, drain_watch) = drain::channel();
    let mut workers = Workers::default();
    for binding in &options.bindings {
        let tracer = telemetry.tracer.clone();
        let gateway = GatewayClient::new(options, binding, &metrics, tracer);
        start_binding(&mut workers, options, Arc::new(gateway), &drain_watch);
    }
    // The drain waits until every watch is dropped, including this one.
    drop(drain_watch);

    tokio::select! {
        biased; // a failure must not be mistaken for a clean stop
        failure = workers.failed() => return Err(failure.into()),
        signal = termination.wait() => tracing::info!(signal, "stopping"),
    }

    drain_trigger.drain(DRAIN_TIMEOUT).await;
    let failure = workers.join(JOIN_TIMEOUT).await;
    telemetry.flush().await;

    match failure {
        Some(failure) => Err(failure.into()),
        None => Ok(()),
    }
}

async fn serve_status(listener: TcpListener, metrics: Arc<ConnectorMetrics>) {
    net::status::serve(listener, move |path| match path {
        "/metrics" => (StatusCode::OK, metrics.text()),
        "/health" => (StatusCode::OK, "OK".to_owned()),
        _ => (StatusCode::NOT_FOUND, String::new()),
    })
    .await;
}

/// Spawns the monitor of a binding, and its consumer unless the function reads the topic itself.
fn start_binding(
    workers: &mut Workers,
    options: &KafkaOptions,
    gateway: Arc<GatewayClient>,
    drain_watch: &Watch,
) {
    let binding = Arc::clone(&gateway.binding);
    let name = format!("{} to {}", binding.topic, binding.target);
    let settings = client::ClientSettings::new(options, &binding);
    let stop = drain_watch.named(&name);

    let monitor = monitor::run(settings.clone(), Arc::clone(&gateway), stop.clone());
    workers.spawn(format!("monitor of {name}"), monitor);

    if binding.joins_group() {
        let consumer = consumer::run(settings, Arc::new(Deliverer::new(gateway)), stop);
        workers.spawn(format!("consumer of {name}"), consumer);
    }

    tracing::info!(
        topic = binding.topic,
        group = binding.group,
        function = binding.target,
        delivery = ?binding.delivery,
        "started"
    );
}
