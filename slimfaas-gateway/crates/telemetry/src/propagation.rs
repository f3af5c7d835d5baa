//! Reads and writes the trace context in headers, in the formats of `OTEL_PROPAGATORS`.
//!
//! The gateway replaces only the headers that name a span. Those with state and baggage pass
//! through unchanged, so that nothing is lost that the SDK would not parse.

mod jaeger;

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{
    Extractor, Injector, TextMapCompositePropagator, TextMapPropagator,
};
use opentelemetry::trace::{TraceContextExt as _, TraceFlags};
use opentelemetry::{Context, global};
use opentelemetry_propagator_b3::{B3Encoding, Propagator as B3Propagator};
use opentelemetry_sdk::propagation::{BaggagePropagator, TraceContextPropagator};
use slimfaas_config::otlp::PropagatorName;

use self::jaeger::JaegerPropagator;
use crate::trace::TraceContext;

/// The flag with which the B3 propagator marks a context without a sampling decision.
const B3_DEFERRED: TraceFlags = TraceFlags::new(0x02);

/// The flag with which the B3 propagator marks a debug trace, which is sampled.
const B3_DEBUG: TraceFlags = TraceFlags::new(0x04);

/// Hexadecimal digits in the fields of a `traceparent`: version, trace, parent and flags.
const FIELD_DIGITS: [usize; 4] = [2, 32, 16, 2];

type Format = Box<dyn TextMapPropagator + Send + Sync>;

/// The headers that name a span, to be set on a request.
pub type ContextHeaders = Vec<(HeaderName, HeaderValue)>;

/// The headers of a request.
pub trait Carrier {
    /// Returns the first value of the header with this lower-case name.
    fn header(&self, name: &str) -> Option<&[u8]>;
}

impl Carrier for HeaderMap {
    fn header(&self, name: &str) -> Option<&[u8]> {
        self.get(name).map(HeaderValue::as_bytes)
    }
}

impl<V: AsRef<[u8]>> Carrier for Vec<(String, V)> {
    fn header(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self.iter().find(|(other, _)| other == name)?;
        Some(value.as_ref())
    }
}

/// The span of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RemoteParent {
    pub(crate) context: TraceContext,
    /// The caller leaves the sampling decision to the gateway.
    pub(crate) is_deferred: bool,
}

/// The configured formats that name a span.
#[derive(Debug)]
pub(crate) struct Propagators(Vec<Format>);

impl Propagators {
    pub(crate) fn new(names: &[PropagatorName]) -> Self {
        let names = names
            .iter()
            .filter(|name| **name != PropagatorName::Baggage);
        Self(names.map(format).collect())
    }

    /// Returns the valid context in the last format that has one, as a composite propagator does.
    pub(crate) fn extract(&self, carrier: &dyn Carrier) -> Option<RemoteParent> {
        let mut formats = self.0.iter().rev();
        formats.find_map(|format| read_parent(&**format, carrier))
    }

    /// Returns the headers for the children of `context`.
    ///
    /// An unsampled span is not exported, so `parent` remains the parent. Its headers then need no
    /// change, unless they must be translated into other formats.
    pub(crate) fn headers(
        &self,
        context: TraceContext,
        parent: Option<RemoteParent>,
    ) -> ContextHeaders {
        match parent {
            Some(_) if !context.is_sampled && self.0.len() == 1 => Vec::new(),
            Some(parent) if !context.is_sampled => self.inject(parent.context),
            _ => self.inject(context),
        }
    }

    fn inject(&self, context: TraceContext) -> ContextHeaders {
        let context = Context::new().with_remote_span_context(context.span_context());
        let mut headers = SpanHeaders(Vec::new());
        for format in &self.0 {
            format.inject_context(&context, &mut headers);
        }
        // `b3` goes last, since the other format of B3 supersedes it.
        headers.0.sort_by_key(|(name, _)| name == "b3");
        headers.0
    }
}

impl TraceContext {
    /// Reads a `traceparent`, whichever formats are configured.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let headers = vec![("traceparent".to_owned(), header)];
        let parent = read_parent(&TraceContextPropagator::new(), &headers)?;
        Some(parent.context)
    }
}

