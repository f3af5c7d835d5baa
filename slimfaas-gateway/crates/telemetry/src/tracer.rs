//! Records the timing of requests and deliveries, so that `otlp::spans` can build their spans when they have ended. An
//! unsampled request costs its ids and a few clock readings, and can still be recorded if it fails.

use std::cell::Cell;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::num::{NonZeroU64, NonZeroU128};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use slimfaas_config::otlp::{Otlp, TraceSampler};
use slimfaas_model::function::FunctionId;
use slimfaas_runtime::clock::{self, Instant, Tick};
use slimfaas_table::start::ColdStart;
use slimfaas_table::view::{Endpoint, Function};

use crate::export_stats::{DropReason, ExportStats, Signal};
use crate::outbox::Outbox;
use crate::trace::{LATE_PER_SECOND, PerSecond, Sampler, SpanId, TraceContext, TraceId};

/// The W3C Trace Context header.
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Maximum number of ended requests and deliveries that wait for the exporter.
const ENDED_MAX: usize = 4096;

/// Longest path in a span.
const PATH_BYTES_MAX: usize = 512;

/// Attempts of one request that have a span.
const ATTEMPTS_MAX: usize = 32;

/// Starts and samples traces, and buffers the ended ones for the exporter.
pub struct Tracer {
    sampler: Sampler,
    late: PerSecond,
    excluded_paths: Vec<String>,
    ended: Outbox<Ended>,
    stats: Arc<ExportStats>,
}

/// A recorded request or delivery that has ended.
pub(crate) enum Ended {
    Request(EndedRequest),
    Delivery(EndedDelivery),
}

impl Ended {
    /// Returns the number of spans that the exporter builds from this record.
    pub(crate) fn span_count(&self) -> u64 {
        let Self::Request(EndedRequest { trace, .. }) = self else { return 1 };
        let wake = trace.cold_start.as_ref().map_or(0, |(_, receipt)| 1 + traced_phases(receipt).count());
        let attempts = trace.first_attempt.iter().chain(&trace.further_attempts);
        let attempts: usize = attempts.map(|attempt| 1 + usize::from(attempt.queued.is_some())).sum();
        (1 + wake + attempts + usize::from(trace.sent.is_some())) as u64
    }
}

/// Lists the phases of a cold start that get a span: those that took any time.
pub(crate) fn traced_phases(receipt: &ColdStart) -> impl Iterator<Item = (&'static str, Duration)> + '_ {
    receipt.parts().filter(|(_, time)| !time.is_zero())
}

/// The end of a span on the monotonic and the wall clock; the span's other times are relative to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndTime {
    at: Instant,
    pub(crate) nanos: u64,
}

impl EndTime {
    pub(crate) fn now() -> Self {
        Self { at: clock::now(), nanos: clock::unix_nanos() }
    }

    pub(crate) fn unix_nanos(&self, instant: Instant) -> u64 {
        let before = self.at.saturating_duration_since(instant).as_nanos();
        self.nanos.saturating_sub(u64::try_from(before).unwrap_or(u64::MAX))
    }
}

/// The trace of one request, while it runs.
pub struct RequestTrace {
    /// Context of the request's own span.
    pub(crate) context: TraceContext,
    pub(crate) parent: Option<SpanId>,
    pub(crate) started: Instant,
    pub(crate) cold_start: Option<(Instant, ColdStart)>,
    /// Time at which a replica was ready for the next attempt.
    ready: Instant,
    pub(crate) first_attempt: Option<Attempt>,
    pub(crate) further_attempts: Vec<Attempt>,
    pub(crate) sent: Option<Box<SentMessage>>,
}

/// One attempt to send a request to an endpoint.
pub(crate) struct Attempt {
    pub(crate) span: SpanId,
    pub(crate) endpoint: Arc<Endpoint>,
    /// Time at which the request began to wait for a slot, if it did.
    pub(crate) queued: Option<Instant>,
    pub(crate) started: Instant,
    /// Time and result of the response head or of the failure.
    pub(crate) answered: Option<(Instant, AttemptResult)>,
}

/// The result of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptResult {
    /// The function responded with this HTTP status.
    Status(u16),
    /// The attempt failed with the error of this name.
    Failed(&'static str),
}

