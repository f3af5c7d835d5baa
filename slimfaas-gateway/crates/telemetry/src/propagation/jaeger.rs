//! Jaeger's header `uber-trace-id: {trace}:{span}:{parent}:{flags}`. OpenTelemetry's crate for it
//! is no longer maintained.

use opentelemetry::Context;
use opentelemetry::propagation::text_map_propagator::FieldIter;
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
use opentelemetry::trace::{
    SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState,
};

const HEADER: &str = "uber-trace-id";

#[derive(Debug)]
pub(super) struct JaegerPropagator {
    fields: [String; 1],
}

impl JaegerPropagator {
    pub(super) fn new() -> Self {
        Self {
            fields: [HEADER.to_owned()],
        }
    }
}

impl TextMapPropagator for JaegerPropagator {
    fn inject_context(&self, context: &Context, injector: &mut dyn Injector) {
        let span = context.span();
        let span = span.span_context();
        if span.is_valid() {
            let flags = u8::from(span.is_sampled());
            let value = format!("{}:{}:0:{flags}", span.trace_id(), span.span_id());
            injector.set(HEADER, value);
        }
    }

    fn extract_with_context(&self, context: &Context, extractor: &dyn Extractor) -> Context {
        match extractor.get(HEADER).and_then(parse) {
            Some(parent) if parent.is_valid() => context.with_remote_span_context(parent),
            _ => context.clone(),
        }
    }

    fn fields(&self) -> FieldIter<'_> {
        FieldIter::new(&self.fields)
    }
}

fn parse(header: &str) -> Option<SpanContext> {
    // Some clients percent-encode the value.
    let header = header.to_ascii_lowercase().replace("%3a", ":");
    let fields: Vec<&str> = header.splitn(5, ':').collect();
    let [trace, span, _parent, flags] = fields[..] else {
        return None;
    };

    let trace = TraceId::from_hex(trace).ok()?;
    let span = SpanId::from_hex(span).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?) & TraceFlags::SAMPLED;
    let is_remote = true;
    Some(SpanContext::new(
        trace,
        span,
        flags,
        is_remote,
        TraceState::NONE,
    ))
}
