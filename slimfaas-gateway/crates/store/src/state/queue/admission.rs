//! Decides whether the store has room for a client's new call, and for the response to it.
//!
//! Pure. Nobody may hold more than eight times the room that remains free
//! ([`fair_share`](slimfaas_model::net::client::fair_share)). That one rule applies to a client in
//! a function's queue, to a function in the store, and to a client in the store. It counts all that
//! a client holds, since lack of room removes nothing. A gateway applies it before it proposes a
//! call, and the state machine applies it again.

use slimfaas_model::net::client::ClientId;
use slimfaas_model::spec::WhenFull;

use crate::state::queue::command::{Limit, QueueQuota};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::share::{self, Amount, QueueHolding};

/// Maximum size of a kept response body, in a store of any size.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// A response may take one in this many bytes of a function's queue.
const QUEUE_BYTES_PER_RESPONSE_BYTE: u64 = 3;

/// Until a client's first response, each one is expected to take one in this many free bytes.
const FREE_BYTES_PER_UNKNOWN_BYTE: u64 = 32;

/// A client's responses may take this many times the room that they leave free. Calls start only
/// while that ratio is expected to stay below one, which leaves room for larger responses.
const RESPONSE_BYTES_PER_FREE_BYTE: u64 = 3;

/// The stored data, from the view of one client of one function.
#[derive(Clone, Copy, Debug)]
pub struct StoreUsage {
    /// The data of all functions.
    pub store: Amount,
    /// The data of the function.
    pub queue: Amount,
    /// The data of the client in the function's queue.
    pub client: Amount,
    /// The data of the queue's largest holder.
    largest: Amount,
}

impl StoreUsage {
    /// Describes a client with this `holding` in `queue`, which may not exist yet.
    pub fn new(store: Amount, queue: Option<&FunctionQueue>, holding: &QueueHolding) -> Self {
        let holders = queue.iter().flat_map(|queue| queue.holders.iter());
        let amounts = holders.map(|(_, holding)| holding.total());

        Self {
            store,
            queue: queue.map(|queue| queue.held.total()).unwrap_or_default(),
            client: holding.total(),
            largest: amounts
                .max_by_key(|amount| amount.bytes)
                .unwrap_or_default(),
        }
    }

    /// Returns the usage after `holding`, which is the client's, has lost all that may be evicted.
    #[must_use]
    pub fn after_eviction(self, holding: &QueueHolding, when_full: WhenFull) -> Self {
        let evictable = holding.evictable(when_full);
        Self {
            store: self.store - evictable,
            queue: self.queue - evictable,
            client: self.client - evictable,
            ..self
        }
    }

    /// Returns the room that the function has left.
    pub(super) fn free(&self, limits: &QueueQuota) -> Amount {
        let in_store = limits.of_store() - self.store;
        let in_queue = limits.of_function() - self.queue;
        Amount {
            count: in_store.count.min(in_queue.count),
            bytes: in_store.bytes.min(in_queue.bytes),
        }
    }
}

/// Returns the limit that a new call of `bytes` would exceed, or `None` if it fits. `elsewhere`
/// returns the client's data in other queues, which is only needed while the store is nearly full.
pub fn limit_reached(
    limits: &QueueQuota,
    usage: StoreUsage,
    bytes: u64,
    elsewhere: impl FnOnce() -> Amount,
) -> Option<Limit> {
    let free_in_queue = limits.of_function() - usage.queue;
    if free_in_queue.count == 0 {
        return Some(Limit::FunctionRequests);
    }
    if bytes > free_in_queue.bytes {
        return Some(Limit::FunctionBytes);
    }

    // The largest holder is limited as a client, and must not close its function to the others.
    let free_in_store = limits.of_store() - usage.store;
    let of_function = usage.queue - usage.largest;
    if !share::admits(of_function, free_in_store, bytes) {
        return if share::admits_another(of_function.count, free_in_store.count) {
            Some(Limit::TotalBytes)
        } else {
            Some(Limit::TotalRequests)
        };
    }

    if !share::admits(usage.client, usage.free(limits), bytes) {
        return Some(Limit::ClientShare);
    }

    let is_nearly_full = !share::admits(usage.store, free_in_store, bytes);
    if is_nearly_full && !share::admits(usage.client + elsewhere(), free_in_store, bytes) {
        return Some(Limit::ClientStoreShare);
    }
    None
}

/// Returns the data of a client in those `queues` of which it is one of the largest holders.
pub fn held_in<'a>(queues: impl Iterator<Item = &'a FunctionQueue>, client: ClientId) -> Amount {
    let amounts = queues.map(|queue| queue.holders.holding(client).total());
    amounts.fold(Amount::default(), |sum, amount| sum + amount)
}

/// Returns how much of its share the largest holder of a queue uses, from 0 to about 1. `store` is
/// the data of all functions.
#[expect(clippy::cast_precision_loss, reason = "the ratio is for a metric")]
pub fn largest_share_used(limits: &QueueQuota, store: Amount, queue: &FunctionQueue) -> f64 {
    let mut largest: f64 = 0.0;
    for (_, holding) in queue.holders.iter() {
        let usage = StoreUsage::new(store, Some(queue), holding);
        let usage = usage.after_eviction(holding, WhenFull::Reject);
        let held = usage.client;
        let room = held + usage.free(limits);

        for (held, room) in [(held.bytes, room.bytes), (held.count, room.count)] {
            let share = share::largest_share(room).max(1);
            largest = largest.max(held as f64 / share as f64);
        }
    }
    largest
}

/// Returns the size of the largest response body that a result or a callback keeps.
pub fn response_bytes_max(limits: &QueueQuota) -> u64 {
    let queue_bytes = limits.function_bytes.min(limits.total_bytes);
    RESPONSE_BYTES_MAX.min(queue_bytes / QUEUE_BYTES_PER_RESPONSE_BYTE)
}

/// The room for a client's responses in one queue: its results, or its result callbacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseRoom {
    /// Size of the responses that the client has there, or in all queues if the store is fuller than
    /// this one.
    pub(super) held_bytes: u64,
    /// Room that the queue has left.
    pub(super) free_bytes: u64,
}

impl ResponseRoom {
    /// Returns whether there is room for the responses of `calls` calls, which are `expected_bytes`
    /// each if that is known.
    pub(super) fn may_start(self, calls: u64, expected_bytes: Option<u64>) -> bool {
        let unknown_bytes = RESPONSE_BYTES_MAX.min(self.free_bytes / FREE_BYTES_PER_UNKNOWN_BYTE);
        let bytes = calls.saturating_mul(expected_bytes.unwrap_or(unknown_bytes));

        // No other response of the client will make room, so waiting for a margin could never end.
        if calls == 1 && self.held_bytes == 0 {
            return self.may_keep(bytes);
        }
        self.held_bytes.saturating_add(bytes) <= self.free_bytes.saturating_sub(bytes)
    }

    /// Returns whether there is room for a response that has arrived.
    pub(super) fn may_keep(self, bytes: u64) -> bool {
        let free_bytes_after = self.free_bytes.saturating_sub(bytes);
        self.held_bytes + bytes <= free_bytes_after.saturating_mul(RESPONSE_BYTES_PER_FREE_BYTE)
    }
}
