//! The part of a function's queue that is in memory: slots and counters, but no elements.

use slimfaas_model::codec::record;
use slimfaas_model::function::FunctionId;

use crate::state::queue::element::{QueuedRequest, RequestPhase};

record! {
    /// Elements of one function by phase, and totals of those that are gone. Also the source of metrics and of the API.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct FunctionQueue {
        pub id: FunctionId,
        /// Elements that may run or await their callback at once; zero while the function has no ready replica.
        pub slots: u32,
        pub paused: bool,
        pub ready: u64,
        pub running: u64,
        /// Accepted with 202, not yet called back. They hold their slots.
        pub accepted: u64,
        /// Between two attempts.
        pub waiting: u64,
        pub dead: u64,
        /// Of all that are not dead.
        pub bytes: u64,
        pub dead_bytes: u64,
        pub totals: Totals,
    }
}

record! {
    /// Counted since the function's first element. They are reset when the function has no elements, slots or pause.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Totals {
        pub enqueued: u64,
        pub refused: u64,
        pub succeeded: u64,
        /// Attempts that failed, timed out, or were lost.
        pub failed_attempts: u64,
        pub died: u64,
        /// Dead letters deleted because of a limit.
        pub dead_dropped: u64,
    }
}

impl FunctionQueue {
    /// Elements that are not delivered, or not called back yet. They keep the function awake.
    pub fn pending(&self) -> u64 {
        self.ready + self.running + self.accepted + self.waiting
    }

    /// The function has only totals, which may be reset.
    pub(crate) fn is_blank(&self) -> bool {
        self.pending() == 0 && self.dead == 0 && self.slots == 0 && !self.paused
    }

    pub(super) fn has_free_slot(&self) -> bool {
        !self.paused && self.running + self.accepted < u64::from(self.slots)
    }

    pub(super) fn count(&mut self, element: &QueuedRequest) {
        *self.counter(element.phase) += 1;
        *self.byte_counter(element.phase) += element.bytes;
    }

    pub(super) fn discount(&mut self, element: &QueuedRequest) {
        *self.counter(element.phase) -= 1;
        *self.byte_counter(element.phase) -= element.bytes;
    }

    fn counter(&mut self, phase: RequestPhase) -> &mut u64 {
        match phase {
            RequestPhase::Ready => &mut self.ready,
            RequestPhase::Running { .. } => &mut self.running,
            RequestPhase::Accepted { .. } => &mut self.accepted,
            RequestPhase::Waiting => &mut self.waiting,
            RequestPhase::Dead { .. } => &mut self.dead,
        }
    }

    fn byte_counter(&mut self, phase: RequestPhase) -> &mut u64 {
        if matches!(phase, RequestPhase::Dead { .. }) { &mut self.dead_bytes } else { &mut self.bytes }
    }
}
