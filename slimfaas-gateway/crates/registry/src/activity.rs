//! Per-function counters of calls, in-flight requests and waiting requests. Local counters are
//! lock-free; remote ones hold the peers' latest reports.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use slimfaas_model::stats::{Durations, StatusCounts, Work};
use slimfaas_model::trigger::TriggerResult;
use slimfaas_platform::clock::Tick;
use slimfaas_platform::metrics::BoundHistogram;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::direct::DirectTraffic;
use crate::edges::Callers;
use crate::freezing::Freezing;
use crate::permits::{PermitLedger, Permits};
use crate::protection::Protection;
use crate::start::{LastStart, StartProgress, StartTrace};
use crate::work::WorkCounter;

/// Queued requests of one function by their state; only the queue worker changes them.
#[derive(Default)]
pub struct QueueCounts {
    /// Requests that are ready for delivery.
    pub ready: AtomicU32,
    /// Requests with an attempt in flight.
    pub running: AtomicU32,
    /// Requests that wait for a retry.
    pub waiting: AtomicU32,
}

/// Counters of one function. They outlive views and replicas.
#[derive(Default)]
pub struct Live {
    last_call: AtomicU64,
    /// Requests that hold a slot of this gateway; only the proxy changes it.
    pub in_flight: AtomicU32,
    /// Requests in flight that do not count as activity, and so are not in `in_flight`; only the
    /// proxy changes it.
    pub passive: AtomicU32,
    /// Requests that wait on this gateway for an endpoint or a slot; only the proxy changes it.
    pub waiting: AtomicU32,
    /// This gateway's permits under the per-function concurrency limit.
    pub permits: Permits,
    /// Record of permit transfers. Its lock guards changes to the permits of the function and of
    /// its endpoints.
    pub ledger: Mutex<PermitLedger>,
    /// Tick of the latest call on a peer. It is separate from `last_call`, so that it is not
    /// reported back to peers.
    remote_last_call: AtomicU64,
    remote_in_flight: AtomicU32,
    remote_waiting: AtomicU32,
    /// The function was reported to the peers as idle, so they must be notified of the next call.
    first_call_awaited: AtomicBool,
    /// Notifies the task that reports to peers.
    first_call: Arc<Notify>,
    /// Queued requests that are still to be delivered, on any gateway; only the queue worker
    /// changes it.
    pub queued: AtomicU32,
    /// Queued requests by state.
    pub queue: QueueCounts,
    /// Latest result of the scaling triggers while this gateway leads; only the scaler changes it.
    pub triggers: Mutex<Arc<TriggerResult>>,
    /// Load on this gateway, if the function scales by demand; only the proxy changes it.
    pub work: WorkCounter,
    /// Replicas that the function needs, if it scales by demand; only the scaler changes it.
    pub wanted: AtomicU32,
    /// Another client keeps reverting the replica count; only the scaler changes it.
    pub has_replica_conflict: AtomicBool,
    /// Load on all peers since this gateway started.
    remote_work: Mutex<Work>,
    /// The scaler must be notified of the next call, which may wake other functions.
    call_awaited: AtomicBool,
    /// The scaler has been notified and has not read the counters yet; only the scaler changes it.
    pub is_announced: AtomicBool,
    /// The function was called or had replicas since the gateway started: metrics show it from then
    /// on.
    was_used: AtomicBool,
    /// No replica serves, and none is expected to start without a repair.
    is_broken: AtomicBool,
    /// Start index of the search for the least loaded endpoint, rotated to spread ties.
    pub rotation: AtomicU32,
    /// Requests that wait for a slot.
    pub slot_queue: SlotQueue,
    /// Responses by status class.
    pub statuses: StatusCounts,
    /// Histogram of request durations.
    pub durations: Durations,
    /// The function's series of request durations, which is bound at its first request.
    pub duration_series: OnceLock<BoundHistogram<f64>>,
    /// Requests that found no ready endpoint, and waited for one.
    pub cold_starts: AtomicU64,
    /// Requested changes of the replicas, by direction and reason.
    pub scale_decisions: Mutex<BTreeMap<(&'static str, &'static str), u64>>,
    /// Phases of the current or latest cold start.
    pub start: StartTrace,
    /// Durations of the current and the previous start, whether or not a request waits for them.
    pub start_progress: Mutex<StartProgress>,
    /// Timing of the latest cold start that a request waited for.
    pub last_start: LastStart,
    /// Freezing decision and freezer states of the pods.
    pub freezing: Freezing,
    /// Traffic that does not use the gateway's routes.
    pub direct: DirectTraffic,
    /// The last decision was for at least one replica; only the scaler changes it.
    pub is_needed: AtomicBool,
    /// State of the pods' guards, and denied callers.
    pub protection: Mutex<Protection>,
    /// Request counts by caller.
    pub callers: Callers,
    /// Notifies requests that wait for an endpoint, at each change of the function.
    changed: Notify,
}

