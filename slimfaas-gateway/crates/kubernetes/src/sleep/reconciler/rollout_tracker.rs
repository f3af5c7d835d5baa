//! Decides from the readiness of its pods over time whether a rollout succeeds or fails. Pure.

use slimfaas_kube_objects::workload::rollout::TemplateHash;
use slimfaas_model::failure::StartFailure;

use crate::record_rules::TemplateVerdict;

/// Time for which all pods must stay ready. Without a readiness probe, even a container that exits
/// at once is ready for a moment.
const READY_SECONDS: i64 = 5;
/// Time after which a broken pod fails the rollout; until then it may be one of the old template.
const BROKEN_SECONDS: i64 = 10;
/// Time without any ready pod that fails the rollout, so that an alert fires within a minute.
const UNAVAILABLE_SECONDS: i64 = 40;
/// Time after which any rollout has failed; the default of `progressDeadlineSeconds`.
const DEADLINE_SECONDS: i64 = 600;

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
        }
    }

    pub(super) fn observe(&mut self, pods: RolloutPods, failure: Option<&StartFailure>, now: i64) {
        if self.pods != pods {
            self.pods = pods;
            self.pods_changed_at = now;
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

    pub(super) fn verdict(&self, now: i64) -> TemplateVerdict {
        if self.pods == RolloutPods::RolledOut && now - self.pods_changed_at >= READY_SECONDS {
            TemplateVerdict::Healthy
        } else {
            TemplateVerdict::Pending
        }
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
    fn a_moment_of_readiness_proves_nothing() {
        let mut tracker = tracker();
        for (pods, now) in [(RolledOut, 1), (NoneReady, 2), (RolledOut, 8)] {
            tracker.observe(pods, None, now);
        }

        assert_eq!(tracker.verdict(9), TemplateVerdict::Pending);
        assert_eq!(tracker.verdict(13), TemplateVerdict::Healthy);
    }
}
