//! Commands that are proposed to the log, their replies and their effects.

use bytes::Bytes;
use slimfaas_model::codec::{Codec, Reader, Result, Writer, record, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RequestId, ScheduleId};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::BodyFile;

use crate::state::documents::command::{DocumentCommand, PART_BYTES};
use crate::state::error_text;
use crate::state::jobs::command::{JobCommand, NewRun};
use crate::state::queue::call::{CallOptions, CallResponse, IdempotencyKey, ResponseContent};
use crate::state::queue::request::{
    AttemptEnd, LogPosition, PeerRun, Policy, QueuedRequest, ReportedOutcome,
};
pub use crate::state::reply::{Limit, Reply};
use crate::state::share::Amount;
use crate::state::version::VERSION_FIRST;

tagged! {
    /// One change of the state.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Command {
        /// Stores a request. A request with the same id is not stored twice.
        Enqueue(Enqueue) = 1,
        /// The peer that delivers the request reports how the attempt ended.
        Complete {
            /// Id of the queued request.
            id: RequestId,
            /// Sequence number of the attempt, from its assignment.
            attempt: u32,
            /// Outcome of the attempt.
            end: AttemptEnd,
        } = 2,
        /// The function reports the outcome of a request that it had accepted with 202.
        CompletionReport {
            /// Id of the queued request.
            id: RequestId,
            /// The reported outcome.
            report: ReportedOutcome,
        } = 3,
        /// Runs the timers that are due at the time of the log entry.
        Due = 4,
        /// Registers a gateway process for deliveries, and releases what earlier processes of its
        /// node held.
        PeerUp(PeerRun) = 5,
        /// Assigns no further requests to a gateway process, until its next `PeerUp`.
        PeerDraining(PeerRun) = 6,
        /// Removes a gateway process, and releases what it held.
        PeerDown(PeerRun) = 7,
        /// Sets how many requests of a function may run at once, and the policy of all of them.
        Configure {
            /// Function whose queue changes.
            function: FunctionId,
            /// New concurrency limit.
            slots: u32,
            /// New policy.
            policy: Policy,
        } = 8,
        /// Pauses or resumes the deliveries of a function.
        Pause {
            /// Function whose queue changes.
            function: FunctionId,
            /// True to pause, false to resume.
            paused: bool,
        } = 9,
        /// Requeues a dead letter, and resets its retries.
        Replay(RequestId) = 10,
        /// Requeues up to `max` dead letters of a function, the oldest first.
        ReplayAll {
            /// Function whose queue changes.
            function: FunctionId,
            /// Maximum number of requests to change.
            max: u32,
        } = 11,
        /// Deletes a request in any phase.
        Delete(RequestId) = 12,
        /// Deletes up to `max` dead letters of a function, the oldest first.
        DeleteDead {
            /// Function whose queue changes.
            function: FunctionId,
            /// Maximum number of requests to change.
            max: u32,
        } = 13,
        /// Deletes up to `max` requests of a function that wait for a slot, the retry budget, a start
        /// time or an ordering key.
        Purge {
            /// Function whose queue changes.
            function: FunctionId,
            /// Maximum number of requests to change.
            max: u32,
        } = 14,
        /// Replaces the limits.
        Limits(QueueQuota) = 15,
        /// Changes jobs, which have a state machine of their own.
        Job(JobCommand) = 16,
        /// Sets the log time to the one on which the gateways' clocks agree, because that much time
        /// has passed.
        Clock {
            /// Agreed time in Unix milliseconds.
            now_ms: u64,
            /// Last log time that was known to be correct, in Unix milliseconds.
            since_ms: u64,
        } = 17,
        /// Like [`Command::Clock`], if the clocks were set forward and no time has passed. Timers
        /// keep their remaining time.
        ClockStep {
            /// Agreed time in Unix milliseconds.
            now_ms: u64,
            /// Last log time that was known to be correct, in Unix milliseconds.
            since_ms: u64,
        } = 30,
        /// Records the milliseconds by which the log time is ahead of the gateways' clocks.
        ClockAhead(u64) = 31,
        /// Changes the API document of a function.
        Document(DocumentCommand) = 18,
        /// Dead-letters up to `max` requests of a function that wait for a slot or the retry budget.
        Expire {
            /// Function whose queue changes.
            function: FunctionId,
            /// Maximum number of requests to change.
            max: u32,
        } = 19,
        /// Raises the cluster version; see [`crate::state::version`].
        Version(u32) = 20,
        /// Stores a durable call, unless its idempotency key is known.
        Submit {
            /// The request.
            enqueue: Enqueue,
            /// Its options.
            options: Box<CallOptions>,
        } = 21,
        /// Like [`Command::Complete`], with the response for the call's result, callback or dead letter.
        Finish {
            /// Id of the queued request.
            id: RequestId,
            /// Sequence number of the attempt, from its assignment.
            attempt: u32,
            /// Outcome of the attempt.
            end: AttemptEnd,
            /// The response, which is kept if this attempt ends the call.
            response: CallResponse,
        } = 22,
        /// Ends a call that is not a dead letter. An attempt in flight runs to its end, and is the
        /// last one.
        Cancel(RequestId) = 23,
        /// Stores a run or a schedule, unless the idempotency key is known.
        KeyedJob {
            /// The key.
            key: IdempotencyKey,
            /// [`JobCommand::Run`] or [`JobCommand::Schedule`].
            command: JobCommand,
        } = 24,
        /// Queues the work of a schedule, unless it has fired for this instant or a later one.
        Tick {
            /// Id of the schedule.
            schedule: ScheduleId,
            /// Instant for which the schedule fires, in Unix milliseconds.
            planned_ms: u64,
            /// True to skip the instant while the schedule's last run or call is unfinished.
            is_exclusive: bool,
            /// The run or call to queue.
            work: ScheduledWork,
        } = 25,
        /// Stores an event as one call for each of several functions: all of them, or none. Calls
        /// whose idempotency key is known are left out. The reply is [`Reply::Changed`] with the
        /// number of stored calls.
        Publish(Vec<NewCall> as shared_requests) = 26,
        /// Deletes these requests, in any phase, and sends no callbacks for them. No request starts
        /// before all are deleted.
        DeleteMany(Vec<RequestId>) = 28,
        /// Deletes up to `max` results and retained idempotency keys of a function.
        Forget {
            /// Function whose queue changes.
            function: FunctionId,
            /// The client that holds them, or `None` for all clients.
            client: Option<ClientId>,
            /// Maximum number of items to delete.
            max: u32,
        } = 29,
        /// Records that the caller has fetched the result of a call.
        ResultRead(RequestId) = 32,
        /// Refills the retry budget of a function, because it has a new release.
        Released(FunctionId) = 33,
        /// Fails attempts that await a completion report from a pod that has ended. The reply is
        /// [`Reply::Changed`].
        PodEnded {
            /// The pod's function.
            function: FunctionId,
            /// Id of the pod instance, as in [`AttemptEnd::AcceptedBy`].
            pod: u64,
            /// Description of the pod's end, for the history of each call.
            reason: String as error_text,
            /// The instance that has followed it at the same address.
            successor: Option<PodSuccessor>,
        } = 34,
    }
}

