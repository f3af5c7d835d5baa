//! Warns of the dead letters, results, idempotency keys and response bodies that the state machine
//! has dropped for lack of room.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_store::Store;

/// Minimum time between two warnings about one function.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Periodically warns of the losses since the last check, until the task is aborted.
pub(crate) async fn run(store: Store) {
    // The counters are persistent, so those found at startup are the baseline.
    while store.opened().await.is_err() {
        tokio::time::sleep(WARNING_INTERVAL).await;
    }
    let mut previous_totals = totals(&store);

    loop {
        tokio::time::sleep(WARNING_INTERVAL).await;
        // A closed store shows no queues, which would reset the baseline to zero.
        if store.opened().await.is_err() {
            continue;
        }

        let current_totals = totals(&store);
        for (function, &current) in &current_totals {
            let previous = previous_totals.get(function).copied().unwrap_or_default();
            warn_of_new_losses(function, previous, current);
        }
        previous_totals = current_totals;
    }
}

/// The totals of what one queue has lost.
#[derive(Clone, Copy, Default)]
struct QueueLosses {
    dead_letters: u64,
    response_bodies: u64,
    results: u64,
    keys: u64,
}

fn warn_of_new_losses(function: &FunctionId, previous: QueueLosses, current: QueueLosses) {
    let count = increase(previous.response_bodies, current.response_bodies);
    if count > 0 {
        tracing::warn!(
            %function,
            count,
            "dropped response bodies that were too large or found no room; their results and \
             callbacks have only the status"
        );
    }

    let dead_letters = increase(previous.dead_letters, current.dead_letters);
    let results = increase(previous.results, current.results);
    let keys = increase(previous.keys, current.keys);
    if dead_letters > 0 || results > 0 || keys > 0 {
        tracing::warn!(
            %function,
            dead_letters,
            results,
            keys,
            "evicted the oldest data of a client, as `WhenFull: DropOldest` allows; see `slimfaas \
             queue clients`, and shorten the retention or enlarge the volume"
        );
    }
}

fn increase(previous: u64, current: u64) -> u64 {
    // A queue that was removed and created again counts from zero.
    current.checked_sub(previous).unwrap_or(current)
}

fn totals(store: &Store) -> BTreeMap<FunctionId, QueueLosses> {
    let mut totals = BTreeMap::new();
    for queue in store.queues() {
        let losses = QueueLosses {
            dead_letters: queue.totals.evicted_dead_letters,
            response_bodies: queue.retained.dropped_bodies,
            results: queue.totals.evicted_results,
            keys: queue.totals.evicted_keys,
        };
        totals.insert(queue.id, losses);
    }
    totals
}
