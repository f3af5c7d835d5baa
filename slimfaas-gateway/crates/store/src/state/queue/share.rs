//! The accounts of what clients hold in the queues, by which
//! [`admission`](super::admission) shares the store.

use std::cmp::Reverse;
use std::ops::{Add, Sub};

use slimfaas_model::codec::{record, tagged};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::BodyFile;

use crate::state::queue::call::{CallOptions, CallResult, KEY_BYTES, REQUEST_OVERHEAD_BYTES};
use crate::state::queue::request::{QueuedRequest, RequestPhase};

pub use crate::state::share::Amount;

/// Number of a function's largest holders that every gateway has in memory.
const HOLDERS_KEPT: usize = 4;

/// Factor by which a response counts unless it is a file. A row takes more of the volume, because
/// pages are partly filled and snapshots copy it.
const INLINE_RESPONSE_WEIGHT: u64 = 3;

record! {
    /// The data of one client in a function's queue, or of all its clients.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct QueueHolding {
        /// Calls that wait for an attempt, or have one in flight.
        pub pending: Amount,
        /// Calls that wait for their start time or their ordering key.
        pub deferred: Amount,
        /// Calls whose attempts have all failed.
        pub dead_letters: Amount,
        /// Idempotency keys of jobs, and of calls that have succeeded. Until then, a key counts as a
        /// part of its call.
        pub keys: Amount,
        /// Results that their caller has not read.
        pub unread_results: Amount,
        /// Results that their caller has read.
        pub read_results: Amount,
        /// The charge to the room for calls: all of the above but responses and read results.
        pub calls: Amount,
        /// The part of `calls` that result callbacks have taken over from their calls.
        pub callbacks: Amount,
        /// The charge to the room for responses, of unread results and undelivered callbacks.
        pub responses: Amount,
        /// The part of `responses` that unread results and dead callbacks take.
        pub finished_responses: Amount,
        /// The part of `dead_letters` that are result callbacks, with their responses.
        pub dead_callbacks: Amount,
        /// The part of `callbacks` that dead callbacks take.
        pub dead_callback_calls: Amount,
    }
}

tagged! {
    /// A kind of data that a call leaves behind.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FinishedKind {
        /// One of [`QueueHolding::dead_letters`] that is not a result callback.
        DeadLetter = 0,
        /// See [`QueueHolding::keys`].
        Key = 1,
        /// One of [`QueueHolding::unread_results`] that carries a response.
        UnreadResult = 2,
        /// See [`QueueHolding::read_results`].
        ReadResult = 3,
        /// One of [`QueueHolding::dead_callbacks`] that carries a response.
        DeadCallback = 4,
        /// One of [`QueueHolding::dead_callbacks`] that takes no room for responses.
        EmptyDeadCallback = 5,
        /// One of [`QueueHolding::unread_results`] that takes no room for responses.
        EmptyResult = 6,
    }
}

impl FinishedKind {
    /// Returns the kind of a dead letter, which tells the rooms that its eviction frees.
    pub(super) fn of_dead_letter(queued: &QueuedRequest) -> Self {
        match queued.carries() {
            None => Self::DeadLetter,
            Some(response) if response.bytes > 0 => Self::DeadCallback,
            Some(_) => Self::EmptyDeadCallback,
        }
    }

    /// Returns the kind of a result, which tells the rooms that its eviction frees.
    pub(super) fn of_result(result: &CallResult) -> Self {
        match &result.response {
            _ if result.is_read => Self::ReadResult,
            Some(response) if response.bytes() > 0 => Self::UnreadResult,
            _ => Self::EmptyResult,
        }
    }
}

/// Returns the charge for a response of `bytes`, whose body may be a file.
pub(super) fn response_charge(bytes: u64, body: Option<BodyFile>) -> Amount {
    let file_bytes = body.map_or(0, |file| file.bytes);
    Amount::bytes(file_bytes + INLINE_RESPONSE_WEIGHT * (bytes - file_bytes))
}