record! {
    /// A restarted container. It may accept calls before the gateways learn of the restart, and they
    /// attribute those to its predecessor.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct PodSuccessor {
        /// Id of the new instance.
        pub pod: u64,
        /// Attempts that started at this time or later cannot have reached the predecessor. In Unix
        /// milliseconds.
        pub since_ms: u64,
    }
}

record! {
    /// A plain or a durable call to be queued.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NewCall {
        /// The request.
        pub enqueue: Enqueue,
        /// The options of a durable call.
        pub options: Option<Box<CallOptions>>,
    }
}

impl From<NewCall> for Command {
    fn from(call: NewCall) -> Self {
        let enqueue = call.enqueue;
        match call.options {
            Some(options) => Self::Submit { enqueue, options },
            None => Self::Enqueue(enqueue),
        }
    }
}

/// An encoding that omits a request if the previous call has the same, so that the size of a log
/// entry hardly grows with the subscribers of an event. Those calls share one position in the log.
mod shared_requests {
    use super::{Bytes, Codec, NewCall, Reader, Result, Writer};

    pub(super) fn write(calls: &[NewCall], writer: &mut Writer) {
        let mut encoded = calls.to_vec();
        for (call, previous) in encoded.iter_mut().skip(1).zip(calls) {
            if call.enqueue.request == previous.enqueue.request {
                call.enqueue.request = Bytes::new();
            }
        }
        encoded.write(writer);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Vec<NewCall>> {
        let mut calls = Vec::<NewCall>::read(reader)?;
        for index in 1..calls.len() {
            if calls[index].enqueue.request.is_empty() {
                calls[index].enqueue.request = calls[index - 1].enqueue.request.clone();
                calls[index].enqueue.position = calls[index - 1].enqueue.position;
            }
        }
        Ok(calls)
    }

    /// Returns the bytes of the requests that are encoded.
    pub(super) fn bytes(calls: &[NewCall]) -> usize {
        calls
            .chunk_by(|left, right| left.enqueue.request == right.enqueue.request)
            .map(|equal| equal[0].enqueue.request.len())
            .sum()
    }
}

tagged! {
    /// The work that a schedule queues.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ScheduledWork {
        /// A run of a job.
        Run(NewRun) = 0,
        /// An asynchronous call of a function.
        Call(Enqueue) = 1,
    }
}

