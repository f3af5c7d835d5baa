//! The task that starts replicas, job runs and dependencies, and stops them at shutdown.
//!
//! It spawns a task for each replica (`replica`, `readiness`), job run (`job_runner`) and
//! dependency (`dependency`). `reload` applies changes of the manifest and of watched files.

mod dependency;
mod job_runner;
mod readiness;
mod reload;
mod replica;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use self::dependency::DependencyTask;
use crate::manifest::ProcessEntry;
use crate::process::SHUTDOWN_TIMEOUT;
use crate::supervisor::LocalOrchestrator;

/// Margin that the shutdown of the orchestrator adds to the longest shutdown timeout.
const STOP_MARGIN: Duration = Duration::from_secs(2);

/// An entry of `processes`, and the signal that stops its task.
struct RunningProcess {
    entry: ProcessEntry,
    stop: watch::Sender<bool>,
}

impl RunningProcess {
    fn request_stop(&self) {
        self.stop.send_replace(true);
    }

    fn is_active(&self) -> bool {
        !*self.stop.borrow()
    }
}

impl LocalOrchestrator {
    /// Runs until `stop`, then ends all processes in parallel, each with its own timeout. Call it
    /// once, on a runtime whose threads live as long as the gateway.
    pub fn run(self: Arc<Self>, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(stop))
    }

    async fn run_until(self: Arc<Self>, stop: BoxFuture<'static, ()>) {
        let reaper = self.launcher.start_reaper();
        let mut tasks = JoinSet::new();
        self.spawn_tasks_until(stop, &mut tasks).await;

        self.local_jobs.stop_all();
        self.stop_replicas();
        let joined = timeout(self.stop_deadline(), join_all(&mut tasks)).await;
        if joined.is_err() {
            tracing::warn!("some processes did not exit in time; killing them");
        }

        // Dropping the remaining tasks kills their processes.
        tasks.shutdown().await;
        if let Some(mut reaper) = reaper {
            // Waiting closes its standard input.
            let _ = timeout(STOP_MARGIN, reaper.wait()).await;
        }
    }

    /// Spawns a task for each replica, job run and dependency until `stop`. Returning closes the
    /// start queues, and drops the stop senders of the dependencies, which stops them.
    async fn spawn_tasks_until(
        self: &Arc<Self>,
        stop: impl Future<Output = ()>,
        tasks: &mut JoinSet<()>,
    ) {
        let mut replica_queue = take_queue(&self.start_receiver);
        let mut job_queue = take_queue(&self.local_jobs.start_receiver);
        let mut processes = BTreeMap::new();

        // The first manifest starts its processes like a changed one.
        let mut manifest_changes = self.manifest.subscribe();
        manifest_changes.mark_changed();

        let mut stop = std::pin::pin!(stop);
        let mut reloading = std::pin::pin!(reload::run(self, self.reload.as_ref()));
        loop {
            tokio::select! {
                // Nothing starts after the stop.
                biased;
                () = &mut stop => break,
                Ok(()) = manifest_changes.changed() => {
                    self.reconcile_processes(&mut processes, tasks);
                }
                never = &mut reloading => never,
                Some(replica) = replica_queue.recv() => {
                    tasks.spawn(replica::run(Arc::clone(self), replica));
                }
                Some(run) = job_queue.recv() => {
                    tasks.spawn(job_runner::run(Arc::clone(self), run));
                }
                Some(result) = tasks.join_next() => log_panic(result),
            }
        }

        // A replica's task removes its pod. Queued replicas will get no task, so it is done here.
        replica_queue.close();
        while let Ok(replica) = replica_queue.try_recv() {
            self.remove_pod(&replica);
        }
    }

    /// Starts, restarts and stops the `running` processes to match the manifest.
    fn reconcile_processes(
        self: &Arc<Self>,
        running: &mut BTreeMap<String, RunningProcess>,
        tasks: &mut JoinSet<()>,
    ) {
        let manifest = self.manifest();
        // Stop the processes whose entry was changed or removed.
        for (name, process) in running.iter() {
            if manifest.processes.get(name) != Some(&process.entry) {
                process.request_stop();
            }
        }

        // Start the new entries, and the changed ones that were stopped above.
        for (name, entry) in &manifest.processes {
            if running.get(name).is_some_and(RunningProcess::is_active) {
                continue;
            }

            let (stop, stopping) = watch::channel(false);
            let process = RunningProcess {
                entry: entry.clone(),
                stop,
            };
            let predecessor = running.insert(name.clone(), process);

            let task = DependencyTask {
                orchestrator: Arc::clone(self),
                name: name.clone(),
                entry: entry.clone(),
                stopping,
            };
            tasks.spawn(run_after(predecessor, task));
        }
    }

    fn stop_deadline(&self) -> Duration {
        let mut longest = SHUTDOWN_TIMEOUT;
        for function in self.manifest().functions.values() {
            if let Some(shutdown) = &function.shutdown {
                longest = longest.max(shutdown.timeout);
            }
        }
        longest + STOP_MARGIN
    }
}

/// Runs `task` once its predecessor, which may hold the same port and files, has ended.
async fn run_after(predecessor: Option<RunningProcess>, task: DependencyTask) {
    if let Some(predecessor) = predecessor {
        // The predecessor's task drops the receiver when it ends.
        predecessor.stop.closed().await;
    }
    task.run().await;
}

fn take_queue<T>(slot: &Mutex<Option<mpsc::UnboundedReceiver<T>>>) -> mpsc::UnboundedReceiver<T> {
    slot.lock().take().expect("run is called once")
}

async fn join_all(tasks: &mut JoinSet<()>) {
    while let Some(result) = tasks.join_next().await {
        log_panic(result);
    }
}

fn log_panic(result: Result<(), JoinError>) {
    if let Err(error) = result {
        tracing::error!(%error, "the task of a process panicked; its process was killed");
    }
}