fn read_parent(format: &dyn TextMapPropagator, carrier: &dyn Carrier) -> Option<RemoteParent> {
    let context = format.extract_with_context(&Context::new(), &SpanHeaders(carrier));
    let span = context.span();
    let parent = span.span_context();
    if !parent.is_valid() {
        return None;
    }

    let flags = parent.trace_flags();
    Some(RemoteParent {
        context: TraceContext {
            trace: parent.trace_id(),
            span: parent.span_id(),
            is_sampled: parent.is_sampled() || flags & B3_DEBUG == B3_DEBUG,
        },
        is_deferred: flags & B3_DEFERRED == B3_DEFERRED,
    })
}

/// Returns the context in a format of [`set_global`], even if no traces are exported.
pub fn find_context(carrier: &dyn Carrier) -> Option<TraceContext> {
    let parent = global::get_text_map_propagator(|formats| read_parent(formats, carrier))?;
    Some(parent.context)
}

/// Returns the headers that must be removed when `name` is set, since they describe the former
/// span. Readers of B3 prefer the single header.
fn superseded_by(name: &HeaderName) -> &'static [&'static str] {
    if name == "x-b3-spanid" {
        &["b3", "x-b3-parentspanid"]
    } else {
        &[]
    }
}

/// Sets one of the [`ContextHeaders`], and removes those that it supersedes.
pub fn set_header(headers: &mut HeaderMap, name: HeaderName, value: HeaderValue) {
    for superseded in superseded_by(&name) {
        headers.remove(*superseded);
    }
    headers.insert(name, value);
}

/// Sets the propagator of [`opentelemetry::global`], which includes baggage.
pub fn set_global(names: &[PropagatorName]) {
    let formats = names.iter().map(format).collect();
    global::set_text_map_propagator(TextMapCompositePropagator::new(formats));
}

/// Returns whether the header with this lower-case name is part of the context in any format.
pub fn is_context_header(name: &str) -> bool {
    let is_listed = matches!(
        name,
        "traceparent" | "tracestate" | "baggage" | "b3" | "uber-trace-id" | "x-amzn-trace-id"
    );
    is_listed || name.starts_with("x-b3-") || name.starts_with("uberctx-")
}

fn format(name: &PropagatorName) -> Format {
    match name {
        PropagatorName::TraceContext => Box::new(TraceContextPropagator::new()),
        PropagatorName::Baggage => Box::new(BaggagePropagator::new()),
        PropagatorName::B3 => Box::new(B3Propagator::with_encoding(B3Encoding::SingleHeader)),
        PropagatorName::B3Multi => {
            Box::new(B3Propagator::with_encoding(B3Encoding::MultipleHeader))
        }
        PropagatorName::Jaeger => Box::new(JaegerPropagator::new()),
    }
}

/// Checks the lengths in a `traceparent`. The propagator also accepts numbers that are too short or
/// have a sign.
fn has_complete_fields(header: &str) -> bool {
    header
        .split('-')
        .take(FIELD_DIGITS.len())
        .map(|field| field.bytes().take_while(u8::is_ascii_hexdigit).count())
        .eq(FIELD_DIGITS)
}

/// Headers without `tracestate`, which the propagator of W3C Trace Context would rewrite.
struct SpanHeaders<T>(T);

impl Extractor for SpanHeaders<&dyn Carrier> {
    fn get(&self, key: &str) -> Option<&str> {
        if key == "tracestate" {
            return None;
        }

        let value = std::str::from_utf8(self.0.header(key)?).ok()?;
        if key == "traceparent" && !has_complete_fields(value) {
            return None;
        }
        Some(value)
    }

    fn keys(&self) -> Vec<&str> {
        // The formats of spans ask for their headers by name.
        Vec::new()
    }
}

