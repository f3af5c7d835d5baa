//! Commands that are proposed to the log, their replies and their effects.

use bytes::Bytes;
use slimfaas_model::codec::{Codec, Reader, Result, Writer, record, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::request::BodyFile;

use crate::state::documents::{DocumentCommand, PART_BYTES};
use crate::state::jobs::command::JobCommand;
use crate::state::queue::element::{AttemptEnd, PeerRun, Policy, RequestLocation};

tagged! {
    /// One change of the state.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Command {
        /// Stores a request. An element with the same id is not stored twice.
        Enqueue(Enqueue) = 1,
        /// The peer that delivers the element reports how the attempt ended.
        Complete { element: RequestId, attempt: u32, end: AttemptEnd } = 2,
        /// The function reports how an element ended that it had accepted with 202.
        Callback { element: RequestId, succeeded: bool } = 3,
        /// Runs the timers that are due at the time of the log entry.
        Due = 4,
        /// Registers a gateway process for deliveries, and releases what earlier processes of its node held.
        PeerUp(PeerRun) = 5,
        /// Assigns no further elements to a gateway process.
        PeerDraining(PeerRun) = 6,
        /// Removes a gateway process, and releases what it held.
        PeerDown(PeerRun) = 7,
        /// Sets how many elements of a function may run at once.
        Budget { function: FunctionId, slots: u32 } = 8,
        /// Pauses or resumes the deliveries of a function.
        Pause { function: FunctionId, paused: bool } = 9,
        /// Requeues a dead letter, with all its tries.
        Replay(RequestId) = 10,
        /// Requeues up to `max` dead letters of a function, the oldest first.
        ReplayAll { function: FunctionId, max: u32 } = 11,
        /// Deletes an element in any phase.
        Delete(RequestId) = 12,
        /// Deletes up to `max` dead letters of a function, the oldest first.
        DeleteDead { function: FunctionId, max: u32 } = 13,
        /// Deletes up to `max` elements of a function that wait for a slot, the oldest first.
        Purge { function: FunctionId, max: u32 } = 14,
        /// Replaces the limits.
        Limits(QueueQuota) = 15,
        /// Changes jobs, which have a state machine of their own.
        Job(JobCommand) = 16,
        /// Sets the log's time to the one on which the gateways' clocks agree. No other command makes it jump.
        /// `since_ms`: the log's time when it was last correct.
        Clock { now_ms: u64, since_ms: u64 } = 17,
        /// Changes the API document of a function.
        Document(DocumentCommand) = 18,
        /// Makes up to `max` elements of a function that wait for a slot dead letters, the oldest first.
        Expire { function: FunctionId, max: u32 } = 19,
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enqueue {
    /// Chosen by the proposer, so that a repeated proposal stores nothing twice.
    pub id: RequestId,
    pub function: FunctionId,
    pub policy: Policy,
    /// An encoded [`slimfaas_model::request::StoredRequest`].
    pub request: Bytes,
    /// Where the request is in the log. Not encoded: known when the command is read there.
    pub place: RequestLocation,
    /// The file that the request names as its body.
    pub body_file: Option<BodyFile>,
}

impl Codec for Enqueue {
    fn write(&self, writer: &mut Writer) {
        self.id.write(writer);
        self.function.write(writer);
        self.policy.write(writer);
        self.request.write(writer);
        self.body_file.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        let (id, function, policy) = (Codec::read(reader)?, Codec::read(reader)?, Codec::read(reader)?);
        let request = reader.bytes()?;
        let bytes = request.len() as u64;
        // The caller adds the index of the entry.
        let place = RequestLocation { entry: 0, offset: reader.position() as u64 - bytes, bytes };
        Ok(Self { id, function, policy, request, place, body_file: Codec::read(reader)? })
    }
}

record! {
    /// Limits of the queue. They are part of the state, so that all peers decide alike whatever their options are.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct QueueQuota {
        /// Elements of one function that are not dead.
        pub function_elements: u64,
        pub function_bytes: u64,
        /// Elements of all functions, dead ones included.
        pub total_elements: u64,
        pub total_bytes: u64,
        /// Dead letters of one function; above it the oldest are deleted.
        pub dead_elements: u64,
        pub dead_bytes: u64,
        /// Age at which a dead letter is deleted; zero: never.
        pub dead_age_ms: u64,
    }
}

impl Default for QueueQuota {
    /// The bytes are well below the usual default size of a pod's volume.
    fn default() -> Self {
        Self {
            function_elements: 1_000_000,
            function_bytes: 4 << 30,
            total_elements: 4_000_000,
            total_bytes: 8 << 30,
            dead_elements: 10_000,
            dead_bytes: 1 << 30,
            dead_age_ms: 7 * 24 * 3600 * 1000,
        }
    }
}

tagged! {
    /// The result of a command, for its proposer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Reply {
        Done = 0,
        /// Nothing was stored: over this limit.
        Refused(Limit) = 1,
        /// There is no such element, or it is not in the phase or attempt that the command is about. Nothing changed.
        Stale = 2,
        /// How many elements changed, and whether there are more.
        Changed { count: u32, more: bool } = 3,
    }
}

tagged! {
    /// A limit, as named to callers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Limit {
        FunctionElements = 0,
        FunctionBytes = 1,
        TotalElements = 2,
        TotalBytes = 3,
        /// Queued runs of one job.
        JobRuns = 4,
        /// Queued runs of all jobs.
        AllJobRuns = 5,
        JobSchedules = 6,
    }
}

impl Limit {
    pub const ALL: [Self; 7] = [
        Self::FunctionElements,
        Self::FunctionBytes,
        Self::TotalElements,
        Self::TotalBytes,
        Self::JobRuns,
        Self::AllJobRuns,
        Self::JobSchedules,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::FunctionElements => "function_elements",
            Self::FunctionBytes => "function_bytes",
            Self::TotalElements => "total_elements",
            Self::TotalBytes => "total_bytes",
            Self::JobRuns => "job_runs",
            Self::AllJobRuns => "all_job_runs",
            Self::JobSchedules => "job_schedules",
        }
    }
}

/// What applying a command causes outside of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateEffect {
    /// The process `to` delivers the element, and completes the attempt.
    Assigned(Assignment),
    /// The process `from` may abort the attempt: its end no longer counts.
    Revoked { element: RequestId, attempt: u32, from: PeerRun },
    /// The element that had this file as its body is gone; every node may delete its copy.
    BodyReleased { element: RequestId, file: BodyFile },
    /// A process was removed, and may not have noticed.
    PeerGone(PeerRun),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub to: PeerRun,
    pub element: RequestId,
    pub attempt: u32,
    /// Counted from 1.
    pub try_number: u32,
    pub is_last_try: bool,
    pub function: FunctionId,
    /// From sending the request to the whole response.
    pub timeout_ms: u64,
    pub enqueued_ms: u64,
}

impl Command {
    /// Whether it stores what a client asks for.
    pub(crate) fn is_new_call(&self) -> bool {
        matches!(self, Self::Enqueue(_) | Self::Job(JobCommand::Run(_) | JobCommand::Schedule { .. }))
    }

    /// The approximate size of its encoded form.
    pub(crate) fn size_hint(&self) -> usize {
        match self {
            Self::Enqueue(enqueue) => enqueue.request.len() + 160,
            Self::Job(command) => command.size_hint() + 1,
            Self::Document(DocumentCommand::Put(_)) => PART_BYTES + 160,
            _ => 96,
        }
    }
}
