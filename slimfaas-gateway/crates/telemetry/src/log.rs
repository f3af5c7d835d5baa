//! Log lines on standard error: text for people, JSON for machines.

use std::io::IsTerminal;

use slimfaas_config::{Log, LogFormat};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt};

use crate::otlp::ExportLayer;

/// An invalid log filter.
#[derive(Debug, thiserror::Error)]
#[error("bad log filter {filter:?}: {reason} (an example of a good one: info,access=debug)")]
pub struct FilterError {
    filter: String,
    reason: String,
}

/// Installs the process-wide logger; call it once. With `is_exported`, lines also go to [`crate::otlp::Exporter`].
///
/// # Errors
/// Fails if the filter cannot be parsed.
pub fn start(log: &Log, is_exported: bool) -> Result<(), FilterError> {
    let filter = EnvFilter::builder()
        .parse(&log.filter)
        .map_err(|error| FilterError { filter: log.filter.clone(), reason: error.to_string() })?;
    let base = tracing_subscriber::registry().with(filter).with(is_exported.then_some(ExportLayer));
    let lines = fmt::layer().with_writer(std::io::stderr);
    match log.format {
        LogFormat::Text => base.with(lines.with_ansi(std::io::stderr().is_terminal() && !log.no_color)).init(),
        LogFormat::Json => base.with(lines.json().flatten_event(true)).init(),
    }
    Ok(())
}
