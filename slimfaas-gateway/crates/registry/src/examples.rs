//! Samples the calls of one function through the gateways, so that `slimfaas why` can name one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_platform::clock::{self, Tick};

/// Interval between samples under load, in milliseconds.
const INTERVAL_MS: u64 = 250;
/// Samples that need no interval: enough for a page to load its files and then open a stream.
const BURST: u64 = 256;

/// The sampled calls of one function.
#[derive(Default)]
pub struct CallExamples {
    /// Tick from which the next call is sampled.
    due_at: AtomicU64,
    calls: Mutex<SampledCalls>,
}

#[derive(Default)]
struct SampledCalls {
    /// Calls in flight by their order of arrival. The connection budget limits their number.
    open: BTreeMap<u64, UseExample>,
    count: u64,
    latest: Option<UseExample>,
    of_peers: Option<UseExample>,
}

impl CallExamples {
    /// Returns whether the rate limit allows a sample.
    #[inline]
    pub fn is_due(&self, now: Tick) -> bool {
        now.0 >= self.due_at.load(Ordering::Relaxed)
    }

    /// Adds a call, which is open until the result is dropped.
    pub fn begin(self: &Arc<Self>, example: UseExample, now: Tick) -> SampledCall {
        let mut calls = self.calls.lock();
        let earliest = now.0.saturating_sub((BURST - 1) * INTERVAL_MS);
        let due_at = self.due_at.load(Ordering::Relaxed).clamp(earliest, now.0);
        self.due_at.store(due_at + INTERVAL_MS, Ordering::Relaxed);

        calls.count += 1;
        let key = calls.count;
        calls.open.insert(key, example);
        let examples = Arc::clone(self);
        SampledCall { examples, key }
    }

    /// Replaces the most relevant call on the peers.
    pub fn report_peers(&self, example: Option<UseExample>) {
        self.calls.lock().of_peers = example;
    }

    /// Returns the most relevant call on this gateway.
    pub fn local(&self) -> Option<UseExample> {
        let calls = self.calls.lock();
        calls.open.values().chain(&calls.latest).next().cloned()
    }

    /// Returns the most relevant call on any gateway.
    pub fn overall(&self) -> Option<UseExample> {
        let of_peers = self.calls.lock().of_peers.clone();
        let all = self.local().into_iter().chain(of_peers);
        all.max_by_key(UseExample::relevance)
    }
}

/// The guard of an open call in [`CallExamples`].
pub struct SampledCall {
    examples: Arc<CallExamples>,
    key: u64,
}

impl SampledCall {
    /// Forgets a call that has turned out not to be use.
    pub fn discard(self) {
        self.examples.calls.lock().open.remove(&self.key);
    }
}

impl Drop for SampledCall {
    fn drop(&mut self) {
        let mut calls = self.examples.calls.lock();
        if let Some(mut example) = calls.open.remove(&self.key) {
            example.state = UseState::Ended;
            example.at = clock::unix_millis();
            calls.latest = Some(example);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Tick = Tick(1_000_000);

    fn open(at: u64, request: &str) -> UseExample {
        UseExample::new(UseState::Open, at, request, "")
    }

    #[test]
    fn names_the_oldest_open_call_or_else_the_last_one() {
        let examples = Arc::<CallExamples>::default();
        let named = || examples.overall().unwrap().request;
        let stream = examples.begin(open(2, "stream"), NOW);
        let member = examples.begin(open(3, "member"), NOW);
        drop(examples.begin(open(4, "poll"), NOW));
        assert_eq!(named(), "stream");

        examples.report_peers(Some(open(1, "remote")));
        assert_eq!(named(), "remote");
        assert_eq!(examples.local(), Some(open(2, "stream")));

        examples.report_peers(None);
        drop(stream);
        member.discard();
        assert_eq!(named(), "stream");
    }

    #[test]
    fn limits_the_rate_after_a_burst() {
        let examples = Arc::<CallExamples>::default();
        for _ in 0..BURST {
            assert!(examples.is_due(NOW));
            drop(examples.begin(open(0, ""), NOW));
        }

        assert!(!examples.is_due(NOW));
        assert!(examples.is_due(Tick(NOW.0 + INTERVAL_MS)));
    }
}
