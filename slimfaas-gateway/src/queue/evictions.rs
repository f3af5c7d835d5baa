//! Warns of dead letters that the state machine has evicted because of a limit.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_store::Store;

/// Minimum time between two warnings about one function.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Periodically warns of the dead letters that were evicted since the last check, until the task is
/// aborted.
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
        for (function, &total) in &current_totals {
            let previous_total = previous_totals.get(function).copied().unwrap_or(0);
            warn_of_new_evictions(function, previous_total, total);
        }
        previous_totals = current_totals;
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
