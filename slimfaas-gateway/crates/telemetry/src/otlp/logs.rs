//! Captures log lines for export.

use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::logs::v1::{LogRecord, SeverityNumber};
use slimfaas_runtime::clock;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::{LOG_TARGET, attribute, text};
use crate::outbox::Outbox;

/// Maximum number of lines that wait for the exporter.
const LINES_MAX: usize = 2048;

/// Longest text of a field.
const TEXT_BYTES_MAX: usize = 2048;

/// Log targets that the export itself uses: exporting their lines would cause a feedback loop.
const OWN_TARGETS: [&str; 5] = [LOG_TARGET, "h2", "hyper", "rustls", "tower"];

/// The log belongs to the process, also if there are several gateways in it.
static LINES: Outbox<LogRecord> = Outbox::new(LINES_MAX);
static IS_TAKEN: AtomicBool = AtomicBool::new(false);
static LOST: AtomicU64 = AtomicU64::new(0);

/// The lines, for the first gateway that asks for them.
pub(super) fn lines() -> Option<&'static Outbox<LogRecord>> {
    (!IS_TAKEN.swap(true, Ordering::Relaxed)).then_some(&LINES)
}

/// Lines that were dropped since the last call.
pub(super) fn take_lost() -> u64 {
    LOST.swap(0, Ordering::Relaxed)
}

/// A `tracing` layer that copies log lines for the exporter.
pub(crate) struct ExportLayer;

impl<S: Subscriber> Layer<S> for ExportLayer {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let metadata = event.metadata();
        let is_own = |own: &&str| {
            metadata.target().strip_prefix(*own).is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '_']))
        };
        if OWN_TARGETS.iter().any(is_own) {
            return;
        }
        let (number, name) = severity(*metadata.level());
        let now = clock::unix_nanos();
        let mut record = LogRecord {
            time_unix_nano: now,
            observed_time_unix_nano: now,
            severity_number: number.into(),
            severity_text: name.to_owned(),
            attributes: vec![text("log.target", metadata.target())],
            ..LogRecord::default()
        };
        event.record(&mut Fields(&mut record));
        if LINES.push(record).is_err() {
            LOST.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn severity(level: Level) -> (SeverityNumber, &'static str) {
    match level {
        Level::ERROR => (SeverityNumber::Error, "ERROR"),
        Level::WARN => (SeverityNumber::Warn, "WARN"),
        Level::INFO => (SeverityNumber::Info, "INFO"),
        Level::DEBUG => (SeverityNumber::Debug, "DEBUG"),
        Level::TRACE => (SeverityNumber::Trace, "TRACE"),
    }
}

/// Fills a record with the fields of a line.
struct Fields<'a>(&'a mut LogRecord);

impl Fields<'_> {
    fn add(&mut self, field: &Field, value: Value) {
        match (field.name(), &value) {
            ("message", _) => self.0.body = attribute("", value).value,
            ("trace_id", Value::StringValue(id)) => self.0.trace_id = bytes_of(id),
            ("span_id", Value::StringValue(id)) => self.0.span_id = bytes_of(id),
            (name, _) => self.0.attributes.push(attribute(name, value)),
        }
    }
}

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let mut text = TruncatedText(String::new());
        // An error means that the text is full.
        let _is_whole = write!(text, "{value:?}").is_ok();
        self.add(field, Value::StringValue(text.0));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let value = &value[..value.floor_char_boundary(TEXT_BYTES_MAX)];
        self.add(field, Value::StringValue(value.to_owned()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, Value::IntValue(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, i64::try_from(value).map_or_else(|_| Value::StringValue(value.to_string()), Value::IntValue));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, Value::DoubleValue(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, Value::BoolValue(value));
    }
}

/// A string that is truncated at [`TEXT_BYTES_MAX`].
struct TruncatedText(String);

impl fmt::Write for TruncatedText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let room = TEXT_BYTES_MAX - self.0.len();
        let kept = &text[..text.floor_char_boundary(room)];
        self.0.push_str(kept);
        if kept.len() == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}

/// Decodes a hexadecimal id; returns no bytes if it is invalid.
fn bytes_of(id: &str) -> Vec<u8> {
    let pairs = id.as_bytes().chunks(2);
    let byte = |pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    pairs.map(byte).collect::<Option<_>>().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn lines_become_records_except_those_of_the_exporter() {
        let subscriber = tracing_subscriber::registry().with(ExportLayer);
        tracing::subscriber::with_default(subscriber, || {
            let id = format_args!("00f067aa0ba902b7").to_string();
            tracing::warn!(target: "access", span_id = %id, status = 503_u16, reason = "wake-timeout", "rejected a request");
            tracing::warn!(target: "hyper::proto", "not exported");
            tracing::warn!(target: "hyper_util::client", "not exported");
            tracing::error!("not exported: the default target is a module of the exporter");
            tracing::info!(target: "hyperactive", text = "é".repeat(TEXT_BYTES_MAX), "exported");
        });
        let lines = LINES.take();
        let [rejected, long] = &lines[..] else { panic!("{lines:?}") };
        let body = |record: &LogRecord| record.body.clone().and_then(|body| body.value);
        assert_eq!(body(rejected), Some(Value::StringValue("rejected a request".to_owned())));
        assert_eq!((rejected.severity_number, &*rejected.severity_text), (SeverityNumber::Warn.into(), "WARN"));
        assert_eq!(rejected.span_id, 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
        let value_of = |record: &LogRecord, name: &str| {
            record.attributes.iter().find(|attribute| attribute.key == name)?.value.clone()?.value
        };
        let value = |name| value_of(rejected, name);
        assert_eq!(value("status"), Some(Value::IntValue(503)));
        assert_eq!(value("reason"), Some(Value::StringValue("wake-timeout".to_owned())));
        let Some(Value::StringValue(text)) = value_of(long, "text") else { panic!("{long:?}") };
        assert_eq!(text.len(), TEXT_BYTES_MAX);
    }
}
