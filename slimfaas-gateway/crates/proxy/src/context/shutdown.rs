//! The calls that a stopping gateway waits for.
//!
//! A *call* is a synchronous call, a request that is being queued, an attempt of a queued one, or an
//! event with its deliveries. Probes, scrapes and the gateway's own routes are no calls, since they
//! reach a pod for as long as it exists. A call that turns out to be a *stream* stops counting.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use http::{HeaderMap, header};
use slimfaas_platform::clock::{self, Tick};

/// Media types of responses that may never end: server-sent events, and the streams of gRPC.
const STREAM_TYPES: [&[u8]; 2] = [b"text/event-stream", b"application/grpc"];

/// The state that the cores share with the shutdown.
#[derive(Debug, Default)]
pub struct ShutdownState {
    has_begun: AtomicBool,
    calls_in_flight: AtomicU64,
    /// The value of [`Self::last_arrival`].
    last_arrival: AtomicU64,
}

impl ShutdownState {
    /// Marks the start of the shutdown. From now on, responses ask clients to reconnect.
    pub fn begin(&self) {
        self.note_arrival();
        self.has_begun.store(true, Ordering::Relaxed);
    }

    /// Returns the number of calls in flight on all cores.
    pub fn calls_in_flight(&self) -> u64 {
        self.calls_in_flight.load(Ordering::Relaxed)
    }

    /// Returns the time at which the last call has arrived, or that of [`Self::begin`] if it is
    /// later.
    pub fn last_arrival(&self) -> Tick {
        Tick(self.last_arrival.load(Ordering::Relaxed))
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    pub(super) fn note_call_began(&self) {
        self.calls_in_flight.fetch_add(1, Ordering::Relaxed);
        if self.has_begun() {
            self.note_arrival();
        }
    }

    pub(super) fn note_call_ended(&self) {
        self.calls_in_flight.fetch_sub(1, Ordering::Relaxed);
    }

    fn note_arrival(&self) {
        let now = Tick::of(clock::now());
        self.last_arrival.fetch_max(now.0, Ordering::Relaxed);
    }
}

/// Returns whether a response with these headers is a stream.
pub(crate) fn is_stream(headers: &HeaderMap) -> bool {
    let Some(content_type) = headers.get(header::CONTENT_TYPE) else {
        return false;
    };

    STREAM_TYPES.iter().any(|stream_type| {
        let start = content_type.as_bytes().get(..stream_type.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(stream_type))
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn only_a_declared_stream_is_one() {
        for (content_type, expected) in [
            ("text/event-stream", true),
            ("Text/Event-Stream; charset=utf-8", true),
            ("application/grpc+proto", true),
            ("application/json", false),
            ("text/plain", false),
        ] {
            let value = HeaderValue::from_static(content_type);
            let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, value)]);

            assert_eq!(is_stream(&headers), expected, "{content_type}");
        }
        assert!(!is_stream(&HeaderMap::new()));
    }
}
