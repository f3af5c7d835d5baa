//! Deletes the queued calls, job runs and schedules of a namespace together with it. They are keyed
//! by name, so the next owner of that name would receive them, with their credentials.
//!
//! Only a deletion that the gateway has seen counts. A namespace that is merely absent, or younger
//! than its calls, is normal after a restore of etcd or in a new cluster. Every gateway does the same
//! work, so none needs to take it over from another.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_orchestrator::{DeletedNamespace, Orchestrator};
use slimfaas_platform::{clock, drain};
use slimfaas_store::state::jobs::command::JobCommand;
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::{Store, StoreError};
use tokio::sync::Semaphore;
use tokio::sync::broadcast::{self, error::RecvError};

use super::removed::{BATCH, repeat};

/// Time after a deletion at which the gateway gives up. A store that is unavailable for so long may
/// return from a backup that the owner wants delivered.
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of unfinished namespaces. Further deletions wait in their channel.
const PENDING_MAX: usize = 1024;

/// Maximum number of namespaces that use the store and the orchestrator at once.
const ATTEMPTS_MAX: usize = 4;

/// Maximum number of concurrent proposals of one namespace.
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
    deletions: broadcast::Receiver<DeletedNamespace>,
    mut end: drain::Watch,
) {
    tokio::select! {
        biased;
        () = end.signaled() => {}
        () = purge_all(&store, &*orchestrator, deletions) => {}
    }
}

/// Purges namespaces concurrently, so that a slow or failing one delays no other. Never returns.
async fn purge_all(
    store: &Store,
    orchestrator: &dyn Orchestrator,
    mut deletions: broadcast::Receiver<DeletedNamespace>,
) {
    let attempts = Semaphore::new(ATTEMPTS_MAX);
    let mut pending = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased; // the channel drops deletions that wait for too long
            deleted = next_deletion(&mut deletions), if pending.len() < PENDING_MAX => {
                pending.push(purge_with_retries(store, orchestrator, &attempts, deleted));
            }
            Some(()) = pending.next() => {}
        }
    }
}

async fn next_deletion(deletions: &mut broadcast::Receiver<DeletedNamespace>) -> DeletedNamespace {
    loop {
        match deletions.recv().await {
            Ok(deleted) => return deleted,
            Err(RecvError::Lagged(namespaces)) => tracing::error!(
                namespaces,
                "too many namespaces deleted at once; their calls and runs stay stored"
            ),
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

async fn purge_with_retries(
    store: &Store,
    orchestrator: &dyn Orchestrator,
    attempts: &Semaphore,
    deleted: DeletedNamespace,
) {
    let namespace = &deleted.name;
    loop {
        let permit = attempts.acquire().await;
        if clock::now() >= deleted.seen_at + GIVE_UP_AFTER {
            tracing::error!(
                %namespace,
                "failed to purge the queues of a deleted namespace; a new one of that name would \
                 receive its calls and runs"
            );
            return;
        }

        // Boxed to keep the futures of waiting namespaces small.
        match Box::pin(purge(store, orchestrator, &deleted)).await {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(%namespace, %error, "failed to purge queues; will retry");
            }
        }

        drop(permit);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn purge(
    store: &Store,
    orchestrator: &dyn Orchestrator,
    deleted: &DeletedNamespace,
) -> Result<(), PurgeError> {
    // A namespace that is not served may have work from earlier, which only the store knows.
    store.catch_up(STORE_TIMEOUT).await?;
    purge_jobs(store, orchestrator, deleted).await?;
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

    // Deleting a run queues its callback, and a follower may get the reply before it has that entry.
    store.catch_up(STORE_TIMEOUT).await?;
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

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use slimfaas_model::spec::Dependency;
    use slimfaas_orchestrator::{OrchestratorFuture, ScaleError, Scaling};
    use slimfaas_store::test_util::cluster::{StoreCluster, WAIT, enqueue};
    use tokio::task::unconstrained;

    use super::*;

    /// Has no namespaces, fails to read the one named `unreadable`, and never answers for `slow`.
    struct FaultyOrchestrator;

    impl Orchestrator for FaultyOrchestrator {
        fn scale<'a>(&'a self, _: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
            Box::pin(std::future::ready(Ok(())))
        }

        fn dependency_ready(&self, _: &FunctionId, _: &Dependency) -> Option<bool> {
            None
        }

        fn namespace_exists<'a>(
            &'a self,
            name: &'a str,
        ) -> OrchestratorFuture<'a, io::Result<bool>> {
            let result = match name {
                "unreadable" => Err(io::Error::other("the API server has failed")),
                "slow" => return Box::pin(std::future::pending::<io::Result<bool>>()),
                _ => Ok(false),
            };
            Box::pin(std::future::ready(result))
        }
    }

    async fn store_call(store: &Store, number: u64, namespace: &str) {
        let mut command = enqueue(number, "f");
        if let Command::Enqueue(call) = &mut command {
            call.function = FunctionId::new(namespace, "f");
        }
        store.propose(command, WAIT).await.unwrap();
    }

    fn stored_calls(store: &Store, namespace: &str) -> u64 {
        let queue = store.queue(&FunctionId::new(namespace, "f"));
        queue.map_or(0, |queue| queue.ready)
    }

    fn deleted_now(name: &str) -> DeletedNamespace {
        DeletedNamespace {
            name: name.into(),
            seen_at: clock::now(),
        }
    }

    #[tokio::test]
    async fn a_slow_or_failing_namespace_delays_no_other() {
        let cluster = StoreCluster::of(&["a"]).await;
        let store = cluster.store("a");
        let (sender, deletions) = broadcast::channel(4);
        for (number, namespace) in [(1, "unreadable"), (2, "slow"), (3, "shop")] {
            store_call(&store, number, namespace).await;
            assert_eq!(stored_calls(&store, namespace), 1);
            sender.send(deleted_now(namespace)).unwrap();
        }

        let purged = async {
            while stored_calls(&store, "shop") > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            biased;
            () = purge_all(&store, &FaultyOrchestrator, deletions) => unreachable!("it never returns"),
            result = tokio::time::timeout(WAIT, purged) => result.unwrap(),
        }

        assert_eq!(stored_calls(&store, "unreadable"), 1);
    }

    #[tokio::test]
    async fn deletions_beyond_the_limit_stay_in_their_channel() {
        let cluster = StoreCluster::of(&["a"]).await;
        let store = cluster.store("a");
        store_call(&store, 1, "slow").await;
        let (sender, deletions) = broadcast::channel(2 * PENDING_MAX);
        for _ in 0..=PENDING_MAX {
            sender.send(deleted_now("slow")).unwrap();
        }

        let mut purging = pin!(unconstrained(purge_all(
            &store,
            &FaultyOrchestrator,
            deletions
        )));
        assert!(purging.as_mut().now_or_never().is_none());

        assert_eq!(sender.len(), 1);
    }
}