impl Injector for SpanHeaders<ContextHeaders> {
    fn set(&mut self, key: &str, value: String) {
        if key != "tracestate"
            && let Ok(name) = HeaderName::try_from(key)
            && let Ok(value) = HeaderValue::try_from(value)
        {
            self.0.push((name, value));
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_config::otlp::PropagatorName::{B3, B3Multi, Baggage, Jaeger};

    use super::*;

    const W3C: PropagatorName = PropagatorName::TraceContext;
    const TRACEPARENT: &str = "00-0000000000000000000000000000000a-000000000000000b-01";

    fn extract(
        names: &[PropagatorName],
        headers: &[(&'static str, &'static str)],
    ) -> Option<RemoteParent> {
        let mut carrier = HeaderMap::new();
        for (name, value) in headers {
            carrier.insert(*name, HeaderValue::from_static(value));
        }
        Propagators::new(names).extract(&carrier)
    }

    fn parent(is_sampled: bool, is_deferred: bool) -> Option<RemoteParent> {
        let context = TraceContext {
            is_sampled,
            ..TraceContext::parse(TRACEPARENT.as_bytes())?
        };
        Some(RemoteParent {
            context,
            is_deferred,
        })
    }

    #[test]
    fn reads_each_format() {
        let sampled = parent(true, false);
        let unsampled = parent(false, false);
        for (format, name, value, expected) in [
            (W3C, "traceparent", TRACEPARENT, sampled),
            (W3C, "traceparent", "00-a-b-01", None),
            (Baggage, "traceparent", TRACEPARENT, None),
            (B3, "b3", "000000000000000a-000000000000000b-1", sampled),
            (B3, "b3", "000000000000000a-000000000000000b-d", sampled),
            (B3, "b3", "000000000000000a-000000000000000b-0", unsampled),
            (
                B3,
                "b3",
                "000000000000000a-000000000000000b",
                parent(false, true),
            ),
            (B3, "b3", "---", None),
            (Jaeger, "uber-trace-id", "a:b:0:1", sampled),
            (Jaeger, "uber-trace-id", "a%3Ab%3A0%3A3", sampled),
            (Jaeger, "uber-trace-id", "a:b:c:0", unsampled),
            (Jaeger, "uber-trace-id", "0:b:0:1", None),
            (Jaeger, "uber-trace-id", "a:b:1", None),
        ] {
            assert_eq!(extract(&[format], &[(name, value)]), expected, "{value}");
        }
    }

    #[test]
    fn the_last_format_with_a_valid_context_counts() {
        let w3c = ("traceparent", TRACEPARENT);
        let jaeger = ("uber-trace-id", "a:b:0:0");
        let invalid = ("uber-trace-id", "0:0:0:0");

        assert_eq!(
            extract(&[W3C, Jaeger], &[w3c, jaeger]),
            parent(false, false)
        );
        assert_eq!(extract(&[Jaeger, W3C], &[w3c, jaeger]), parent(true, false));
        assert_eq!(
            extract(&[W3C, Jaeger], &[w3c, invalid]),
            parent(true, false)
        );
    }

    #[test]
    fn leaves_no_b3_header_of_the_former_span() {
        let caller = parent(true, false).expect("valid");
        let own = caller.context.with_span(7.into());

        for (formats, has_single) in [(&[B3Multi][..], false), (&[B3, B3Multi], true)] {
            let mut headers = HeaderMap::new();
            let single = HeaderValue::from_static("000000000000000a-000000000000000b-1");
            headers.insert("b3", single);
            headers.insert("x-b3-parentspanid", HeaderValue::from_static("c"));

            let propagators = Propagators::new(formats);
            for (name, value) in propagators.headers(own, Some(caller)) {
                set_header(&mut headers, name, value);
            }

            let read = propagators.extract(&headers).expect("valid");
            assert_eq!(read.context, own);
            assert_eq!(headers.contains_key("b3"), has_single);
            assert!(!headers.contains_key("x-b3-parentspanid"));
        }
    }

    #[test]
    fn finds_the_context_of_stored_headers_in_each_configured_format() {
        set_global(&[W3C, Baggage, B3Multi, Jaeger]);
        let b3 = [
            ("x-b3-traceid", "000000000000000a"),
            ("x-b3-spanid", "000000000000000b"),
        ];

        for headers in [
            &[("traceparent", TRACEPARENT)][..],
            &b3,
            &[("uber-trace-id", "a:b:0:1")],
        ] {
            let stored: Vec<_> = headers
                .iter()
                .map(|(name, value)| ((*name).to_owned(), *value))
                .collect();
            let trace = find_context(&stored).map(|context| context.trace);
            assert_eq!(trace, Some(10.into()), "{headers:?}");
        }
    }

    #[test]
    fn translates_an_unsampled_parent_into_each_format() {
        let formats = [W3C, B3, B3Multi, Jaeger];
        let caller = parent(false, false).expect("valid");
        let own = caller.context.with_span(7.into());

        let headers = Propagators::new(&formats).headers(own, Some(caller));

        let headers = HeaderMap::from_iter(headers);
        assert!(!headers.contains_key("tracestate"));
        for format in formats {
            assert_eq!(Propagators::new(&[format]).extract(&headers), Some(caller));
        }
    }
}
