//! Queued requests: `intake` stores them, `worker` delivers them, and `removed` expires those of
//! removed functions. `options` converts the options of durable calls, `response` keeps their
//! responses, and `cron` stores scheduled ones. `dead_letter_log` logs new dead letters and
//! `evictions` lost data, `releases` notices new releases and `ended_pods` the ends of pods, and
//! `stats` has the metrics. `deleted_namespaces` deletes the work of a namespace that is gone. The
//! state machine is [`slimfaas_store::state::queue`].

mod cron;
mod dead_letter_log;
pub mod deleted_namespaces;
mod ended_pods;
mod evictions;
pub mod intake;
mod options;
mod releases;
mod removed;
mod response;
pub mod stats;
pub mod worker;

use std::sync::Arc;

use slimfaas_registry::Registry;
use slimfaas_store::Store;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};

pub use self::dead_letter_log::failure_reason;
pub use self::options::idempotency_key;
use self::stats::AsyncStats;
pub use crate::rejection::store_rejection;

/// Spawns the tasks that run beside the [`worker`] until they are aborted. Schedules come from
/// functions, so they are evaluated on `control_runtime` and not on Raft's thread.
pub fn spawn_background_tasks(
    tasks: &mut JoinSet<()>,
    store: &Store,
    registry: &Arc<Registry>,
    stats: &Arc<AsyncStats>,
    control_runtime: &Handle,
) -> Vec<AbortHandle> {
    let cron_task = cron::run(store.clone(), Arc::clone(registry), Arc::clone(stats));
    vec![
        tasks.spawn(evictions::run(store.clone())),
        tasks.spawn(removed::run(store.clone(), Arc::clone(registry))),
        tasks.spawn_on(cron_task, control_runtime),
    ]
}
