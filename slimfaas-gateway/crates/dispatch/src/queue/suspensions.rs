//! Logs when a queue suspends and resumes its deliveries.

use std::collections::BTreeSet;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::status::BackoffState;
use slimfaas_store::Store;

/// Time between two checks. It also limits the lines that a flapping function can cause.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Logs the changes since the last check while this gateway leads, until the task is aborted.
pub(crate) async fn run(store: Store) {
    let mut previous = BTreeSet::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let current = suspended_functions(&store);

        if store.role().borrow().leads {
            for function in current.difference(&previous) {
                tracing::warn!(
                    %function,
                    "suspended deliveries because queued requests keep failing; they wait until a \
                     probe succeeds"
                );
            }
            for function in previous.difference(&current) {
                tracing::info!(%function, "resumed deliveries");
            }
        }
        previous = current;
    }
}

fn suspended_functions(store: &Store) -> BTreeSet<FunctionId> {
    store
        .queues()
        .into_iter()
        .filter(|queue| queue.backoff.state() == Some(BackoffState::Suspended))
        .map(|queue| queue.id)
        .collect()
}
