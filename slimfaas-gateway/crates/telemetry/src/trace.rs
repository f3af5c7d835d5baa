//! The header `traceparent` (W3C Trace Context), and which traces are recorded.

use std::sync::atomic::{AtomicU64, Ordering};

use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator as _};
use opentelemetry::trace::{SpanContext, SpanKind, TraceContextExt as _, TraceFlags, TraceState};
pub use opentelemetry::trace::{SpanId, TraceId};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler as SdkSampler, SamplingDecision, ShouldSample as _};
use slimfaas_config::otlp::TraceSampler;
use slimfaas_platform::clock::Tick;

/// New traces that are recorded in any case, per second.
pub(crate) const NEW_PER_SECOND: u32 = 100;

/// Failed or slow traces per second that are recorded although the sampler had dropped them.
pub(crate) const LATE_PER_SECOND: u32 = 50;

/// Sampling ratio of new traces beyond [`NEW_PER_SECOND`].
const RATIO_BEYOND: f64 = 0.01;

/// The context of a span that is propagated to other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace that the span belongs to.
    pub trace: TraceId,
    /// The span's own id.
    pub span: SpanId,
    /// The span is recorded, and what belongs to it should be.
    pub is_sampled: bool,
}

impl TraceContext {
    /// Reads a `traceparent`.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let header = Traceparent(std::str::from_utf8(header).ok()?);
        // The propagator also accepts numbers that are too short or have a sign.
        let digits = header
            .0
            .split('-')
            .map(|field| field.bytes().take_while(u8::is_ascii_hexdigit).count());
        digits.take(4).eq([2, 32, 16, 2]).then_some(())?;
        let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &header);
        let span = context.span();
        let span = Some(span.span_context()).filter(|span| span.is_valid())?;
        Some(Self {
            trace: span.trace_id(),
            span: span.span_id(),
            is_sampled: span.is_sampled(),
        })
    }

    /// Formats the context as the value of a `traceparent` header.
    pub fn header(&self) -> String {
        let context = Context::new().with_remote_span_context(self.span_context());
        let mut header = Traceparent(String::new());
        TraceContextPropagator::new().inject_context(&context, &mut header);
        header.0
    }

    pub(crate) fn span_context(&self) -> SpanContext {
        let flags = TraceFlags::default().with_sampled(self.is_sampled);
        SpanContext::new(self.trace, self.span, flags, false, TraceState::NONE)
    }
}

/// A carrier of `traceparent` alone, since `tracestate` passes through the gateway unchanged.
struct Traceparent<T>(T);

impl Extractor for Traceparent<&str> {
    fn get(&self, key: &str) -> Option<&str> {
        (key == "traceparent").then_some(self.0)
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent"]
    }
}

impl Injector for Traceparent<String> {
    fn set(&mut self, key: &str, value: String) {
        if key == "traceparent" {
            self.0 = value;
        }
    }
}

/// A rate limiter with fixed windows of one second, shared by threads.
#[derive(Debug, Default)]
pub(crate) struct PerSecond {
    /// The second, and in the lower half the events in it.
    state: AtomicU64,
}

impl PerSecond {
    pub(crate) fn take(&self, now: Tick, limit: u32) -> bool {
        let second = now.0 / 1000;
        let next = |state: u64| {
            let count = if state >> 32 == second {
                state & u64::from(u32::MAX)
            } else {
                0
            };
            (count < u64::from(limit)).then_some(second << 32 | (count + 1))
        };
        // A thread whose clock reading is older than another's starts its second anew, which allows
        // a few more.
        self.state
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .is_ok()
    }
}

/// Decides which traces are recorded from their beginning.
#[derive(Debug)]
pub(crate) struct Sampler {
    /// Share of the traces that are sampled, if neither the caller nor the rate decides.
    ratio: f64,
    follows_caller: bool,
    /// Rate limiter of the traces that are sampled in addition to the ratio, if any.
    new: Option<PerSecond>,
}

impl Sampler {
    pub(crate) fn new(policy: TraceSampler) -> Self {
        match policy {
            TraceSampler::Limited => Self {
                ratio: RATIO_BEYOND,
                follows_caller: true,
                new: Some(PerSecond::default()),
            },
            TraceSampler::Ratio {
                ratio,
                follows_caller,
            } => Self {
                ratio,
                follows_caller,
                new: None,
            },
        }
    }