impl Live {
    /// Creates zeroed counters. See [`Self::await_first_call`] for `first_call`, and
    /// [`Callers::new`] for `pairs`.
    pub fn new(first_call: Arc<Notify>, pairs: &Arc<AtomicU32>) -> Self {
        Self {
            first_call,
            callers: Callers::new(pairs),
            ..Self::default()
        }
    }

    /// Counts as a call at `tick`: keeps the function awake for its inactivity timeout.
    pub fn note_call(&self, tick: Tick) {
        // Sequentially consistent with `call_awaited`: either the caller sees the flag or the
        // scaler sees the call. Loading first spares most calls within one millisecond a write to
        // the shared cache line.
        if self.last_call.load(Ordering::SeqCst) < tick.0 {
            self.last_call.fetch_max(tick.0, Ordering::SeqCst);
        }
        if self.first_call_awaited.load(Ordering::SeqCst)
            && self.first_call_awaited.swap(false, Ordering::SeqCst)
        {
            self.first_call.notify_one();
        }
    }

    /// Records a call on a peer. `tick` is on this gateway's clock.
    pub fn note_remote_call(&self, tick: Tick) {
        self.remote_last_call.fetch_max(tick.0, Ordering::SeqCst);
    }

    /// Replaces the totals of all peers.
    pub fn set_remote(&self, in_flight: u32, waiting: u32) {
        self.remote_in_flight.store(in_flight, Ordering::Relaxed);
        self.remote_waiting.store(waiting, Ordering::Relaxed);
    }

    /// Adds a peer's load since its previous report.
    pub fn add_remote_work(&self, new: Work) {
        let mut work = self.remote_work.lock();
        work.ended += new.ended;
        work.busy_millis += new.busy_millis;
    }

    /// Returns the load on all peers since this gateway started.
    pub fn remote_work(&self) -> Work {
        *self.remote_work.lock()
    }

    /// Returns the time of the latest call on any gateway.
    pub fn last_call(&self) -> Tick {
        Tick(
            self.last_call
                .load(Ordering::SeqCst)
                .max(self.remote_last_call.load(Ordering::SeqCst)),
        )
    }

    /// Returns the time of the latest call on this gateway.
    pub fn last_local_call(&self) -> Tick {
        Tick(self.last_call.load(Ordering::SeqCst))
    }

    /// Requests a notification on the next local call. Read the counters again afterwards.
    pub fn await_first_call(&self) {
        self.first_call_awaited.store(true, Ordering::SeqCst);
    }

    /// Requests that the next call notify the scaler, and returns false if that was already
    /// requested. Read `last_call` again afterwards.
    pub fn await_call(&self) -> bool {
        !self.call_awaited.swap(true, Ordering::SeqCst)
    }

    /// Returns whether the scaler must be notified, once per [`Self::await_call`]. Call it after
    /// `note_call`.
    pub fn take_call_awaited(&self) -> bool {
        self.call_awaited.load(Ordering::SeqCst) && self.call_awaited.swap(false, Ordering::SeqCst)
    }

    /// Sets whether the function is known to be unable to start, and notifies waiting requests of a
    /// change.
    pub fn set_broken(&self, is_broken: bool) {
        if self.is_broken.swap(is_broken, Ordering::SeqCst) != is_broken {
            self.start_progress.lock().has_failed |= is_broken;
            self.changed.notify_waiters();
        }
    }

