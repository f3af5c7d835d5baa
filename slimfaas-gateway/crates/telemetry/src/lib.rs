//! The gateway's logs, metrics and traces, on the OpenTelemetry SDK. Other crates report to this
//! one; it imports none of those that it reports on.
//!
//! [`log`] sets up logging, and [`Telemetry`] the rest. [`metrics`] serves the instruments that
//! each crate declares. [`trace`] has the trace context and sampling, and [`tracer`] builds the
//! spans of requests when they have ended. [`otlp`] exports all three signals.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod log;
pub mod metrics;
pub mod otlp;
mod process;
pub mod trace;
pub mod tracer;

use std::sync::Arc;
use std::time::Duration;

use opentelemetry_sdk::metrics::SdkMeterProvider;
use slimfaas_config::Config;
use slimfaas_model::function::FunctionId;
use tokio::sync::oneshot;

use crate::metrics::Metrics;
use crate::otlp::{SpanQueue, TargetError};
use crate::tracer::Tracer;

/// Timeout of the final export at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The metrics and traces of one gateway.
pub struct Telemetry {
    /// The metrics, which exist also without an export.
    pub metrics: Arc<Metrics>,
    /// The tracer; `None` unless traces are exported.
    pub tracer: Option<Arc<Tracer>>,
    /// Blocking calls that export what remains of each signal.
    flushes: Vec<Box<dyn FnOnce() + Send>>,
}

impl Telemetry {
    /// Starts the configured exports, on threads of the SDK. Up to `backlog_bytes` wait for an
    /// unreachable collector. See [`Metrics::new`] for `memory` and `exists`.
    ///
    /// # Errors
    /// Fails if an exporter cannot be set up.
    pub fn start(
        config: &Config,
        memory: Option<u64>,
        backlog_bytes: usize,
        exists: impl Fn(&FunctionId) -> bool + Send + Sync + 'static,
    ) -> Result<Self, TargetError> {
        let (mut provider, mut exports) = (SdkMeterProvider::builder(), Vec::new());
        let mut flushes: Vec<Box<dyn FnOnce() + Send>> = Vec::new();
        if let Some(target) = &config.otlp.metrics {
            let (reader, export) = otlp::metric_reader(config, target)?;
            provider = provider
                .with_reader(reader)
                .with_resource(otlp::resource(config));
            exports.push(export);
        }
        let metrics = Arc::new(Metrics::with_provider(
            provider,
            memory,
            config.otlp.metrics.is_some(),
            Box::new(exists),
        ));
        if config.otlp.metrics.is_some() {
            let provider = metrics.provider.clone();
            flushes.push(Box::new(move || drop(provider.shutdown())));
        }
        let mut tracer = None;
        if let Some(target) = &config.otlp.traces {
            let spans = Arc::new(SpanQueue::start(config, target, backlog_bytes / 2)?);
            exports.push(Arc::clone(&spans.export));
            let queue = Arc::clone(&spans);
            tracer = Some(Arc::new(Tracer::new(&config.otlp, move |span| {
                queue.push(span)
            })));
            flushes.push(Box::new(move || spans.shutdown()));
        }
        if let Some((provider, export)) = log::EXPORTED.get() {
            exports.push(Arc::clone(export));
            // Other gateways in this process may still log.
            flushes.push(Box::new(move || drop(provider.force_flush())));
        }
        otlp::register(&metrics.instruments(), exports);
        Ok(Self {
            metrics,
            tracer,
            flushes,
        })
    }

    /// Exports what remains, for at most two seconds.
    pub async fn flush(self) {
        // Not `spawn_blocking`: the runtime would wait for an export that hangs.
        let flushes = self.flushes.into_iter().map(|flush| {
            let (done, flushed) = oneshot::channel::<()>();
            std::thread::spawn(move || (flush(), drop(done)));
            flushed
        });
        if tokio::time::timeout(FLUSH_TIMEOUT, futures::future::join_all(flushes))
            .await
            .is_err()
        {
            tracing::warn!("the collector did not accept the last telemetry in time; it is lost");
        }
    }
}
