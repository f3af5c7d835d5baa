//! Tracks which pods of a function are frozen, from the reports of node agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::scaling::freeze::{FreezeState, FrozenPods, MayFreeze, REPORT_GRACE};
use slimfaas_platform::clock::{self, Tick};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::pod::{Pod, ThawStatus};

/// Lifetime of a report. Agents report every few seconds, and an agent upgrade takes less than
/// this.
const REPORT_TTL: Duration = Duration::from_secs(60);

/// The reported freezer states of one function's pods.
#[derive(Default)]
pub struct Freezing {
    /// The [`Tick`] since which the scaler forbids freezing; [`Tick::NEVER`] while it does not. It
    /// spares the data path the locks.
    forbidden_since: AtomicU64,
    changed: Notify,
    /// Number of times that a pod was taken for lost.
    pods_lost: AtomicU64,
    pods: Mutex<BTreeMap<Arc<str>, FreezeReport>>,
    /// Pods without a report, and since when.
    unreported_since: Mutex<BTreeMap<Arc<str>, Tick>>,
}

struct FreezeReport {
    at: Tick,
    state: FreezeState,
    working_set: Option<u64>,
    /// End of the last freeze, unless a response has shown it.
    thawed_at: Tick,
    /// Time since which the pod should run, until its agent or a response confirms that it does.
    thaw_due_at: Option<Tick>,
}

impl FreezeReport {
    fn is_current(&self, now: Tick) -> bool {
        self.at.until(now) < REPORT_TTL
    }

    fn set(&mut self, state: FreezeState, now: Tick) {
        if self.state.is_frozen() && !state.is_frozen() {
            self.thawed_at = now;
        }
        self.state = state;
    }
}

impl Freezing {
    /// Counts the pods that were lost between two reports of the orchestrator.
    pub(crate) fn record_lost_pods(&self, before: u32, now: u32) {
        let newly_lost = now.saturating_sub(before);
        self.pods_lost
            .fetch_add(newly_lost.into(), Ordering::Relaxed);
    }

    pub(crate) fn pods_lost(&self) -> u64 {
        self.pods_lost.load(Ordering::Relaxed)
    }

    /// Follows a change of the scaler's permission to freeze, and notifies waiters.
    pub(crate) fn permission_changed(&self, may_freeze: MayFreeze) {
        let now = Tick::of(clock::now());
        let forbidden_since = match may_freeze {
            MayFreeze::No => now,
            MayFreeze::Keep | MayFreeze::Yes => Tick::NEVER,
        };
        self.forbidden_since
            .store(forbidden_since.0, Ordering::Release);
        self.changed.notify_waiters();

        if may_freeze == MayFreeze::No {
            // The pods are being thawed; their agents confirm that shortly.
            let mut pods = self.pods.lock();
            for report in pods.values_mut().filter(|report| report.state.is_frozen()) {
                report.set(FreezeState::Awake, now);
                report.thaw_due_at.get_or_insert(now);
            }
        }
    }

    /// Resolves at the next change of the decision's `may_freeze`; enable it before reading that.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Records an agent's report, and returns whether the pod's state changed.
    pub fn report(&self, pod: &str, state: FreezeState, now: Tick) -> bool {
        let mut pods = self.pods.lock();
        pods.retain(|_, report| report.is_current(now));
        let is_new = pods.get(pod).is_none_or(|previous| previous.state != state);

        let first = FreezeReport {
            at: now,
            state: FreezeState::Awake,
            working_set: None,
            thawed_at: Tick::NEVER,
            thaw_due_at: None,
        };
        let report = pods.entry(pod.into()).or_insert(first);
        report.at = now;
        if !state.is_frozen() || self.forbidden_since() == Tick::NEVER {
            report.thaw_due_at = None;
        }
        report.set(state, now);
        is_new
    }

    /// Records the working set that came with a pod's report, in bytes.
    pub fn report_working_set(&self, pod: &str, bytes: Option<u64>) {
        if let Some(reported) = self.pods.lock().get_mut(pod) {
            reported.working_set = bytes;
        }
    }

    /// Returns a pod's state, and its working set in bytes if it is paged out; `None` without a
    /// current report.
    pub fn of_pod(&self, pod: &str, now: Tick) -> Option<(FreezeState, Option<u64>)> {
        let reports = self.pods.lock();
        let report = reports.get(pod).filter(|report| report.is_current(now))?;
        let working_set = match report.state {
            FreezeState::PagedOut => report.working_set,
            _ => None,
        };
        Some((report.state.clone(), working_set))
    }

    /// Returns whether a call that arrived `at` found this pod frozen, even if the scaler has
    /// reacted to the call already. Takes no lock while the function is in use.
    pub fn is_frozen(&self, pod: &str, at: Tick) -> bool {
        let forbidden_since = self.forbidden_since();
        if forbidden_since != Tick::NEVER && forbidden_since < at {
            return false;
        }

        let reports = self.pods.lock();
        let Some(report) = reports.get(pod) else {
            return false;
        };
        let is_still_frozen = report.state.is_frozen() && report.is_current(at);
        is_still_frozen || report.thawed_at >= at
    }

    fn forbidden_since(&self) -> Tick {
        Tick(self.forbidden_since.load(Ordering::Acquire))
    }

    /// Returns what is known about a pod's latest thaw.
    pub fn thaw_status(&self, pod: &str) -> ThawStatus {
        let reports = self.pods.lock();
        let Some(report) = reports.get(pod) else {
            return ThawStatus::Unknown;
        };

        match report.thaw_due_at {
            Some(due_at) => ThawStatus::Unconfirmed(due_at),
            None => ThawStatus::Settled,
        }
    }

