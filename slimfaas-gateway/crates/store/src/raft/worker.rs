//! Keeps the store open. A failure of the disk closes the store, not the process, whose synchronous
//! calls need no store. Reopening is the same recovery as after a crash.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use slimfaas_platform::clock;
use slimfaas_platform::workers::wait_or_pending;
use tokio::sync::mpsc;

use super::handle::{FileTask, NodeState, StoreInner};
use super::node::RunningNode;
use super::{files, monitor};
use crate::status::{ProblemKind, StoreProblem};

/// Bounds of the delay before the store is reopened, which doubles while it keeps failing.
const REOPEN_MIN: Duration = Duration::from_millis(250);
const REOPEN_MAX: Duration = Duration::from_secs(8);

/// Free bytes without which a store that ran out of space stays closed. It would start deliveries,
/// fail to record their outcome, and repeat them.
const REOPEN_FREE_BYTES: u64 = 1 << 20;

/// Maximum time to leave the cluster and close the files, as the disk may hang.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the store.
pub struct StoreWorker {
    pub(super) inner: Arc<StoreInner>,
    pub(super) tasks: mpsc::Receiver<FileTask>,
    /// Lock on the store's directory.
    pub(super) _lock: Option<std::fs::File>,
}

/// The reason why the files were closed, or not opened.
enum Closure {
    Stop,
    Task(FileTask),
    Problem(StoreProblem),
}

impl StoreWorker {
    /// Opens the files and runs until `stop`, then hands this node's deliveries to its peers and
    /// closes the files.
    pub async fn run(mut self, stop: impl Future<Output = ()>) {
        let (inner, stop) = (Arc::clone(&self.inner), stop.shared());
        tokio::select! {
            biased;
            () = Box::pin(self.keep_open(stop.clone())) => {}
            () = stop.then(|()| tokio::time::sleep(STOP_TIMEOUT)) => {
                tracing::warn!("timed out closing the store; it will be recovered at the next start");
            }
            () = Box::pin(monitor::run(&inner)) => {}
        }
        inner.node.send_replace(NodeState::Stopped);
    }

    async fn keep_open(&mut self, stop: impl Future<Output = ()>) {
        let (mut stop, mut delay) = (pin!(stop), REOPEN_MIN);
        loop {
            let began = clock::now();
            let (closure, was_open) =
                match RunningNode::start(&self.inner.options, &self.inner.shared).await {
                    Ok(running) => (self.serve(running, &mut stop).await, true),
                    Err(problem) => {
                        self.inner.shared.closed();
                        (Closure::Problem(problem), false)
                    }
                };
            if was_open && clock::now() > began + REOPEN_MAX {
                delay = REOPEN_MIN;
            }
            let task = match closure {
                Closure::Stop => return,
                Closure::Task(task) => task,
                Closure::Problem(problem) => {
                    let retry = until_retry(&self.inner, problem.kind, was_open, delay);
                    self.inner.node.send_replace(NodeState::Closed(problem));
                    delay = REOPEN_MAX.min(2 * delay);
                    tokio::select! {
                        biased;
                        () = &mut stop => return,
                        Some(task) = self.tasks.recv() => task,
                        () = retry => continue,
                    }
                }
            };
            self.inner.node.send_replace(NodeState::Opening);
            self.inner.shared.blocking(task).await;
        }
    }

    /// Runs an opened node, and closes it.
    async fn serve(&mut self, mut running: RunningNode, stop: impl Future<Output = ()>) -> Closure {
        let inner = &self.inner;
        inner
            .node
            .send_replace(NodeState::Open(Arc::clone(&running.node)));
        let closure = tokio::select! {
            biased;
            () = stop => Closure::Stop,
            problem = running.failed() => Closure::Problem(problem),
            Some(task) = self.tasks.recv() => Closure::Task(task),
        };
        let state = match &closure {
            Closure::Stop => running.node.leave().map(|()| NodeState::Stopped).await,
            Closure::Task(_) => NodeState::Opening,
            Closure::Problem(problem) => NodeState::Closed(problem.clone()),
        };
        inner.node.send_replace(state);
        if let (Closure::Problem(problem), Some(volume)) = (&closure, inner.volume()) {
            let (dir, problem) = (volume.dir.clone(), problem.clone());
            if let Err(error) = inner
                .shared
                .blocking(move || files::mark(&dir, &problem))
                .await
            {
                tracing::error!(%error, "failed to record the store's problem for the next start");
            }
        }
        running.close().await;
        closure
    }
}

/// Resolves when opening the files again may help.
async fn until_retry(inner: &StoreInner, problem: ProblemKind, was_open: bool, delay: Duration) {
    tokio::time::sleep(delay).await;
    match problem {
        ProblemKind::DiskFull => {
            while inner
                .shared
                .free_bytes()
                .is_some_and(|free| free < REOPEN_FREE_BYTES)
            {
                tokio::time::sleep(REOPEN_MIN).await;
            }
        }
        // Opening sets the files aside if there are peers.
        ProblemKind::Corrupt if was_open => {}
        ProblemKind::Corrupt => {
            let (mut peers, name) = (inner.options.peers.clone(), &inner.options.name);
            wait_or_pending(&mut peers, |peers| {
                peers.iter().any(|peer| peer.name != *name)
            })
            .await;
        }
        ProblemKind::OtherVersion | ProblemKind::LogConflict => std::future::pending().await,
        _ => {}
    }
}
