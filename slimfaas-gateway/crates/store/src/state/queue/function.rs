//! The part of a function's queue that is in memory: slots and counters, but no requests.

use slimfaas_model::codec::{record, trailing};
use slimfaas_model::function::{FunctionId, StoredPart};

use crate::state::queue::call::{Retained, Retention};
use crate::state::queue::command::QueueQuota;
use crate::state::queue::request::{QueuedRequest, RequestPhase};

/// Concurrency limit of one function's callbacks to other servers.
const CALLBACK_SLOTS: u64 = 16;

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
        /// Bytes of all requests except dead letters, with keys and results.
        pub bytes: u64,
        /// Bytes of the dead letters.
        pub dead_bytes: u64,
        /// Cumulative counters.
        pub totals: Totals,
        /// Counters of durable calls.
        pub retained: Retained as trailing,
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

    /// Returns how many more bytes of this kind the function may retain, if all queues hold
    /// `total_bytes`. Its share is half of what it may use, so that its other calls always have
    /// room.
    pub fn retained_room(&self, kind: Retention, limits: &QueueQuota, total_bytes: u64) -> u64 {
        let used_by_others = total_bytes.saturating_sub(self.bytes);
        let available = limits.total_bytes.saturating_sub(used_by_others);

        // A function never uses more than it leaves free.
        let usable = limits.function_bytes.min(available / 2);
        let share = usable / 2;
        let eighths = kind as u64;
        (share / 8 * eighths).saturating_sub(self.retained.bytes)
    }

    /// Returns whether the queue has nothing but totals, and can be removed.
    pub(crate) fn is_blank(&self) -> bool {
        self.pending() == 0
            && self.dead == 0
            && self.retained.bytes == 0
            && self.slots == 0
            && !self.paused
    }

    pub(super) fn has_free_slot(&self) -> bool {
        let slots = if self.id.is_part(StoredPart::Callbacks) {
            CALLBACK_SLOTS
        } else {
            self.slots.into()
        };
        !self.paused && self.running + self.accepted < slots
    }

    pub(super) fn count(&mut self, queued: &QueuedRequest) {
        *self.counter(queued.phase) += 1;
        *self.byte_counter(queued.phase) += queued.bytes;
        self.retained.bytes += deferred_bytes(queued);
    }

    pub(super) fn discount(&mut self, queued: &QueuedRequest) {
        *self.counter(queued.phase) -= 1;
        *self.byte_counter(queued.phase) -= queued.bytes;
        self.retained.bytes -= deferred_bytes(queued);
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

fn deferred_bytes(queued: &QueuedRequest) -> u64 {
    if matches!(queued.phase, RequestPhase::Delayed | RequestPhase::Blocked) {
        queued.bytes
    } else {
        0
    }
}