    /// Marks a pod that has responded as thawed, ahead of its agent's report.
    pub fn thawed(&self, pod: &str) {
        if let Some(reported) = self.pods.lock().get_mut(pod) {
            reported.thawed_at = Tick::NEVER;
            reported.thaw_due_at = None;
            if reported.state.is_frozen() {
                reported.state = FreezeState::Awake;
            }
        }
    }

    /// Summarizes the reports on the ready pods among `pods`. Also tracks since when each pod has
    /// had no current report: it counts as unreported only after [`REPORT_GRACE`].
    pub fn track_pods(&self, pods: &[Pod], now: Tick) -> FrozenPods {
        let reports = self.pods.lock();
        let mut unreported_since = self.unreported_since.lock();
        unreported_since.retain(|name, _| pods.iter().any(|pod| pod.name == *name));

        let mut summary = FrozenPods::default();
        for pod in pods.iter().filter(|pod| pod.is_ready()) {
            if let Some(report) = reports.get(&pod.name)
                && report.is_current(now)
            {
                unreported_since.remove(&pod.name);
                match &report.state {
                    FreezeState::Unfit(reason) => summary.obstacle = Some(reason.clone()),
                    state if state.is_frozen() => summary.frozen += 1,
                    _ => {}
                }
                continue;
            }

            // The agent's grace period starts when a report is first missed.
            let since = *unreported_since.entry(Arc::clone(&pod.name)).or_insert(now);
            if since.until(now) < REPORT_GRACE {
                summary.in_grace_period += 1;
            } else {
                summary.unreported += 1;
            }
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::PodState;

    fn pod(name: &str) -> Pod {
        Pod {
            name: name.into(),
            url: None,
            direct_url: None,
            instance: Default::default(),
            state: PodState::Ready,
            message: None,
        }
    }

    #[test]
    fn a_call_finds_its_pod_frozen_although_the_scaler_reacts_first() {
        let freezing = Freezing::default();
        let arrived = Tick::of(clock::now());
        freezing.permission_changed(MayFreeze::Yes);
        freezing.report("a", FreezeState::Frozen, arrived);

        freezing.permission_changed(MayFreeze::No);
        assert!(freezing.is_frozen("a", arrived));
        let later = Tick::of(clock::now()) + Duration::from_millis(1);
        assert!(!freezing.is_frozen("a", later));

        freezing.thawed("a");
        assert!(!freezing.is_frozen("a", arrived));
    }

    #[test]
    fn reports_of_all_ready_pods_count_for_a_minute() {
        let freezing = Freezing::default();
        let pods = [pod("a"), pod("b")];
        let one_frozen = FrozenPods {
            frozen: 1,
            ..FrozenPods::default()
        };

        assert!(freezing.report("a", FreezeState::Frozen, Tick(1000)));
        let in_grace_period = FrozenPods {
            in_grace_period: 1,
            ..one_frozen.clone()
        };
        assert_eq!(freezing.track_pods(&pods, Tick(1000)), in_grace_period);

        // The agent of b has had the time to report it.
        let unreported = FrozenPods {
            unreported: 1,
            ..one_frozen.clone()
        };
        assert_eq!(freezing.track_pods(&pods, Tick(11_000)), unreported);

        freezing.report("b", FreezeState::Awake, Tick(1000));
        assert_eq!(freezing.track_pods(&pods, Tick(1000)), one_frozen);

        assert!(freezing.report("b", FreezeState::PagedOut, Tick(2000)));
        assert!(!freezing.report("b", FreezeState::PagedOut, Tick(3000)));
        assert_eq!(freezing.track_pods(&pods, Tick(3000)).frozen, 2);

        freezing.permission_changed(MayFreeze::Yes);
        assert!(freezing.is_frozen("a", Tick(3000)));
        assert!(!freezing.is_frozen("a", Tick(70_000)));

        freezing.thawed("b");
        assert!(!freezing.is_frozen("b", Tick(3000)));
        assert_eq!(freezing.track_pods(&pods, Tick(3000)).frozen, 1);

        freezing.report("b", FreezeState::Unfit("x".to_owned()), Tick(5000));
        let unfit = FrozenPods {
            obstacle: Some("x".to_owned()),
            ..one_frozen
        };
        assert_eq!(freezing.track_pods(&pods, Tick(5000)), unfit);

        assert_eq!(freezing.track_pods(&pods, Tick(70_000)).in_grace_period, 2);
        assert_eq!(freezing.track_pods(&pods, Tick(80_000)).unreported, 2);
    }

    #[test]
    fn only_a_response_or_an_agent_confirms_a_thaw() {
        let freezing = Freezing::default();
        let now = Tick::of(clock::now());
        for pod in ["answers", "reported", "stuck", "silent"] {
            freezing.report(pod, FreezeState::Frozen, now);
            assert_eq!(freezing.thaw_status(pod), ThawStatus::Settled);
        }

        freezing.permission_changed(MayFreeze::No);
        freezing.thawed("answers");
        freezing.report("reported", FreezeState::Awake, now);
        freezing.report("stuck", FreezeState::Frozen, now);

        let unconfirmed = ThawStatus::Unconfirmed(freezing.forbidden_since());
        assert_eq!(freezing.thaw_status("answers"), ThawStatus::Settled);
        assert_eq!(freezing.thaw_status("reported"), ThawStatus::Settled);
        assert_eq!(freezing.thaw_status("stuck"), unconfirmed);
        assert_eq!(freezing.thaw_status("silent"), unconfirmed);
        assert_eq!(freezing.thaw_status("new"), ThawStatus::Unknown);
    }
}
