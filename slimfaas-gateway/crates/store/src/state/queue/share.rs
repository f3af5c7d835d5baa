//! The accounts of what clients hold in the queues, by which
//! [`admission`](super::admission) shares the store.

use std::cmp::Reverse;
use std::ops::{Add, Sub};

use slimfaas_model::codec::{record, tagged};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::spec::WhenFull;

use crate::state::queue::request::{QueuedRequest, RequestPhase};

pub use crate::state::share::Amount;

/// Number of a function's largest holders that every gateway has in memory.
const HOLDERS_KEPT: usize = 4;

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
        /// The part of the calls and dead letters that are result callbacks.
        pub callbacks: Amount,
    }
}

tagged! {
    /// A kind of data that a call leaves behind.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FinishedKind {
        /// See [`QueueHolding::dead_letters`].
        DeadLetter = 0,
        /// See [`QueueHolding::keys`].
        Key = 1,
        /// See [`QueueHolding::unread_results`].
        UnreadResult = 2,
        /// See [`QueueHolding::read_results`].
        ReadResult = 3,
    }
}

impl FinishedKind {
    /// Returns the kinds that may be deleted before they expire, to make room for their own client.
    pub(super) fn evictable(when_full: WhenFull) -> &'static [Self] {
        match when_full {
            WhenFull::Reject => &[Self::ReadResult],
            WhenFull::DropOldest => &[
                Self::ReadResult,
                Self::UnreadResult,
                Self::Key,
                Self::DeadLetter,
            ],
        }
    }
}

impl QueueHolding {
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

    /// Returns the part that may be evicted.
    pub(super) fn evictable(mut self, when_full: WhenFull) -> Self {
        let mut evictable = Self::default();
        for &kind in FinishedKind::evictable(when_full) {
            *evictable.of_kind(kind) = *self.of_kind(kind);
        }
        evictable
    }

    pub(super) fn of_kind(&mut self, kind: FinishedKind) -> &mut Amount {
        match kind {
            FinishedKind::DeadLetter => &mut self.dead_letters,
            FinishedKind::Key => &mut self.keys,
            FinishedKind::UnreadResult => &mut self.unread_results,
            FinishedKind::ReadResult => &mut self.read_results,
        }
    }

    /// Adds a request in its present phase, or removes it, as `change` does with its bytes.
    pub(super) fn account(&mut self, queued: &QueuedRequest, change: fn(&mut Amount, u64)) {
        let amount = match queued.phase {
            RequestPhase::Dead { .. } => &mut self.dead_letters,
            RequestPhase::Delayed | RequestPhase::Blocked => &mut self.deferred,
            RequestPhase::Ready
            | RequestPhase::Running { .. }
            | RequestPhase::Accepted { .. }
            | RequestPhase::Waiting
            | RequestPhase::Postponed => &mut self.pending,
        };
        change(amount, queued.bytes);

        if queued.is_callback() {
            change(&mut self.callbacks, queued.bytes);
        }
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
    pub fn holding(&self, client: ClientId) -> QueueHolding {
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
                .sort_by_key(|(_, holding)| Reverse(holding.total().bytes));
            self.holders.truncate(HOLDERS_KEPT);
        }
    }
}
