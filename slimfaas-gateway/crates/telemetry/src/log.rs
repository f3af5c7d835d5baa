//! Log lines on standard error, as text for people or JSON for machines, and optionally over OTLP.

use std::io::IsTerminal;
use std::sync::{Arc, OnceLock};

use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_sdk::logs::{SdkLogger, SdkLoggerProvider};
use slimfaas_config::{Config, Log, LogFormat};
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt};

use crate::otlp::{self, Export, LogQueue, TargetError};

/// The export of log lines. It belongs to the process, also if that has several gateways.
pub(crate) static EXPORTED: OnceLock<ExportedLogs> = OnceLock::new();

pub(crate) struct ExportedLogs {
    provider: SdkLoggerProvider,
    pub(crate) export: Arc<Export>,
}

impl ExportedLogs {
    /// Blocks until the waiting lines are sent.
    pub(crate) fn flush(&self) {
        // `Export` logs and counts failures.
        let _ = self.provider.force_flush();
    }
}

/// The reason why logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The filter cannot be parsed.
    #[error("bad log filter {0:?}: {1} (an example of a good one: info,access=debug)")]
    Filter(String, ParseError),
    /// The exporter cannot be set up.
    #[error(transparent)]
    Target(#[from] TargetError),
}

/// Installs the process-wide logger; call it once.
///
/// # Errors
/// Fails if the filter cannot be parsed.
pub fn start(log: &Log) -> Result<(), LogError> {
    install(log, None)
}

/// Like [`start`], and also exports lines if that is configured. They get a quarter of
/// `backlog_bytes`.
///
/// # Errors
/// Fails if the filter cannot be parsed, or the exporter cannot be set up.
pub fn start_exported(config: &Config, backlog_bytes: usize) -> Result<(), LogError> {
    let Some(target) = &config.otlp.logs else {
        return start(&config.log);
    };

    let queue = LogQueue::start(target, backlog_bytes / 4)?;
    let export = Arc::clone(&queue.export);
    let provider = SdkLoggerProvider::builder()
        .with_resource(otlp::resource(config))
        .with_log_processor(queue)
        .build();

    let logs = EXPORTED.get_or_init(|| ExportedLogs { provider, export });
    let bridge = OpenTelemetryTracingBridge::new(&logs.provider);
    install(&config.log, Some(bridge))
}

fn install(
    log: &Log,
    bridge: Option<OpenTelemetryTracingBridge<SdkLoggerProvider, SdkLogger>>,
) -> Result<(), LogError> {
    let filter = EnvFilter::builder()
        .parse(&log.filter)
        .map_err(|error| LogError::Filter(log.filter.clone(), error))?;
    let base = tracing_subscriber::registry().with(filter).with(bridge);
    let lines = fmt::layer().with_writer(std::io::stderr);

    match log.format {
        LogFormat::Text => {
            let uses_color = std::io::stderr().is_terminal() && !log.no_color;
            base.with(lines.with_ansi(uses_color)).init();
        }
        LogFormat::Json => base.with(lines.json().flatten_event(true)).init(),
    }
    Ok(())
}
