//! The header `traceparent` (W3C Trace Context), and which traces are recorded.

use std::sync::atomic::{AtomicU64, Ordering};

use opentelemetry::trace::{SpanContext, SpanKind, TraceFlags, TraceState};
pub use opentelemetry::trace::{SpanId, TraceId};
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
    /// Formats the context as the value of a `traceparent` header.
    pub fn header(&self) -> String {
        let flags = u8::from(self.is_sampled);
        format!("00-{}-{}-{flags:02x}", self.trace, self.span)
    }

    /// Returns the context of another span of the same trace.
    pub(crate) fn with_span(self, span: SpanId) -> Self {
        Self { span, ..self }
    }

    pub(crate) fn span_context(&self) -> SpanContext {
        let flags = TraceFlags::default().with_sampled(self.is_sampled);
        SpanContext::new(self.trace, self.span, flags, false, TraceState::NONE)
    }
}

/// A rate limiter with fixed windows of one second, shared by threads.
#[derive(Debug, Default)]
pub(crate) struct PerSecond {
    /// The current second in the upper 32 bits, and the number of its events in the lower ones.
    state: AtomicU64,
}

impl PerSecond {
    pub(crate) fn take(&self, now: Tick, limit: u32) -> bool {
        let second = now.0 / 1000;
        self.state
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |state| {
                Self::add_event(state, second, limit)
            })
            .is_ok()
    }

    /// Returns the state after one more event in `second`, or `None` at the limit.
    fn add_event(state: u64, second: u64, limit: u32) -> Option<u64> {
        // A thread whose clock reading is older than another's restarts its second, which allows
        // a few more events.
        let is_same_second = state >> 32 == second;
        let count = if is_same_second { state as u32 } else { 0 };
        if count >= limit {
            return None;
        }

        Some((second << 32) | u64::from(count + 1))
    }
}

/// The sampling decision in a request's headers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CallerSampling {
    /// The request has no valid context, or leaves the decision to the gateway.
    Absent,
    Unsampled,
    /// Sampled by a known workload.
    SampledInside,
    /// Sampled by an external caller.
    SampledOutside,
}

/// Decides which traces are recorded from their beginning.
#[derive(Debug)]
pub(crate) struct Sampler {
    policy: TraceSampler,
    /// Rate limiter of the traces that [`TraceSampler::Limited`] samples in addition to its ratio.
    limiter: PerSecond,
}

impl Sampler {
    pub(crate) fn new(policy: TraceSampler) -> Self {
        Self {
            policy,
            limiter: PerSecond::default(),
        }
    }

    /// Decides whether to sample a trace.
    pub(crate) fn decide(&self, trace: TraceId, caller: CallerSampling, now: Tick) -> bool {
        match self.policy {
            TraceSampler::Limited => match caller {
                CallerSampling::Unsampled => false,
                CallerSampling::SampledInside => true,
                // An external caller must not be able to bypass the rate limit.
                CallerSampling::SampledOutside | CallerSampling::Absent => {
                    self.limiter.take(now, NEW_PER_SECOND) || is_in_ratio(trace, RATIO_BEYOND)
                }
            },
            TraceSampler::Ratio {
                ratio,
                follows_caller,
            } => match caller {
                CallerSampling::Unsampled if follows_caller => false,
                CallerSampling::SampledInside | CallerSampling::SampledOutside
                    if follows_caller =>
                {
                    true
                }
                _ => is_in_ratio(trace, ratio),
            },
        }
    }
}

fn is_in_ratio(trace: TraceId, ratio: f64) -> bool {
    let sampler = SdkSampler::TraceIdRatioBased(ratio);
    let result = sampler.should_sample(None, trace, "", &SpanKind::Server, &[], &[]);
    result.decision == SamplingDecision::RecordAndSample
}

#[cfg(test)]
mod tests {
    use super::CallerSampling::{Absent, SampledInside, SampledOutside, Unsampled};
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
        /// Returns the valid header, overwritten with `text` from the offset `at`.
        fn with(at: usize, text: &str) -> String {
            let mut header = HEADER.to_owned();
            header.replace_range(at..at + text.len(), text);
            header
        }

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

        for (ms, expected) in [(1000, 3), (1999, 0), (2000, 3), (9000, 3)] {
            let allowed = (0..10).filter(|_| limit.take(Tick(ms), 3)).count();
            assert_eq!(allowed, expected, "at {ms} ms");
        }
    }

    #[test]
    fn follows_callers_and_limits_those_from_outside() {
        let sampler = Sampler::new(TraceSampler::Limited);
        let now = Tick(5000);
        // Not among the recorded share.
        let trace = id(u128::MAX);
        assert!(!sampler.decide(trace, Unsampled, now));

        let outside = (0..150)
            .filter(|_| sampler.decide(trace, SampledOutside, now))
            .count();
        assert_eq!(outside, 100);

        // The rate limit is reached until the next second.
        assert!(!sampler.decide(trace, Absent, now));
        assert!(sampler.decide(trace, SampledInside, now));
        assert!(sampler.decide(id(1), Absent, now));
        assert!(sampler.decide(trace, Absent, Tick(6000)));
    }

    #[test]
    fn ratios_choose_the_same_traces_as_the_sdks() {
        for (ratio, follows_caller, low_bits, caller, expected) in [
            (0.5, false, 0x7fff_ffff_ffff_ffff, Absent, true),
            (0.5, false, 0x8000_0000_0000_0000, Absent, false),
            (1.0, false, u64::MAX, Absent, true),
            (0.0, false, 1, Absent, false),
            (1.0, false, 1, Unsampled, true),
            (1.0, true, 1, Unsampled, false),
            (0.0, true, 1, SampledOutside, true),
        ] {
            let sampler = Sampler::new(TraceSampler::Ratio {
                ratio,
                follows_caller,
            });

            let is_sampled = sampler.decide(id(low_bits.into()), caller, Tick(1));

            assert_eq!(is_sampled, expected, "{sampler:?} {low_bits:x} {caller:?}");
        }
    }
}
