//! Commands of jobs.

use bytes::Bytes;
use slimfaas_model::codec::{Codec, record, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::net::client::ClientId;

use crate::state::callback::{CallOutcome, CallbackTarget};
use crate::state::error_text;

tagged! {
    /// One change of runs or schedules.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum JobCommand {
        /// Queues a run. A run with the same id is not stored twice.
        Run(NewRun) = 1,
        /// Starts the run, if fewer than `concurrency` runs of its job hold a slot.
        Start {
            /// Id of the run.
            id: RunId,
            /// Concurrency limit of the job.
            concurrency: u32,
        } = 2,
        /// The run exists in the orchestrator.
        Created {
            /// Id of the run.
            id: RunId,
        } = 3,
        /// The run has ended in the orchestrator.
        Finish {
            /// Id of the run.
            id: RunId,
            /// Outcome of the run.
            end: RunEnd,
        } = 4,
        /// Deletes the run: at once if it is queued, else after the orchestrator has removed it.
        Delete {
            /// Id of the run.
            id: RunId,
        } = 5,
        /// The run no longer exists in the orchestrator. Removes one that has ended or is being
        /// deleted.
        Forget {
            /// Id of the run.
            id: RunId,
        } = 6,
        /// Adds a run that exists in the orchestrator but not in the store.
        Adopt {
            /// Id of the run.
            id: RunId,
            /// Job to which the run belongs.
            job: FunctionId,
            /// Time at which the run was queued, in milliseconds of log time.
            queued_ms: u64,
            /// Start of the run, in milliseconds of log time.
            started_ms: u64,
            /// Retention of the run after its end, in milliseconds.
            ttl_ms: u64,
        } = 7,
        /// Stores a schedule that a caller asked for.
        Schedule(NewSchedule) = 8,
        /// Adds a schedule of a definition. It does not fire for instants before this.
        RegisterSchedule {
            /// Id of the schedule.
            id: ScheduleId,
            /// Job whose runs the schedule queues.
            job: FunctionId,
        } = 9,
        /// Removes a schedule of either kind.
        Unschedule {
            /// Id of the schedule.
            id: ScheduleId,
        } = 10,
        /// Lets an instant of a schedule pass without a run.
        Skip {
            /// Id of the schedule.
            schedule: ScheduleId,
            /// The instant, in Unix milliseconds.
            planned_ms: u64,
        } = 11,
        /// The creation of the run was refused. Ends the run, unless it has been created since: a
        /// former leader's refusal may arrive after its successor has started the run.
        Refused {
            /// Id of the run.
            id: RunId,
            /// The failure, with the reason of the refusal.
            end: RunEnd,
        } = 12,
    }
}

impl JobCommand {
    /// Returns the id, job and client of the run or schedule that a caller has asked for, if any.
    pub(crate) fn requested(&self) -> Option<([u8; 16], &FunctionId, ClientId)> {
        match self {
            Self::Run(run) => Some((run.id.0, &run.job, run.share.client)),
            Self::Schedule(schedule) => Some((schedule.id.0, &schedule.job, schedule.share.client)),
            _ => None,
        }
    }

    /// Returns the run that the command ends, unless it has ended before, with its outcome.
    pub(crate) fn ending(&self) -> Option<(RunId, CallOutcome)> {
        match self {
            Self::Finish { id, end } | Self::Refused { id, end } => match end {
                RunEnd::Succeeded => Some((*id, CallOutcome::Succeeded)),
                RunEnd::Failed(_) => Some((*id, CallOutcome::Failed)),
            },
            Self::Delete { id } => Some((*id, CallOutcome::Cancelled)),
            _ => None,
        }
    }

    /// Returns whether the command can queue a run, or store a requested schedule.
    pub(crate) fn adds_work(&self) -> bool {
        match self {
            Self::Run(_) | Self::Schedule(_) => true,
            Self::Skip { .. }
            | Self::Start { .. }
            | Self::Created { .. }
            | Self::Refused { .. }
            | Self::Finish { .. }
            | Self::Delete { .. }
            | Self::Forget { .. }
            | Self::Adopt { .. }
            | Self::RegisterSchedule { .. }
            | Self::Unschedule { .. } => false,
        }
    }
}

record! {
    /// A run to be queued.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NewRun {
        /// Id chosen by the proposer, so that a repeated proposal stores nothing twice.
        pub id: RunId,
        /// Job to which the run belongs.
        pub job: FunctionId,
        /// A [`slimfaas_model::job::RunSpec`] as JSON, opaque to the state machine.
        pub spec: Bytes,
        /// Retention of the run after its end, in milliseconds.
        pub ttl_ms: u64,
        /// Limit of queued runs of this job.
        pub job_max: u32,
        /// Limit of queued runs of all jobs.
        pub total_max: u32,
        /// The share to which it is accounted.
        pub share: JobShare,
        /// The receiver of its outcome.
        pub callback: Option<Box<CallbackTarget>>,
    }
}

impl NewRun {
    /// Returns the size of the spec and the callback, as it counts against the limits.
    pub(super) fn bytes(&self) -> usize {
        let callback = self.callback.as_ref();
        self.spec.len() + callback.map_or(0, |target| target.to_row().len())
    }
}

record! {
    /// The callback of a run that has not ended.
    pub(crate) struct RunCallback {
        pub job: FunctionId,
        pub client: ClientId,
        pub target: Box<CallbackTarget>,
    }
}

record! {
    /// A schedule that a caller has asked for.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NewSchedule {
        /// Id of the schedule.
        pub id: ScheduleId,
        /// Job whose runs the schedule queues.
        pub job: FunctionId,
        /// A [`slimfaas_model::job::ScheduleRequest`] as JSON.
        pub spec: Bytes,
        /// Maximum number of requested schedules of this job.
        pub job_max: u32,
        /// Maximum number of requested schedules of all jobs.
        pub total_max: u32,
        /// The share to which it is accounted.
        pub share: JobShare,
    }
}

record! {
    /// The accounting of a new run or schedule; see [`crate::state::jobs::share`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct JobShare {
        /// The client that has asked for it, or for its schedule.
        pub client: ClientId,
        /// Limit of the unfinished runs, or of the requested schedules, of all jobs in bytes.
        pub total_bytes: u64,
        /// The client whose turns a run takes. All internal callers take those of the gateway, so
        /// their runs start in order of arrival.
        pub turns_of: ClientId,
    }
}

tagged! {
    /// Outcome of a run.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum RunEnd {
        /// The run completed successfully.
        Succeeded = 0,
        /// The run failed, for the given human-readable reason.
        Failed(String) = 1,
    }
}

impl RunEnd {
    /// Creates a failure, with the reason truncated to 256 bytes.
    pub fn failed(reason: &str) -> Self {
        Self::Failed(error_text::truncate(reason).to_owned())
    }
}

impl JobCommand {
    /// The approximate size of its encoded form.
    pub(crate) fn size_hint(&self) -> usize {
        match self {
            Self::Run(run) => run.bytes() + 256,
            Self::Schedule(schedule) => schedule.spec.len() + 256,
            Self::Finish { .. } | Self::Refused { .. } => error_text::BYTES_MAX + 64,
            _ => 192,
        }
    }
}
