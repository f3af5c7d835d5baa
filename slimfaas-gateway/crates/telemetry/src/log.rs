//! Log lines on standard error, as text for people or JSON for machines, and optionally over OTLP.

use std::io::{IsTerminal, stderr};
use std::sync::{Arc, OnceLock};

use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_sdk::logs::{SdkLogger, SdkLoggerProvider};
use slimfaas_config::{Config, Log, LogFormat};
use tracing::Subscriber;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, fmt};

use crate::otlp::{self, Export, LogQueue};
use crate::propagation;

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
}

/// Installs the process-wide logger; call it once.
///
/// # Errors
/// Fails if the filter cannot be parsed.
pub fn start(log: &Log) -> Result<(), LogError> {
    install(log, None)
}

/// Like [`start`], and also exports lines if that is configured. They get a quarter of
/// `backlog_bytes`. It sets the global propagator as well.
///
/// # Errors
/// Fails if the filter cannot be parsed.
pub fn start_exported(config: &Config, backlog_bytes: usize) -> Result<(), LogError> {
    propagation::set_global(&config.otlp.propagators);
    let Some(target) = &config.otlp.logs else {
        return start(&config.log);
    };

    // The process has no logger yet for the warnings about the exporter's files.
    let early_log = tracing_subscriber::registry().with(filter(&config.log)?);
    let early_log = early_log.with(lines(&config.log, stderr, stderr().is_terminal()));
    let queue = tracing::subscriber::with_default(early_log, || {
        let queue = LogQueue::start(target, config.otlp.log_batches, backlog_bytes / 4);
        otlp::warn_unless_started("logs", queue)
    });
    let Some(queue) = queue else {
        return start(&config.log);
    };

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
    tracing_subscriber::registry()
        .with(filter(log)?)
        .with(bridge)
        .with(lines(log, stderr, stderr().is_terminal()))
        .init();
    Ok(())
}

/// Parses the filter. openraft logs only if the filter names it: it reports each attempt to reach a
/// stopped peer as an error, and the store logs the events that matter itself.
fn filter(log: &Log) -> Result<EnvFilter, LogError> {
    let mut directives = log.filter.clone();
    if !directives.contains("openraft") {
        directives.insert_str(0, "openraft=off,");
    }
    // kube warns with the whole text of an object that it cannot decode, which may hold secrets.
    directives.insert_str(0, "kube_client::client=error,");

    EnvFilter::builder()
        .parse(directives)
        .map_err(|error| LogError::Filter(log.filter.clone(), error))
}

fn lines<S, W>(log: &Log, output: W, is_terminal: bool) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
    W: for<'writer> MakeWriter<'writer> + Send + Sync + 'static,
{
    let lines = fmt::layer().with_writer(output);
    match log.format {
        LogFormat::Text => lines
            .with_ansi(is_terminal && !log.no_color)
            .fmt_fields(EscapedFields)
            .boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    }
}

/// Escapes the control characters of a message and its fields. They may quote a tenant's text, which
/// could otherwise forge a line.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;

        for character in text.chars() {
            if character.is_control() {
                write!(writer, "{}", character.escape_default())?;
            } else {
                writer.write_char(character)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_cannot_forge_a_line() {
        let log = Log {
            filter: String::new(),
            format: LogFormat::Text,
            no_color: false,
        };

        for is_terminal in [false, true] {
            let (reader, writer) = std::io::pipe().expect("a pipe");
            let layer = lines(&log, Arc::new(writer), is_terminal);
            let subscriber = tracing_subscriber::registry().with(layer);

            tracing::subscriber::with_default(subscriber, || {
                let field = "a\nERROR forged";
                let dependency = "b\r\x1b[2J";
                tracing::warn!(%dependency, "unknown field {field}");
            });

            let output = std::io::read_to_string(reader).expect("text");
            let expected = r"unknown field a\nERROR forged dependency=b\r\u{1b}[2J";
            assert!(output.trim_end().ends_with(expected), "{output:?}");
            assert_eq!(output.contains('\x1b'), is_terminal, "{output:?}");
        }
    }

    #[test]
    fn openraft_logs_only_if_it_is_named() {
        for (directives, expected) in [
            ("error", false),
            ("info,slimfaas_store=debug", false),
            ("error,openraft=warn", true),
        ] {
            let log = Log {
                filter: directives.to_owned(),
                format: LogFormat::Text,
                no_color: true,
            };
            let subscriber = tracing_subscriber::registry().with(filter(&log).expect("valid"));

            let is_enabled = tracing::subscriber::with_default(
                subscriber,
                || tracing::enabled!(target: "openraft::replication", tracing::Level::ERROR),
            );

            assert_eq!(is_enabled, expected, "{directives}");
        }
    }
}
