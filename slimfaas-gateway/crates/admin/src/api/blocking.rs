//! Runs the blocking work of route handlers outside the traffic threads.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_proxy::rejection::Rejection;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Maximum wait for work on another thread, which never ends if the disk hangs.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(30);

/// Threads that read the store for the gateway's own routes.
const READ_THREADS_MAX: usize = 2;

/// Threads that encode the gateway's metrics.
const SCRAPE_THREADS_MAX: usize = 1;

/// Threads that merge API documents. The memory budget covers only one merge.
const MERGE_THREADS_MAX: usize = 1;

/// Threads that evaluate PromQL queries for the debug routes, and compute reports.
const QUERY_THREADS_MAX: usize = 1;

/// Threads that answer the queries of other gateways.
const PEER_THREADS_MAX: usize = 1;

/// The threads of the API. Each kind of blocking work has its own limit, so none can starve the
/// others.
pub struct ApiThreads {
    pub(super) read: BlockingWork,
    pub(super) scrape: BlockingWork,
    pub(super) merge: BlockingWork,
    pub(super) query: BlockingWork,
    pub(super) peers: BlockingWork,
}

impl ApiThreads {
    /// Uses the blocking threads of `runtime`.
    pub fn new(runtime: &Handle) -> Self {
        Self {
            read: BlockingWork::new(runtime.clone(), READ_THREADS_MAX),
            scrape: BlockingWork::new(runtime.clone(), SCRAPE_THREADS_MAX),
            merge: BlockingWork::new(runtime.clone(), MERGE_THREADS_MAX),
            query: BlockingWork::new(runtime.clone(), QUERY_THREADS_MAX),
            peers: BlockingWork::new(runtime.clone(), PEER_THREADS_MAX),
        }
    }
}

/// Runs expensive reads on separate threads, a limited number at once, so that they do not delay
/// traffic.
#[derive(Clone)]
pub(super) struct BlockingWork {
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl BlockingWork {
    /// Uses at most `threads` blocking threads of `runtime`.
    fn new(runtime: Handle, threads: usize) -> Self {
        Self {
            runtime,
            permits: Arc::new(Semaphore::new(threads)),
        }
    }

    /// Runs `work` once a thread is free. Fails if it times out or panics.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let running = async {
            let permit = Arc::clone(&self.permits)
                .acquire_owned()
                .await
                .expect("the semaphore is never closed");
            let task = self.runtime.spawn_blocking(move || {
                // Held until the work ends, even if the client has disconnected.
                let _permit = permit;
                work()
            });
            task.await
        };

        match within_timeout(running).await? {
            Ok(result) => result,
            Err(error) => {
                tracing::error!(%error, "failed to serve a route of the gateway");
                Err(Rejection::QueueUnavailable)
            }
        }
    }
}

pub(super) async fn within_timeout<T>(work: impl Future<Output = T>) -> Result<T, Rejection> {
    tokio::time::timeout(BLOCKING_TIMEOUT, work)
        .await
        .map_err(|_elapsed| Rejection::QueueUnavailable)
}
