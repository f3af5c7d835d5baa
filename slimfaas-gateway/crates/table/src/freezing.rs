//! Which pods of a function are frozen, as the agents of their nodes report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::freeze::{FreezeState, FrozenPods, MayFreeze, REPORT_GRACE};
use slimfaas_runtime::clock::Tick;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::view::Pod;

/// Agents report every few seconds. An agent that is updated is silent for less than this.
const REPORTS_HOLD: Duration = Duration::from_secs(60);

const KEEP: u8 = MayFreeze::Keep as u8;
const NO: u8 = MayFreeze::No as u8;

#[derive(Default)]
pub struct Freezing {
    /// A [`MayFreeze`]. Only `scaler` changes it.
    may_freeze: AtomicU8,
    changed: Notify,
    pods: Mutex<BTreeMap<Arc<str>, Reported>>,
    /// Pods without a report, and since when.
    silent: Mutex<BTreeMap<Arc<str>, Tick>>,
}

struct Reported {
    at: Tick,
    state: FreezeState,
}

impl Freezing {
    pub fn may_freeze(&self) -> MayFreeze {
        match self.may_freeze.load(Ordering::Relaxed) {
            KEEP => MayFreeze::Keep,
            NO => MayFreeze::No,
            _ => MayFreeze::Yes,
        }
    }

    pub fn allow(&self, may_freeze: MayFreeze) {
        if self.may_freeze.swap(may_freeze as u8, Ordering::Relaxed) == may_freeze as u8 {
            return;
        }
        self.changed.notify_waiters();
        if may_freeze == MayFreeze::No {
            // They are being thawed; their agents say so a moment later.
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

    /// Returns whether the pod's state is new.
    pub fn report(&self, pod: &str, state: FreezeState, now: Tick) -> bool {
        let mut pods = self.pods.lock();
        pods.retain(|_, reported| reported.at.until(now) < REPORTS_HOLD);
        let is_new = pods.get(pod).is_none_or(|known| known.state != state);
        pods.insert(pod.into(), Reported { at: now, state });
        is_new
    }

    /// Whether the next call thaws this pod. Costs one load of an atomic while the function is in use.
    pub fn is_frozen(&self, pod: &str, now: Tick) -> bool {
        let holds = |reported: &Reported| reported.state.is_frozen() && reported.at.until(now) < REPORTS_HOLD;
        self.may_freeze() != MayFreeze::No && self.pods.lock().get(pod).is_some_and(holds)
    }

    /// The pod has answered a call. Its agent says so a moment later.
    pub fn thawed(&self, pod: &str) {
        if let Some(reported) = self.pods.lock().get_mut(pod)
            && reported.state.is_frozen()
        {
            reported.state = FreezeState::Awake;
        }
    }

    pub fn read(&self, pods: &[Pod], now: Tick) -> FrozenPods {
        let (reports, mut silent) = (self.pods.lock(), self.silent.lock());
        let mut read = FrozenPods::default();
        silent.retain(|name, _| pods.iter().any(|pod| pod.name == *name));
        for pod in pods.iter().filter(|pod| pod.is_ready()) {
            match reports.get(&pod.name).filter(|reported| reported.at.until(now) < REPORTS_HOLD) {
                Some(Reported { state: FreezeState::Unfit(reason), .. }) => read.obstacle = Some(reason.clone()),
                Some(Reported { state, .. }) => read.frozen += u32::from(state.is_frozen()),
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
    use crate::view::PodState;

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
