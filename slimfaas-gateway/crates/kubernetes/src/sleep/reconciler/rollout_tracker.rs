//! Decides from the readiness of its pods over time whether a rollout succeeds or fails. Pure.

use slimfaas_kube_objects::workload::rollout::TemplateHash;
use slimfaas_model::failure::StartFailure;

/// Time for which all pods must stay ready. Without a readiness probe, even a container that exits
/// at once is ready for a moment.
const READY_SECONDS: i64 = 5;
/// Time after which a broken pod fails the rollout; until then it may be one of the old template.
const BROKEN_SECONDS: i64 = 10;
/// Time without any ready pod that fails the rollout, so that an alert fires within a minute.
const UNAVAILABLE_SECONDS: i64 = 40;
/// Time after which any rollout has failed; the default of `progressDeadlineSeconds`.
const DEADLINE_SECONDS: i64 = 600;
/// Maximum starts of the last working version. Kubernetes removes it again if a broken pod is ready
/// for a moment, and always if the owner's `maxUnavailable` allows that.
const FALLBACKS_MAX: u32 = 3;

/// The state of a workload's pods during a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RolloutPods {
    RolledOut,
    SomeReady,
    NoneReady,
}

/// The rollout of one template. Times are in Unix seconds.
pub(super) struct RolloutTracker {
    pub(super) template: TemplateHash,
    started_at: i64,
    pods: RolloutPods,
    pods_changed_at: i64,
    /// Stays set, so that the alert does not follow the restarts of a container.
    pub(super) has_failed: bool,
    pub(super) is_failure_reported: bool,
    /// Number of times that the last working version may still be started.
    pub(super) fallbacks_left: u32,
}

impl RolloutTracker {
    pub(super) fn new(template: TemplateHash, now: i64) -> Self {
        Self {
            template,
            started_at: now,
            pods: RolloutPods::NoneReady,
            pods_changed_at: now,
            has_failed: false,
            is_failure_reported: false,
            fallbacks_left: FALLBACKS_MAX,
        }
    }

    pub(super) fn observe(&mut self, pods: RolloutPods, failure: Option<&StartFailure>, now: i64) {
        if self.pods != pods {
            self.pods = pods;
            self.pods_changed_at = now;
        }

        // A version answers, or has answered. Kubernetes would not bring back an earlier one.
        if pods == RolloutPods::SomeReady && now - self.pods_changed_at >= READY_SECONDS {
            self.fallbacks_left = 0;
        }

        let seconds_max = match pods {
            RolloutPods::RolledOut => return,
            _ if failure.is_some_and(StartFailure::is_broken) => BROKEN_SECONDS,
            RolloutPods::NoneReady => UNAVAILABLE_SECONDS,
            RolloutPods::SomeReady => DEADLINE_SECONDS,
        };
        if now - self.started_at >= seconds_max {
            self.has_failed = true;
        }
    }

    /// Records that pods of an earlier template run. If no failure has caused that, the release has
    /// found the workload awake, and its strategy alone decides on them.
    pub(super) fn observe_old_pods(&mut self) {
        if !self.has_failed {
            self.fallbacks_left = 0;
        }
    }

    /// Returns whether all pods have stayed ready for long enough.
    pub(super) fn has_succeeded(&self, now: i64) -> bool {
        self.pods == RolloutPods::RolledOut && now - self.pods_changed_at >= READY_SECONDS
    }

    /// Returns whether the last working version has to start, since nothing else answers.
    pub(super) fn needs_fallback(&self) -> bool {
        self.has_failed && self.pods == RolloutPods::NoneReady && self.fallbacks_left > 0
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodTemplateSpec;
    use slimfaas_model::failure::FailureSeverity::{Broken, Slow};

    use super::RolloutPods::{NoneReady, RolledOut, SomeReady};
    use super::*;

    fn tracker() -> RolloutTracker {
        RolloutTracker::new(TemplateHash::of(&PodTemplateSpec::default()), 0)
    }

    #[test]
    fn the_deadline_depends_on_the_state_of_the_pods() {
        for (pods, severity, deadline) in [
            (SomeReady, Broken, 10),
            (NoneReady, Slow, 40),
            (SomeReady, Slow, 600),
        ] {
            let failure = StartFailure::new(severity, "Reason", "");
            let mut tracker = tracker();

            tracker.observe(pods, Some(&failure), deadline - 1);
            assert!(!tracker.has_failed);

            tracker.observe(pods, Some(&failure), deadline);
            assert!(tracker.has_failed);
        }
    }

    #[test]
    fn only_a_release_during_sleep_that_never_answers_needs_a_fallback() {
        let mut asleep = tracker();
        asleep.observe(NoneReady, None, 40);
        assert!(asleep.needs_fallback());

        let mut awake = tracker();
        awake.observe_old_pods();
        awake.observe(NoneReady, None, 40);
        assert!(!awake.needs_fallback());

        let mut has_served = tracker();
        for (pods, now) in [(SomeReady, 1), (SomeReady, 6), (NoneReady, 40)] {
            has_served.observe(pods, None, now);
        }
        assert!(!has_served.needs_fallback());
    }

    #[test]
    fn a_moment_of_readiness_proves_nothing() {
        let mut tracker = tracker();
        for (pods, now) in [(RolledOut, 1), (NoneReady, 2), (RolledOut, 8)] {
            tracker.observe(pods, None, now);
        }

        assert!(!tracker.has_succeeded(9));
        assert!(tracker.has_succeeded(13));
    }
}
