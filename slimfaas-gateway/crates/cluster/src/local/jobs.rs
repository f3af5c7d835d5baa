//! The state of local jobs and their runs; `job_runner` executes the runs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{RunSpec, RunState};
use slimfaas_table::cluster::jobs::{ClusterJob, ClusterJobs, RunName};
use slimfaas_table::cluster::seen_runs::SeenRuns;
use tokio::sync::{mpsc, watch};

use super::manifest::JobEntry;
use super::output::OutputTail;

/// Maximum number of ended runs whose output is kept, regardless of their time to live.
const ENDED_MAX: usize = 100;

/// The jobs of the manifest and all runs of this process.
pub(super) struct LocalJobs {
    pub(super) definitions: watch::Sender<Arc<ClusterJobs>>,
    pub(super) runs: watch::Sender<Option<Arc<SeenRuns>>>,
    pub(super) details: Mutex<BTreeMap<RunId, RunHandle>>,
    ended: Mutex<VecDeque<RunId>>,
    /// Runs for the worker to start. The concurrency limits of the jobs bound this channel.
    pub(super) starts: mpsc::UnboundedSender<LocalRun>,
    pub(super) starting: Mutex<Option<mpsc::UnboundedReceiver<LocalRun>>>,
}

pub(super) struct RunHandle {
    pub(super) output: Arc<OutputTail>,
    pub(super) stop: watch::Sender<bool>,
}

pub(super) struct LocalRun {
    pub(super) name: RunName,
    pub(super) spec: RunSpec,
    pub(super) output: Arc<OutputTail>,
    pub(super) stop: watch::Receiver<bool>,
}

impl LocalJobs {
    pub(super) fn new() -> Self {
        let (starts, starting) = mpsc::unbounded_channel();
        Self {
            definitions: watch::Sender::default(),
            runs: watch::Sender::new(Some(Arc::default())),
            details: Mutex::default(),
            ended: Mutex::default(),
            starts,
            starting: Mutex::new(Some(starting)),
        }
    }

    /// Replaces the definitions. Runs that have started keep their commands.
    pub(super) fn define(&self, namespace: &str, jobs: &BTreeMap<String, JobEntry>) {
        let defined = |(name, job): (&String, &JobEntry)| {
            (
                FunctionId::new(namespace, name),
                ClusterJob {
                    spec: Arc::clone(&job.spec),
                    problems: job.problems.to_vec(),
                },
            )
        };
        self.definitions.send_replace(Arc::new(ClusterJobs {
            listed: true,
            jobs: jobs.iter().map(defined).collect(),
        }));
    }

    pub(super) fn stop_all(&self) {
        self.details.lock().values().for_each(|details| {
            details.stop.send_replace(true);
        });
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut SeenRuns)) {
        self.runs
            .send_modify(|runs| change(Arc::make_mut(runs.get_or_insert_default())));
    }

    pub(super) fn set_state(&self, id: RunId, state: RunState, failure: Option<StartFailure>) {
        self.change(|runs| {
            if let Some(run) = runs.get_mut(&id) {
                (run.state, run.failure) = (state, failure);
            }
        });
    }

    pub(super) fn forget(&self, id: RunId) {
        self.details.lock().remove(&id);
        self.change(|runs| {
            runs.remove(&id);
        });
    }

    /// Drops the output of the oldest ended run if there are too many.
    pub(super) fn note_end(&self, id: RunId) {
        let mut ended = self.ended.lock();
        ended.push_back(id);
        if ended.len() > ENDED_MAX
            && let Some(oldest) = ended.pop_front()
        {
            self.details.lock().remove(&oldest);
        }
    }
}

impl LocalRun {
    pub(super) fn is_stopped(&self) -> bool {
        // A closed channel means that the run was forgotten.
        *self.stop.borrow() || self.stop.has_changed().is_err()
    }

    pub(super) async fn stopped(&self) {
        self.stop.clone().wait_for(|stop| *stop).await.ok();
    }
}
