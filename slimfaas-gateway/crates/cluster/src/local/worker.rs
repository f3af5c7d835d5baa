//! The task that starts replicas, job runs and dependencies, and stops them at shutdown.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use super::process::SHUTDOWN_TIMEOUT;
use super::supervisor::LocalCluster;
use super::{dependency, job_runner, replica};

/// Margin that the shutdown of the cluster adds to the longest shutdown timeout.
const STOP_MARGIN: Duration = Duration::from_secs(2);

impl LocalCluster {
    /// Runs until `stop`, then ends all processes in parallel, each with its own timeout. Call it once, on a runtime
    /// whose threads live as long as the gateway.
    pub async fn run(self: Arc<Self>, stop: impl Future<Output = ()>) {
        let starting = self.starting.lock().take();
        let mut starting = starting.expect("run is called once");
        let runs = self.local_jobs.starting.lock().take();
        let mut runs = runs.expect("run is called once");
        let mut stop = std::pin::pin!(stop);
        let stopping = watch::Sender::new(false);
        let mut tasks = JoinSet::new();
        for (position, name) in self.manifest.processes.keys().enumerate() {
            let output = self.source(name, self.manifest.functions.len() + position);
            tasks.spawn(dependency::run(Arc::clone(&self), name.clone(), output, stopping.subscribe()));
        }
        loop {
            tokio::select! {
                // Nothing starts after the stop.
                biased;
                () = &mut stop => break,
                Some(replica) = starting.recv() => {
                    tasks.spawn(replica::run(Arc::clone(&self), replica));
                }
                Some(run) = runs.recv() => {
                    tasks.spawn(job_runner::run(Arc::clone(&self), run));
                }
                Some(ended) = tasks.join_next() => log_panic(ended),
            }
        }
        starting.close();
        runs.close();
        self.local_jobs.stop_all();
        while let Ok(replica) = starting.try_recv() {
            self.remove_pod(&replica);
        }
        stopping.send_replace(true);
        self.stop_replicas();
        let all = async {
            while let Some(ended) = tasks.join_next().await {
                log_panic(ended)
            }
        };
        if timeout(self.stop_deadline(), all).await.is_err() {
            tracing::warn!("some processes did not exit in time; killing them");
        }
        // Dropping the remaining tasks kills their processes.
        tasks.shutdown().await;
    }

    fn stop_deadline(&self) -> Duration {
        let timeouts = self.manifest.functions.values().filter_map(|f| f.shutdown.as_ref().map(|s| s.timeout));
        timeouts.chain([SHUTDOWN_TIMEOUT]).max().unwrap_or(SHUTDOWN_TIMEOUT) + STOP_MARGIN
    }
}

fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        tracing::error!(%error, "the task of a process panicked; its process was killed");
    }
}
