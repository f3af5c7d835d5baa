//! The part of a function's queue that is in memory: slots and counters, but no requests.

use slimfaas_model::codec::{record, trailing};
use slimfaas_model::function::{FunctionId, StoredPart};

use crate::state::queue::backoff::QueueBackoff;
use crate::state::queue::call::Retained;
use crate::state::queue::pace::Pace;
use crate::state::queue::request::{AttemptKind, QueuedRequest, RequestPhase};
use crate::state::queue::share::{Amount, EvictableAmounts, LargestHolders};
use crate::state::queue::slots::{SlotShares, SlotUsage};

/// Concurrency limit of one function's callbacks to other servers.
const CALLBACK_SLOTS: u64 = 16;

/// One in this many slots may be used by a probe.
const SLOTS_PER_PROBE: u32 = 4;

record! {
    /// Requests of one function by phase, and totals of those that are gone. Also the source of
    /// metrics and of the API.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct FunctionQueue {
        /// Function to which the queue belongs.
        pub id: FunctionId,
        /// Requests that may run or await their completion report at once; zero while the function
        /// has no ready replica.
        pub slots: u32,
        /// True if an administrator has paused deliveries.
        pub paused: bool,
        /// Requests that wait for a slot.
        pub ready: u64,
        /// Requests with an attempt in flight.
        pub running: u64,
        /// Requests that were accepted with 202 and await their report. They hold their slots.
        pub accepted: u64,
        /// Requests that wait for a retry delay to pass.
        pub waiting: u64,
        /// Number of dead letters.
        pub dead: u64,
        /// Bytes of all requests except dead letters, with their idempotency keys.
        pub bytes: u64,
        /// Bytes of the dead letters.
        pub dead_bytes: u64,
        /// Cumulative counters.
        pub totals: Totals,
        /// Counters of durable calls.
        pub retained: Retained as trailing,
        /// The clients that hold most of the queue.
        pub holders: LargestHolders as trailing,
        /// The dead letters that failed through the function's fault. They are part of `dead` and
        /// `dead_bytes`, but are never evicted, and count against the quota like queued requests.
        pub protected: Amount as trailing,
        /// All dead letters with a lower order are protected, so eviction starts here.
        pub evictable_from: u64 as trailing,
        /// Holds calls back while the function fails or is overloaded.
        pub backoff: QueueBackoff as trailing,
        /// Probes that are running, or await their report.
        pub probing: u64 as trailing,
        /// The rate limit that the function's owner has set.
        pub rate_limit: Pace as trailing,
        /// Due time of the latest timer for calls that are held back, in milliseconds of log time.
        pub dispatch_timer_ms: u64 as trailing,
        /// The idempotency keys that may be evicted.
        pub evictable_keys: Amount as trailing,
        /// The results, all of which may be evicted.
        pub evictable_results: Amount as trailing,
        /// Cumulative number of idempotency keys that were evicted before they expired.
        pub evicted_keys: u64 as trailing,
        /// Cumulative number of results that were evicted before they expired.
        pub evicted_results: u64 as trailing,
        /// Keeps one client from holding all slots.
        pub slot_shares: SlotShares as trailing,
    }
}

record! {
    /// Cumulative counters of a function's queue. They are reset when the function has no requests,
    /// slots or pause.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Totals {
        /// Requests stored.
        pub enqueued: u64,
        /// Requests that the state machine rejected because of a limit.
        pub refused: u64,
        /// Requests delivered successfully.
        pub succeeded: u64,
        /// Attempts that failed, timed out, or were lost.
        pub failed_attempts: u64,
        /// Requests that became dead letters.
        pub died: u64,
        /// Dead letters deleted because of a limit.
        pub dead_dropped: u64,
    }
}

impl FunctionQueue {
    /// Requests that are not delivered, or not reported as complete. They keep the function awake.
    pub fn pending(&self) -> u64 {
        self.ready + self.running + self.accepted + self.waiting
    }

    /// Requests that wait for their start time or their ordering key. They do not keep the function
    /// awake.
    pub fn deferred(&self) -> u64 {
        self.retained.delayed + self.retained.blocked
    }

