//! Flows: the calls of one client to one function, which take turns with those of other clients and
//! have a retry budget.
//!
//! Pure. The flow with the fewest attempts in flight goes next, and among equals the one whose last
//! turn is longest ago. The term is that of fair queuing (RFC 8290).

use slimfaas_model::codec::{Codec, record};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::retry_budget::RetryBudget;

use crate::state::queue::request::{QueuedRequest, ReadyClass, RequestPhase};

/// A flow that had nothing ready counts as last served at most this long ago. It overtakes the
/// backlogs, but new clients cannot starve those.
const HEAD_START_MS: u64 = 60_000;

record! {
    /// The calls that share a turn and a retry budget.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) struct FlowId {
        /// The number that the state machine gave the function.
        pub function: u64,
        pub client: ClientId,
        /// Zero for calls. Result callbacks have a flow for each receiving server or function.
        pub receiver: u64,
    }
}

impl FlowId {
    pub(super) fn of(queued: &QueuedRequest) -> Self {
        let callback_to = queued.extras.as_ref().and_then(|extras| extras.callback_to);
        Self {
            function: queued.function,
            client: queued.client,
            receiver: callback_to.unwrap_or(0),
        }
    }

    /// Returns the flow's key in the tables. Those of one function are adjacent.
    pub(super) fn key(self) -> Vec<u8> {
        let mut key = self.function.to_be_bytes().to_vec();
        key.extend((self.client, self.receiver).to_row());
        key
    }

    /// Returns the start of the keys under which the ready index lists one class of the flow's calls.
    pub(super) fn ready_prefix(self, class: ReadyClass) -> Vec<u8> {
        let mut prefix = self.key();
        prefix.push(class as u8);
        prefix
    }
}

record! {
    /// The state of a flow. It exists as long as the flow has requests or dead letters.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Flow {
        /// Requests in all phases.
        requests: u64,
        /// Requests that hold a slot.
        pub in_flight: u64,
        /// Requests that wait for any slot.
        ready_first: u64,
        /// Requests that wait for one of the slots that retries may take.
        ready_retries: u64,
        /// Requests that wait for the retry budget.
        pub postponed: u64,
        /// Requests that have failed, and are not dead letters yet.
        pub failing: u64,
        /// Time of the last turn in milliseconds of log time.
        last_turn_ms: u64,
        /// Sequence number that orders turns of the same time.
        last_turn_order: u64,
        pub budget: RetryBudget,
        /// Size that the next response is expected to have, once one has arrived.
        pub response_bytes: Option<u64>,
        /// The flow misses its turns, because its client has no room for further responses.
        pub awaits_room: bool,
        /// Due time of the latest timer for the next probe or check of the room.
        pub timer_ms: u64,
    }
}

impl Flow {
    pub(super) fn is_empty(&self) -> bool {
        self.requests == 0
    }

    pub(super) fn ready(&self) -> u64 {
        self.ready_first + self.ready_retries
    }

    /// Returns the ready requests that wait for room.
    pub(super) fn awaiting_room(&self) -> u64 {
        if self.awaits_room { self.ready() } else { 0 }
    }

    /// Adds a request in its present phase, or removes it, as `change` does with a counter.
    pub(super) fn count(&mut self, queued: &QueuedRequest, change: fn(&mut u64)) {
        change(&mut self.requests);
        if queued.holds_slot() {
            change(&mut self.in_flight);
        }
        if queued.failures > 0 && !queued.is_dead() {
            change(&mut self.failing);
        }

        match queued.ready_class() {
            Some(ReadyClass::First) => change(&mut self.ready_first),
            Some(ReadyClass::Retry) => change(&mut self.ready_retries),
            Some(ReadyClass::Postponed) => change(&mut self.postponed),
            None => {}
        }

        // The next call may need no room, and the timer of an empty flow does nothing.
        if self.ready() == 0 {
            self.awaits_room = false;
        }
    }

    /// Updates the flow's place in the line before one of its requests enters `phase`. `order`
    /// breaks ties.
    pub(super) fn update_turn(&mut self, phase: RequestPhase, now_ms: u64, order: u64) {
        let earliest_ms = now_ms.saturating_sub(HEAD_START_MS);
        self.last_turn_ms = match phase {
            RequestPhase::Running { .. } => now_ms,
            RequestPhase::Ready if self.ready() == 0 && self.last_turn_ms <= earliest_ms => {
                earliest_ms
            }
            _ => return,
        };
        self.last_turn_order = order;
    }

    /// Learns the size of a response. The expectation rises at once, and falls by half at most.
    pub(super) fn record_response(&mut self, bytes: u64) {
        let decayed_bytes = self.response_bytes.unwrap_or(0) / 2;
        self.response_bytes = Some(bytes.max(decayed_bytes));
    }

    /// Makes the size of the next response unknown again.
    pub(super) fn forget_responses(&mut self) {
        self.response_bytes = None;
        self.awaits_room = false;
    }

    /// Returns the flow's place in the line, if it has a request of `class` that may start.
    pub(super) fn turn(&self, class: ReadyClass) -> Option<TurnRank> {
        let ready = match class {
            ReadyClass::First => self.ready_first,
            ReadyClass::Retry => self.ready_retries,
            ReadyClass::Postponed => 0,
        };
        if ready == 0 || self.awaits_room {
            return None;
        }

        Some(TurnRank([
            self.in_flight,
            self.last_turn_ms,
            self.last_turn_order,
        ]))
    }
}

/// The numbers by which flows are ordered, the most significant first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct TurnRank([u64; 3]);

impl TurnRank {
    /// Returns the key of a flow in the index of turns.
    pub(super) fn key(self, id: FlowId, class: ReadyClass) -> Vec<u8> {
        let mut key = turn_prefix(id.function, class).to_vec();
        key.extend(self.0.into_iter().flat_map(u64::to_be_bytes));
        key.extend(id.key());
        key
    }
}

/// Length of [`turn_prefix`]. The rest of a key orders the flows.
pub(super) const TURN_PREFIX_BYTES: usize = 9;

/// Returns the start of the keys under which a function's flows wait for a turn.
pub(super) fn turn_prefix(function: u64, class: ReadyClass) -> [u8; TURN_PREFIX_BYTES] {
    let mut prefix = [class as u8; TURN_PREFIX_BYTES];
    prefix[..8].copy_from_slice(&function.to_be_bytes());
    prefix
}
