use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;
use slimfaas_config::otlp::{Otlp, TraceSampler};
use slimfaas_model::address::BaseUrl;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_table::start::{StartPhase, StartTrace};

use super::*;
use crate::export_stats::{DropReason, ExportStats, Signal};
use crate::trace::TraceContext;
use crate::tracer::{Message, RequestSummary, RequestTrace, TRACEPARENT, Tracer};

const CALLER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

fn tracer(ratio: f64) -> (Tracer, Arc<ExportStats>) {
    let sampler = TraceSampler::Ratio { ratio, follows_caller: true };
    let options = Otlp { sampler, excluded_paths: vec!["/health".to_owned()], ..Otlp::default() };
    let stats = Arc::default();
    (Tracer::new(&options, &stats), stats)
}

fn endpoint() -> Arc<Endpoint> {
    let address = Address::Host("replica".into(), 8080);
    Arc::new(Endpoint::new(&Arc::from("fun-0"), BaseUrl::http(address), UpstreamProtocol::Http1))
}

fn begin(tracer: &Tracer, caller: Option<&'static str>, started: Instant) -> Box<RequestTrace> {
    let headers: HeaderMap = caller.map(|caller| (TRACEPARENT, HeaderValue::from_static(caller))).into_iter().collect();
    tracer.begin(headers.get(TRACEPARENT), "/function/fun/hello", started, || true).expect("not excluded")
}

fn end(tracer: &Tracer, trace: Box<RequestTrace>, status: u16, error: Option<&'static str>) {
    let summary = RequestSummary {
        method: &Method::GET,
        path: "/function/fun/hello",
        is_http2: false,
        status,
        error,
        is_failure: status >= 500,
        function: None,
    };
    tracer.end(trace, &summary, || Some("demo/shop".to_owned()));
}

/// The spans of everything that has ended, as a collector reads them.
fn built(tracer: &Tracer) -> Vec<Span> {
    let mut batch = SpanBatch::default();
    for ended in tracer.ended().take() {
        let (expected, before) = (ended.span_count(), batch.items);
        build(&ended, &mut batch);
        assert_eq!(batch.items - before, expected);
    }
    let (items, resource) = (batch.items, Resource::default());
    let message = ExportTraceServiceRequest::decode(batch.into_message(&resource).body).expect("a valid message");
    let [resource_spans] = &message.resource_spans[..] else { panic!("{message:#?}") };
    let [scope_spans] = &resource_spans.scope_spans[..] else { panic!("{message:#?}") };
    assert_eq!((scope_spans.spans.len() as u64, &resource_spans.resource), (items, &Some(resource)));
    assert_eq!(scope_spans.scope.as_ref().map(|scope| &*scope.name), Some("slimfaas-gateway"));
    scope_spans.spans.clone()
}

fn names(spans: &[Span]) -> Vec<&str> {
    spans.iter().map(|span| &*span.name).collect()
}

fn has(span: &Span, name: &str) -> bool {
    span.attributes.iter().any(|attribute| attribute.key == name)
}

#[test]
fn a_retried_cold_start_has_a_span_for_each_step() {
    let (tracer, _) = tracer(0.0);
    let began = clock::now().checked_sub(Duration::from_secs(1)).expect("the machine runs for longer");
    let mut trace = begin(&tracer, Some(CALLER), began);
    let start = StartTrace::default();
    start.reach(StartPhase::Requested, began + Duration::from_millis(2));
    start.reach(StartPhase::Listening, began + Duration::from_millis(700));
    tracer.started_cold(&mut trace, &start.receipt(began, began + Duration::from_millis(900)));
    trace.ready();
    let (first, second) = (trace.begin_attempt(&endpoint(), false), {
        trace.end_attempt(AttemptResult::Failed("connect-failed"));
        trace.begin_attempt(&endpoint(), true)
    });
    trace.end_attempt(AttemptResult::Status(200));
    end(&tracer, trace, 200, None);
    let spans = built(&tracer);
    assert_eq!(
        names(&spans),
        ["GET /function", "wake ", "decision", "scheduled", "forwarded", "GET", "wait for slot", "GET"],
        "{spans:#?}"
    );
    let (server, wake) = (&spans[0], &spans[1]);
    assert_eq!(server.parent_span_id, 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
    assert!(spans[2..5].iter().all(|part| part.parent_span_id == wake.span_id));
    assert_eq!(wake.end_time_unix_nano - wake.start_time_unix_nano, 900_000_000);
    assert!(spans[5..].iter().all(|attempt| attempt.parent_span_id == server.span_id));
    assert_eq!((has(&spans[5], "error.type"), has(&spans[7], "http.request.resend_count")), (true, true));
    for (header, attempt) in [first, second].into_iter().zip([&spans[5], &spans[7]]) {
        let header = header.expect("the trace is recorded");
        let context = TraceContext::parse(header.as_bytes()).expect("valid");
        assert_eq!(context.span.0.get().to_be_bytes(), *attempt.span_id);
    }
}

#[test]
fn records_failures_of_unsampled_traces() {
    let (tracer, _) = tracer(0.0);
    for (status, expected) in [(200, 0), (404, 0), (503, 1)] {
        let mut trace = begin(&tracer, None, clock::now());
        let header = trace.begin_attempt(&endpoint(), false).expect("a new trace has a header");
        assert!(header.as_bytes().ends_with(b"-00"), "{header:?}");
        end(&tracer, trace, status, None);
        let spans = built(&tracer);
        let late = spans.iter().filter(|span| has(span, "slimfaas.late")).count();
        assert_eq!(late, expected, "{status}: {spans:#?}");
    }
    // The caller's header stays, since its span is the parent that the function knows.
    let mut trace = begin(&tracer, Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00"), clock::now());
    assert_eq!(trace.begin_attempt(&endpoint(), false), None);
    assert!(tracer.begin(None, "/HEALTH", clock::now(), || true).is_none());
}

#[test]
fn deliveries_are_children_of_the_enqueuing_request() {
    let (tracer, _) = tracer(0.0);
    let mut trace = begin(&tracer, Some(CALLER), clock::now());
    let header = trace.begin_send(&Arc::from("fun")).expect("the trace is recorded");
    trace.end_send(Some("id".to_owned()));
    end(&tracer, trace, 202, None);
    let sender = TraceContext::parse(header.as_bytes());
    let message = Message { destination: Arc::from("fun"), id: Some("id".to_owned()), attempt: 2, function: None };
    let delivery = tracer.begin_delivery(sender, message);
    tracer.end_delivery(*delivery, AttemptResult::Status(200));
    let spans = built(&tracer);
    assert_eq!(names(&spans), ["GET /function", "send fun", "process fun"]);
    assert_eq!((&spans[1].parent_span_id, &spans[2].parent_span_id), (&spans[0].span_id, &spans[1].span_id));
    assert_eq!(spans[2].links[0].span_id, spans[1].span_id);
    assert!(spans.iter().all(|span| span.trace_id == spans[0].trace_id));
}

#[test]
fn counts_spans_dropped_on_overload() {
    let (tracer, stats) = tracer(1.0);
    for _ in 0..4100 {
        let mut trace = begin(&tracer, None, clock::now());
        trace.begin_send(&Arc::from("fun"));
        end(&tracer, trace, 202, None);
    }
    assert_eq!((built(&tracer).len(), stats.dropped(Signal::Traces, DropReason::Overload)), (8192, 8));
}