    /// Returns the bytes that count against the function's quota.
    pub fn quota_bytes(&self) -> u64 {
        self.bytes + self.protected.bytes
    }

    /// Returns the ready requests that more replicas would deliver sooner. There are none while the
    /// rate limit or the backoff leaves slots unused.
    pub fn deliverable(&self) -> u64 {
        if self.is_throttled() && self.has_free_slot() {
            0
        } else {
            self.ready
        }
    }

    /// Returns the data that may be evicted to make room.
    pub fn evictable(&self) -> EvictableAmounts {
        let dead_letters = Amount {
            count: self.dead - self.protected.count,
            bytes: self.dead_bytes - self.protected.bytes,
        };
        EvictableAmounts {
            dead_letters,
            keys: self.evictable_keys,
            results: self.evictable_results,
        }
    }

    /// Returns the size of the deferred requests, idempotency keys and results.
    pub fn retained_bytes(&self) -> u64 {
        self.retained.bytes + self.evictable_keys.bytes + self.evictable_results.bytes
    }

    /// Returns whether anything but its slots limits the start of attempts.
    pub(super) fn is_throttled(&self) -> bool {
        self.rate_limit.interval_us > 0 || self.backoff.is_active()
    }

    /// Returns whether the queue has nothing but totals, and can be removed.
    pub(crate) fn is_blank(&self) -> bool {
        self.pending() == 0
            && self.dead == 0
            && self.retained_bytes() == 0
            && self.slots == 0
            && !self.paused
    }

    /// Returns whether another probe may start. Probes that hang must leave slots for other calls.
    pub(super) fn has_probe_slot(&self) -> bool {
        self.probing < u64::from(self.slots.div_ceil(SLOTS_PER_PROBE))
    }

    pub(super) fn has_free_slot(&self) -> bool {
        !self.paused && self.slot_usage(0).free > 0
    }

    /// Returns the slots from the view of a client that has `held` of them.
    pub(super) fn slot_usage(&self, held: u64) -> SlotUsage {
        let total = if self.id.is_part(StoredPart::Callbacks) {
            CALLBACK_SLOTS
        } else {
            self.slots.into()
        };
        let free = total.saturating_sub(self.running + self.accepted);
        SlotUsage { held, free, total }
    }

    pub(super) fn count(&mut self, queued: &QueuedRequest) {
        *self.counter(queued.phase) += 1;
        *self.byte_counter(queued.phase) += queued.bytes;
        self.retained.bytes += deferred_bytes(queued);
        if queued.is_protected {
            self.protected.add_item(queued.bytes);
        }
        self.probing += u64::from(is_probe_in_flight(queued));
    }

    pub(super) fn discount(&mut self, queued: &QueuedRequest) {
        *self.counter(queued.phase) -= 1;
        *self.byte_counter(queued.phase) -= queued.bytes;
        self.retained.bytes -= deferred_bytes(queued);
        if queued.is_protected {
            self.protected.remove_item(queued.bytes);
        }
        self.probing -= u64::from(is_probe_in_flight(queued));
    }

    fn counter(&mut self, phase: RequestPhase) -> &mut u64 {
        match phase {
            RequestPhase::Ready => &mut self.ready,
            RequestPhase::Running { .. } => &mut self.running,
            RequestPhase::Accepted { .. } => &mut self.accepted,
            RequestPhase::Waiting => &mut self.waiting,
            RequestPhase::Dead { .. } => &mut self.dead,
            RequestPhase::Delayed => &mut self.retained.delayed,
            RequestPhase::Blocked => &mut self.retained.blocked,
        }
    }

    fn byte_counter(&mut self, phase: RequestPhase) -> &mut u64 {
        if matches!(phase, RequestPhase::Dead { .. }) {
            &mut self.dead_bytes
        } else {
            &mut self.bytes
        }
    }
}

fn is_probe_in_flight(queued: &QueuedRequest) -> bool {
    queued.holds_slot() && queued.attempt_kind != AttemptKind::Ordinary
}

fn deferred_bytes(queued: &QueuedRequest) -> u64 {
    if matches!(queued.phase, RequestPhase::Delayed | RequestPhase::Blocked) {
        queued.bytes
    } else {
        0
    }
}
