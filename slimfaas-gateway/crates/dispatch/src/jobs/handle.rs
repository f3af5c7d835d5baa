//! The interface to jobs for the gateway's routes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_config::JobLimits;
use slimfaas_model::client::ClientId;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{JobSpec, RunSpec, ScheduleRequest};
use slimfaas_orchestrator::Orchestrator;
use slimfaas_orchestrator::jobs::JobRunner;
use slimfaas_platform::clock;
use slimfaas_registry::Registry;
use slimfaas_store::state::jobs::command::{JobCommand, JobShare, NewRun, NewSchedule};
use slimfaas_store::state::jobs::share::ROW_BYTES;
use slimfaas_store::state::queue::call::IdempotencyKey;
use slimfaas_store::state::queue::command::{Command, Limit, Reply};
use slimfaas_store::state::version::{VERSION_BACKOFF, VERSION_DURABLE_CALLS};
use slimfaas_store::{Store, StoreError};
use slimfaas_telemetry::trace::TraceContext;
use slimfaas_telemetry::tracer::Tracer;

use super::definitions::Definitions;
use super::origin::{RunOrigin, WithOrigin};
use super::resolve::Requester;
use super::stats::JobStats;
use super::trace;
use crate::random::random;

/// Maximum wait for a majority to store a command.
const TIMEOUT: Duration = Duration::from_secs(10);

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
    /// Bytes for the specs of queued runs. Those of schedules get a quarter as much.
    pub spec_bytes: u64,
    /// Counters for metrics.
    pub stats: Arc<JobStats>,
    /// Tracer of runs; `None` if no traces are exported.
    pub tracer: Option<Arc<Tracer>>,
}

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
}

/// A run that is ready to be proposed.
pub(super) struct PreparedRun {
    pub(super) run: NewRun,
    /// `None` during an upgrade, while older gateways cannot apply shares.
    pub(super) share: Option<JobShare>,
}

