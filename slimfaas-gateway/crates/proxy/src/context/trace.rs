//! Records the stages of a request in its trace. Without a trace, each call is a single branch.

use std::sync::Arc;

use http::{HeaderMap, request};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::address::BaseUrl;
use slimfaas_platform::clock::Instant;
use slimfaas_registry::start::ColdStart;
use slimfaas_registry::view::Endpoint;
use slimfaas_telemetry::propagation::{self, ContextHeaders};
use slimfaas_telemetry::trace::TraceContext;
use slimfaas_telemetry::tracer::{
    AttemptResult, DeliveryTrace, Message, Replica, RequestSummary, RequestTrace,
};

use super::connection::Connection;
use super::gateway::Gateway;
use crate::rejection::Rejection;
use crate::upstream::offer::{ForwardFailure, Offer};
use crate::upstream::slot::Slot;
use crate::wire::headers::{self, ELEMENT_ID, TRY_NUMBER};

/// The trace of a request; `None` if neither traces nor metrics are exported, or if its path is
/// excluded. Boxed to keep request futures small.
pub(crate) type Trace = Option<Box<RequestTrace>>;

/// The trace of one delivery attempt, if it is traced.
pub(crate) type AttemptTrace = Option<Box<DeliveryTrace>>;

pub(crate) fn replica(endpoint: &Endpoint) -> Replica {
    Replica {
        pod: Arc::clone(&endpoint.pod),
        url: BaseUrl::clone(&endpoint.url),
    }
}

/// Starts the trace of a request.
pub(crate) fn begin(
    connection: &Connection,
    head: &request::Parts,
    path: &str,
    started: Instant,
) -> Trace {
    let tracer = connection.core.gateway.tracer.as_ref()?;
    tracer.begin(&head.method, &head.headers, path, started, || {
        has_internal_caller(connection)
    })
}

fn has_internal_caller(connection: &Connection) -> bool {
    if connection.has_proxy_address() {
        return false;
    }
    connection
        .known_caller()
        .is_some_and(|caller| !caller.is_external())
}

/// Records that a replica is ready, and the cold start if the request waited for one.
pub(crate) fn ready(gateway: &Gateway, trace: &mut Trace, cold_start: Option<&ColdStart>) {
    let Some(trace) = trace else { return };
    let Some(tracer) = &gateway.tracer else {
        return;
    };

    if let Some(receipt) = cold_start {
        tracer.started_cold(trace, receipt.parts());
    }
    trace.ready();
}

/// Starts the span of an attempt at `slot`, and names it in the request's headers.
pub(crate) fn begin_attempt(trace: &mut Trace, slot: &Slot, request: &mut impl Offer) {
    let Some(trace) = trace else { return };
    for (name, value) in trace.begin_attempt(replica(&slot.endpoint), slot.was_queued) {
        request.set_header(name, value);
    }
}

pub(crate) fn end_attempt<R: Offer>(
    trace: &mut Trace,
    sent: &Result<R::Response, ForwardFailure<R>>,
) {
    let Some(trace) = trace else { return };
    trace.end_attempt(match sent {
        Ok(response) => AttemptResult::Status(R::status(response).as_u16()),
        Err(failure) => AttemptResult::Failed(error_of(failure)),
    });
}

/// The producer span of a message; empty if its request is not traced.
#[derive(Default)]
pub(crate) struct ProducerSpan {
    pub(crate) context: Option<TraceContext>,
    /// The headers to set on the message.
    pub(crate) headers: ContextHeaders,
}

/// Starts the producer span of a message for `destination`.
pub(crate) fn begin_send(trace: &mut Trace, destination: &Arc<str>) -> ProducerSpan {
    let Some(trace) = trace else {
        return ProducerSpan::default();
    };
    let headers = trace.begin_send(destination);
    ProducerSpan {
        context: trace.sent(),
        headers,
    }
}

pub(crate) fn end_send(trace: &mut Trace, id: Option<String>) {
    if let Some(trace) = trace {
        trace.end_send(id);
    }
}

/// Starts the span of an attempt to deliver a queued request, and names it in `headers`.
pub(crate) fn begin_delivery(
    gateway: &Gateway,
    function: &FunctionId,
    headers: &mut HeaderMap,
) -> AttemptTrace {
    let tracer = gateway.tracer.as_ref()?;

    let attempt = headers::text(headers, TRY_NUMBER).and_then(|number| number.parse().ok());
    let message = Message {
        destination: Arc::clone(&function.name),
        id: headers::text(headers, ELEMENT_ID).map(str::to_owned),
        attempt: attempt.unwrap_or(1),
        function: None,
    };

    let trace = tracer.begin_delivery(tracer.sender(headers), message);
    for (name, value) in tracer.delivery_headers(&trace) {
        propagation::set_header(headers, name, value);
    }
    Some(trace)
}

/// Starts the span of an attempt to deliver an event to `endpoint`.
pub(crate) fn begin_event(
    gateway: &Gateway,
    sender: Option<TraceContext>,
    message: impl FnOnce() -> Message,
    endpoint: &Arc<Endpoint>,
    request: &mut impl Offer,
) -> AttemptTrace {
    let tracer = gateway.tracer.as_ref()?;
    // The publisher's path is excluded from tracing.
    if sender.is_none() && tracer.exports_spans() {
        return None;
    }

    let mut trace = tracer.begin_delivery(sender, message());
    trace.sent_to(replica(endpoint));
    for (name, value) in tracer.delivery_headers(&trace) {
        request.set_header(name, value);
    }
    Some(trace)
}

/// Ends the span of an attempt. Without a `result` nothing was sent, and the span is discarded.
pub(crate) fn end_delivery(gateway: &Gateway, trace: AttemptTrace, result: Option<AttemptResult>) {
    if let Some(trace) = trace
        && let Some(result) = result
        && let Some(tracer) = &gateway.tracer
    {
        tracer.end_delivery(&trace, result);
    }
}

/// The failure's name, as in metrics.
pub(crate) fn error_of<R>(failure: &ForwardFailure<R>) -> &'static str {
    match failure {
        ForwardFailure::Final(rejection) => rejection.name(),
        ForwardFailure::Unsent(_) => Rejection::ConnectFailed.name(),
        ForwardFailure::ClientGone => "client-gone",
    }
}

pub(crate) fn end(connection: &Connection, trace: &RequestTrace, summary: &RequestSummary<'_>) {
    let Some(tracer) = &connection.core.gateway.tracer else {
        return;
    };
    tracer.end(trace, summary, || caller_name(connection));
}

fn caller_name(connection: &Connection) -> Option<String> {
    match connection.known_caller()? {
        Caller::Pod {
            workload: caller, ..
        }
        | Caller::Job { job: caller } => Some(caller.to_string()),
        Caller::Gateway => Some("gateway".to_owned()),
        Caller::Operator => Some("operator".to_owned()),
        Caller::Outside | Caller::Page => Some("outside".to_owned()),
    }
}
