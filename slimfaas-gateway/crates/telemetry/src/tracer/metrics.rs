//! The metrics of OpenTelemetry's semantic conventions for HTTP and messaging. They exist only
//! while metrics are exported over OTLP, so that other gateways do not pay for their attributes.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use opentelemetry::KeyValue;
use opentelemetry::metrics::{Counter, Histogram, Meter, UpDownCounter};
use slimfaas_platform::clock::Instant;

use super::spans::{
    FIRST_CLIENT_ERROR_STATUS, FIRST_SERVER_ERROR_STATUS, MESSAGING_SYSTEM, host_and_port,
    method_name, route, version_name,
};
use super::{AttemptResult, Message, RequestSummary, RequestTrace, SentMessage};

/// The bucket boundaries that the conventions advise for durations, in seconds.
const BOUNDARIES: [f64; 14] = [
    0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0,
];

pub(super) struct ConventionMetrics {
    active_requests: UpDownCounter<i64>,
    server_duration: Histogram<f64>,
    client_duration: Histogram<f64>,
    sent_messages: Counter<u64>,
    send_duration: Histogram<f64>,
    consumed_messages: Counter<u64>,
    process_duration: Histogram<f64>,
}

impl ConventionMetrics {
    pub(super) fn new(meter: &Meter) -> Self {
        Self {
            active_requests: meter
                .i64_up_down_counter("http.server.active_requests")
                .with_description("Number of active HTTP server requests.")
                .with_unit("{request}")
                .build(),
            server_duration: durations(
                meter,
                "http.server.request.duration",
                "Duration of HTTP server requests.",
            ),
            client_duration: durations(
                meter,
                "http.client.request.duration",
                "Duration of HTTP client requests.",
            ),
            sent_messages: messages(
                meter,
                "messaging.client.sent.messages",
                "Queued calls, events and job runs that callers attempted to send.",
            ),
            send_duration: durations(
                meter,
                "messaging.client.operation.duration",
                "Time until a queued call, an event or a job run was accepted or rejected.",
            ),
            consumed_messages: messages(
                meter,
                "messaging.client.consumed.messages",
                "Delivery attempts of queued calls and events.",
            ),
            process_duration: durations(
                meter,
                "messaging.process.duration",
                "Duration of the delivery attempts of queued calls and events.",
            ),
        }
    }

    pub(super) fn request_began(&self, method: &Method) {
        self.active_requests.add(1, &server_attributes(method));
    }

    /// Records a request that ended at `end`, with its attempts and the message that it sent.
    pub(super) fn request_ended(
        &self,
        trace: &RequestTrace,
        summary: &RequestSummary<'_>,
        end: Instant,
    ) {
        self.active_requests
            .add(-1, &server_attributes(summary.method));
        self.record_server(summary, end.saturating_duration_since(trace.started));
        self.record_attempts(trace, summary, end);
        if let Some(sent) = &trace.sent {
            self.record_send(sent, summary, end);
        }
    }

    fn record_server(&self, summary: &RequestSummary<'_>, took: Duration) {
        let mut attributes = Vec::from(server_attributes(summary.method));
        attributes.extend([
            KeyValue::new("network.protocol.version", version_name(summary.version)),
            KeyValue::new("http.response.status_code", i64::from(summary.status)),
        ]);
        if let Some(route) = route(summary.path, summary.function) {
            attributes.push(KeyValue::new("http.route", route.to_owned()));
        }

        let is_server_error = summary.status >= FIRST_SERVER_ERROR_STATUS;
        match summary.error {
            Some(error) if is_server_error || summary.is_failure => {
                attributes.push(KeyValue::new("error.type", error));
            }
            None if is_server_error => {
                attributes.push(KeyValue::new("error.type", summary.status.to_string()));
            }
            _ => {}
        }

        self.server_duration.record(took.as_secs_f64(), &attributes);
    }

    fn record_attempts(&self, trace: &RequestTrace, summary: &RequestSummary<'_>, end: Instant) {
        let Some(function) = summary.function else {
            return;
        };

        for (index, attempt) in trace.attempts.iter().enumerate() {
            let (ended, result) = trace.attempt_end(index, end);
            // The function stands for its replicas, whose addresses change with each start.
            let server = format!("{}.{}", function.name, function.namespace);
            let (_host, port) = host_and_port(&attempt.replica.url.address);

            let mut attributes = vec![
                KeyValue::new("http.request.method", method_name(summary.method)),
                KeyValue::new("server.address", server),
                KeyValue::new("server.port", i64::from(port)),
            ];
            if let AttemptResult::Status(status) = result {
                attributes.push(KeyValue::new(
                    "http.response.status_code",
                    i64::from(status),
                ));
            }
            attributes.extend(error_type(result, FIRST_CLIENT_ERROR_STATUS));

            let took = ended.saturating_duration_since(attempt.started);
            self.client_duration.record(took.as_secs_f64(), &attributes);
        }
    }

    fn record_send(&self, sent: &SentMessage, summary: &RequestSummary<'_>, end: Instant) {
        let mut attributes = messaging_attributes("send");
        if sent.ended.is_none() {
            attributes.push(KeyValue::new(
                "error.type",
                summary.error.unwrap_or("cancelled"),
            ));
        }
        // A caller can invent the destination of a message that is rejected.
        if sent.ended.is_some() || summary.function.is_some() {
            attributes.push(destination(&sent.destination));
        }

        let took = sent
            .ended
            .unwrap_or(end)
            .saturating_duration_since(sent.started);
        self.sent_messages.add(1, &attributes);
        self.send_duration.record(took.as_secs_f64(), &attributes);
    }

    pub(super) fn delivery_ended(&self, message: &Message, result: AttemptResult, took: Duration) {
        let mut attributes = messaging_attributes("process");
        attributes.push(destination(&message.destination));
        attributes.extend(error_type(result, FIRST_SERVER_ERROR_STATUS));

        self.consumed_messages.add(1, &attributes);
        self.process_duration
            .record(took.as_secs_f64(), &attributes);
    }
}

fn durations(meter: &Meter, name: &'static str, help: &'static str) -> Histogram<f64> {
    meter
        .f64_histogram(name)
        .with_description(help)
        .with_unit("s")
        .with_boundaries(BOUNDARIES.into())
        .build()
}

fn messages(meter: &Meter, name: &'static str, help: &'static str) -> Counter<u64> {
    meter
        .u64_counter(name)
        .with_description(help)
        .with_unit("{message}")
        .build()
}

fn server_attributes(method: &Method) -> [KeyValue; 2] {
    [
        KeyValue::new("http.request.method", method_name(method)),
        KeyValue::new("url.scheme", "http"),
    ]
}

fn messaging_attributes(operation: &'static str) -> Vec<KeyValue> {
    vec![
        KeyValue::new("messaging.system", MESSAGING_SYSTEM),
        KeyValue::new("messaging.operation.name", operation),
        KeyValue::new("messaging.operation.type", operation),
    ]
}

fn destination(name: &Arc<str>) -> KeyValue {
    KeyValue::new("messaging.destination.name", Arc::clone(name))
}

/// Returns the attribute `error.type` of a failure, or of a status from `first_error` on.
fn error_type(result: AttemptResult, first_error: u16) -> Option<KeyValue> {
    match result {
        AttemptResult::Status(status) if status < first_error => None,
        AttemptResult::Status(status) => Some(KeyValue::new("error.type", status.to_string())),
        AttemptResult::Failed(error) => Some(KeyValue::new("error.type", error)),
    }
}
