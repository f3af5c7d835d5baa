//! Builds the spans of ended requests and deliveries, with the names of OpenTelemetry's semantic conventions for HTTP,
//! messaging and FaaS.

use std::time::Duration;

use http::Method;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use slimfaas_model::address::Address;
use slimfaas_model::function::FunctionId;
use slimfaas_runtime::clock::Instant;
use slimfaas_table::start::ColdStart;
use slimfaas_table::view::Endpoint;

use super::span_batch::{SpanBatch, SpanHead, SpanWriter};
use crate::trace::SpanId;
use crate::tracer::{Attempt, AttemptResult, Ended, EndedDelivery, EndedRequest, SentMessage, new_span, traced_phases};
use crate::traffic::METHODS;

/// The first segments of the gateway's paths. Others are chosen by clients, and never become span names.
const ROUTES: [&str; 14] = [
    "function",
    "async-function",
    "async-function-callback",
    "async-functions",
    "publish-event",
    "events",
    "job",
    "job-schedules",
    "jobs",
    "status-function",
    "status-functions",
    "status-functions-stream",
    "wake-function",
    "wake-functions",
];

pub(super) fn build(ended: &Ended, spans: &mut SpanBatch) {
    match ended {
        Ended::Request(request) => build_request(request, spans),
        Ended::Delivery(delivery) => build_delivery(delivery, spans),
    }
}

fn build_request(request: &EndedRequest, spans: &mut SpanBatch) {
    let trace = &*request.trace;
    build_server(request, spans);
    if let Some((ready, receipt)) = &trace.cold_start {
        build_wake(request, *ready, receipt, spans);
    }
    let attempts = trace.first_attempt.iter().chain(&trace.further_attempts);
    for (index, attempt) in attempts.enumerate() {
        if let Some(queued) = attempt.queued {
            add_step(request, &["wait for slot"], trace.context.span, (queued, attempt.started), spans);
        }
        build_attempt(request, index, attempt, spans);
    }
    if let Some(sent) = &trace.sent {
        build_sent(request, sent, spans);
    }
}

fn build_server(request: &EndedRequest, spans: &mut SpanBatch) {
    let (trace, end) = (&*request.trace, request.end);
    let method = method(&request.method);
    let route = route(&request.path, request.function.as_ref().map(|function| &function.id));
    let times = (end.unix_nanos(trace.started), end.nanos);
    let (context, id, parent) = (&trace.context, trace.context.span, trace.parent);
    let head = SpanHead { context, id, parent, kind: SpanKind::Server, times };
    let mut server = spans.begin(&head, &[method, if route.is_empty() { "" } else { " " }, route]);
    server.text("http.request.method", method).text("url.scheme", "http").text("url.path", &request.path);
    server.text("network.protocol.version", if request.is_http2 { "2" } else { "1.1" });
    server.number("http.response.status_code", request.status.into());
    if !route.is_empty() {
        server.text("http.route", route);
    }
    if request.function.is_some() {
        server.text("faas.trigger", "http").flag("faas.coldstart", trace.cold_start.is_some());
    }
    if let Some(caller) = &request.caller {
        server.text("slimfaas.caller", caller);
    }
    if request.is_late {
        server.flag("slimfaas.late", true);
    }
    if let Some(error) = request.error {
        server.text("error.type", error);
    } else if request.status >= 500 {
        server.display("error.type", request.status);
    }
    if request.status >= 500 {
        server.fail();
    }
}

/// Builds the span of a cold start, and one for each of its phases.
fn build_wake(request: &EndedRequest, ready: Instant, receipt: &ColdStart, spans: &mut SpanBatch) {
    let total: Duration = receipt.parts().map(|(_, time)| time).sum();
    let mut reached = ready.checked_sub(total).unwrap_or(ready);
    let name = ["wake ", function_of(request).unwrap_or_default()];
    let wake = add_step(request, &name, request.trace.context.span, (reached, ready), spans);
    for (name, time) in traced_phases(receipt) {
        let from = reached;
        reached += time;
        add_step(request, &[name], wake, (from, reached), spans);
    }
}

fn build_attempt(request: &EndedRequest, index: usize, attempt: &Attempt, spans: &mut SpanBatch) {
    let (trace, end, method) = (&*request.trace, request.end, method(&request.method));
    let answered = attempt.answered.map(|(at, _)| end.unix_nanos(at));
    // The body of the last response is part of the attempt.
    let is_relayed =
        index == trace.further_attempts.len() && matches!(attempt.answered, Some((_, AttemptResult::Status(_))));
    let times = (end.unix_nanos(attempt.started), answered.filter(|_| !is_relayed).unwrap_or(end.nanos));
    let (context, parent) = (&trace.context, Some(trace.context.span));
    let head = SpanHead { context, id: attempt.span, parent, kind: SpanKind::Client, times };
    let mut client = spans.begin(&head, &[method]);
    client.text("http.request.method", method);
    if let Some(function) = function_of(request) {
        client.text("faas.invoked_name", function);
    }
    add_replica(&mut client, &attempt.endpoint);
    if index > 0 {
        client.number("http.request.resend_count", index as u64);
    }
    if let Some(at) = answered {
        client.event("response head", at);
    }
    let result = attempt.answered.map_or(AttemptResult::Failed("cancelled"), |(_, result)| result);
    add_result(&mut client, result, 400);
}

