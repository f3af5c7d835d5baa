//! Prepares the records of `opentelemetry-appender-tracing`, and queues them within a budget of
//! memory.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::logs::{AnyValue, LogRecord as _};
use opentelemetry::{InstrumentationScope, SpanId, TraceId};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::logs::{
    BatchConfigBuilder, BatchLogProcessor, LogBatch, LogExporter, LogProcessor, SdkLogRecord,
};
use slimfaas_config::otlp::{BatchOptions, OtlpTarget};

use super::export::{Accounted, Export, batch_size, queue_bytes};
use super::transport::{TargetError, exporter};

/// Memory of a waiting record without its texts, in bytes.
const RECORD_BYTES: usize = 1024;

/// The log records that wait for their export.
#[derive(Debug)]
pub(crate) struct LogQueue {
    processor: BatchLogProcessor,
    pub(crate) export: Arc<Export>,
}

impl LogQueue {
    pub(crate) fn start(
        target: &OtlpTarget,
        options: BatchOptions,
        bytes_max: usize,
    ) -> Result<Self, TargetError> {
        let bytes_max = queue_bytes(options, RECORD_BYTES, bytes_max);
        let export = Export::new("logs", target, bytes_max);
        let exporter = export.account(exporter!(LogExporter, target, &export)?);

        let records_max = bytes_max / RECORD_BYTES + 1;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(records_max)
            .with_max_export_batch_size(batch_size(options, records_max))
            .with_scheduled_delay(options.delay)
            .build();
        let processor = BatchLogProcessor::builder(exporter)
            .with_batch_config(batches)
            .build();
        Ok(Self { processor, export })
    }
}

impl LogProcessor for LogQueue {
    fn emit(&self, record: &mut SdkLogRecord, scope: &InstrumentationScope) {
        if let Some((trace, span)) = trace_context(record) {
            record.set_trace_context(trace, span, None);
        }
        if let Some(target) = record.target().cloned()
            && let Some(time) = record.observed_timestamp()
        {
            record.add_attribute("log.target", target);
            record.set_timestamp(time);
        }

        if self.export.admit(record_bytes(record)) {
            self.processor.emit(record, scope);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.processor.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.processor.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.processor.set_resource(resource);
    }
}

impl<E: LogExporter> LogExporter for Accounted<E> {
    async fn export(&self, batch: LogBatch<'_>) -> OTelSdkResult {
        let bytes = batch.iter().map(|(record, _)| record_bytes(record)).sum();
        let records: Vec<_> = batch.iter().collect();
        self.export.send(records.len(), bytes, async || {
            self.inner.export(LogBatch::new(&records)).await
        })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

/// Returns the span that a record belongs to. Spans are built after the fact, so a line names its
/// span in fields instead of being within it.
fn trace_context(record: &SdkLogRecord) -> Option<(TraceId, SpanId)> {
    let trace = TraceId::from_hex(field(record, "trace_id")?).ok()?;
    let span = SpanId::from_hex(field(record, "span_id")?).ok()?;
    Some((trace, span))
}

fn field<'a>(record: &'a SdkLogRecord, name: &str) -> Option<&'a str> {
    let (_, value) = record
        .attributes_iter()
        .find(|(key, _)| key.as_str() == name)?;
    Some(text(value))
}

fn record_bytes(record: &SdkLogRecord) -> usize {
    let values = record
        .attributes_iter()
        .map(|(_, value)| value)
        .chain(record.body());
    RECORD_BYTES + values.map(|value| text(value).len()).sum::<usize>()
}

fn text(value: &AnyValue) -> &str {
    if let AnyValue::String(text) = value {
        text.as_str()
    } else {
        ""
    }
}
