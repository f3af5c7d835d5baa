//! Deletes the queued calls, job runs and schedules of a namespace together with it. They are keyed
//! by name, so the next owner of that name would receive them, with their credentials.
//!
//! Only a deletion that the gateway has seen counts. A namespace that is merely absent, or younger
//! than its calls, is normal after a restore of etcd or in a new cluster. Every gateway does the same
//! work, so none needs to take it over from another.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_orchestrator::{DeletedNamespace, Orchestrator};
use slimfaas_platform::{clock, drain};
use slimfaas_store::state::jobs::command::JobCommand;
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::{Store, StoreError};
use tokio::sync::broadcast::{self, error::RecvError};

use super::removed::{BATCH, repeat};

/// Time after a deletion at which the gateway gives up. A store that is unavailable for so long may
/// return from a backup that the owner wants delivered.
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent proposals.
const PROPOSALS_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
enum PurgeError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to read the namespace: {0}")]
    Orchestrator(#[from] io::Error),
}

/// Deletes the stored work of each namespace in `deletions`, until `end`.
pub async fn run(
    store: Store,
    orchestrator: Arc<dyn Orchestrator>,
    mut deletions: broadcast::Receiver<DeletedNamespace>,
    mut end: drain::Watch,
) {
    let purge_all = async {
        loop {
            match deletions.recv().await {
                Ok(deleted) => purge_with_retries(&store, &*orchestrator, &deleted).await,
                Err(RecvError::Lagged(namespaces)) => tracing::error!(
                    namespaces,
                    "too many namespaces deleted at once; their calls and runs stay stored"
                ),
                Err(RecvError::Closed) => std::future::pending().await,
            }
        }
    };

    tokio::select! {
        biased;
        () = end.signaled() => {}
        () = purge_all => {}
    }
}

async fn purge_with_retries(
    store: &Store,
    orchestrator: &dyn Orchestrator,
    deleted: &DeletedNamespace,
) {
    let namespace = &deleted.name;
    while clock::now() < deleted.seen_at + GIVE_UP_AFTER {
        match purge(store, orchestrator, deleted).await {
            Ok(()) => return,
            Err(error) => tracing::debug!(%namespace, %error, "failed to purge queues; will retry"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    tracing::error!(
        %namespace,
        "failed to purge the queues of a deleted namespace; a new one of that name would receive \
         its calls and runs"
    );
}

async fn purge(
    store: &Store,
    orchestrator: &dyn Orchestrator,
    deleted: &DeletedNamespace,
) -> Result<(), PurgeError> {
    store.catch_up(STORE_TIMEOUT).await?;
    purge_jobs(store, orchestrator, deleted).await?;

    // Deleting a run queues its callback, and a follower may get the reply before it has that entry.
    store.catch_up(STORE_TIMEOUT).await?;
    purge_queues(store, orchestrator, deleted).await
}

/// Deletes the runs, and the schedules that callers have requested. Those of a definition end with it.
async fn purge_jobs(
    store: &Store,
    orchestrator: &dyn Orchestrator,
    deleted: &DeletedNamespace,
) -> Result<(), PurgeError> {
    let jobs = store.read_async(Store::jobs).await?;
    let mut commands = Vec::new();
    for (id, schedule) in jobs.schedules {
        if schedule.job.namespace == deleted.name && schedule.is_requested() {
            commands.push(JobCommand::Unschedule { id });
        }
    }
    for (id, run) in jobs.runs {
        if run.job.namespace == deleted.name {
            commands.push(JobCommand::Delete { id });
        }
    }
    if commands.is_empty() {
        return Ok(());
    }

    // Only a name that is free after the read proves that these belong to the old namespace.
    if orchestrator.namespace_exists(&deleted.name).await? {
        tracing::warn!(
            namespace = %deleted.name,
            "the name of a deleted namespace is in use again; its runs and schedules stay stored"
        );
        return Ok(());
    }

    let count = commands.len();
    futures::stream::iter(commands)
        .map(|command| store.propose(Command::Job(command), STORE_TIMEOUT))
        .buffer_unordered(PROPOSALS_MAX)
        .try_collect::<Vec<_>>()
        .await?;
    tracing::warn!(
        namespace = %deleted.name,
        count,
        "deleted the runs and schedules of a deleted namespace"
    );
    Ok(())
}

async fn purge_queues(
    store: &Store,
    orchestrator: &dyn Orchestrator,
    deleted: &DeletedNamespace,
) -> Result<(), PurgeError> {
    let all = store.queues().into_iter().map(|queue| queue.id);
    let queues: Arc<[FunctionId]> = all.filter(|id| id.namespace == deleted.name).collect();
    if queues.is_empty() {
        return Ok(());
    }

    // This gateway's view may lag, while its peers already accept calls for a new namespace. Only
    // a free name proves that the calls stored so far belong to the old one.
    let asked_ms = store.time_ms();
    if orchestrator.namespace_exists(&deleted.name).await? {
        tracing::warn!(
            namespace = %deleted.name,
            "the name of a deleted namespace is in use again; its queued calls stay stored"
        );
        return Ok(());
    }

    let calls = delete_requests(store, &queues, asked_ms).await?;
    if calls > 0 {
        tracing::warn!(namespace = %deleted.name, calls, "deleted the calls of a deleted namespace");
    }

    // Results, keys and pauses cannot be selected by their age.
    for function in queues.iter() {
        if store.queue(function).is_none() {
            continue;
        }
        if orchestrator.namespace_exists(&deleted.name).await? {
            break;
        }
        reset_queue(store, function).await?;
    }
    Ok(())
}

/// Deletes the requests and dead letters that were stored until a log time. Returns their number.
async fn delete_requests(
    store: &Store,
    queues: &Arc<[FunctionId]>,
    until_ms: u64,
) -> Result<u64, StoreError> {
    let mut deleted = 0;
    let mut next_page = Some(RequestId([0; 16]));

    while let Some(from) = next_page {
        let queues = Arc::clone(queues);
        let read = move |store: &Store| store.requests(&queues, from, BATCH as usize);
        let (mut page, next) = store.read_async(read).await?;
        next_page = next;

        page.retain(|record| record.queued.enqueued_ms <= until_ms);
        if !page.is_empty() {
            let ids = page.iter().map(|record| record.id).collect();
            deleted += repeat(store, Command::DeleteMany(ids)).await?;
        }
    }
    Ok(deleted)
}

/// Deletes the results and idempotency keys of a queue, and ends its pause.
async fn reset_queue(store: &Store, function: &FunctionId) -> Result<(), StoreError> {
    let forget = Command::Forget {
        function: function.clone(),
        client: None,
        max: BATCH,
    };
    repeat(store, forget).await?;

    let resume = Command::Pause {
        function: function.clone(),
        paused: false,
    };
    store.propose(resume, STORE_TIMEOUT).await?;
    Ok(())
}
