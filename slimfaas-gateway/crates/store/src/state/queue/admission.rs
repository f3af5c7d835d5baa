//! Decides whether a queue has room for a client's new call; see [`share`].
//!
//! Pure. A gateway applies this rule before it proposes a call, and the state machine applies it
//! again. Only work counts here, since evictable data makes room.

use slimfaas_model::net::client::{ClientId, HELD_PER_FREE};

use crate::state::queue::command::{Limit, QueueQuota};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::share::{self, Amount, ClientHolding};

/// A client that has used its share of the store may use one in this many bytes of the store in
/// addition, and one in this many of those that remain for each queue.
const BYTES_PER_SPARE_BYTE: u64 = 8;

/// The phase in which a new call starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstPhase {
    /// The call waits for a slot at most.
    Pending,
    /// The call waits for its start time or its ordering key.
    Deferred,
}

/// A call that a client wants to store.
#[derive(Clone, Copy, Debug)]
pub struct NewWork {
    /// Its sender.
    pub client: ClientId,
    /// The size that counts against the limits.
    pub bytes: u64,
    /// The phase in which it starts.
    pub phase: FirstPhase,
}

/// The work that is stored already.
#[derive(Clone, Copy, Debug)]
pub struct StoredWork<'a> {
    /// That of all functions and clients.
    pub store: Amount,
    /// That of the called function.
    pub queue: &'a FunctionQueue,
    /// That of the calling client in this function's queue.
    pub holding: ClientHolding,
}

/// Returns the limit that `work` would exceed, or `None` if it fits. `client_bytes` returns the
/// result of [`client_work_bytes`], which is only needed while the store is half full.
pub fn limit_reached(
    limits: &QueueQuota,
    stored: &StoredWork<'_>,
    work: NewWork,
    client_bytes: impl FnOnce() -> u64,
) -> Option<Limit> {
    let free = match function_room(limits, stored, work) {
        Ok(free) => free,
        Err(limit) => return Some(limit),
    };
    if let Some(limit) = share_reached(limits, stored, work, free) {
        return Some(limit);
    }
    if work.phase == FirstPhase::Deferred
        && let Some(limit) = deferred_share_reached(limits, stored, work)
    {
        return Some(limit);
    }

    let held_bytes = stored.holding.work_bytes();
    if exceeds_store_share(limits, stored.store, held_bytes, work.bytes, client_bytes) {
        return Some(Limit::ClientShare);
    }
    None
}

/// Returns the size of the work that one client may have in all queues together.
pub fn store_share(limits: &QueueQuota) -> u64 {
    (limits.total_bytes / 2).max(limits.function_bytes)
}

/// Returns whether a client may not add `bytes` to a queue in which it has `held_bytes`, because of
/// its work in all queues. Beyond its share, its calls to functions that keep up still go on, since
/// one client may stand for all callers behind a proxy.
pub(super) fn exceeds_store_share(
    limits: &QueueQuota,
    store: Amount,
    held_bytes: u64,
    bytes: u64,
    client_bytes: impl FnOnce() -> u64,
) -> bool {
    let share = store_share(limits);
    if store.bytes.saturating_add(bytes) <= share {
        return false;
    }
    let client_bytes = client_bytes();
    if client_bytes.saturating_add(bytes) <= share {
        return false;
    }

    let ceiling = share.saturating_add(limits.total_bytes / BYTES_PER_SPARE_BYTE);
    let spare_bytes = ceiling.saturating_sub(client_bytes.max(share));
    held_bytes.saturating_add(bytes) > spare_bytes / BYTES_PER_SPARE_BYTE
}

/// Returns the size of a client's work in the queues of which it is one of the largest holders.
pub fn client_work_bytes<'a>(
    queues: impl Iterator<Item = &'a FunctionQueue>,
    client: ClientId,
) -> u64 {
    queues
        .map(|queue| queue.holders.holding(client).work_bytes())
        .sum()
}