impl QueueHolding {
    /// Describes one request in its present phase.
    pub(super) fn of_request(queued: &QueuedRequest) -> Self {
        let mut holding = Self::default();
        let mut amount = Amount::item(queued.bytes);
        match queued.phase {
            RequestPhase::Dead { .. } => {
                // Its result and its callback have taken the room that it had reserved.
                amount.bytes -= queued.options().map_or(0, CallOptions::reserved_bytes);
                holding.dead_letters = amount;
            }
            RequestPhase::Delayed | RequestPhase::Blocked => holding.deferred = amount,
            _ => holding.pending = amount,
        }

        holding.calls = amount;
        if let Some(response) = queued.carries() {
            holding.calls.bytes -= response.bytes;
            holding.callbacks = holding.calls;
            holding.responses = response_charge(response.bytes, queued.body_file);
            if queued.is_dead() {
                holding.finished_responses = holding.responses;
                holding.dead_callbacks = holding.dead_letters;
                holding.dead_callback_calls = holding.callbacks;
            }
        }
        holding
    }

    /// Describes one result.
    pub(super) fn of_result(result: &CallResult) -> Self {
        let (bytes, file) = match &result.response {
            Some(response) => (response.bytes(), response.body.file()),
            None => (0, None),
        };
        let amount = Amount::item(REQUEST_OVERHEAD_BYTES + bytes);

        let mut holding = Self::default();
        if result.is_read {
            holding.read_results = amount;
        } else {
            holding.unread_results = amount;
            holding.calls = holding.statuses();
            holding.responses = response_charge(bytes, file);
            holding.finished_responses = holding.responses;
        }
        holding
    }

    /// Describes one retained idempotency key.
    pub(super) fn of_key() -> Self {
        Self {
            keys: Amount::item(KEY_BYTES),
            calls: Amount::bytes(KEY_BYTES),
            ..Self::default()
        }
    }

    /// Returns the part of `calls` that unread results take for their status.
    pub fn statuses(&self) -> Amount {
        Amount::bytes(self.unread_results.count * REQUEST_OVERHEAD_BYTES)
    }

    /// Returns the number of requests in all phases, and the size of everything.
    pub fn total(&self) -> Amount {
        let requests = self.pending + self.deferred + self.dead_letters;
        Amount {
            count: requests.count,
            bytes: requests.bytes + self.keys.bytes + self.results().bytes,
        }
    }

    /// Returns the results, whether or not they were read.
    pub fn results(&self) -> Amount {
        self.unread_results + self.read_results
    }

    fn combine(self, other: Self, operation: impl Fn(Amount, Amount) -> Amount) -> Self {
        Self {
            pending: operation(self.pending, other.pending),
            deferred: operation(self.deferred, other.deferred),
            dead_letters: operation(self.dead_letters, other.dead_letters),
            keys: operation(self.keys, other.keys),
            unread_results: operation(self.unread_results, other.unread_results),
            read_results: operation(self.read_results, other.read_results),
            callbacks: operation(self.callbacks, other.callbacks),
            calls: operation(self.calls, other.calls),
            responses: operation(self.responses, other.responses),
            finished_responses: operation(self.finished_responses, other.finished_responses),
            dead_callbacks: operation(self.dead_callbacks, other.dead_callbacks),
            dead_callback_calls: operation(self.dead_callback_calls, other.dead_callback_calls),
        }
    }
}

impl Add for QueueHolding {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, Amount::add)
    }
}

impl Sub for QueueHolding {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, Amount::sub)
    }
}

record! {
    /// The clients that hold most of a queue, so that a gateway can reject their calls without
    /// proposing them. A client enters the list when its holding changes, so one that adds data is
    /// never overlooked.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct LargestHolders {
        /// At most [`HOLDERS_KEPT`], by their bytes.
        holders: Vec<(ClientId, QueueHolding)>,
    }
}

impl LargestHolders {
    /// Returns the holding of `client`, or an empty one if it is not among the largest.
    #[cfg(test)]
    pub(crate) fn holding(&self, client: ClientId) -> QueueHolding {
        let holder = self.iter().find(|(holder, _)| *holder == client);
        holder.map(|(_, holding)| *holding).unwrap_or_default()
    }

    /// Returns the holders, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &(ClientId, QueueHolding)> {
        self.holders.iter()
    }

    pub(super) fn update(&mut self, client: ClientId, holding: QueueHolding) {
        self.holders.retain(|(holder, _)| *holder != client);
        if holding != QueueHolding::default() {
            self.holders.push((client, holding));
        }

        if self.holders.len() > HOLDERS_KEPT {
            self.holders
                .sort_by_key(|(_, holding)| Reverse((holding.calls + holding.responses).bytes));
            self.holders.truncate(HOLDERS_KEPT);
        }
    }
}
