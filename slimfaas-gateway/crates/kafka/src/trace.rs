//! The consumer span of an attempt to deliver a record.

use http::{HeaderMap, StatusCode};
use slimfaas_kafka_record::Record;
use slimfaas_telemetry::propagation;
use slimfaas_telemetry::tracer::{AttemptResult, DeliveryTrace, Message, Tracer};

use crate::verdict::DeliveryVerdict;

/// A span whose parent is the record's producer.
pub(crate) struct ConsumerSpan<'a> {
    tracer: &'a Tracer,
    trace: Box<DeliveryTrace>,
}

impl<'a> ConsumerSpan<'a> {
    /// Begins the span in the context of the request's `headers`, and makes it their parent.
    pub(crate) fn begin(
        tracer: &'a Tracer,
        record: &Record,
        attempt: u32,
        headers: &mut HeaderMap,
    ) -> Self {
        let Record {
            topic,
            partition,
            offset,
            ..
        } = record;
        let message = Message {
            destination: topic.as_str().into(),
            id: Some(record.id()),
            attempt,
            function: None,
        };

        let mut trace = tracer.begin_delivery(tracer.sender(headers), message);
        trace.read_from_kafka(*partition, *offset);
        for (name, value) in tracer.delivery_headers(&trace) {
            propagation::set_header(headers, name, value);
        }
        Self { tracer, trace }
    }

    pub(crate) fn end(self, verdict: DeliveryVerdict, status: Option<StatusCode>) {
        let result = match status {
            None => AttemptResult::Failed("no-response"),
            // The gateway reports the failed deliveries of an event with 200.
            Some(status) if status.is_success() && verdict != DeliveryVerdict::Delivered => {
                AttemptResult::Failed("not-delivered")
            }
            Some(status) => AttemptResult::Status(status.as_u16()),
        };
        self.tracer.end_delivery(&self.trace, result);
    }
}
