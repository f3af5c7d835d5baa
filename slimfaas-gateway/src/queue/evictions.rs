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
        let before = std::mem::replace(&mut reported, totals(&store));
        for (function, &total) in &reported {
            // A queue that was removed and created again counts from zero.
            let count = before
                .get(function)
                .and_then(|before| total.checked_sub(*before))
                .unwrap_or(total);
            if count > 0 {
                tracing::warn!(
                    %function, count,
                    "evicted the oldest dead letters at a limit; replay or delete the others, or raise \
                     SlimFaas__Queue__DeadLetters or the queue's size"
                );
            }
        }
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