/// The limits of all jobs, in the form that the cluster version takes.
struct TotalLimits {
    count: u32,
    share: Option<JobShare>,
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
    ) -> Result<Stored<RunId>, JobsError> {
        self.wait_for_version().await?;
        let PreparedRun { run, share } =
            self.new_run(job, spec, submitter.requester, submitter, |_id| sender)?;
        let id = run.id;
        let command = match share {
            Some(share) => JobCommand::RunWithin { run, share },
            None => JobCommand::Run(run),
        };
        let stored = self.store_once(command, key).await;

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
        self.wait_for_version().await?;
        let id = ScheduleId::new(clock::unix_millis(), random());
        let spec = self.encoded(&WithOrigin {
            spec: request,
            origin: RunOrigin::of_schedule(submitter.requester),
        })?;
        let total = self.total_limits(submitter, &spec, self.limits.schedules, self.spec_bytes / 4);

        let schedule = NewSchedule {
            id,
            job: job.clone(),
            spec,
            job_max: submitter.requester.share(self.limits.schedules_per_job),
            total_max: total.count,
        };
        let command = match total.share {
            Some(share) => JobCommand::ScheduleWithin { schedule, share },
            None => JobCommand::Schedule(schedule),
        };
        let earlier = self.store_once(command, key).await?;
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

    /// Prepares a run that has the permissions of `requester`, and counts against the limits of
    /// `submitter`.
    pub(super) fn new_run(
        &self,
        job: &FunctionId,
        mut spec: RunSpec,
        requester: Requester,
        submitter: Submitter,
        sender: impl FnOnce(RunId) -> Option<TraceContext>,
    ) -> Result<PreparedRun, JobsError> {
        let origin = match self.definitions.find(job) {
            Some(definition) => RunOrigin::of_run(&definition.spec, &spec, requester),
            // The job was removed a moment ago, so any part of the spec may be the requester's.
            None => RunOrigin::of_run(&JobSpec::default(), &spec, requester),
        };

        let id = RunId::new(clock::unix_millis(), random());
        if let Some(sender) = sender(id) {
            trace::store(&mut spec, &sender);
        }

        let encoded = self.encoded(&WithOrigin {
            spec: &spec,
            origin,
        })?;
        let total = self.total_limits(submitter, &encoded, self.limits.waiting, self.spec_bytes);
        let run = NewRun {
            id,
            job: job.clone(),
            ttl_ms: u64::from(spec.ttl_seconds) * 1000,
            job_max: submitter.requester.share(self.limits.waiting_per_job),
            total_max: total.count,
            spec: encoded,
        };
        Ok(PreparedRun {
            run,
            share: total.share,
        })
    }

    /// Returns the limits for `spec`, if all jobs together may have `count` specs of `bytes`.
    fn total_limits(
        &self,
        submitter: Submitter,
        spec: &[u8],
        count: u32,
        bytes: u64,
    ) -> TotalLimits {
        let requester = submitter.requester;
        if !self.records_clients() {
            return TotalLimits {
                count: requester.share(count.min(fitting(spec, bytes))),
                share: None,
            };
        }

        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let turns_of = match requester {
            Requester::Inside => ClientId::Gateway,
            Requester::Outside => submitter.client,
        };
        TotalLimits {
            count: requester.share(count),
            share: Some(JobShare {
                client: submitter.client,
                total_bytes: u64::from(requester.share(bytes)),
                turns_of,
            }),
        }
    }

    /// Returns whether runs and schedules are stored with their client, which needs cluster
    /// version 3.
    pub fn records_clients(&self) -> bool {
        self.store.version() >= VERSION_BACKOFF
    }

    /// Waits for the cluster version that follows a start, so that the first runs and schedules have
    /// their clients too. It does not wait for the upgrade of a peer.
    async fn wait_for_version(&self) -> Result<(), StoreError> {
        self.store.reaches_version(VERSION_BACKOFF, TIMEOUT).await?;
        Ok(())
    }

    fn encoded(&self, value: &impl serde::Serialize) -> Result<Bytes, JobsError> {
        let text =
            serde_json::to_vec(value).expect("our own types have string keys and finite numbers");
        // The definition adds to the request.
        let limit = self.limits.request_bytes.saturating_mul(2);
        if text.len() as u64 > limit {
            Err(JobsError::TooLarge(limit))
        } else {
            Ok(text.into())
        }
    }

    /// Stores a run or a schedule. Returns the id of an earlier one with this key, which is ignored
    /// during an upgrade.
    async fn store_once(
        &self,
        command: JobCommand,
        key: Option<IdempotencyKey>,
    ) -> Result<Option<[u8; 16]>, JobsError> {
        let command = match key {
            Some(key) if self.supports_keys().await? => Command::KeyedJob { key, command },
            _ => Command::Job(command),
        };

        match self.propose(command).await? {
            Reply::Duplicate { id, .. } => Ok(Some(id)),
            _ => Ok(None),
        }
    }

    async fn supports_keys(&self) -> Result<bool, StoreError> {
        self.store
            .reaches_version(VERSION_DURABLE_CALLS, TIMEOUT)
            .await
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

/// Returns how many specs of this size fit `bytes`, and at least one. Before cluster version 3,
/// this is the limit in a command. It lets the n-th spec take `bytes / n` at most, which bounds the total on all nodes alike.
fn fitting(spec: &[u8], bytes: u64) -> u32 {
    u32::try_from(bytes / (spec.len() as u64 + ROW_BYTES))
        .unwrap_or(u32::MAX)
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_large_specs_fit_than_small_ones() {
        assert_eq!(
            [256, 4864, 30_000].map(|bytes| fitting(&vec![0; bytes], 20 << 10)),
            [40, 4, 1]
        );
    }

    #[test]
    fn reserves_a_quarter_for_callers_from_inside() {
        for (limit, outside) in [(1000, 750), (4, 3), (3, 3), (1, 1)] {
            assert_eq!(Requester::Inside.share(limit), limit);
            assert_eq!(Requester::Outside.share(limit), outside);
        }
    }
}