/// A request to be queued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enqueue {
    /// Id chosen by the proposer, so that a repeated proposal stores nothing twice.
    pub id: RequestId,
    /// Function to which the request is addressed.
    pub function: FunctionId,
    /// An encoded [`slimfaas_model::queue::request::RequestPayload`].
    pub request: Bytes,
    /// Position of `request` in the log. It is not encoded, but set when the command is read from
    /// the log.
    pub position: LogPosition,
    /// The file that the request names as its body.
    pub body_file: Option<BodyFile>,
    /// The client that has sent the request.
    pub client: ClientId,
}

impl Codec for Enqueue {
    fn write(&self, writer: &mut Writer) {
        self.id.write(writer);
        self.function.write(writer);
        self.request.write(writer);
        self.body_file.write(writer);
        self.client.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        let id = Codec::read(reader)?;
        let function = Codec::read(reader)?;

        let request = reader.bytes()?;
        let bytes = request.len() as u64;
        // The caller adds the index of the entry.
        let position = LogPosition {
            entry: 0,
            offset: reader.position() as u64 - bytes,
            bytes,
        };

        let body_file = Codec::read(reader)?;
        let client = Codec::read(reader)?;

        Ok(Self {
            id,
            function,
            request,
            position,
            body_file,
            client,
        })
    }
}

record! {
    /// Limits of the queue. They are part of the state, so that all peers decide alike whatever
    /// their options are.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct QueueQuota {
        /// Maximum number of one function's requests and dead letters.
        pub function_requests: u64,
        /// Maximum bytes of one function's calls, and likewise of its responses.
        pub function_bytes: u64,
        /// The same maximum number for all functions together.
        pub total_requests: u64,
        /// Size of the store, from which [`QueueQuota::room_bytes`] follows.
        pub total_bytes: u64,
        /// Age in milliseconds at which a dead letter is deleted; zero means never.
        pub dead_age_ms: u64,
    }
}

impl QueueQuota {
    /// Returns the size of the room for calls, and of that for responses. Responses take only the
    /// remaining quarter of the database, since those that are not files count threefold.
    pub fn room_bytes(&self) -> u64 {
        self.total_bytes - self.total_bytes / 4
    }

    pub(super) fn of_function(&self) -> Amount {
        Amount {
            count: self.function_requests,
            bytes: self.function_bytes,
        }
    }

    pub(super) fn of_store(&self) -> Amount {
        Amount {
            count: self.total_requests,
            bytes: self.room_bytes(),
        }
    }
}

impl Default for QueueQuota {
    /// The bytes are well below the usual default size of a pod's volume.
    fn default() -> Self {
        Self {
            function_requests: 1_000_000,
            function_bytes: 4 << 30,
            total_requests: 4_000_000,
            total_bytes: 8 << 30,
            dead_age_ms: 7 * 24 * 3600 * 1000,
        }
    }
}

