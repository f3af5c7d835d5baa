//! Builds the spans of ended requests and deliveries, with the names of OpenTelemetry's semantic
//! conventions for HTTP, messaging and FaaS.

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use opentelemetry::trace::{Event, Link, SpanKind, Status};
use opentelemetry::{InstrumentationScope, KeyValue, Value};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use slimfaas_model::address::Address;
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::METHODS;
use slimfaas_platform::clock::Instant;
use slimfaas_platform::metrics;

use super::{
    Attempt, AttemptResult, DeliveryTrace, Replica, RequestSummary, RequestTrace, SentMessage,
    new_span,
};
use crate::trace::{SpanId, TraceContext};

/// Longest path in a span.
const PATH_BYTES_MAX: usize = 512;

static SCOPE: LazyLock<InstrumentationScope> = LazyLock::new(|| metrics::scope(metrics::SCOPE));

/// The first segments of the gateway's paths. Others are chosen by clients, and never become span
/// names.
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

/// The spans of a request that has ended.
pub(super) struct RequestSpans<'a> {
    pub(super) trace: &'a RequestTrace,
    pub(super) summary: &'a RequestSummary<'a>,
    /// The end on the monotonic and the wall clock; all other times are relative to it.
    pub(super) end: (Instant, SystemTime),
    pub(super) export: &'a dyn Fn(SpanData),
}

impl RequestSpans<'_> {
    pub(super) fn build(&self, caller: Option<String>) {
        let trace = self.trace;
        self.server(caller);
        if let Some((ready, phases)) = &trace.cold_start {
            self.wake(*ready, phases);
        }
        for (index, attempt) in trace.attempts.iter().enumerate() {
            if let Some(queued) = attempt.queued {
                self.step("wait for slot", trace.context.span, queued, attempt.started);
            }
            self.attempt(index, attempt);
        }
        if let Some(sent) = &trace.sent {
            self.sent(sent);
        }
    }

    fn server(&self, caller: Option<String>) {
        let (
            trace,
            &RequestSummary {
                path,
                status,
                function,
                ..
            },
        ) = (self.trace, self.summary);
        let path = &path[..path.floor_char_boundary(PATH_BYTES_MAX)];
        let (method, route) = (self.method(), route(path, function));
        let name = if route.is_empty() {
            Cow::from(method)
        } else {
            [method, route].join(" ").into()
        };
        let times = (self.time(trace.started), self.end.1);
        let mut span = Span::new(name, SpanKind::Server, trace.context, trace.parent, times);
        span.set("http.request.method", method)
            .set("url.scheme", "http")
            .set("url.path", path.to_owned());
        span.set(
            "network.protocol.version",
            if self.summary.is_http2 { "2" } else { "1.1" },
        );
        span.set("http.response.status_code", i64::from(status));
        if !route.is_empty() {
            span.set("http.route", route.to_owned());
        }
        if function.is_some() {
            span.set("faas.trigger", "http")
                .set("faas.coldstart", trace.cold_start.is_some());
        }
        if let Some(caller) = caller {
            span.set("slimfaas.caller", caller);
        }
        if !trace.context.is_sampled {
            span.set("slimfaas.late", true);
        }
        match (self.summary.error, status >= 500) {
            (Some(error), true) => span.fail(error),
            (None, true) => span.fail(status.to_string()),
            (Some(error), false) => span.set("error.type", error),
            (None, false) => &mut span,
        };
        (self.export)(span.0);
    }

    /// Builds the span of a cold start, and one for each phase that took any time.
    fn wake(&self, ready: Instant, phases: &[(&'static str, Duration)]) {
        let mut reached = ready
            .checked_sub(phases.iter().map(|(_, time)| time).sum())
            .unwrap_or(ready);
        let name = format!("wake {}", self.summary.function.map_or("", |id| &id.name));
        let wake = self.step(name, self.trace.context.span, reached, ready);
        for &(name, time) in phases.iter().filter(|(_, time)| !time.is_zero()) {
            self.step(name, wake, reached, reached + time);
            reached += time;
        }
    }

    fn attempt(&self, index: usize, attempt: &Attempt) {
        let (own, method) = (self.trace.context, self.method());
        let answered = attempt.answered.map(|(at, _)| self.time(at));
        let result = attempt
            .answered
            .map_or(AttemptResult::Failed("cancelled"), |(_, result)| result);
        // The body of the last response is part of the attempt.
        let is_relayed =
            index + 1 == self.trace.attempts.len() && matches!(result, AttemptResult::Status(_));
        let times = (
            self.time(attempt.started),
            answered.filter(|_| !is_relayed).unwrap_or(self.end.1),
        );
        let mut span = Span::new(
            method,
            SpanKind::Client,
            TraceContext {
                span: attempt.span,
                ..own
            },
            Some(own.span),
            times,
        );
        span.set("http.request.method", method)
            .replica(&attempt.replica)
            .result(result, 400);
        if let Some(function) = self.summary.function {
            span.set("faas.invoked_name", Arc::clone(&function.name));
        }
        if index > 0 {
            span.set("http.request.resend_count", index as i64);
        }
        span.0
            .events
            .events
            .extend(answered.map(|at| Event::new("response head", at, Vec::new(), 0)));
        (self.export)(span.0);
    }

    fn sent(&self, sent: &SentMessage) {
        let (own, name) = (self.trace.context, format!("send {}", sent.destination));
        let times = (
            self.time(sent.started),
            sent.ended.map_or(self.end.1, |at| self.time(at)),
        );
        let mut span = Span::new(
            name,
            SpanKind::Producer,
            TraceContext {
                span: sent.span,
                ..own
            },
            Some(own.span),
            times,
        );
        span.messaging("send", &sent.destination, sent.id.as_ref());
        if sent.ended.is_none() {
            span.fail(self.summary.error.unwrap_or("cancelled"));
        }
        (self.export)(span.0);
    }

    /// Builds the span of a step within the gateway, and returns its id.
    fn step(
        &self,
        name: impl Into<Cow<'static, str>>,
        parent: SpanId,
        from: Instant,
        to: Instant,
    ) -> SpanId {
        let context = TraceContext {
            span: new_span(),
            ..self.trace.context
        };
        (self.export)(
            Span::new(
                name,
                SpanKind::Internal,
                context,
                Some(parent),
                (self.time(from), self.time(to)),
            )
            .0,
        );
        context.span
    }

    fn time(&self, instant: Instant) -> SystemTime {
        self.end.1 - self.end.0.saturating_duration_since(instant)
    }

    /// Returns the method's name, or `_OTHER` for an unknown one, to bound the cardinality.
    fn method(&self) -> &'static str {
        METHODS
            .into_iter()
            .find(|name| *name == self.summary.method.as_str())
            .unwrap_or("_OTHER")
    }
}

