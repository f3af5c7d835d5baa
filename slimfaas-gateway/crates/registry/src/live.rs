//! The state of a function that outlives views and replicas.
//!
//! The data path counts, and node agents report. Each worker publishes one immutable value:
//!
//! | value | owner | readers |
//! |---|---|---|
//! | [`QueueCounts`] | queue worker | scaler (in the function's `Usage`), triggers |
//! | pods that owe a completion report | queue worker | scale-downs |
//! | [`TriggerResult`] | scraper | scaler, status, metrics |
//! | [`Decision`] | scaler | Service switches, resizer, freezers, status, metrics |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::scaling::trigger::TriggerResult;
use slimfaas_model::status::WakingRequest;
use slimfaas_permits::FunctionPermits;
use slimfaas_platform::clock::Tick;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::agents::direct::DirectTraffic;
use crate::agents::freezing::Freezing;
use crate::agents::protection::Protection;
use crate::calls::CallCounters;
use crate::decision::Decision;
use crate::examples::CallExamples;
use crate::start::StartTrace;
use crate::stats::FunctionStats;
use crate::usage::QueueCounts;
use crate::waits::RecentWorkloads;
use crate::wake_timer::WakeTimer;

/// Time after a waking request in which others are part of the same wake, in milliseconds.
const SAME_WAKE_MS: u64 = 2000;

/// The changing state of one function.
#[derive(Default)]
pub struct Live {
    /// Calls through the gateways.
    pub calls: CallCounters,
    /// Samples of those calls.
    pub examples: Arc<CallExamples>,
    /// Permits under the concurrency limits.
    pub permits: FunctionPermits,
    /// Totals for metrics and the dashboard.
    pub stats: FunctionStats,
    /// The current and the latest cold start.
    pub start: StartTrace,
    /// The steps of the current and the latest wake.
    pub wake_timer: WakeTimer,
    /// The functions for which its starting pods wait, at any gateway.
    pub awaited_by_start: RecentWorkloads,
    /// The Jobs, and the functions outside of its group, that have called it through any gateway.
    pub recent_callers: RecentWorkloads,
    /// Traffic that does not use the gateway's routes.
    pub direct: DirectTraffic,
    /// Freezer states of the pods.
    pub freezing: Freezing,
    /// State of the pods' guards, and denied callers.
    pub protection: Protection,
    queue: Mutex<QueueCounts>,
    /// The counts of the store's leader, while this gateway's own store has a problem.
    leader_queue: Mutex<Option<QueueCounts>>,
    awaited_pods: Mutex<BTreeSet<u64>>,
    triggers: Mutex<Arc<TriggerResult>>,
    decision: Mutex<Arc<Decision>>,
    sleep_requested_at: Mutex<Option<Tick>>,
    waking_request: Mutex<Option<WakingRequest>>,
    browser_waited_at: AtomicU64,
    ejected_by_peer: AtomicU32,
    is_draining: AtomicBool,
    /// Notifies requests that wait for an endpoint, at each change of the function.
    changed: Notify,
}

impl Live {
    pub(crate) fn new(first_call: &Arc<Notify>, caller_pairs: &Arc<AtomicU32>) -> Self {
        Self {
            calls: CallCounters::new(Arc::clone(first_call)),
            stats: FunctionStats::new(caller_pairs),
            ..Self::default()
        }
    }

    /// Returns the scaler's latest decision; the default one before its first pass.
    pub fn decision(&self) -> Arc<Decision> {
        Arc::clone(&self.decision.lock())
    }

    /// Like [`Self::decision`], but in a dry run returns the one that would be carried out. It is
    /// for explanations and reports, and must cause no action.
    pub fn planned(&self) -> Arc<Decision> {
        let decision = self.decision();
        decision.dry_run.clone().unwrap_or(decision)
    }

    /// Replaces the scaler's decision.
    pub fn publish_decision(&self, decision: Decision) {
        let may_freeze = decision.may_freeze;
        let is_off = decision.is_off();
        let previous = std::mem::replace(&mut *self.decision.lock(), Arc::new(decision));

        if previous.may_freeze != may_freeze {
            self.freezing.permission_changed(may_freeze);
        }
        if is_off && !previous.is_off() {
            self.wake_waiters();
        }
    }

    /// Asks the scaler to end the inactivity timeout as soon as the function and its group are not
    /// in use. Notify the scaler afterwards.
    pub fn request_sleep(&self, now: Tick) {
        *self.sleep_requested_at.lock() = Some(now);
    }

