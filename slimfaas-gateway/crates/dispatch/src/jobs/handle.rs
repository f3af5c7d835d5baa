//! The interface to jobs for the gateway's routes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_config::JobLimits;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{JobSpec, RunSpec, ScheduleRequest};
use slimfaas_model::net::client::ClientId;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_orchestrator::jobs::JobRunner;
use slimfaas_platform::clock;
use slimfaas_proxy::queued::RequestedCallback;
use slimfaas_registry::Registry;
use slimfaas_store::state::jobs::command::{JobCommand, JobShare, NewRun, NewSchedule};
use slimfaas_store::state::queue::call::IdempotencyKey;
use slimfaas_store::state::queue::command::{Command, Limit, Reply};
use slimfaas_store::{Store, StoreError};
use slimfaas_telemetry::trace::TraceContext;
use slimfaas_telemetry::tracer::Tracer;

use super::definitions::Definitions;
use super::origin::{RunOrigin, WithOrigin};
use super::resolve::Requester;
use super::stats::JobStats;
use super::trace;
use crate::callback::callback_target;
use crate::random::random;

/// Maximum body size of a request for a run or a schedule, which every gateway stores in its log.
pub const REQUEST_BYTES_MAX: u64 = 64 << 10;

/// Maximum wait for a majority to store a command.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Failure to change a run or a schedule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobsError {
    /// A limit on queued runs or schedules was reached.
    #[error("limit reached: {}", .0.as_str())]
    Full(Limit),
    /// The encoded spec exceeds this many bytes.
    #[error("the stored spec would exceed {0} bytes")]
    TooLarge(u64),
    /// The idempotency key belongs to a different request.
    #[error("the idempotency key was used for another request")]
    KeyReused,
    /// The proposal failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Handle that creates and deletes runs and schedules. Cheap to clone.
#[derive(Clone)]
pub struct Jobs {
    /// Store that holds the runs and schedules.
    pub store: Store,
    /// The defined jobs.
    pub definitions: Definitions,
    /// Executes runs in the orchestrator.
    pub runner: Arc<dyn JobRunner>,
    /// The functions that runs may depend on.
    pub registry: Arc<Registry>,
    /// Source of the state of other dependencies.
    pub orchestrator: Arc<dyn Orchestrator>,
    /// Limits on request size, queued runs and schedules.
    pub limits: JobLimits,
    /// Bytes for the specs of unfinished runs. Those of schedules get a quarter as much.
    pub spec_bytes: u64,
    /// Counters for metrics.
    pub stats: Arc<JobStats>,
    /// Tracer of runs; `None` if no traces are exported.
    pub tracer: Option<Arc<Tracer>>,
}

/// The sender of a request for a run or a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Submitter {
    /// Decides which part of the limits the request may fill.
    pub requester: Requester,
    /// The client to whose share it is accounted.
    pub client: ClientId,
}

impl Submitter {
    /// The owner of a job, whose definition has the schedule.
    pub const OWNER: Self = Self {
        requester: Requester::Inside,
        client: ClientId::Gateway,
    };

    /// Returns the accounting of a run or a schedule, if those of all jobs may take `total_bytes`.
    fn share_of(self, total_bytes: u64) -> JobShare {
        let total_bytes = u32::try_from(total_bytes).unwrap_or(u32::MAX);
        let turns_of = match self.requester {
            Requester::Inside => ClientId::Gateway,
            Requester::Outside => self.client,
        };
        JobShare {
            client: self.client,
            total_bytes: u64::from(self.requester.share(total_bytes)),
            turns_of,
        }
    }
}

/// A run or a schedule that a majority has on its disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored<T> {
    /// Its id.
    pub id: T,
    /// An earlier request with the same idempotency key has stored it.
    pub is_replayed: bool,
}

impl<T> Stored<T> {
    fn of(new: T, earlier: Option<T>) -> Self {
        Self {
            is_replayed: earlier.is_some(),
            id: earlier.unwrap_or(new),
        }
    }
}

impl Jobs {
    /// Stores a run, and returns its id once a majority has it on its disks. `sender`: the trace of
    /// the request.
    ///
    /// # Errors
    ///
    /// Fails if the spec is too large, too many runs are queued, or the proposal fails.
    pub async fn run(
        &self,
        job: &FunctionId,
        spec: RunSpec,
        submitter: Submitter,
        sender: Option<TraceContext>,
        key: Option<IdempotencyKey>,
        callback: Option<RequestedCallback>,
    ) -> Result<Stored<RunId>, JobsError> {
        let mut run = self.new_run(job, spec, submitter, |_id| sender)?;
        run.callback = callback.map(|callback| Box::new(callback_target(job, callback)));
        let id = run.id;
        let stored = self.store_once(JobCommand::Run(run), key).await;

        let counter = if stored.is_ok() {
            &self.stats.enqueued_runs
        } else {
            &self.stats.rejected_runs
        };
        counter.add(1, &[]);

        stored.map(|earlier| Stored::of(id, earlier.map(RunId)))
    }

