//! Failure accrual: an endpoint whose calls keep failing is *ejected*, and gets only probes until one
//! succeeds.
//!
//! This is linkerd's rule of consecutive failures (<https://linkerd.io/2/reference/circuit-breaking/>).
//! Bad requests look like a bad replica, so [`limit_ejections`] adds a bound like Envoy's panic
//! threshold. Each gateway decides by its own calls.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use slimfaas_platform::clock::{self, Tick};

/// Consecutive failures that eject an endpoint, as with Envoy's `consecutive_5xx`.
pub const EJECTING_FAILURES: u32 = 5;

/// Time from an ejection to its first probe. It doubles with each probe, up to the maximum.
const PENALTY_MIN: Duration = Duration::from_secs(1);
const PENALTY_MAX: Duration = Duration::from_secs(30);

/// The recent outcomes of one endpoint's calls.
///
/// Each call reads the health of all endpoints, so there is no lock. A race between two cores at
/// worst adds a probe.
#[derive(Debug, Default)]
pub struct EndpointHealth {
    failures: AtomicU32,
    /// Probes since the ejection.
    probes: AtomicU32,
    /// The tick from which an ejected endpoint may get its next probe.
    next_probe: AtomicU64,
}

impl EndpointHealth {
    /// Returns the number of calls that have failed since the last success.
    pub fn failures(&self) -> u32 {
        self.failures.load(Ordering::Relaxed)
    }

    fn is_ejected(&self) -> bool {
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
            let probes = self.probes.load(Ordering::Relaxed);
            self.begin_penalty(probes.saturating_add(1));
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

    /// Forgets all failures, which ends an ejection.
    pub fn reset(&self) {
        // Most calls succeed, and a write would move the cache line between the cores.
        if self.failures() > 0 {
            self.failures.store(0, Ordering::Relaxed);
        }
    }

    fn begin_penalty(&self, probes: u32) {
        let penalty = PENALTY_MIN.saturating_mul(2_u32.saturating_pow(probes));
        let next_probe = Tick::of(clock::now()) + penalty.min(PENALTY_MAX);
        self.probes.store(probes, Ordering::Relaxed);
        self.next_probe.store(next_probe.0, Ordering::Relaxed);
    }
}

/// Ends all ejections if most of a `pool` is ejected, unless the rest serves without a failure.
///
/// Calls that fail everywhere say nothing about a replica. Without this, a caller could use bad
/// requests to move all traffic to one of them.
pub fn limit_ejections<'a>(pool: impl Iterator<Item = &'a EndpointHealth> + Clone) {
    let mut ejected = 0;
    let mut remaining = 0;
    let mut is_rest_failing = false;
    for health in pool.clone() {
        if health.is_ejected() {
            ejected += 1;
        } else {
            remaining += 1;
            is_rest_failing |= health.failures() > 0;
        }
    }

    let has_working_rest = remaining > 0 && !is_rest_failing;
    if ejected > remaining && !has_working_rest {
        for health in pool {
            health.reset();
        }
    }
}