pub(super) fn delivery_span(
    trace: &DeliveryTrace,
    times: (SystemTime, SystemTime),
    result: AttemptResult,
) -> SpanData {
    let DeliveryTrace {
        context,
        parent,
        message,
        replica,
        ..
    } = trace;
    let mut span = Span::new(
        format!("process {}", message.destination),
        SpanKind::Consumer,
        *context,
        *parent,
        times,
    );
    // For tools that show messages as links; the parent is for those that show one trace.
    let link = |span| {
        Link::with_context(
            TraceContext {
                span,
                is_sampled: true,
                ..*context
            }
            .span_context(),
        )
    };
    span.0.links.links.extend(parent.map(link));
    span.messaging("process", &message.destination, message.id.as_ref());
    span.set("slimfaas.attempt", i64::from(message.attempt))
        .result(result, 500);
    if let Some(function) = &message.function {
        span.set("faas.invoked_name", Arc::clone(&function.name));
    }
    if let Some(replica) = replica {
        span.replica(replica);
    }
    if !context.is_sampled {
        span.set("slimfaas.late", true);
    }
    span.0
}

/// A span under construction. The SDK's tracer cannot build one whose id is propagated already.
struct Span(SpanData);

impl Span {
    fn new(
        name: impl Into<Cow<'static, str>>,
        kind: SpanKind,
        context: TraceContext,
        parent: Option<SpanId>,
        (start_time, end_time): (SystemTime, SystemTime),
    ) -> Self {
        Self(SpanData {
            span_context: TraceContext {
                is_sampled: true,
                ..context
            }
            .span_context(),
            parent_span_id: parent.unwrap_or(SpanId::INVALID),
            parent_span_is_remote: parent.is_some()
                && matches!(kind, SpanKind::Server | SpanKind::Consumer),
            attributes: Vec::with_capacity(if kind == SpanKind::Internal { 0 } else { 9 }),
            span_kind: kind,
            name: name.into(),
            start_time,
            end_time,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: SCOPE.clone(),
        })
    }

    fn set(&mut self, key: &'static str, value: impl Into<Value>) -> &mut Self {
        self.0.attributes.push(KeyValue::new(key, value));
        self
    }

    fn fail(&mut self, error: impl Into<Value>) -> &mut Self {
        self.0.status = Status::error("");
        self.set("error.type", error)
    }

    /// Records the result. Statuses from `error_from` on are errors, which includes 4xx for client
    /// spans.
    fn result(&mut self, result: AttemptResult, error_from: u16) -> &mut Self {
        match result {
            // A run of a job has none.
            AttemptResult::Status(0) => self,
            AttemptResult::Status(status) => {
                self.set("http.response.status_code", i64::from(status));
                if status >= error_from {
                    self.fail(status.to_string())
                } else {
                    self
                }
            }
            AttemptResult::Failed(error) => self.fail(error),
        }
    }

    fn messaging(&mut self, operation: &'static str, destination: &Arc<str>, id: Option<&String>) {
        self.set("messaging.system", "slimfaas")
            .set("messaging.operation.name", operation)
            .set("messaging.operation.type", operation)
            .set("messaging.destination.name", Arc::clone(destination));
        if let Some(id) = id {
            self.set("messaging.message.id", id.clone());
        }
    }

    fn replica(&mut self, replica: &Replica) -> &mut Self {
        let (host, port) = match &replica.address {
            Address::Socket(address) => (address.ip().to_string(), address.port()),
            Address::Host(host, port) => (host.to_string(), *port),
        };
        self.set("k8s.pod.name", Arc::clone(&replica.pod))
            .set("server.address", host)
            .set("server.port", i64::from(port))
    }
}

/// Returns the route: `/function/catalog` for a call of that function, `/` for one at its own host,
/// else a known first segment, else nothing.
fn route<'p>(path: &'p str, function: Option<&FunctionId>) -> &'p str {
    let mut slashes = path.match_indices('/').map(|(at, _)| at).skip(1);
    let (first, second) = (
        slashes.next().unwrap_or(path.len()),
        slashes.next().unwrap_or(path.len()),
    );
    let is_known = path
        .get(1..first)
        .is_some_and(|first| ROUTES.contains(&first));
    let name = path.get(first + 1..second).unwrap_or_default();
    let is_named = |id: &FunctionId| {
        name == &*id.name || name.rsplit_once('.') == Some((&id.name, &id.namespace))
    };
    match function {
        Some(id) if is_known && is_named(id) => &path[..second],
        Some(_) => "/",
        None if is_known => &path[..first],
        None => "",
    }
}