/// A message that a request enqueued or published, to be processed later.
pub(crate) struct SentMessage {
    pub(crate) span: SpanId,
    pub(crate) started: Instant,
    pub(crate) ended: Option<Instant>,
    /// Name of the function, event or job.
    pub(crate) destination: Arc<str>,
    pub(crate) id: Option<String>,
}

pub(crate) struct EndedRequest {
    pub(crate) trace: Box<RequestTrace>,
    pub(crate) end: EndTime,
    pub(crate) method: Method,
    pub(crate) path: Box<str>,
    pub(crate) is_http2: bool,
    pub(crate) status: u16,
    pub(crate) error: Option<&'static str>,
    pub(crate) function: Option<Arc<Function>>,
    pub(crate) caller: Option<String>,
    /// The trace context that the function got says that the trace is not recorded.
    pub(crate) is_late: bool,
}

/// The attributes of a request that has ended.
pub struct RequestSummary<'a> {
    /// The request's method.
    pub method: &'a Method,
    /// The request's path.
    pub path: &'a str,
    /// The client used HTTP/2.
    pub is_http2: bool,
    /// The HTTP status of the response.
    pub status: u16,
    /// The reason of a rejection, or what went wrong.
    pub error: Option<&'static str>,
    /// The request failed, and the client was not the cause.
    pub is_failure: bool,
    /// The function that the request was routed to, if any.
    pub function: Option<&'a Arc<Function>>,
}

/// The trace of one attempt to deliver a queued request or an event.
pub struct DeliveryTrace {
    pub(crate) context: TraceContext,
    /// Span of the request that enqueued or published the message.
    pub(crate) parent: Option<SpanId>,
    pub(crate) started: Instant,
    pub(crate) message: Message,
    pub(crate) endpoint: Option<Arc<Endpoint>>,
}

/// The subject of a delivery: a queued request, an event or a run.
pub struct Message {
    /// Name of the function, event or job.
    pub destination: Arc<str>,
    /// The value of the attribute `messaging.message.id`.
    pub id: Option<String>,
    /// Number of the attempt, counted from 1.
    pub attempt: u32,
    /// The receiving function, if it is not the destination.
    pub function: Option<FunctionId>,
}

pub(crate) struct EndedDelivery {
    pub(crate) context: TraceContext,
    pub(crate) parent: Option<SpanId>,
    pub(crate) started_nanos: u64,
    pub(crate) ended_nanos: u64,
    pub(crate) message: Message,
    pub(crate) endpoint: Option<Arc<Endpoint>>,
    pub(crate) result: AttemptResult,
    pub(crate) is_late: bool,
}

impl Tracer {
    /// Creates a tracer that counts dropped spans in `stats`.
    pub fn new(options: &Otlp, stats: &Arc<ExportStats>) -> Self {
        let sampler = match options.sampler {
            TraceSampler::Limited => Sampler::limited(),
            TraceSampler::Ratio { ratio, follows_caller } => Sampler::ratio(ratio, follows_caller),
        };
        let excluded_paths = options.excluded_paths.clone();
        let (late, ended, stats) = (PerSecond::default(), Outbox::new(ENDED_MAX), Arc::clone(stats));
        Self { sampler, late, excluded_paths, ended, stats }
    }

    /// Returns the ended traces that wait for the exporter.
    pub(crate) fn ended(&self) -> &Outbox<Ended> {
        &self.ended
    }

    /// Begins the trace of a request, unless its path is excluded. `parent` is the value of `traceparent`, and
    /// `is_inside` tells whether the caller is a known workload.
    pub fn begin(
        &self,
        parent: Option<&HeaderValue>,
        path: &str,
        started: Instant,
        is_inside: impl FnOnce() -> bool,
    ) -> Option<Box<RequestTrace>> {
        let path = path.as_bytes();
        let starts_with = |prefix: &String| {
            path.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
        };
        if self.excluded_paths.iter().any(starts_with) {
            return None;
        }
        let caller = parent.and_then(|header| TraceContext::parse(header.as_bytes()));
        let trace = caller.map_or_else(new_trace, |caller| caller.trace);
        let decision = caller.map(|caller| (caller.is_sampled, caller.is_sampled && is_inside()));
        let is_sampled = self.sampler.decide(trace, decision, Tick::of(started));
        Some(Box::new(RequestTrace {
            context: TraceContext { trace, span: new_span(), is_sampled },
            parent: caller.map(|caller| caller.span),
            started,
            cold_start: None,
            ready: started,
            first_attempt: None,
            further_attempts: Vec::new(),
            sent: None,
        }))
    }

