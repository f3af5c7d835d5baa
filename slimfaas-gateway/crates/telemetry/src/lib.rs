//! The gateway's logs, metrics and traces, on the OpenTelemetry SDK. Other crates report to this
//! one; it imports none of those that it reports on.
//!
//! [`log`] sets up logging, and [`Telemetry`] the rest. [`metrics`] serves the instruments that
//! each crate declares. [`trace`] has the trace context and sampling, and [`propagation`] its
//! headers. [`tracer`] builds the spans of requests when they have ended, and records the metrics
//! of OpenTelemetry's semantic conventions. [`otlp`] exports all three signals.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod log;
pub mod metrics;
pub mod otlp;
mod process;
pub mod propagation;
pub mod trace;
pub mod tracer;

use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::Config;
use slimfaas_model::function::FunctionId;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::metrics::Metrics;
use crate::otlp::SpanQueue;
use crate::tracer::Tracer;

/// Timeout of the final export at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A blocking call that exports what remains of one signal.
type Flush = Box<dyn FnOnce() + Send>;

/// The metrics and traces of one gateway.
pub struct Telemetry {
    /// The metrics, which exist also without an export.
    pub metrics: Arc<Metrics>,
    /// The tracer; `None` unless traces or metrics are exported.
    pub tracer: Option<Arc<Tracer>>,
    shutdown_hooks: Vec<Flush>,
}

impl Telemetry {
    /// Starts the configured exports, on threads of the OpenTelemetry SDK.
    ///
    /// `backlog_bytes` limits the data that is buffered while the collector is unreachable.
    /// `memory_limit` bounds the number of series, and `function_exists` hides the histograms of
    /// deleted functions. An export that cannot start is a warning.
    pub fn start(
        config: &Config,
        memory_limit: Option<u64>,
        backlog_bytes: usize,
        function_exists: impl Fn(&FunctionId) -> bool + Send + Sync + 'static,
    ) -> Self {
        propagation::set_global(&config.otlp.propagators);
        let mut export_stats = Vec::new();
        let mut shutdown_hooks: Vec<Flush> = Vec::new();

        let mut conventions = None;
        let metrics = if let Some(target) = &config.otlp.metrics
            && let Some((provider, export)) =
                otlp::warn_unless_started("metrics", otlp::meter_provider(config, target))
        {
            let histograms = config.otlp.histograms;
            let exists = Box::new(function_exists);
            let metrics = Metrics::exported(provider, memory_limit, histograms, exists);
            conventions = Some(metrics.conventions());
            export_stats.push(export);
            shutdown_hooks.push(Box::new(metrics.shutdown_hook()));
            metrics
        } else {
            Metrics::new(memory_limit, function_exists)
        };

        // Logs take another quarter of the backlog, in `log::start_exported`.
        let span_backlog_bytes = backlog_bytes / 2;
        let tracer = if let Some(target) = &config.otlp.traces
            && let Some(queue) = otlp::warn_unless_started(
                "traces",
                SpanQueue::start(config, target, span_backlog_bytes),
            ) {
            let queue = Arc::new(queue);
            let tracer_queue = Arc::clone(&queue);
            let tracer = Tracer::new(&config.otlp, move |span| tracer_queue.push(span));
            export_stats.push(Arc::clone(&queue.export));
            shutdown_hooks.push(Box::new(move || queue.shutdown()));
            Some(tracer)
        } else {
            None
        };
        let tracer = match conventions {
            Some(meter) => {
                let tracer = tracer.unwrap_or_else(|| Tracer::without_spans(&config.otlp));
                Some(tracer.with_metrics(&meter))
            }
            None => tracer,
        };

        if let Some(logs) = log::EXPORTED.get() {
            export_stats.push(Arc::clone(&logs.export));
            // Not shut down, since other gateways in this process may still log.
            shutdown_hooks.push(Box::new(|| logs.flush()));
        }

        otlp::register(&metrics.instruments(), export_stats);
        Self {
            metrics: Arc::new(metrics),
            tracer: tracer.map(Arc::new),
            shutdown_hooks,
        }
    }

    /// Exports what remains, for at most two seconds.
    pub async fn flush(self) {
        let all_flushed =
            futures::future::join_all(self.shutdown_hooks.into_iter().map(spawn_flush));
        if timeout(FLUSH_TIMEOUT, all_flushed).await.is_err() {
            tracing::warn!("the collector did not accept the last telemetry in time; it is lost");
        }
    }
}

/// Runs `flush` on a detached thread, and returns a future for its end. With `spawn_blocking`, the
/// runtime would wait for an export that hangs.
fn spawn_flush(flush: Flush) -> oneshot::Receiver<()> {
    let (done, flushed) = oneshot::channel();
    std::thread::spawn(move || {
        flush();
        drop(done);
    });
    flushed
}
