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
use slimfaas_config::otlp::OtlpTarget;

use super::transport::exporter;
use super::{Accounted, Export, TargetError};

/// Memory of a waiting record without its texts, in bytes.
const RECORD_BYTES: usize = 1024;

/// The log records that wait for their export.
#[derive(Debug)]
pub(crate) struct LogQueue {
    processor: BatchLogProcessor,
    pub(crate) export: Arc<Export>,
}

impl LogQueue {
    pub(crate) fn start(target: &OtlpTarget, bytes_max: usize) -> Result<Self, TargetError> {
        let export = Export::new("logs", target, bytes_max);
        let exporter = Accounted(
            exporter!(LogExporter, target, &export)?,
            Arc::clone(&export),
        );
        let records_max = bytes_max / RECORD_BYTES + 1;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(records_max)
            .with_max_export_batch_size((records_max / 4).clamp(1, 512))
            .with_scheduled_delay(Duration::from_secs(1));
        Ok(Self {
            processor: BatchLogProcessor::builder(exporter)
                .with_batch_config(batches.build())
                .build(),
            export,
        })
    }
}

impl LogProcessor for LogQueue {
    fn emit(&self, record: &mut SdkLogRecord, scope: &InstrumentationScope) {
        // Spans are built after the fact, so a line names its span in fields instead of being
        // within it.
        let field = |name| {
            record
                .attributes_iter()
                .find(|(key, _)| key.as_str() == name)
                .map(|(_, value)| text(value))
        };
        let trace = field("trace_id").and_then(|id| TraceId::from_hex(id).ok());
        if let Some((trace, span)) =
            trace.zip(field("span_id").and_then(|id| SpanId::from_hex(id).ok()))
        {
            record.set_trace_context(trace, span, None);
        }
        if let Some((target, time)) = record.target().cloned().zip(record.observed_timestamp()) {
            record.add_attribute("log.target", target);
            record.set_timestamp(time);
        }
        if self.export.admit(bytes(record)) {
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
        let bytes = batch.iter().map(|(record, _)| bytes(record)).sum();
        let records: Vec<_> = batch.iter().collect();
        self.1.send(records.len(), bytes, async || {
            self.0.export(LogBatch::new(&records)).await
        })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.0.set_resource(resource);
    }
}

fn bytes(record: &SdkLogRecord) -> usize {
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