/// Returns how much of its share the largest holder of a queue uses, from 0 to about 1.
#[expect(clippy::cast_precision_loss, reason = "the ratio is for a metric")]
pub fn largest_share_used(limits: &QueueQuota, queue: &FunctionQueue) -> f64 {
    let mut largest: f64 = 0.0;
    for (_, holding) in queue.holders.iter() {
        for (held, limit) in [
            (holding.work_bytes(), limits.function_bytes),
            (holding.pending.count, limits.function_requests),
            (holding.deferred.bytes, deferred_bytes_max(limits)),
            (holding.deferred.count, limits.function_requests),
        ] {
            let share = share::largest_share(limit).max(1);
            largest = largest.max(held as f64 / share as f64);
        }
    }
    largest
}

/// Returns the room that the function has for this client, or the limit that `work` would exceed.
fn function_room(
    limits: &QueueQuota,
    stored: &StoredWork<'_>,
    work: NewWork,
) -> Result<Amount, Limit> {
    let queue = stored.queue;
    let free_requests = limits.function_requests.saturating_sub(queue.pending());
    let free_bytes = limits.function_bytes.saturating_sub(queue.quota_bytes());
    if free_requests == 0 {
        return Err(Limit::FunctionRequests);
    }
    if work.bytes > free_bytes {
        return Err(Limit::FunctionBytes);
    }

    // A function never uses more than it leaves free, so flooded functions cannot take the room of
    // others. Its largest holder must not close it to other clients, and does not count for them.
    let other = largest_other_holding(queue, work.client);
    let other_requests = other.pending.count + other.deferred.count + other.protected.count;
    let requests = queue.pending() + queue.deferred() + queue.protected.count - other_requests;
    let bytes = queue.quota_bytes() - other.work_bytes();

    let requests_in_store = limits.total_requests.saturating_sub(stored.store.count);
    let bytes_in_store = limits.total_bytes.saturating_sub(stored.store.bytes);
    if requests >= requests_in_store {
        return Err(Limit::TotalRequests);
    }
    if bytes.saturating_add(work.bytes) > bytes_in_store {
        return Err(Limit::TotalBytes);
    }

    Ok(Amount {
        count: free_requests,
        bytes: free_bytes.min(bytes_in_store - bytes),
    })
}

fn largest_other_holding(queue: &FunctionQueue, client: ClientId) -> ClientHolding {
    let others = queue.holders.iter().filter(|(other, _)| *other != client);
    others
        .map(|(_, holding)| *holding)
        .max_by_key(ClientHolding::work_bytes)
        .unwrap_or_default()
}

/// Checks the client's share of a function that has `free` left.
fn share_reached(
    limits: &QueueQuota,
    stored: &StoredWork<'_>,
    work: NewWork,
    free: Amount,
) -> Option<Limit> {
    let holding = &stored.holding;

    // Instead of evicting protected dead letters, the queue rejects the clients that add most.
    let has_many_dead_letters = holding.protected.count > limits.dead_letters / HELD_PER_FREE;
    if has_many_dead_letters && stored.queue.protected.count >= limits.dead_letters {
        return Some(Limit::DeadLetters);
    }

    let held = Amount {
        count: holding.pending.count,
        bytes: holding.work_bytes(),
    };
    if share::admits(held, free, work.bytes) {
        None
    } else if holding.protected.bytes > held.bytes / 2 {
        Some(Limit::DeadLetters)
    } else {
        Some(Limit::ClientShare)
    }
}

/// Checks the client's share of the function's deferred calls.
fn deferred_share_reached(
    limits: &QueueQuota,
    stored: &StoredWork<'_>,
    work: NewWork,
) -> Option<Limit> {
    let queue = stored.queue;
    let free = Amount {
        count: limits.function_requests.saturating_sub(queue.deferred()),
        bytes: deferred_bytes_max(limits).saturating_sub(queue.retained.bytes),
    };

    if free.count == 0 {
        Some(Limit::FunctionDeferred)
    } else if work.bytes > free.bytes {
        Some(Limit::FunctionRetained)
    } else if share::admits(stored.holding.deferred, free, work.bytes) {
        None
    } else {
        Some(Limit::ClientShare)
    }
}

/// Deferred calls may stay for weeks, so they leave half of a queue to other calls.
fn deferred_bytes_max(limits: &QueueQuota) -> u64 {
    limits.function_bytes / 2
}