    /// Returns whether the function is known to be unable to start.
    pub fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::SeqCst)
    }

    /// Records that the function has had replicas.
    pub(crate) fn note_replicas(&self) {
        self.was_used.store(true, Ordering::Relaxed);
    }

    /// Returns whether the function had replicas or a call since the gateway started.
    pub fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Relaxed) || self.last_local_call() != Tick::NEVER
    }

    /// Requests that hold a slot, on any gateway.
    pub fn in_flight(&self) -> u32 {
        self.local_in_flight()
            .saturating_add(self.remote_in_flight())
    }

    /// Requests that wait for the function to wake or for a slot, on any gateway.
    pub fn waiting(&self) -> u32 {
        self.local_waiting().saturating_add(self.remote_waiting())
    }

    /// Returns the number of requests that hold a slot on this gateway.
    pub fn local_in_flight(&self) -> u32 {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that wait on this gateway for an endpoint or a slot.
    pub fn local_waiting(&self) -> u32 {
        self.waiting.load(Ordering::Relaxed)
    }

    pub(crate) fn remote_in_flight(&self) -> u32 {
        self.remote_in_flight.load(Ordering::Relaxed)
    }

    pub(crate) fn remote_waiting(&self) -> u32 {
        self.remote_waiting.load(Ordering::Relaxed)
    }

    /// Queued requests that are still to be delivered, on any gateway.
    pub fn queued(&self) -> u32 {
        self.queued.load(Ordering::SeqCst)
    }

    /// Returns whether requests need the function now, on any gateway.
    pub fn is_busy(&self) -> bool {
        self.in_flight() > 0 || self.waiting() > 0 || self.queued() > 0
    }

    /// Resolves at the next change of the function; enable it before reading the view.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(crate) fn wake_waiters(&self) {
        self.changed.notify_waiters();
        self.slot_queue.notify_head();
    }
}

/// A FIFO queue of requests that wait for a slot. Only the head may try to acquire one.
#[derive(Default)]
pub struct SlotQueue {
    waiters: Mutex<VecDeque<Arc<Notify>>>,
    /// Number of waiters, so that the lock is not taken while the queue is empty.
    len: AtomicU32,
}

impl SlotQueue {
    /// Returns whether no request is waiting, without locking.
    pub fn is_empty(&self) -> bool {
        self.len.load(Ordering::SeqCst) == 0
    }

    /// Appends a waiter, which leaves the queue when dropped.
    pub fn join(&self) -> Waiter<'_> {
        let notify = Arc::new(Notify::new());
        let mut waiters = self.waiters.lock();
        waiters.push_back(Arc::clone(&notify));
        self.len.store(
            u32::try_from(waiters.len()).unwrap_or(u32::MAX),
            Ordering::SeqCst,
        );
        if waiters.len() == 1 {
            // A slot may have been released before this waiter was in the queue.
            notify.notify_one();
        }
        Waiter {
            queue: self,
            notify,
        }
    }

    /// Notifies the first waiter that a slot may be available.
    pub fn notify_head(&self) {
        if self.is_empty() {
            return;
        }
        let waiters = self.waiters.lock();
        if let Some(head) = waiters.front() {
            head.notify_one();
        }
    }
}

/// An entry in a [`SlotQueue`], removed on drop.
pub struct Waiter<'a> {
    queue: &'a SlotQueue,
    notify: Arc<Notify>,
}

impl Waiter<'_> {
    /// Resolves when this waiter is the head and should try to acquire a slot.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiters = self.queue.waiters.lock();
        waiters.retain(|waiter| !Arc::ptr_eq(waiter, &self.notify));
        self.queue.len.store(
            u32::try_from(waiters.len()).unwrap_or(u32::MAX),
            Ordering::SeqCst,
        );
        // Whether this waiter took a slot or gave up, there may be another slot for the next one.
        if let Some(head) = waiters.front() {
            head.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_other_nodes_separately() {
        let live = Live::default();
        live.note_call(Tick(5));
        live.note_remote_call(Tick(9));
        live.note_remote_call(Tick(7));
        assert_eq!(
            (live.last_call(), live.last_local_call()),
            (Tick(9), Tick(5))
        );
        assert!(!live.is_busy());
        live.in_flight.fetch_add(1, Ordering::Relaxed);
        live.set_remote(2, 3);
        assert_eq!(
            (
                live.in_flight(),
                live.local_in_flight(),
                live.remote_in_flight()
            ),
            (3, 1, 2)
        );
        assert_eq!(
            (live.waiting(), live.local_waiting(), live.remote_waiting()),
            (3, 0, 3)
        );
        live.in_flight.fetch_sub(1, Ordering::Relaxed);
        assert!(live.is_busy());
        live.set_remote(0, 0);
        assert!(!live.is_busy());
    }

    #[tokio::test]
    async fn announces_a_call_after_quiet_once() {
        let first_call = Arc::new(Notify::new());
        let live = Live::new(Arc::clone(&first_call), &Arc::default());
        let announced =
            || tokio::time::timeout(std::time::Duration::from_millis(1), first_call.notified());
        live.note_call(Tick(1));
        assert!(announced().await.is_err());
        live.await_first_call();
        live.note_remote_call(Tick(2));
        assert!(announced().await.is_err());
        live.note_call(Tick(3));
        live.note_call(Tick(4));
        assert!(announced().await.is_ok());
        assert!(announced().await.is_err());
    }
}
