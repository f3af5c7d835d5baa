//! Tracks which pods of a function are frozen, from the reports of node agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::freeze::{FreezeState, FrozenPods, MayFreeze, REPORT_GRACE};
use slimfaas_runtime::clock::Tick;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::pod::Pod;

/// Lifetime of a report. Agents report every few seconds, and an agent upgrade takes less than this.
const REPORT_TTL: Duration = Duration::from_secs(60);

const KEEP: u8 = MayFreeze::Keep as u8;
const NO: u8 = MayFreeze::No as u8;

/// The freezing decision for one function, and the reported states of its pods.
#[derive(Default)]
pub struct Freezing {
    /// A [`MayFreeze`]. Only the scaler changes it.
    may_freeze: AtomicU8,
    changed: Notify,
    pods: Mutex<BTreeMap<Arc<str>, FreezeReport>>,
    /// Pods without a report, and since when.
    silent: Mutex<BTreeMap<Arc<str>, Tick>>,
}

struct FreezeReport {
    at: Tick,
    state: FreezeState,
}

impl Freezing {
    /// Returns the scaler's current decision.
    pub fn may_freeze(&self) -> MayFreeze {
        match self.may_freeze.load(Ordering::Relaxed) {
            KEEP => MayFreeze::Keep,
            NO => MayFreeze::No,
            _ => MayFreeze::Yes,
        }
    }

    /// Sets the scaler's decision, and notifies waiters if it changed.
    pub fn allow(&self, may_freeze: MayFreeze) {
        if self.may_freeze.swap(may_freeze as u8, Ordering::Relaxed) == may_freeze as u8 {
            return;
        }
        self.changed.notify_waiters();
        if may_freeze == MayFreeze::No {
            // The pods are being thawed; their agents confirm that shortly.
            self.pods
                .lock()
                .values_mut()
                .filter(|pod| pod.state.is_frozen())
                .for_each(|pod| pod.state = FreezeState::Awake);
        }
    }

    /// Resolves at the next change of [`Self::may_freeze`]; enable it before reading that.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Records an agent's report, and returns whether the pod's state changed.
    pub fn report(&self, pod: &str, state: FreezeState, now: Tick) -> bool {
        let mut pods = self.pods.lock();
        pods.retain(|_, reported| reported.at.until(now) < REPORT_TTL);
        let is_new = pods.get(pod).is_none_or(|known| known.state != state);
        pods.insert(pod.into(), FreezeReport { at: now, state });
        is_new
    }

    /// Returns whether the next call thaws this pod. Costs one load of an atomic while the function is in use.
    pub fn is_frozen(&self, pod: &str, now: Tick) -> bool {
        let holds = |reported: &FreezeReport| reported.state.is_frozen() && reported.at.until(now) < REPORT_TTL;
        self.may_freeze() != MayFreeze::No && self.pods.lock().get(pod).is_some_and(holds)
    }

    /// Marks a pod that has responded as thawed, ahead of its agent's report.
    pub fn thawed(&self, pod: &str) {
        if let Some(reported) = self.pods.lock().get_mut(pod)
            && reported.state.is_frozen()
        {
            reported.state = FreezeState::Awake;
        }
    }

    /// Summarizes the reports on the ready pods among `pods`.
    pub fn read(&self, pods: &[Pod], now: Tick) -> FrozenPods {
        let (reports, mut silent) = (self.pods.lock(), self.silent.lock());
        let mut read = FrozenPods::default();
        silent.retain(|name, _| pods.iter().any(|pod| pod.name == *name));
        for pod in pods.iter().filter(|pod| pod.is_ready()) {
            match reports.get(&pod.name).filter(|reported| reported.at.until(now) < REPORT_TTL) {
                Some(FreezeReport { state: FreezeState::Unfit(reason), .. }) => read.obstacle = Some(reason.clone()),
                Some(FreezeReport { state, .. }) => read.frozen += u32::from(state.is_frozen()),
                None => {
                    let since = *silent.entry(Arc::clone(&pod.name)).or_insert(now);
                    let is_new = since.until(now) < REPORT_GRACE;
                    read.awaited += u32::from(is_new);
                    read.unreported += u32::from(!is_new);
                    continue;
                }
            }
            silent.remove(&pod.name);
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::PodState;

    fn pod(name: &str) -> Pod {
        Pod { name: name.into(), address: None, base_path: None, state: PodState::Ready, message: None }
    }

    #[test]
    fn reports_of_all_ready_pods_count_for_a_minute() {
        let (freezing, pods) = (Freezing::default(), [pod("a"), pod("b")]);
        let report = |pod, state, at| freezing.report(pod, state, Tick(at));
        assert!(report("a", FreezeState::Frozen, 1000));
        assert_eq!(freezing.read(&pods, Tick(1000)), FrozenPods { frozen: 1, awaited: 1, ..FrozenPods::default() });
        // Its agent had the time to report it.
        assert_eq!(
            freezing.read(&pods, Tick(11_000)),
            FrozenPods { frozen: 1, unreported: 1, ..FrozenPods::default() }
        );
        report("b", FreezeState::Awake, 1000);
        assert_eq!(freezing.read(&pods, Tick(1000)), FrozenPods { frozen: 1, ..FrozenPods::default() });
        assert!(report("b", FreezeState::PagedOut, 2000));
        assert!(!report("b", FreezeState::PagedOut, 3000));
        assert_eq!(freezing.read(&pods, Tick(3000)).frozen, 2);
        freezing.allow(MayFreeze::Yes);
        assert!(freezing.is_frozen("a", Tick(3000)) && !freezing.is_frozen("a", Tick(70_000)));
        freezing.thawed("b");
        assert!(!freezing.is_frozen("b", Tick(3000)));
        assert_eq!(freezing.read(&pods, Tick(3000)).frozen, 1);
        report("b", FreezeState::Unfit("x".to_owned()), 5000);
        let unfit = FrozenPods { frozen: 1, obstacle: Some("x".to_owned()), ..FrozenPods::default() };
        assert_eq!(freezing.read(&pods, Tick(5000)), unfit);
        assert_eq!(freezing.read(&pods, Tick(70_000)).awaited, 2);
        assert_eq!(freezing.read(&pods, Tick(80_000)).unreported, 2);
    }
}