/// An effect of a command outside the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StateEffect {
    /// The process `to` delivers the request, and completes the attempt.
    Assigned(Assignment),
    /// The process `from` may abort the attempt, and free its pod's slot.
    Revoked {
        id: RequestId,
        attempt: u32,
        from: PeerRun,
    },
    /// The request that had this file as its body is gone; every node may delete its copy.
    BodyReleased { id: RequestId, file: BodyFile },
    /// A process was removed, and may not have noticed.
    PeerGone(PeerRun),
    /// The call has a result now.
    Ended(RequestId),
    /// A command of the process `by` has turned the request into a dead letter.
    DeadLettered {
        by: PeerRun,
        record: Box<RequestRecord>,
    },
}

/// The state of a queued request, with its id and function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestRecord {
    /// Id of the request.
    pub id: RequestId,
    /// Function to which it is addressed.
    pub function: FunctionId,
    /// Its state, with its attempts.
    pub queued: QueuedRequest,
}

impl RequestRecord {
    /// Returns whether the request is a dead letter.
    pub fn is_dead(&self) -> bool {
        self.queued.is_dead()
    }
}

/// One attempt to deliver a queued request, assigned to a gateway process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Process that makes the attempt.
    pub to: PeerRun,
    /// Id of the queued request.
    pub id: RequestId,
    /// Sequence number of the attempt, which is never reused for this request.
    pub attempt: u32,
    /// Number of the attempt among those that count against the retry policy, starting at 1.
    pub try_number: u32,
    /// True if the retry policy allows no further attempt.
    pub is_last_try: bool,
    /// Function to call.
    pub function: FunctionId,
    /// The client that has sent the request.
    pub client: ClientId,
    /// Timeout from sending the request to the end of the response, in milliseconds.
    pub timeout_ms: u64,
    /// Time from which the request could start, in milliseconds of log time.
    pub enqueued_ms: u64,
    /// The result of [`CallOptions::receivers`]. If it is not zero, the attempt ends with
    /// [`Command::Finish`].
    pub receivers: usize,
}

impl Command {
    /// Returns the first cluster version in which the command may be proposed.
    pub(crate) fn since_version(&self) -> u32 {
        match self {
            // Stands for a new command in the tests of upgrades.
            #[cfg(test)]
            Self::Pause { function, .. } if function.name.is_empty() => {
                crate::state::version::VERSION_TEST
            }
            Self::Enqueue(_)
            | Self::Complete { .. }
            | Self::CompletionReport { .. }
            | Self::Due
            | Self::PeerUp(_)
            | Self::PeerDraining(_)
            | Self::PeerDown(_)
            | Self::Pause { .. }
            | Self::Replay(_)
            | Self::ReplayAll { .. }
            | Self::Delete(_)
            | Self::DeleteDead { .. }
            | Self::Purge { .. }
            | Self::Limits(_)
            | Self::Job(_)
            | Self::Clock { .. }
            | Self::Document(_)
            | Self::Expire { .. }
            | Self::Version(_)
            | Self::ClockStep { .. }
            | Self::ClockAhead(_)
            | Self::Submit { .. }
            | Self::Finish { .. }
            | Self::Cancel(_)
            | Self::KeyedJob { .. }
            | Self::Tick { .. }
            | Self::Publish(_)
            | Self::Configure { .. }
            | Self::DeleteMany(_)
            | Self::Forget { .. }
            | Self::ResultRead(_)
            | Self::PodEnded { .. }
            | Self::Released(_) => VERSION_FIRST,
        }
    }

    /// Returns whether the command stores new work for a client.
    pub(crate) fn is_client_request(&self) -> bool {
        match self {
            Self::Enqueue(_) | Self::Submit { .. } | Self::Publish(_) | Self::KeyedJob { .. } => {
                true
            }
            Self::Job(job) => job.requested().is_some(),
            _ => false,
        }
    }

