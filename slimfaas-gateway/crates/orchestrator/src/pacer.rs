//! Limits the time that a worker of the main thread spends on one namespace. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_platform::clock::Instant;

/// A namespace gets one part in this many of a worker's time.
const PARTS: u32 = 4;

/// Time for which a namespace can save up its part, so that a rollout is not slowed down.
const BURST: Duration = Duration::from_secs(8);

/// Maximum charge for one step. A longer one shows that the whole process was stalled.
const CHARGE_MAX: Duration = Duration::from_secs(1);

/// A token bucket of working time for each namespace.
pub struct NamespacePacer {
    own_namespace: Arc<str>,
    /// The time at which each bucket is full again. Full ones need no entry.
    refilled_at: BTreeMap<Arc<str>, Instant>,
}

impl NamespacePacer {
    /// Creates full buckets. The gateway's `own_namespace` is no tenant's, and has no limit.
    pub fn new(own_namespace: &str) -> Self {
        Self {
            own_namespace: own_namespace.into(),
            refilled_at: BTreeMap::new(),
        }
    }

    /// Charges a namespace for the work from `started_at` until `now`.
    pub fn charge(&mut self, namespace: &Arc<str>, started_at: Instant, now: Instant) {
        if *namespace == self.own_namespace {
            return;
        }

        let refill_time = (now - started_at).min(CHARGE_MAX) * PARTS;
        if let Some(refilled_at) = self.refilled_at.get_mut(namespace) {
            *refilled_at = started_at.max(*refilled_at) + refill_time;
        } else {
            self.refilled_at.retain(|_, refilled_at| now < *refilled_at);
            self.refilled_at
                .insert(Arc::clone(namespace), started_at + refill_time);
        }
    }

    /// Returns the time from `now` for which the work of a namespace must wait; usually zero.
    pub fn delay(&self, namespace: &str, now: Instant) -> Duration {
        match self.refilled_at.get(namespace) {
            Some(refilled_at) => refilled_at.saturating_duration_since(now + BURST),
            None => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    /// Returns the seconds that 100 seconds of work take in a namespace.
    fn seconds_for_work(namespace: &str) -> u64 {
        let mut pacer = NamespacePacer::new("slimfaas");
        let step = Duration::from_millis(100);
        let start = clock::now();

        let mut now = start;
        for _ in 0..1000 {
            now += pacer.delay(namespace, now);
            pacer.charge(&namespace.into(), now, now + step);
            now += step;
            assert_eq!(pacer.delay("quiet", now), Duration::ZERO);
        }
        (now - start).as_secs()
    }

    #[test]
    fn a_busy_tenant_gets_a_quarter_of_the_time_and_delays_no_other() {
        assert_eq!(seconds_for_work("busy"), 391);
        assert_eq!(seconds_for_work("slimfaas"), 100);
    }

    #[test]
    fn a_stall_of_the_process_delays_no_namespace() {
        let mut pacer = NamespacePacer::new("slimfaas");
        let start = clock::now();
        let end = start + Duration::from_secs(60);

        pacer.charge(&"shop".into(), start, end);

        assert_eq!(pacer.delay("shop", end), Duration::ZERO);
    }
}
