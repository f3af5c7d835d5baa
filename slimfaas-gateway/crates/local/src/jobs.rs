//! The state of local jobs and their runs; `job_runner` executes the runs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{RunSpec, RunState};
use slimfaas_orchestrator::jobs::{ClusterJob, ClusterJobs, RunName};
use slimfaas_orchestrator::seen_runs::SeenRuns;
use tokio::sync::{mpsc, watch};

use crate::manifest::JobEntry;
use crate::output::OutputTail;

/// Maximum number of ended runs whose output is kept, regardless of their time to live.
const ENDED_MAX: usize = 100;

/// The jobs of the manifest and all runs of this process.
pub(crate) struct LocalJobs {
    pub(crate) definitions: watch::Sender<Arc<ClusterJobs>>,
    pub(crate) runs: watch::Sender<Option<Arc<SeenRuns>>>,
    pub(crate) details: Mutex<BTreeMap<RunId, RunHandle>>,
    ended: Mutex<VecDeque<RunId>>,
    /// Runs for the worker to start. The concurrency limits of the jobs bound this channel.
    pub(crate) starts: mpsc::UnboundedSender<LocalRun>,
    pub(crate) starting: Mutex<Option<mpsc::UnboundedReceiver<LocalRun>>>,
}

pub(crate) struct RunHandle {
    pub(crate) output: Arc<OutputTail>,
    pub(crate) stop: watch::Sender<bool>,
}

pub(crate) struct LocalRun {
    pub(crate) name: RunName,
    pub(crate) spec: RunSpec,
    pub(crate) output: Arc<OutputTail>,
    pub(crate) stop: watch::Receiver<bool>,
}

impl LocalJobs {
    pub(crate) fn new() -> Self {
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
    pub(crate) fn define(&self, namespace: &str, jobs: &BTreeMap<String, JobEntry>) {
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

    pub(crate) fn stop_all(&self) {
        self.details.lock().values().for_each(|details| {
            details.stop.send_replace(true);
        });
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut SeenRuns)) {
        self.runs
            .send_modify(|runs| change(Arc::make_mut(runs.get_or_insert_default())));
    }

    pub(crate) fn set_state(&self, id: RunId, state: RunState, failure: Option<StartFailure>) {
        self.change(|runs| {
            if let Some(run) = runs.get_mut(&id) {
                (run.state, run.failure) = (state, failure);
            }
        });
    }

    pub(crate) fn forget(&self, id: RunId) {
        self.details.lock().remove(&id);
        self.change(|runs| {
            runs.remove(&id);
        });
    }

    /// Drops the output of the oldest ended run if there are too many.
    pub(crate) fn note_end(&self, id: RunId) {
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
    pub(crate) fn is_stopped(&self) -> bool {
        // A closed channel means that the run was forgotten.
        *self.stop.borrow() || self.stop.has_changed().is_err()
    }

    pub(crate) async fn stopped(&self) {
        self.stop.clone().wait_for(|stop| *stop).await.ok();
    }
}