    /// Returns whether the command can queue a request or a run, or store a requested schedule.
    /// Unlike [`Self::is_client_request`], that includes the work of schedules and replays.
    pub(crate) fn adds_work(&self) -> bool {
        match self {
            Self::Enqueue(_)
            | Self::Submit { .. }
            | Self::Publish(_)
            | Self::KeyedJob { .. }
            | Self::Tick { .. }
            | Self::Replay(_)
            | Self::ReplayAll { .. } => true,
            Self::Job(job) => job.adds_work(),
            Self::Complete { .. }
            | Self::CompletionReport { .. }
            | Self::Finish { .. }
            | Self::Due
            | Self::PeerUp(_)
            | Self::PeerDraining(_)
            | Self::PeerDown(_)
            | Self::Configure { .. }
            | Self::Pause { .. }
            | Self::Cancel(_)
            | Self::Delete(_)
            | Self::DeleteMany(_)
            | Self::Forget { .. }
            | Self::ResultRead(_)
            | Self::PodEnded { .. }
            | Self::Released(_)
            | Self::DeleteDead { .. }
            | Self::Purge { .. }
            | Self::Expire { .. }
            | Self::Limits(_)
            | Self::Clock { .. }
            | Self::ClockStep { .. }
            | Self::ClockAhead(_)
            | Self::Document(_)
            | Self::Version(_) => false,
        }
    }

    /// Returns the requests that the command stores.
    pub fn enqueued(&mut self) -> impl Iterator<Item = &mut Enqueue> {
        let (single, several): (_, &mut [NewCall]) = match self {
            Self::Enqueue(enqueue)
            | Self::Submit { enqueue, .. }
            | Self::Tick {
                work: ScheduledWork::Call(enqueue),
                ..
            } => (Some(enqueue), &mut []),
            Self::Publish(calls) => (None, calls),
            _ => (None, &mut []),
        };
        let several = several.iter_mut().map(|call| &mut call.enqueue);
        single.into_iter().chain(several)
    }

    /// Returns the approximate size of the encoded command, by which batches are limited.
    pub(crate) fn size_hint(&self) -> usize {
        // Estimates for the fields beside the payload.
        const PLAIN_BYTES: usize = 96;
        const HEADER_BYTES: usize = 160;
        const LONG_HEADER_BYTES: usize = 256;
        const TAG_BYTES: usize = 1;

        match self {
            Self::Enqueue(enqueue) => enqueue.request.len() + HEADER_BYTES,
            Self::Submit { enqueue, options } => {
                let callback_bytes = match &options.callback {
                    Some(callback) => callback.target.len() + LONG_HEADER_BYTES,
                    None => 0,
                };
                enqueue.request.len() + LONG_HEADER_BYTES + callback_bytes
            }
            Self::Publish(calls) => shared_requests::bytes(calls) + calls.len() * LONG_HEADER_BYTES,
            Self::Finish { response, .. } => {
                let headers = response.headers.iter();
                let head_bytes: usize = headers.map(|(name, value)| name.len() + value.len()).sum();
                match &response.body {
                    ResponseContent::Inline(body) => head_bytes + body.len() + LONG_HEADER_BYTES,
                    _ => head_bytes + PLAIN_BYTES,
                }
            }
            Self::Tick { work, .. } => match work {
                ScheduledWork::Call(enqueue) => enqueue.request.len() + HEADER_BYTES,
                ScheduledWork::Run(run) => run.spec.len() + LONG_HEADER_BYTES,
            },
            Self::Job(command) | Self::KeyedJob { command, .. } => command.size_hint() + TAG_BYTES,
            Self::Document(DocumentCommand::Put(_)) => PART_BYTES + HEADER_BYTES,
            Self::DeleteMany(ids) => size_of_val(&ids[..]) + PLAIN_BYTES,
            _ => PLAIN_BYTES,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::queue::call::DropReason;

    /// A batch beyond the limit of the peer port could not be replicated.
    #[test]
    fn size_of_a_response_includes_its_headers() {
        for body in [
            ResponseContent::Inline(Bytes::new()),
            ResponseContent::Dropped(DropReason::TooLarge),
        ] {
            let command = Command::Finish {
                id: RequestId([1; 16]),
                attempt: 1,
                end: AttemptEnd::Status(200),
                response: CallResponse {
                    status: 200,
                    headers: vec![("location".to_owned(), Bytes::from(vec![b'a'; 2048])); 7],
                    body,
                },
            };

            assert!(command.size_hint() >= command.to_row().len());
        }
    }
}
