//! Warns of dead letters that the state machine has evicted because of a limit.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_store::Store;

/// Minimum time between two warnings about one function.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is aborted.
pub(crate) async fn run(store: Store) {
    // The counters are persistent, so those found at startup are the baseline.
    while store.opened().await.is_err() {
        tokio::time::sleep(WARNING_INTERVAL).await;
    }
    let mut reported = totals(&store);

    loop {
        tokio::time::sleep(WARNING_INTERVAL).await;
        // A closed store shows no queues.
        if store.opened().await.is_err() {
            continue;
        }

        let current = totals(&store);
        for (function, &total) in &current {
            warn_of_new_evictions(
                function,
                reported.get(function).copied().unwrap_or(0),
                total,
            );
        }
        reported = current;
    }
}

fn warn_of_new_evictions(function: &FunctionId, reported: u64, total: u64) {
    // A queue that was removed and created again counts from zero.
    let count = total.checked_sub(reported).unwrap_or(total);
    if count > 0 {
        tracing::warn!(
            %function,
            count,
            "evicted the oldest dead letters at a limit; replay or delete the others, or raise \
             SlimFaas__Queue__DeadLetters or the queue's size"
        );
    }
}

/// Returns the number of evicted dead letters by function.
fn totals(store: &Store) -> BTreeMap<FunctionId, u64> {
    store
        .queues()
        .into_iter()
        .map(|queue| (queue.id, queue.totals.dead_dropped))
        .collect()
}
