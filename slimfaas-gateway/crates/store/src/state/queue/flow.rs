//! Flows: the calls of one client to one function, which take turns with those of other clients.
//!
//! Pure. The flow with the fewest attempts in flight goes next, and among equals the one whose last
//! turn is longest ago. The term is that of fair queuing (RFC 8290).

use slimfaas_model::codec::{Codec, fixed, record};
use slimfaas_model::net::client::ClientId;

/// A flow that had nothing ready counts as last served at most this long ago. It overtakes the
/// backlogs, but new clients cannot starve those.
const HEAD_START_MS: u64 = 60_000;

/// The two lines of a flow's ready requests, so that one can pass the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadyClass {
    /// The request needs only a slot.
    Unconditional = 0,
    /// A first attempt whose response is kept, which also needs room.
    NeedsRoom = 1,
}

record! {
    /// The calls that share a turn.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) struct FlowId {
        /// The number that the state machine gave the function.
        pub function: u64 as fixed,
        pub client: ClientId,
        /// Zero for calls. Result callbacks have a flow for each receiving server or function.
        pub receiver: u64 as fixed,
    }
}

impl FlowId {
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
    /// The state of a flow. It exists as long as the flow has requests that are ready or in flight.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Flow {
        /// Requests that hold a slot.
        pub in_flight: u64,
        /// Ready requests of [`ReadyClass::Unconditional`].
        pub unconditional: u64,
        /// Ready requests of [`ReadyClass::NeedsRoom`].
        pub needing_room: u64,
        /// Time of the last turn in milliseconds of log time.
        last_turn_ms: u64,
        /// Sequence number that orders turns of the same time.
        last_turn_order: u64,
        /// The client's unread responses fill its share.
        pub awaits_room: bool,
        /// Time of the next check of the room, in milliseconds of log time.
        pub room_check_ms: u64,
    }
}

impl Flow {
    pub(super) fn ready(&self) -> u64 {
        self.unconditional + self.needing_room
    }

    /// Returns the ready requests that wait for room.
    pub(super) fn awaiting_room(&self) -> u64 {
        if self.awaits_room {
            self.needing_room
        } else {
            0
        }
    }

    /// Moves the flow to the end of the line. `order` breaks ties.
    pub(super) fn record_turn(&mut self, time_ms: u64, order: u64) {
        self.last_turn_ms = time_ms;
        self.last_turn_order = order;
    }

    /// Gives the flow a place in the line, before one of its requests becomes ready.
    pub(super) fn join_line(&mut self, now_ms: u64, order: u64) {
        let earliest_ms = now_ms.saturating_sub(HEAD_START_MS);
        if self.ready() == 0 && self.last_turn_ms <= earliest_ms {
            self.record_turn(earliest_ms, order);
        }
    }

    /// Returns the flow's key in the index of turns, if it has a request that may start.
    pub(super) fn turn(&self, function: u64) -> Option<TurnKey> {
        let numbers = [
            function,
            self.in_flight,
            self.last_turn_ms,
            self.last_turn_order,
        ];
        (self.ready() > self.awaiting_room()).then_some(numbers.map(u64::to_be_bytes))
    }
}

/// The number of a function, and the numbers by which its flows are ordered. The last is unique.
pub(super) type TurnKey = [[u8; 8]; 4];
