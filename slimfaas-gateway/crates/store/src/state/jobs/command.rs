//! Commands of jobs.

use bytes::Bytes;
use slimfaas_model::codec::{record, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;

use crate::state::queue::element::{ERROR_BYTES_MAX, shortened};

tagged! {
    /// One change of runs or schedules. Both have ids like elements.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum JobCommand {
        /// Queues a run. A run with the same id is not stored twice.
        Run(NewRun) = 1,
        /// Starts the run, if fewer than `parallel` runs of its job hold a slot.
        Start { id: RequestId, parallel: u32 } = 2,
        /// The run exists in the cluster.
        Created { id: RequestId } = 3,
        /// The run has ended in the cluster.
        Finish { id: RequestId, end: RunEnd } = 4,
        /// Deletes the run: at once if it is queued, else after the cluster has removed it.
        Delete { id: RequestId } = 5,
        /// The run no longer exists in the cluster. Removes one that has ended or is being deleted.
        Forget { id: RequestId } = 6,
        /// Adds a run that exists in the cluster but not in the store.
        Adopt { id: RequestId, job: FunctionId, queued_ms: u64, started_ms: u64, ttl_ms: u64 } = 7,
        /// Stores a schedule that a caller asked for.
        Schedule { id: RequestId, job: FunctionId, spec: Bytes, job_max: u32, total_max: u32 } = 8,
        /// Adds a schedule of a definition. It does not fire for instants before this.
        See { id: RequestId, job: FunctionId } = 9,
        /// Removes a schedule of either kind.
        Unschedule { id: RequestId } = 10,
        /// Queues the run of a schedule, unless the schedule has fired for this instant or a later one.
        Fire { schedule: RequestId, planned_ms: u64, run: Option<NewRun> } = 11,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NewRun {
        pub id: RequestId,
        pub job: FunctionId,
        /// A `model::job::RunSpec` as JSON, opaque to the state machine.
        pub spec: Bytes,
        pub ttl_ms: u64,
        /// Limit of queued runs of this job.
        pub job_max: u32,
        /// Limit of queued runs of all jobs.
        pub total_max: u32,
    }
}

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum RunEnd {
        Succeeded = 0,
        /// With the reason, for people.
        Failed(String) = 1,
    }
}

impl RunEnd {
    /// A failure whose text fits.
    pub fn failed(reason: &str) -> Self {
        Self::Failed(shortened(reason).to_owned())
    }
}

impl JobCommand {
    /// The approximate size of its encoded form.
    pub(crate) fn size_hint(&self) -> usize {
        match self {
            Self::Run(run) | Self::Fire { run: Some(run), .. } => run.spec.len() + 256,
            Self::Schedule { spec, .. } => spec.len() + 256,
            Self::Finish { .. } => ERROR_BYTES_MAX + 64,
            _ => 192,
        }
    }
}