    /// Records that the request waited for a replica. Its trace is then sampled, with the function's own spans, unless
    /// the caller has decided otherwise.
    pub fn started_cold(&self, trace: &mut RequestTrace, receipt: &ColdStart) {
        let now = clock::now();
        trace.cold_start.get_or_insert((now, *receipt));
        if !trace.context.is_sampled && trace.parent.is_none() {
            trace.context.is_sampled = self.late.take(Tick::of(now), LATE_PER_SECOND);
        }
    }

    /// Ends a trace. It is exported if it is sampled or, within a rate limit, after a failure or a cold start. `caller`
    /// returns the caller's name.
    pub fn end(&self, trace: Box<RequestTrace>, summary: &RequestSummary<'_>, caller: impl FnOnce() -> Option<String>) {
        let is_late = !trace.context.is_sampled;
        let is_notable = summary.is_failure || trace.cold_start.is_some();
        if is_late && !(is_notable && self.late.take(Tick::of(clock::now()), LATE_PER_SECOND)) {
            return;
        }
        let path = &summary.path[..summary.path.floor_char_boundary(PATH_BYTES_MAX)];
        self.push(Ended::Request(EndedRequest {
            trace,
            end: EndTime::now(),
            method: summary.method.clone(),
            path: path.into(),
            is_http2: summary.is_http2,
            status: summary.status,
            error: summary.error,
            function: summary.function.map(Arc::clone),
            caller: caller(),
            is_late,
        }));
    }

    /// Begins the trace of a delivery. `sender` is the message's context; `None` if tracing was off when it was sent.
    pub fn begin_delivery(&self, sender: Option<TraceContext>, message: Message) -> Box<DeliveryTrace> {
        let started = clock::now();
        let trace = sender.map_or_else(new_trace, |sender| sender.trace);
        let is_sampled = match sender {
            Some(sender) => sender.is_sampled,
            None => self.sampler.decide(trace, None, Tick::of(started)),
        };
        let context = TraceContext { trace, span: new_span(), is_sampled };
        Box::new(DeliveryTrace { context, parent: sender.map(|sender| sender.span), started, message, endpoint: None })
    }

    /// Ends the trace of a delivery. It is exported if it is sampled or, within a rate limit, after a failure.
    pub fn end_delivery(&self, trace: DeliveryTrace, result: AttemptResult) {
        let DeliveryTrace { context, parent, started, message, endpoint } = trace;
        let end = EndTime::now();
        let (started_nanos, ended_nanos) = (end.unix_nanos(started), end.nanos);
        let is_late = !context.is_sampled;
        self.end_message(EndedDelivery {
            context,
            parent,
            started_nanos,
            ended_nanos,
            message,
            endpoint,
            result,
            is_late,
        });
    }

    /// Begins the trace of a run that no request asked for.
    pub fn begin_run(&self, span: SpanId) -> TraceContext {
        let trace = new_trace();
        TraceContext { trace, span, is_sampled: self.sampler.decide(trace, None, Tick::of(clock::now())) }
    }

    /// Ends the trace of a run. `ms` is its start and end in Unix milliseconds; `sender` is `None` for a schedule.
    pub fn end_run(
        &self,
        context: TraceContext,
        sender: Option<SpanId>,
        message: Message,
        ms: (u64, u64),
        has_failed: bool,
    ) {
        const NANOS: u64 = 1_000_000;
        self.end_message(EndedDelivery {
            context,
            parent: sender,
            started_nanos: ms.0.saturating_mul(NANOS),
            ended_nanos: ms.1.saturating_mul(NANOS),
            message,
            endpoint: None,
            result: if has_failed { AttemptResult::Failed("run-failed") } else { AttemptResult::Status(0) },
            is_late: !context.is_sampled,
        });
    }

    fn end_message(&self, delivery: EndedDelivery) {
        if !delivery.is_late || delivery.result.is_failure() && self.late.take(Tick::of(clock::now()), LATE_PER_SECOND)
        {
            self.push(Ended::Delivery(delivery));
        }
    }

    fn push(&self, ended: Ended) {
        if let Err(ended) = self.ended.push(ended) {
            self.stats.count_dropped(Signal::Traces, DropReason::Overload, ended.span_count());
        }
    }
}

impl AttemptResult {
    /// Returns whether the attempt got no response, or a 5xx status.
    pub fn is_failure(self) -> bool {
        match self {
            Self::Status(status) => status >= 500,
            Self::Failed(_) => true,
        }
    }
}