    /// Deletes a run, and returns whether it existed.
    ///
    /// # Errors
    ///
    /// Fails if the proposal fails.
    pub async fn delete(&self, id: RunId) -> Result<bool, JobsError> {
        let command = Command::Job(JobCommand::Delete { id });
        Ok(self.propose(command).await? == Reply::Done)
    }

    /// Stores a schedule, and returns its id once a majority has it on its disks.
    ///
    /// # Errors
    ///
    /// Fails if the request is too large, there are too many schedules, or the proposal fails.
    pub async fn schedule(
        &self,
        job: &FunctionId,
        request: &ScheduleRequest,
        submitter: Submitter,
        key: Option<IdempotencyKey>,
    ) -> Result<Stored<ScheduleId>, JobsError> {
        let id = ScheduleId::new(clock::unix_millis(), random());
        let spec = Self::encoded(&WithOrigin {
            spec: request,
            origin: RunOrigin::of_schedule(submitter.requester),
        })?;

        let schedule = NewSchedule {
            id,
            job: job.clone(),
            spec,
            job_max: submitter.requester.share(self.limits.schedules_per_job),
            total_max: submitter.requester.share(self.limits.schedules),
            share: submitter.share_of(self.spec_bytes / 4),
        };
        let earlier = self.store_once(JobCommand::Schedule(schedule), key).await?;
        Ok(Stored::of(id, earlier.map(ScheduleId)))
    }

    /// Deletes a schedule, and returns whether it existed.
    ///
    /// # Errors
    ///
    /// Fails if the store does not commit the command.
    pub async fn unschedule(&self, id: ScheduleId) -> Result<bool, JobsError> {
        let command = Command::Job(JobCommand::Unschedule { id });
        Ok(self.propose(command).await? == Reply::Done)
    }

    /// Prepares a run that has the permissions of `submitter`, and counts against its limits.
    pub(super) fn new_run(
        &self,
        job: &FunctionId,
        mut spec: RunSpec,
        submitter: Submitter,
        sender: impl FnOnce(RunId) -> Option<TraceContext>,
    ) -> Result<NewRun, JobsError> {
        let origin = match self.definitions.find(job) {
            Some(definition) => RunOrigin::of_run(&definition.spec, &spec, submitter.requester),
            // The job was removed a moment ago, so any part of the spec may be the requester's.
            None => RunOrigin::of_run(&JobSpec::default(), &spec, submitter.requester),
        };

        let id = RunId::new(clock::unix_millis(), random());
        if let Some(sender) = sender(id) {
            trace::store(&mut spec, &sender);
        }

        let encoded = Self::encoded(&WithOrigin {
            spec: &spec,
            origin,
        })?;
        Ok(NewRun {
            id,
            job: job.clone(),
            ttl_ms: u64::from(spec.ttl_seconds) * 1000,
            job_max: submitter.requester.share(self.limits.waiting_per_job),
            total_max: submitter.requester.share(self.limits.waiting),
            share: submitter.share_of(self.spec_bytes),
            spec: encoded,
            callback: None,
        })
    }

    fn encoded(value: &impl serde::Serialize) -> Result<Bytes, JobsError> {
        let text =
            serde_json::to_vec(value).expect("our own types have string keys and finite numbers");
        // The definition adds to the request.
        let limit = 2 * REQUEST_BYTES_MAX;
        if text.len() as u64 > limit {
            Err(JobsError::TooLarge(limit))
        } else {
            Ok(text.into())
        }
    }

    /// Stores a run or a schedule. Returns the id of an earlier one with this key.
    async fn store_once(
        &self,
        command: JobCommand,
        key: Option<IdempotencyKey>,
    ) -> Result<Option<[u8; 16]>, JobsError> {
        let command = match key {
            Some(key) => Command::KeyedJob { key, command },
            None => Command::Job(command),
        };

        match self.propose(command).await? {
            Reply::Duplicate { id, .. } => Ok(Some(id)),
            _ => Ok(None),
        }
    }

    async fn propose(&self, command: Command) -> Result<Reply, JobsError> {
        match self.store.propose(command, TIMEOUT).await? {
            Reply::KeyReused => Err(JobsError::KeyReused),
            Reply::Refused(limit) => Err(JobsError::Full(limit)),
            reply => Ok(reply),
        }
    }
}

impl Requester {
    /// The part of a limit that requests of this origin may fill. A quarter is reserved for callers
    /// from inside, so that callers from outside cannot lock them out.
    fn share(self, limit: u32) -> u32 {
        match self {
            Self::Inside => limit,
            Self::Outside => limit - limit / 4,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_a_quarter_for_callers_from_inside() {
        for (limit, outside) in [(1000, 750), (4, 3), (3, 3), (1, 1)] {
            assert_eq!(Requester::Inside.share(limit), limit);
            assert_eq!(Requester::Outside.share(limit), outside);
        }
    }
}