fn build_sent(request: &EndedRequest, sent: &SentMessage, spans: &mut SpanBatch) {
    let (context, end) = (&request.trace.context, request.end);
    let times = (end.unix_nanos(sent.started), sent.ended.map_or(end.nanos, |at| end.unix_nanos(at)));
    let head = SpanHead { context, id: sent.span, parent: Some(context.span), kind: SpanKind::Producer, times };
    let mut producer = spans.begin(&head, &["send ", &sent.destination]);
    add_messaging(&mut producer, "send", &sent.destination, sent.id.as_deref());
    if sent.ended.is_none() {
        producer.text("error.type", request.error.unwrap_or("cancelled")).fail();
    }
}

/// A step of the request within the gateway. Returns its span.
fn add_step(
    request: &EndedRequest,
    name: &[&str],
    parent: SpanId,
    (from, to): (Instant, Instant),
    spans: &mut SpanBatch,
) -> SpanId {
    let (context, end, id) = (&request.trace.context, request.end, new_span());
    let times = (end.unix_nanos(from), end.unix_nanos(to));
    spans.begin(&SpanHead { context, id, parent: Some(parent), kind: SpanKind::Internal, times }, name);
    id
}

fn function_of(request: &EndedRequest) -> Option<&str> {
    request.function.as_ref().map(|function| &*function.id.name)
}

fn build_delivery(delivery: &EndedDelivery, spans: &mut SpanBatch) {
    let EndedDelivery { context, parent, message, .. } = delivery;
    let times = (delivery.started_nanos, delivery.ended_nanos);
    let head = SpanHead { context, id: context.span, parent: *parent, kind: SpanKind::Consumer, times };
    let mut span = spans.begin(&head, &["process ", &message.destination]);
    // For tools that show messages as links; the parent is for those that show one trace.
    if let Some(parent) = parent {
        span.link(context, *parent);
    }
    add_messaging(&mut span, "process", &message.destination, message.id.as_deref());
    span.number("slimfaas.attempt", message.attempt.into());
    if let Some(function) = &message.function {
        span.text("faas.invoked_name", &function.name);
    }
    if let Some(endpoint) = &delivery.endpoint {
        add_replica(&mut span, endpoint);
    }
    if delivery.is_late {
        span.flag("slimfaas.late", true);
    }
    add_result(&mut span, delivery.result, 500);
}

/// Records the result. Statuses from `error_from` on are errors, which includes 4xx for client spans.
fn add_result(span: &mut SpanWriter<'_>, result: AttemptResult, error_from: u16) {
    match result {
        // A run of a job has none.
        AttemptResult::Status(0) => {}
        AttemptResult::Status(status) => {
            span.number("http.response.status_code", status.into());
            if status >= error_from {
                span.display("error.type", status).fail();
            }
        }
        AttemptResult::Failed(error) => span.text("error.type", error).fail(),
    }
}

fn add_messaging(span: &mut SpanWriter<'_>, operation: &str, destination: &str, id: Option<&str>) {
    span.text("messaging.system", "slimfaas")
        .text("messaging.operation.name", operation)
        .text("messaging.operation.type", operation)
        .text("messaging.destination.name", destination);
    if let Some(id) = id {
        span.text("messaging.message.id", id);
    }
}

fn add_replica(span: &mut SpanWriter<'_>, endpoint: &Endpoint) {
    span.text("k8s.pod.name", &endpoint.pod);
    let port = match &endpoint.url.address {
        Address::Socket(address) => {
            span.display("server.address", address.ip());
            address.port()
        }
        Address::Host(host, port) => {
            span.text("server.address", host);
            *port
        }
    };
    span.number("server.port", port.into());
}

/// Returns the method's name, or `_OTHER` for an unknown one, to bound the cardinality.
fn method(method: &Method) -> &str {
    let name = method.as_str();
    if METHODS.contains(&name) { name } else { "_OTHER" }
}

/// Returns the route: `/function/catalog` for a call of that function, `/` for one at its own host, else a known first
/// segment, else nothing.
fn route<'p>(path: &'p str, function: Option<&FunctionId>) -> &'p str {
    let mut slashes = path.match_indices('/').map(|(at, _)| at).skip(1);
    let (first, second) = (slashes.next().unwrap_or(path.len()), slashes.next().unwrap_or(path.len()));
    let is_known = path.get(1..first).is_some_and(|first| ROUTES.contains(&first));
    let name = path.get(first + 1..second).unwrap_or_default();
    let is_named = |id: &FunctionId| name == &*id.name || name.rsplit_once('.') == Some((&id.name, &id.namespace));
    match function {
        Some(id) if is_known && is_named(id) => &path[..second],
        Some(_) => "/",
        None if is_known => &path[..first],
        None => "",
    }
}

#[cfg(test)]
mod tests;