    /// Decides whether to sample. `caller` is the caller's decision and whether the caller is a
    /// known workload: an external one must not be able to force sampling.
    pub(crate) fn decide(&self, trace: TraceId, caller: Option<(bool, bool)>, now: Tick) -> bool {
        match caller {
            Some((false, _)) if self.follows_caller => false,
            Some((true, is_inside)) if self.follows_caller && (is_inside || self.new.is_none()) => {
                true
            }
            _ => {
                self.new
                    .as_ref()
                    .is_some_and(|new| new.take(now, NEW_PER_SECOND))
                    || self.is_in_ratio(trace)
            }
        }
    }

    fn is_in_ratio(&self, trace: TraceId) -> bool {
        let result = SdkSampler::TraceIdRatioBased(self.ratio).should_sample(
            None,
            trace,
            "",
            &SpanKind::Server,
            &[],
            &[],
        );
        result.decision == SamplingDecision::RecordAndSample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn id(number: u128) -> TraceId {
        TraceId::from(number)
    }

    #[test]
    fn reads_and_writes_headers() {
        let context = TraceContext::parse(HEADER.as_bytes()).expect("valid");
        assert_eq!(
            context.trace.to_string(),
            "4bf92f3577b34da6a3ce929d0e0e4736"
        );
        assert_eq!(context.span.to_string(), "00f067aa0ba902b7");
        assert!(context.is_sampled);
        assert_eq!(context.header(), HEADER);
        let unsampled = TraceContext {
            is_sampled: false,
            ..context
        };
        assert_eq!(
            TraceContext::parse(unsampled.header().as_bytes()),
            Some(unsampled)
        );
    }

    #[test]
    fn accepts_later_versions_and_no_invalid_headers() {
        let with = |at: usize, text: &str| {
            let mut header = HEADER.to_owned();
            header.replace_range(at..at + text.len(), text);
            header
        };
        let zeros = "0".repeat(32);
        for (header, expected) in [
            (with(0, "cc"), true),
            (with(0, "cc") + "-more", true),
            (with(53, "ff"), true),
            (HEADER.to_owned() + "-more", false),
            (with(0, "cc") + "more", false),
            (with(0, "ff"), false),
            (with(3, &zeros), false),
            (with(36, &zeros[..16]), false),
            (with(3, "A"), false),
            (with(2, "_"), false),
            (with(53, "g"), false),
            (with(3, "+"), false),
            (HEADER[..54].to_owned(), false),
            ("00-abc-def-01".to_owned(), false),
            (String::new(), false),
        ] {
            assert_eq!(
                TraceContext::parse(header.as_bytes()).is_some(),
                expected,
                "{header}"
            );
        }
    }

    #[test]
    fn limits_events_per_second() {
        let limit = PerSecond::default();
        let allowed = |ms: u64| (0..10).filter(|_| limit.take(Tick(ms), 3)).count();
        assert_eq!([1000, 1999, 2000, 9000].map(allowed), [3, 0, 3, 3]);
    }

    #[test]
    fn follows_callers_and_limits_those_from_outside() {
        let (sampler, now) = (Sampler::new(TraceSampler::Limited), Tick(5000));
        // Not among the recorded share.
        let trace = id(u128::MAX);
        assert!(!sampler.decide(trace, Some((false, true)), now));
        let outside = (0..150)
            .filter(|_| sampler.decide(trace, Some((true, false)), now))
            .count();
        assert_eq!(outside, 100);
        assert!(!sampler.decide(trace, None, now));
        assert!(sampler.decide(trace, Some((true, true)), now));
        assert!(sampler.decide(id(1), None, now));
        assert!(sampler.decide(trace, None, Tick(6000)));
    }

    #[test]
    fn ratios_choose_the_same_traces_as_the_sdks() {
        for (ratio, follows, low, caller, expected) in [
            (0.5, false, 0x7fff_ffff_ffff_ffff, None, true),
            (0.5, false, 0x8000_0000_0000_0000, None, false),
            (1.0, false, u64::MAX, None, true),
            (0.0, false, 1, None, false),
            (1.0, false, 1, Some(false), true),
            (1.0, true, 1, Some(false), false),
            (0.0, true, 1, Some(true), true),
        ] {
            let decided = Sampler::new(TraceSampler::Ratio {
                ratio,
                follows_caller: follows,
            })
            .decide(id(low.into()), caller.map(|flag| (flag, false)), Tick(1));
            assert_eq!(decided, expected, "{ratio} {follows} {low:x} {caller:?}");
        }
    }
}
