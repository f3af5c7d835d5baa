//! Fair shares: the account of what each client holds in a function's queue.
//!
//! A queue holds two classes of data. *Work* is never evicted: unfinished calls, and dead letters
//! that failed through the function's fault or were denied by its new rules. Under pressure, [`admission`](super::admission) rejects
//! its largest holder. *Evictable* data is left by calls that have ended: results, idempotency keys,
//! and dead letters that the function has rejected. It never keeps new work out. Under pressure,
//! [`eviction`](super::eviction) takes it from its largest holder.
//!
//! A client may hold at most [`HELD_PER_FREE`] times the work that it leaves free.

use std::cmp::Reverse;

use slimfaas_model::codec::{record, tagged};
use slimfaas_model::net::client::{ClientId, HELD_PER_FREE};

use crate::state::queue::request::{QueuedRequest, RequestPhase};

pub use crate::state::share::Amount;
pub(super) use crate::state::share::admits;

/// Number of a function's largest holders by each measure that every gateway has in memory.
pub(crate) const HOLDERS_KEPT: usize = 4;

record! {
    /// The data that one client has in the queue of one function.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ClientHolding {
        /// Calls that wait for an attempt, or have one in flight.
        pub pending: Amount,
        /// Calls that wait for their start time or their ordering key.
        pub deferred: Amount,
        /// Dead letters that failed through the function's fault.
        pub protected: Amount,
        /// The data of calls that have ended.
        pub evictable: EvictableAmounts,
        /// The pending calls that hold a slot.
        pub in_flight: Amount,
    }
}

tagged! {
    /// A kind of data that is evicted under pressure.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum EvictableKind {
        /// A dead letter that the function has rejected.
        DeadLetter = 0,
        /// The idempotency key of a call that has ended, or of a job's run.
        Key = 1,
        /// The outcome and the response of a call.
        CallResult = 2,
    }
}

record! {
    /// The evictable data of a client, a function or the store.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct EvictableAmounts {
        /// Dead letters that the function has rejected.
        pub dead_letters: Amount,
        /// Idempotency keys.
        pub keys: Amount,
        /// Results of calls.
        pub results: Amount,
    }
}

impl EvictableAmounts {
    /// Returns the size of all kinds.
    pub fn bytes(&self) -> u64 {
        self.dead_letters.bytes + self.keys.bytes + self.results.bytes
    }

    pub(super) fn of_kind(&mut self, kind: EvictableKind) -> &mut Amount {
        match kind {
            EvictableKind::DeadLetter => &mut self.dead_letters,
            EvictableKind::Key => &mut self.keys,
            EvictableKind::CallResult => &mut self.results,
        }
    }

    /// Returns the kind that has most bytes. A tie spares dead letters first, and then keys.
    pub(super) fn largest_kind(&self) -> EvictableKind {
        if self.results.bytes >= self.keys.bytes.max(self.dead_letters.bytes) {
            EvictableKind::CallResult
        } else if self.keys.bytes >= self.dead_letters.bytes {
            EvictableKind::Key
        } else {
            EvictableKind::DeadLetter
        }
    }
}

impl ClientHolding {
    /// Returns the amount in which a request counts in its present phase.
    pub(super) fn amount_of(&mut self, queued: &QueuedRequest) -> &mut Amount {
        match queued.phase {
            RequestPhase::Dead { .. } if queued.is_protected => &mut self.protected,
            RequestPhase::Dead { .. } => &mut self.evictable.dead_letters,
            RequestPhase::Delayed | RequestPhase::Blocked => &mut self.deferred,
            RequestPhase::Ready
            | RequestPhase::Running { .. }
            | RequestPhase::Accepted { .. }
            | RequestPhase::Waiting => &mut self.pending,
        }
    }

    /// Returns the size of everything that is not evictable.
    pub fn work_bytes(&self) -> u64 {
        self.pending.bytes + self.deferred.bytes + self.protected.bytes
    }

    /// Returns the size of everything.
    pub fn bytes(&self) -> u64 {
        self.work_bytes() + self.evictable.bytes()
    }
}

/// A way to compare holders.
pub(super) type Measure = fn(&ClientHolding) -> u64;

/// The measures by which admission and eviction look for the largest holder.
const MEASURES: [Measure; 3] = [
    ClientHolding::work_bytes,
    |holding| holding.evictable.bytes(),
    |holding| holding.evictable.dead_letters.count,
];

record! {
    /// The clients that hold most of a queue, so that a gateway can reject their calls without
    /// proposing them, and eviction needs no search. A client enters the list when its holding
    /// changes, so one that adds data is never overlooked.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct LargestHolders {
        /// The [`HOLDERS_KEPT`] largest by each of [`MEASURES`].
        holders: Vec<(ClientId, ClientHolding)>,
    }
}

impl LargestHolders {
    /// Returns the holding of `client`, or an empty one if it is not among the largest.
    pub fn holding(&self, client: ClientId) -> ClientHolding {
        let holder = self.iter().find(|(holder, _)| *holder == client);
        holder.map(|(_, holding)| *holding).unwrap_or_default()
    }

    /// Returns the holders, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &(ClientId, ClientHolding)> {
        self.holders.iter()
    }

    pub(super) fn update(&mut self, client: ClientId, holding: ClientHolding) {
        self.holders.retain(|(holder, _)| *holder != client);
        if holding != ClientHolding::default() {
            self.holders.push((client, holding));
        }
        if self.holders.len() <= HOLDERS_KEPT {
            return;
        }

        let mut largest = Vec::new();
        for measure in MEASURES {
            self.holders
                .sort_by_key(|(_, holding)| Reverse(measure(holding)));
            let first = self.holders.iter().take(HOLDERS_KEPT);
            let holding_any = first.filter(|(_, holding)| measure(holding) > 0);
            largest.extend(holding_any.map(|(client, _)| *client));
        }
        self.holders.retain(|(client, _)| largest.contains(client));
    }
}

/// Returns the most bytes that one client can hold under a limit of `limit_bytes`.
pub fn largest_share(limit_bytes: u64) -> u64 {
    limit_bytes / (HELD_PER_FREE + 1) * HELD_PER_FREE
}
