//! Runs the blocking work of route handlers outside the traffic threads.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_proxy::rejection::Rejection;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

/// Maximum wait for work on another thread, which never ends if the disk hangs.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs expensive reads on separate threads, a limited number at once, so that they do not delay
/// traffic.
#[derive(Clone)]
pub(crate) struct BlockingWork {
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl BlockingWork {
    /// Uses at most `threads` blocking threads of `runtime`.
    pub(crate) fn new(runtime: Handle, threads: usize) -> Self {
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
        match within_timeout(self.run_on_free_thread(work)).await? {
            Ok(result) => result,
            Err(error) => {
                tracing::error!(%error, "failed to serve a route of the gateway");
                Err(Rejection::QueueUnavailable)
            }
        }
    }

    async fn run_on_free_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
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
    }
}

pub(super) async fn within_timeout<T>(work: impl Future<Output = T>) -> Result<T, Rejection> {
    tokio::time::timeout(BLOCKING_TIMEOUT, work)
        .await
        .map_err(|_elapsed| Rejection::QueueUnavailable)
}