impl RequestTrace {
    /// Returns the context of the request's span, for log lines.
    pub fn context(&self) -> &TraceContext {
        &self.context
    }

    /// Records that a replica is ready for the next attempt.
    pub fn ready(&mut self) {
        self.ready = clock::now();
    }

    /// Begins an attempt on `endpoint`; `was_queued` is true if it waited for a slot. Returns the `traceparent` to
    /// send, or `None` to keep the caller's.
    pub fn begin_attempt(&mut self, endpoint: &Arc<Endpoint>, was_queued: bool) -> Option<HeaderValue> {
        let (span, started) = (new_span(), clock::now());
        let queued = was_queued.then_some(self.ready);
        let attempt = Attempt { span, endpoint: Arc::clone(endpoint), queued, started, answered: None };
        if self.first_attempt.is_none() {
            self.first_attempt = Some(attempt);
        } else if self.further_attempts.len() < ATTEMPTS_MAX - 1 {
            self.further_attempts.push(attempt);
        }
        self.header(span)
    }

    /// Records the result of the current attempt.
    pub fn end_attempt(&mut self, result: AttemptResult) {
        let last = self.further_attempts.last_mut().or(self.first_attempt.as_mut());
        if let Some(attempt) = last.filter(|attempt| attempt.answered.is_none()) {
            attempt.answered = Some((clock::now(), result));
        }
    }

    /// Begins the span that enqueues or publishes a message. Returns its `traceparent`, or `None` to keep the caller's.
    pub fn begin_send(&mut self, destination: &Arc<str>) -> Option<HeaderValue> {
        let (span, started, destination) = (new_span(), clock::now(), Arc::clone(destination));
        self.sent = Some(Box::new(SentMessage { span, started, ended: None, destination, id: None }));
        self.header(span)
    }

    /// Records that the message was accepted, with its id.
    pub fn end_send(&mut self, id: Option<String>) {
        if let Some(sent) = &mut self.sent {
            sent.ended = Some(clock::now());
            sent.id = id;
        }
    }

    /// The context of the message that the request became.
    pub fn sent(&self) -> Option<TraceContext> {
        self.sent.as_ref().map(|sent| self.child(sent.span))
    }

    /// Returns the context to propagate. It names `span` only if sampled, since it would be a missing parent otherwise.
    fn child(&self, span: SpanId) -> TraceContext {
        if self.context.is_sampled { TraceContext { span, ..self.context } } else { self.context }
    }

    /// Returns the `traceparent` for `span`, or `None` to keep that of a caller whose trace is not sampled.
    fn header(&self, span: SpanId) -> Option<HeaderValue> {
        (self.context.is_sampled || self.parent.is_none()).then(|| header(&self.child(span)))
    }
}

impl DeliveryTrace {
    /// Returns the `traceparent` to send to the function, or `None` to keep the sender's.
    pub fn header(&self) -> Option<HeaderValue> {
        (self.context.is_sampled || self.parent.is_none()).then(|| header(&self.context))
    }

    /// Records the endpoint that receives the delivery.
    pub fn sent_to(&mut self, endpoint: &Arc<Endpoint>) {
        self.endpoint = Some(Arc::clone(endpoint));
    }
}

/// Formats `context` as the value of a `traceparent` header.
pub fn header(context: &TraceContext) -> HeaderValue {
    HeaderValue::from_maybe_shared(Bytes::copy_from_slice(&context.header())).expect("digits and dashes")
}

/// The context in the header `traceparent`.
pub fn sender(headers: &HeaderMap) -> Option<TraceContext> {
    headers.get(TRACEPARENT).and_then(|header| TraceContext::parse(header.as_bytes()))
}

pub(crate) fn new_trace() -> TraceId {
    TraceId(NonZeroU128::from(random()) | u128::from(random().get()) << 64)
}

pub(crate) fn new_span() -> SpanId {
    SpanId(random())
}

/// Generates an id with SplitMix64, which is not cryptographically secure.
fn random() -> NonZeroU64 {
    thread_local! {
        static STATE: Cell<u64> = Cell::new(RandomState::new().hash_one(0));
    }
    loop {
        let state = STATE.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        STATE.set(state);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        if let Some(number) = NonZeroU64::new(mixed ^ (mixed >> 31)) {
            return number;
        }
    }
}
