//! Decides which evictable data makes room; see [`share`](super::share).
//!
//! Pure. The largest holder loses first, which is a client or a function. Within a function, a client
//! that holds more than an eighth loses its own oldest item. Otherwise the clients hold similar
//! amounts, and the function's oldest item goes. That item is of the kind that takes most space, so
//! a stream of results or keys does not displace a few dead letters.

use std::collections::BTreeMap;

use slimfaas_model::net::client::{ClientId, HELD_PER_FREE};

use crate::state::queue::command::QueueQuota;
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::share::{ClientHolding, EvictableKind, Measure};

/// The items of a function among which the oldest is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Victims {
    /// Their client, or `None` for all clients.
    pub(super) client: Option<ClientId>,
    pub(super) kind: EvictableKind,
}

/// Returns the limit of all evictable bytes while the store has `work_bytes` of work. One client's
/// work stays within five eighths of the store, so it cannot displace more than a quarter of this.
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

/// Returns the number of the function that makes room in a full store, and its victims. `is_active`
/// tells whether a client has a part in the current log entry. The cost grows with the number of
/// functions.
pub(super) fn in_full_store(
    functions: &BTreeMap<u64, FunctionQueue>,
    total_bytes: u64,
    is_active: impl FnOnce(ClientId) -> bool,
) -> Option<(u64, Victims)> {
    // A client that spreads its data over many functions is the largest holder in none of them.
    if let Some((client, client_bytes)) = largest_client(functions) {
        let held = |queue: &FunctionQueue| queue.holders.holding(client).evictable;
        let holds_most = functions
            .values()
            .all(|queue| queue.evictable().bytes() - held(queue).bytes() < client_bytes);

        // A large client makes room for its own data, even beside a larger function.
        let is_large = client_bytes > total_bytes / HELD_PER_FREE;
        if holds_most || (is_large && is_active(client)) {
            let (number, queue) = functions
                .iter()
                .max_by_key(|(_, queue)| held(queue).bytes())?;
            let victims = Victims {
                client: Some(client),
                kind: held(queue).largest_kind(),
            };
            return Some((*number, victims));
        }
    }

    let (number, queue) = functions
        .iter()
        .max_by_key(|(_, queue)| queue.evictable().bytes())?;
    Some((*number, by_bytes(queue)))
}

/// Returns the client with most evictable bytes in all functions, and those bytes.
fn largest_client(functions: &BTreeMap<u64, FunctionQueue>) -> Option<(ClientId, u64)> {
    let mut bytes_by_client: BTreeMap<ClientId, u64> = BTreeMap::new();
    for (client, holding) in functions.values().flat_map(|queue| queue.holders.iter()) {
        *bytes_by_client.entry(*client).or_default() += holding.evictable.bytes();
    }
    bytes_by_client.into_iter().max_by_key(|(_, bytes)| *bytes)
}

/// Returns the victims if a function must give up bytes.
fn by_bytes(queue: &FunctionQueue) -> Victims {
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
