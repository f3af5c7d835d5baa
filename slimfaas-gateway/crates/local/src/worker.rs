//! The task that starts replicas, job runs and dependencies, and stops them at shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use crate::manifest::ProcessEntry;
use crate::process::SHUTDOWN_TIMEOUT;
use crate::supervisor::LocalOrchestrator;
use crate::{dependency, job_runner, reload, replica};

/// Margin that the shutdown of the cluster adds to the longest shutdown timeout.
const STOP_MARGIN: Duration = Duration::from_secs(2);

/// An entry of `processes`, and the signal that stops its task.
type RunningProcess = (ProcessEntry, watch::Sender<bool>);

impl LocalOrchestrator {
    /// Runs until `stop`, then ends all processes in parallel, each with its own timeout. Call it
    /// once, on a runtime whose threads live as long as the gateway.
    pub async fn run(self: Arc<Self>, stop: impl Future<Output = ()>) {
        let starting = self.starting.lock().take();
        let mut starting = starting.expect("run is called once");
        let runs = self.local_jobs.starting.lock().take();
        let mut runs = runs.expect("run is called once");
        let mut stop = std::pin::pin!(stop);
        let (mut tasks, mut processes) = (JoinSet::new(), BTreeMap::new());
        let mut manifest = self.manifest.subscribe();
        manifest.mark_changed();
        let mut reloading = std::pin::pin!(reload::run(&self, self.reload.as_ref()));
        let reaper = self.launcher.start_reaper();
        loop {
            tokio::select! {
                // Nothing starts after the stop.
                biased;
                () = &mut stop => break,
                Ok(()) = manifest.changed() => self.follow_processes(&mut processes, &mut tasks),
                never = &mut reloading => match never {},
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
        drop(processes);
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
        if let Some(mut reaper) = reaper {
            // Waiting closes its standard input.
            timeout(STOP_MARGIN, reaper.wait()).await.ok();
        }
    }

    /// Starts, restarts and stops the entries of `processes` to match the manifest.
    fn follow_processes(
        self: &Arc<Self>,
        running: &mut BTreeMap<String, RunningProcess>,
        tasks: &mut JoinSet<()>,
    ) {
        let manifest = self.manifest();
        for (name, (entry, stop)) in running.iter() {
            if manifest.processes.get(name) != Some(entry) {
                stop.send_replace(true);
            }
        }
        for (name, entry) in &manifest.processes {
            if running.get(name).is_some_and(|(_, stop)| !*stop.borrow()) {
                continue;
            }
            let (stop, stopping) = watch::channel(false);
            let former = running.insert(name.clone(), (entry.clone(), stop));
            let (cluster, name, entry) = (Arc::clone(self), name.clone(), entry.clone());
            tasks.spawn(async move {
                // The former process may hold the same port and files.
                if let Some((_, former)) = former {
                    former.closed().await;
                }
                dependency::run(cluster, name, &entry, stopping).await;
            });
        }
    }

    fn stop_deadline(&self) -> Duration {
        let manifest = self.manifest();
        let timeouts = manifest
            .functions
            .values()
            .filter_map(|f| f.shutdown.as_ref().map(|s| s.timeout));
        timeouts
            .chain([SHUTDOWN_TIMEOUT])
            .max()
            .unwrap_or(SHUTDOWN_TIMEOUT)
            + STOP_MARGIN
    }
}

fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        tracing::error!(%error, "the task of a process panicked; its process was killed");
    }
}
