//! Turns the queued requests of removed functions into dead letters, which have an age limit.
//! Otherwise they would use the space of other functions forever.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_platform::clock;
use slimfaas_registry::Registry;
use slimfaas_store::state::queue::command::{Command, Reply};
use slimfaas_store::{Store, StoreError};

use crate::grace_period::GracePeriods;

/// Grace period in which a redeployed function still gets its requests. Runs of removed jobs are
/// kept as long.
const EXPIRE_AFTER: Duration = Duration::from_secs(24 * 3600);

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of requests that one command changes, so that no log entry takes long to apply.
pub(super) const BATCH: u32 = 1000;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until it is aborted. A restart of the process counts the time anew.
pub(crate) async fn run(store: Store, registry: Arc<Registry>) {
    let mut grace_periods = GracePeriods::new(EXPIRE_AFTER);

    loop {
        let role = store.role().borrow().clone();
        if role.leader.is_some() {
            let expired = grace_periods.update(removed(&store, &registry), clock::now());
            for function in expired {
                if role.leads && store.queue(&function).is_some_and(|queue| queue.ready > 0) {
                    expire(&store, &function).await;
                }
            }
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the functions that have queued requests but do not exist.
fn removed(store: &Store, registry: &Registry) -> BTreeSet<FunctionId> {
    let view = registry.view();
    let queues = store
        .queues()
        .into_iter()
        .filter(|queue| queue.pending() > 0 && !queue.id.is_part(StoredPart::Callbacks));
    queues
        .map(|queue| queue.id)
        .filter(|id| view.listing().covers(&id.namespace) && view.routed_function(id).is_none())
        .collect()
}

async fn expire(store: &Store, function: &FunctionId) {
    let command = Command::Expire {
        function: function.clone(),
        max: BATCH,
    };
    match repeat(store, command).await {
        Ok(calls) => tracing::warn!(
            %function,
            calls,
            "function removed a day ago; its queued requests are dead letters now"
        ),
        Err(error) => tracing::warn!(
            %function,
            %error,
            "failed to expire the queued requests of a removed function; will retry"
        ),
    }
}

/// Proposes a bulk command until it has nothing left to do. Returns the number of changed items.
pub(super) async fn repeat(store: &Store, command: Command) -> Result<u64, StoreError> {
    let mut changed = 0;
    while let Reply::Changed { count, more } =
        store.propose(command.clone(), PROPOSE_TIMEOUT).await?
    {
        changed += u64::from(count);
        if !more {
            break;
        }
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_expire_a_day_after_their_removal() {
        let mut grace_periods = GracePeriods::new(EXPIRE_AFTER);
        let begin = clock::now();
        let mut check = |hours: u64, removed: &[&str], expected: &[&str]| {
            let ids = |names: &[&str]| {
                names
                    .iter()
                    .map(|name| FunctionId::new("demo", name))
                    .collect::<BTreeSet<_>>()
            };
            let now = begin + Duration::from_secs(hours * 3600);
            let found = grace_periods.update(ids(removed), now);
            assert_eq!(found, ids(expected), "after {hours} h");
        };

        check(0, &["a", "b"], &[]);
        check(23, &["a", "b"], &[]);
        check(24, &["a", "b", "c"], &["a", "b"]);
        // Deployed again, and removed again.
        check(25, &["b"], &["b"]);
        check(26, &["a", "b"], &["b"]);
        check(50, &["a"], &["a"]);
    }
}
