//! Counts the calls that keep a function awake: lock-free on this gateway, and as reported by its
//! peers.
//!
//! The scaler and the peer reports do not poll idle functions. They raise a flag and then read the
//! time of the last call, while a caller writes that time and then reads the flag. All four steps
//! are sequentially consistent, so one side always sees the other.
//!
//! `work` measures their load.

mod work;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::stats::Work;
use slimfaas_platform::clock::Tick;
use tokio::sync::Notify;

use crate::calls::work::WorkCounter;
use crate::usage::GatewayCalls;

/// The number of requests that are in some state.
#[derive(Debug, Default)]
pub struct RequestGauge(AtomicU32);

impl RequestGauge {
    /// Counts one more request, and returns the number of those before it.
    #[inline]
    pub fn enter(&self) -> u32 {
        self.0.fetch_add(1, Ordering::SeqCst)
    }

    /// Ends one [`Self::enter`].
    #[inline]
    pub fn leave(&self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }

    /// Returns the current number.
    #[inline]
    pub fn get(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}

/// The calls to one function.
#[derive(Default)]
pub struct CallCounters {
    /// Requests that hold a slot of this gateway.
    pub in_flight: RequestGauge,
    /// The part of `in_flight` that awaits a completion report, and so has no connection.
    pub accepted: RequestGauge,
    /// Requests in flight that do not count as activity, and so are not in `in_flight`.
    pub passive: RequestGauge,
    /// Requests that wait on this gateway for an endpoint or a slot, except `waiting_events`.
    pub waiting: RequestGauge,
    /// Events that wait on this gateway for a start. Their backlog limits them, so they do not
    /// count against the limit of `waiting`.
    pub waiting_events: RequestGauge,
    /// Load on this gateway, if the function scales by demand.
    pub work: WorkCounter,
    /// The handshake by which calls notify the scaler.
    pub scaler: ScalerSignal,
    /// Tick of the latest call on this gateway.
    last_call: AtomicU64,
    /// Separate from the local counters, so that nothing is reported back to the peers.
    peers: Mutex<PeerCalls>,
    /// The function was reported to the peers as idle, so they must be notified of the next call.
    first_call_awaited: AtomicBool,
    /// Notifies the task that reports to peers.
    first_call: Arc<Notify>,
    rotation: AtomicU32,
}

/// The calls to a function on all peers together.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerCalls {
    /// Time of the latest call, on this gateway's clock.
    pub last_call: Tick,
    /// Requests that hold a slot.
    pub in_flight: u32,
    /// Requests that wait for an endpoint or a slot.
    pub waiting: u32,
    /// Load, if the function scales by demand.
    pub work: Work,
}

impl CallCounters {
    /// Creates zeroed counters. See [`Self::await_first_call`] for `first_call`.
    pub(crate) fn new(first_call: Arc<Notify>) -> Self {
        Self {
            first_call,
            ..Self::default()
        }
    }

    /// Counts as a call at `tick`: keeps the function awake for its inactivity timeout.
    pub fn note_call(&self, tick: Tick) {
        // Loading first spares most calls within one millisecond a write to the shared cache line.
        if self.last_call.load(Ordering::SeqCst) < tick.0 {
            self.last_call.fetch_max(tick.0, Ordering::SeqCst);
        }
        if take_flag(&self.first_call_awaited) {
            self.first_call.notify_one();
        }
    }

    /// Records the peers' current requests, and adds their work since the previous report. Returns
    /// whether they had a later call than any known so far.
    pub fn report_peers(&self, report: PeerCalls) -> bool {
        let mut peers = self.peers.lock();
        peers.in_flight = report.in_flight;
        peers.waiting = report.waiting;
        peers.work.ended += report.work.ended;
        peers.work.busy_millis += report.work.busy_millis;

        let is_new_call = report.last_call > peers.last_call.max(self.last_local_call());
        if is_new_call {
            peers.last_call = report.last_call;
        }
        is_new_call
    }

    /// Returns the calls on all gateways.
    pub fn total(&self) -> GatewayCalls {
        let peers = *self.peers.lock();

        // In the order of a request's life, so that a call that ends meanwhile is not missed.
        let waiting = self.local_waiting().saturating_add(peers.waiting);
        let in_flight = self.in_flight.get().saturating_add(peers.in_flight);
        let last_call = self.last_local_call().max(peers.last_call);

        GatewayCalls {
            last_call,
            in_flight,
            waiting,
            local_work: self.work.read(),
            peer_work: peers.work,
        }
    }

