//! Decides which evictable data makes room; see [`share`](super::share).
//!
//! Pure. The function with most evictable bytes loses first. Within it, a client that holds more
//! than an eighth loses its own oldest item. Otherwise the clients hold similar amounts, and the
//! function's oldest item goes. That item is of the kind that takes most space, so a stream of
//! results or keys does not displace a few dead letters.

use slimfaas_model::client::ClientId;

use crate::state::queue::command::QueueQuota;
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::share::{ClientHolding, EvictableKind, HELD_PER_FREE, Measure};

/// The items of a function among which the oldest is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Victims {
    /// Their client, or `None` for all clients.
    pub(super) client: Option<ClientId>,
    pub(super) kind: EvictableKind,
}

/// Returns the limit of all evictable bytes while the store has `work_bytes` of work. One client's
/// work stays within half of the store, so with the default limits it causes no eviction.
pub(crate) fn bytes_max(limits: &QueueQuota, work_bytes: u64) -> u64 {
    let share = (limits.total_bytes / 2).max(limits.dead_bytes);
    share.min(limits.total_bytes.saturating_sub(work_bytes))
}

/// Returns the size of the largest response body that a result may keep.
pub fn result_body_bytes_max(limits: &QueueQuota, work_bytes: u64) -> u64 {
    let function_bytes = limits.function_bytes.min(limits.dead_bytes);
    bytes_max(limits, work_bytes).min(function_bytes) / 2
}

/// Returns the victims if a function exceeds a limit of its own.
pub(super) fn above_function_limits(limits: &QueueQuota, queue: &FunctionQueue) -> Option<Victims> {
    let evictable = queue.evictable();
    if evictable.dead_letters.count > limits.dead_letters {
        let count: Measure = |holding| holding.evictable.dead_letters.count;
        let holder = large_holder(queue, count, evictable.dead_letters.count);
        return Some(Victims {
            client: holder.map(|(client, _)| client),
            kind: EvictableKind::DeadLetter,
        });
    }

    if evictable.bytes() > limits.dead_bytes {
        return Some(by_bytes(queue));
    }
    None
}

/// Returns the victims if a function must give up bytes.
pub(super) fn by_bytes(queue: &FunctionQueue) -> Victims {
    let evictable = queue.evictable();
    let bytes: Measure = |holding| holding.evictable.bytes();

    match large_holder(queue, bytes, evictable.bytes()) {
        Some((client, holding)) => Victims {
            client: Some(client),
            kind: holding.evictable.largest_kind(),
        },
        None => Victims {
            client: None,
            kind: evictable.largest_kind(),
        },
    }
}

/// Returns the largest holder by `measure`, if it has more than an eighth of `total`.
fn large_holder(
    queue: &FunctionQueue,
    measure: Measure,
    total: u64,
) -> Option<(ClientId, ClientHolding)> {
    let largest = queue
        .holders
        .iter()
        .max_by_key(|(_, holding)| measure(holding));
    largest
        .copied()
        .filter(|(_, holding)| measure(holding) > total / HELD_PER_FREE)
}
