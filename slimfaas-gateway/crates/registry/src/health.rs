//! Failure accrual: an endpoint whose calls keep failing is *ejected*, and gets only probes until one
//! succeeds.
//!
//! This is linkerd's rule of consecutive failures (<https://linkerd.io/2/reference/circuit-breaking/>).
//! Bad requests look like a bad replica, so [`limit_ejections`] adds a bound like Envoy's panic
//! threshold. Each gateway decides by its own calls.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use slimfaas_platform::clock::{self, Tick};

/// Consecutive failures that eject an endpoint, as with Envoy's `consecutive_5xx`.
pub const EJECTING_FAILURES: u32 = 5;

/// Time from an ejection to its first probe. It doubles while other endpoints succeed, up to the
/// maximum.
const PENALTY_MIN: Duration = Duration::from_secs(1);
const PENALTY_MAX: Duration = Duration::from_secs(30);

/// The recent outcomes of one endpoint's calls.
///
/// Each call reads the health of all endpoints, so there is no lock. A race between two cores at
/// worst adds a probe.
#[derive(Debug, Default)]
pub struct EndpointHealth {
    failures: AtomicU32,
    /// Number of times that the penalty has doubled since the ejection.
    doublings: AtomicU32,
    /// Another endpoint has succeeded during the present penalty.
    is_outlier: AtomicBool,
    /// The tick from which an ejected endpoint may get its next probe.
    next_probe: AtomicU64,
}

impl EndpointHealth {
    /// Returns the number of calls that have failed since the last success.
    pub fn failures(&self) -> u32 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Returns whether the endpoint gets only probes.
    pub fn is_ejected(&self) -> bool {
        self.failures() >= EJECTING_FAILURES
    }

    /// Returns the time until the next probe, or `None` if the endpoint may get a call now.
    pub fn penalty(&self) -> Option<Duration> {
        if !self.is_ejected() {
            return None;
        }

        let next_probe = Tick(self.next_probe.load(Ordering::Relaxed));
        let penalty = Tick::of(clock::now()).until(next_probe);
        (!penalty.is_zero()).then_some(penalty)
    }

    /// Records the start of a call. A probe begins the next penalty at once, since it may hang.
    pub fn record_call(&self) {
        if self.is_ejected() && self.penalty().is_none() {
            // While the other endpoints are only busy, the calls may be at fault.
            let is_outlier = self.is_outlier.load(Ordering::Relaxed);
            let doublings = self.doublings.load(Ordering::Relaxed);
            self.begin_penalty(doublings.saturating_add(is_outlier.into()));
        }
    }

    /// Records a failed call. Returns whether it has ejected the endpoint.
    pub fn record_failure(&self) -> bool {
        let earlier_failures = self.failures.fetch_add(1, Ordering::Relaxed);
        let ejects = earlier_failures == EJECTING_FAILURES - 1;
        if ejects {
            self.begin_penalty(0);
        }
        ejects
    }

    /// Records a successful call, which ends this endpoint's ejection and confirms those in `pool`.
    pub fn record_success<'a>(&self, pool: impl Iterator<Item = &'a Self>) {
        self.reset();

        for ejected in pool.filter(|other| other.is_ejected()) {
            ejected.is_outlier.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn reset(&self) {
        // Most calls succeed, and a write would move the cache line between the cores.
        if self.failures() > 0 {
            self.failures.store(0, Ordering::Relaxed);
        }
    }

    fn begin_penalty(&self, doublings: u32) {
        let penalty = PENALTY_MIN.saturating_mul(2_u32.saturating_pow(doublings));
        let next_probe = Tick::of(clock::now()) + penalty.min(PENALTY_MAX);
        self.doublings.store(doublings, Ordering::Relaxed);
        self.is_outlier.store(false, Ordering::Relaxed);
        self.next_probe.store(next_probe.0, Ordering::Relaxed);
    }
}

/// Ends all ejections if most of a `pool` is ejected, unless another endpoint has served its last
/// call. It is applied after each ejection and each change of the pool, so that an occasional error
/// of the only working replica ends nothing.
///
/// Calls that fail everywhere say nothing about a replica. Without this, a caller could use bad
/// requests to move all traffic to one of them.
pub fn limit_ejections<'a>(pool: impl Iterator<Item = &'a EndpointHealth> + Clone) {
    let mut ejected = 0;
    let mut remaining = 0;
    let mut fails_everywhere = true;
    for health in pool.clone() {
        if health.is_ejected() {
            ejected += 1;
        } else {
            remaining += 1;
            fails_everywhere &= health.failures() > 0;
        }
    }

    if ejected > remaining && fails_everywhere {
        for health in pool {
            health.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_penalty_grows_only_while_another_endpoint_succeeds() {
        let failing = EndpointHealth::default();
        let other = EndpointHealth::default();
        while !failing.record_failure() {}

        for (other_successes, expected_secs) in [(0, 1), (0, 1), (1, 2), (9, 4), (0, 4), (1, 8)] {
            for _ in 0..other_successes {
                other.record_success([&failing, &other].into_iter());
            }
            tokio::time::sleep(failing.penalty().unwrap()).await;
            failing.record_call();
            failing.record_failure();

            assert_eq!(failing.penalty(), Some(Duration::from_secs(expected_secs)));
        }
    }
}