    /// Returns the number of requests that this gateway holds, in flight or waiting.
    #[inline]
    pub fn local_requests(&self) -> u32 {
        let open = self.in_flight.get().saturating_sub(self.accepted.get());
        open + self.local_waiting() + self.passive.get()
    }

    /// Returns the number of calls and events that wait on this gateway.
    #[inline]
    pub fn local_waiting(&self) -> u32 {
        self.waiting.get() + self.waiting_events.get()
    }

    /// Returns the time of the latest call on this gateway.
    pub fn last_local_call(&self) -> Tick {
        Tick(self.last_call.load(Ordering::SeqCst))
    }

    /// Requests a notification on the next local call. Read the counters again afterwards.
    pub fn await_first_call(&self) {
        self.first_call_awaited.store(true, Ordering::SeqCst);
    }

    /// Returns the start index of the search for the least loaded endpoint, which rotates to spread
    /// ties.
    #[inline]
    pub fn next_rotation(&self) -> u32 {
        self.rotation.fetch_add(1, Ordering::Relaxed)
    }
}

/// Limits the notifications of the scaler to the calls that can change a decision.
#[derive(Default)]
pub struct ScalerSignal {
    /// The scaler must be notified of the next call, which may wake other functions.
    call_awaited: AtomicBool,
    /// The scaler has been notified and has not read the counters yet.
    is_announced: AtomicBool,
}

impl ScalerSignal {
    /// Requests that the next call notify the scaler, and returns false if that was already
    /// requested. Read `last_call` again afterwards.
    pub fn await_call(&self) -> bool {
        !self.call_awaited.swap(true, Ordering::SeqCst)
    }

    /// Returns whether the scaler must be notified, once per [`Self::await_call`]. Call it after
    /// `note_call`.
    #[inline]
    pub fn take_call_awaited(&self) -> bool {
        take_flag(&self.call_awaited)
    }

    /// Marks the counters as changed, and returns false if the scaler was notified of that already.
    pub fn announce(&self) -> bool {
        !self.is_announced.swap(true, Ordering::SeqCst)
    }

    /// Ends an announcement. Read the counters afterwards.
    pub fn acknowledge(&self) {
        // Unlike a store, a swap acquires the writes of callers that found the flag raised.
        self.is_announced.swap(false, Ordering::SeqCst);
    }
}

/// Clears a flag and returns whether it was raised. The common case does not write.
#[inline]
fn take_flag(flag: &AtomicBool) -> bool {
    flag.load(Ordering::SeqCst) && flag.swap(false, Ordering::SeqCst)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn called_at(last_call: Tick) -> PeerCalls {
        PeerCalls {
            last_call,
            ..PeerCalls::default()
        }
    }

    #[test]
    fn counts_peers_separately() {
        let calls = CallCounters::default();

        calls.note_call(Tick(5));
        assert!(calls.report_peers(called_at(Tick(9))));
        assert!(!calls.report_peers(called_at(Tick(7))));
        assert_eq!(calls.total().last_call, Tick(9));
        assert_eq!(calls.last_local_call(), Tick(5));
        assert_eq!(calls.total().in_flight, 0);

        calls.in_flight.enter();
        calls.report_peers(PeerCalls {
            in_flight: 2,
            waiting: 3,
            ..PeerCalls::default()
        });
        assert_eq!(calls.total().in_flight, 3);
        assert_eq!(calls.in_flight.get(), 1);
        assert_eq!(calls.total().waiting, 3);
        assert_eq!(calls.waiting.get(), 0);

        calls.in_flight.leave();
        assert_eq!(calls.total().in_flight, 2);

        calls.report_peers(PeerCalls::default());
        assert_eq!(calls.total().in_flight, 0);
        assert_eq!(calls.total().waiting, 0);
    }

    fn take_notification(calls: &CallCounters) -> bool {
        calls.first_call.notified().now_or_never().is_some()
    }

    #[test]
    fn announces_a_call_after_quiet_once() {
        let calls = CallCounters::default();
        calls.note_call(Tick(1));
        assert!(!take_notification(&calls));

        calls.await_first_call();
        calls.report_peers(called_at(Tick(2)));
        assert!(!take_notification(&calls));

        calls.note_call(Tick(3));
        calls.note_call(Tick(4));
        assert!(take_notification(&calls));
        assert!(!take_notification(&calls));
    }
}
