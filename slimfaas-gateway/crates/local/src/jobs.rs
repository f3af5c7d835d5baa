//! The state of local jobs and their runs; `worker::job_runner` executes the runs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{RunSpec, RunState};
use slimfaas_orchestrator::jobs::{DiscoveredJobs, JobDefinition, JobError, RunToStart};
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
use slimfaas_registry::listing::Listing;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::manifest::JobEntry;
use crate::output::OutputTail;

/// Maximum number of ended runs whose output is kept, regardless of their time to live.
const ENDED_MAX: usize = 100;

/// Size of the output tail that is kept per run, in bytes.
const LOG_BYTES: usize = 256 * 1024;

/// The jobs of the manifest and all runs of this process.
pub(crate) struct LocalJobs {
    pub(crate) definitions: watch::Sender<Arc<DiscoveredJobs>>,
    pub(crate) runs: watch::Sender<Option<Arc<SeenRuns>>>,
    handles: Mutex<BTreeMap<RunId, RunHandle>>,
    ended: Mutex<VecDeque<RunId>>,
    /// Runs for the worker to start. The concurrency limits of the jobs bound this channel.
    start_sender: mpsc::UnboundedSender<LocalRun>,
    pub(crate) start_receiver: Mutex<Option<mpsc::UnboundedReceiver<LocalRun>>>,
}

struct RunHandle {
    output: Arc<OutputTail>,
    stop: CancellationToken,
}

pub(crate) struct LocalRun {
    pub(crate) name: RunName,
    pub(crate) spec: RunSpec,
    pub(crate) output: Arc<OutputTail>,
    pub(crate) stop: CancellationToken,
}

impl LocalJobs {
    pub(crate) fn new() -> Self {
        let (start_sender, start_receiver) = mpsc::unbounded_channel();
        Self {
            definitions: watch::Sender::default(),
            runs: watch::Sender::new(Some(Arc::default())),
            handles: Mutex::default(),
            ended: Mutex::default(),
            start_sender,
            start_receiver: Mutex::new(Some(start_receiver)),
        }
    }

    /// Replaces the definitions. Runs that have started keep their commands.
    pub(crate) fn define(&self, namespace: &str, jobs: &BTreeMap<String, JobEntry>) {
        let mut definitions = DiscoveredJobs {
            listing: Listing::COMPLETE,
            jobs: BTreeMap::new(),
        };
        for (name, entry) in jobs {
            let id = FunctionId::new(namespace, name);
            let job = JobDefinition {
                spec: Arc::clone(&entry.spec),
                problems: entry.problems.to_vec(),
            };
            definitions.jobs.insert(id, job);
        }

        self.definitions.send_replace(Arc::new(definitions));
    }

    /// Passes a run to the worker, unless it already exists.
    pub(crate) fn start(&self, run: &RunToStart) -> Result<(), JobError> {
        let is_new = self.add_pending(run);
        if !is_new {
            return Ok(());
        }

        let handle = RunHandle {
            output: Arc::new(OutputTail::new(LOG_BYTES)),
            stop: CancellationToken::new(),
        };
        let local_run = LocalRun {
            name: run.name.clone(),
            spec: run.spec.clone(),
            output: Arc::clone(&handle.output),
            stop: handle.stop.clone(),
        };
        self.handles.lock().insert(run.name.id, handle);

        if self.start_sender.send(local_run).is_err() {
            self.forget(&run.name);
            return Err(JobError::Unavailable("the gateway is shutting down".into()));
        }
        Ok(())
    }

    /// Lists a run as pending. Returns false, and changes nothing, if it is already listed.
    fn add_pending(&self, run: &RunToStart) -> bool {
        let pending = SeenRun {
            state: RunState::Pending,
            failure: None,
            queued_ms: run.queued_ms,
            started_ms: run.started_ms,
            ttl_ms: u64::from(run.spec.ttl_seconds) * 1000,
            is_leaving: false,
            held: None,
        };

        let mut is_new = false;
        self.change(|runs| {
            is_new = !runs.contains_key(&run.name);
            runs.entry(run.name.clone()).or_insert(pending);
        });
        is_new
    }

    pub(crate) fn state(&self, name: &RunName) -> Option<RunState> {
        let runs = self.runs.borrow();
        let run = runs.as_ref()?.get(name)?;
        Some(run.state.clone())
    }

    pub(crate) fn output(&self, id: RunId) -> Option<Arc<OutputTail>> {
        let handles = self.handles.lock();
        handles.get(&id).map(|handle| Arc::clone(&handle.output))
    }

    /// Forgets a run that has ended, or stops one, whose task then forgets it.
    pub(crate) fn delete(&self, name: &RunName) -> Result<(), JobError> {
        let state = self.state(name).ok_or(JobError::Unknown)?;
        if state.is_over() {
            self.forget(name);
            return Ok(());
        }

        self.change(|runs| {
            if let Some(run) = runs.get_mut(name) {
                run.is_leaving = true;
            }
        });
        if let Some(handle) = self.handles.lock().get(&name.id) {
            handle.stop.cancel();
        }
        Ok(())
    }

    pub(crate) fn stop_all(&self) {
        for handle in self.handles.lock().values() {
            handle.stop.cancel();
        }
    }

    fn change(&self, change: impl FnOnce(&mut SeenRuns)) {
        self.runs
            .send_modify(|runs| change(Arc::make_mut(runs.get_or_insert_default())));
    }

    pub(crate) fn set_state(&self, name: &RunName, state: RunState, failure: Option<StartFailure>) {
        self.change(|runs| {
            if let Some(run) = runs.get_mut(name) {
                run.state = state;
                run.failure = failure;
            }
        });
    }

    pub(crate) fn forget(&self, name: &RunName) {
        if let Some(handle) = self.handles.lock().remove(&name.id) {
            handle.stop.cancel();
        }
        self.change(|runs| {
            runs.remove(name);
        });
    }

    /// Drops the output of the oldest ended run if there are too many.
    pub(crate) fn note_end(&self, id: RunId) {
        let mut ended = self.ended.lock();
        ended.push_back(id);
        if ended.len() > ENDED_MAX
            && let Some(oldest) = ended.pop_front()
        {
            self.handles.lock().remove(&oldest);
        }
    }
}