    /// Withdraws a [`Self::request_sleep`].
    pub fn clear_sleep_request(&self) {
        *self.sleep_requested_at.lock() = None;
    }

    /// Returns the time of a [`Self::request_sleep`] that is still open.
    pub fn sleep_requested_at(&self) -> Option<Tick> {
        *self.sleep_requested_at.lock()
    }

    /// Records a request that has found the function asleep, at this gateway or at a peer.
    pub fn record_waking_request(&self, request: WakingRequest) {
        let mut last = self.waking_request.lock();
        if last
            .as_ref()
            .is_none_or(|last| request.at.saturating_sub(last.at) >= SAME_WAKE_MS)
        {
            *last = Some(request);
        }
    }

    /// Returns the latest request that has woken the function.
    pub fn waking_request(&self) -> Option<WakingRequest> {
        self.waking_request.lock().clone()
    }

    /// Returns the latest waking request if a call that arrived at the Unix time `at_ms` belongs to
    /// the same wake.
    pub fn waking_request_around(&self, at_ms: u64) -> Option<WakingRequest> {
        self.waking_request()
            .filter(|request| request.at.abs_diff(at_ms) < SAME_WAKE_MS)
    }

    /// Records that a browser waits for a page, at this gateway or at a peer.
    pub fn record_waiting_browser(&self, at: u64) {
        self.browser_waited_at.fetch_max(at, Ordering::Relaxed);
    }

    /// Returns when a browser last waited for a page, in Unix milliseconds; zero if none has.
    pub fn browser_waited_at(&self) -> u64 {
        self.browser_waited_at.load(Ordering::Relaxed)
    }

    /// Returns the most replicas that any one peer has ejected.
    pub fn ejected_by_peer(&self) -> u32 {
        self.ejected_by_peer.load(Ordering::Relaxed)
    }

    /// Sets the value of [`Self::ejected_by_peer`].
    pub fn set_ejected_by_peer(&self, replicas: u32) {
        self.ejected_by_peer.store(replicas, Ordering::Relaxed);
    }

    /// Returns whether this gateway leads a scale-down that waits for calls to end.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Sets the value of [`Self::is_draining`].
    pub fn set_draining(&self, is_draining: bool) {
        self.is_draining.store(is_draining, Ordering::Relaxed);
    }

    /// Returns the function's queued requests.
    pub fn queue(&self) -> QueueCounts {
        let of_leader = *self.leader_queue.lock();
        of_leader.unwrap_or_else(|| self.local_queue())
    }

    /// Returns the function's queued requests according to this gateway's store.
    pub fn local_queue(&self) -> QueueCounts {
        *self.queue.lock()
    }

    /// Sets the counts of a peer that take the place of [`Self::local_queue`].
    pub fn publish_leader_queue(&self, counts: Option<QueueCounts>) {
        *self.leader_queue.lock() = counts;
    }

    /// Replaces the queue worker's counts, and returns the previous ones.
    pub fn publish_queue(&self, counts: QueueCounts) -> QueueCounts {
        std::mem::replace(&mut self.queue.lock(), counts)
    }

    /// Returns whether the store awaits a completion report from the pod instance with this id.
    pub fn awaits_report_from(&self, instance: u64) -> bool {
        self.awaited_pods.lock().contains(&instance)
    }

    /// Replaces the ids for which [`Self::awaits_report_from`] holds.
    pub fn publish_awaited_pods(&self, instances: BTreeSet<u64>) {
        *self.awaited_pods.lock() = instances;
    }

    /// Returns the latest result of the scaling triggers; it is empty unless this gateway leads.
    pub fn triggers(&self) -> Arc<TriggerResult> {
        Arc::clone(&self.triggers.lock())
    }

    /// Replaces the scraper's result, and returns the previous one.
    pub fn publish_triggers(&self, result: TriggerResult) -> Arc<TriggerResult> {
        std::mem::replace(&mut self.triggers.lock(), Arc::new(result))
    }

    /// Sets whether the function is known to be unable to start, and notifies waiting requests of a
    /// change.
    pub fn set_broken(&self, is_broken: bool) {
        let has_changed = self.start.set_broken(is_broken);
        if has_changed {
            self.changed.notify_waiters();
        }
    }

    /// Returns whether the function had replicas or a call since the gateway started.
    pub fn was_used(&self) -> bool {
        self.stats.had_replicas() || self.calls.last_local_call() != Tick::NEVER
    }

    /// Resolves at the next change of the function; enable it before reading the view.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(crate) fn wake_waiters(&self) {
        self.changed.notify_waiters();
        self.permits.queue.notify_head();
    }
}
