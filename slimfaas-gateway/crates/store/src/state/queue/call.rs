//! Durable calls: the options of a queued request, and the rows that outlive it.

use bytes::Bytes;
use slimfaas_model::codec::{Codec, fixed, record, tagged};
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::call::CallSecret;
use slimfaas_model::queue::request::BodyFile;

use crate::state::queue::attempt::{AttemptEnd, ReportedOutcome};
use crate::state::queue::flow::FlowId;

pub use crate::state::callback::{CallOutcome, CallbackTarget};

/// Approximate size of the rows of a request or a result, without its head and body.
pub const REQUEST_OVERHEAD_BYTES: u64 = 256;

/// Size that an idempotency key counts against the limits. Its rows hold only digests.
pub const KEY_BYTES: u64 = 100;

/// Maximum size of a response body in a row. Larger bodies are files.
pub const INLINE_RESPONSE_BYTES_MAX: usize = 64 << 10;

record! {
    /// Everything that a caller or the function's annotations can ask for beyond delivery.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct CallOptions {
        /// Deduplicates the call.
        pub key: Option<IdempotencyKey>,
        /// Earliest start of the first attempt.
        pub start: Start,
        /// Digest of the function and the ordering key. Calls that share it run one at a time, in
        /// log order.
        pub ordering: Option<[u8; 16]>,
        /// Keeps the outcome for the caller.
        pub result: Option<ResultRetention>,
        /// Sends the outcome to a target.
        pub callback: Option<CallbackTarget>,
    }
}

impl CallOptions {
    /// Returns how many receivers the response has: the result and the callback. Each needs its own
    /// body file.
    pub fn receivers(&self) -> usize {
        usize::from(self.result.is_some()) + usize::from(self.callback.is_some())
    }

    /// Returns the room that an unfinished call holds for its status and for the head of its
    /// callback, so that it can always end.
    pub(super) fn reserved_bytes(&self) -> u64 {
        let head_bytes = self.callback.as_ref().map_or(0, |callback| {
            callback.to_row().len() as u64 + REQUEST_OVERHEAD_BYTES
        });
        self.receivers() as u64 * REQUEST_OVERHEAD_BYTES + head_bytes
    }
}

record! {
    /// An `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct IdempotencyKey {
        /// Digest of the key and its scope: the function or job, and the caller's credentials.
        pub digest: [u8; 16],
        /// Digest of the request's method, target and body.
        pub fingerprint: [u8; 16],
        /// Retention after the success of the call, in milliseconds.
        pub retention_ms: u64,
    }
}

tagged! {
    /// The earliest start of a call.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum Start {
        /// As soon as the function has a slot.
        #[default]
        Now = 0,
        /// This many milliseconds after the call is stored.
        After(u64) = 1,
        /// At this time of the gateways' wall clocks, in Unix milliseconds.
        At(u64) = 2,
    }
}

record! {
    /// The access to a call's status, and how long it lasts.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ResultRetention {
        /// Secret of the status URL.
        pub secret: CallSecret,
        /// Retention in milliseconds, in case the function has stopped keeping results when the call
        /// ends.
        pub ttl_ms: u64,
    }
}

record! {
    /// The part of a queued request that only durable calls have.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct CallExtras {
        /// The options. A cancelled call loses its key, result and callback. A dead letter keeps them
        /// for its replay.
        pub options: CallOptions,
        /// The call was cancelled during an attempt, which keeps its slot and its ordering key
        /// until it ends.
        pub is_cancelled: bool,
        /// The report that has arrived during the attempt in flight. It waits for the response, which
        /// the call's result may need.
        pub early_report: Option<ReportedOutcome>,
        /// Set if this request is a result callback. The state machine creates callbacks, so they
        /// are in no log entry.
        pub carries: Option<CarriedResponse>,
    }
}

record! {
    /// The response that a result callback delivers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct CarriedResponse {
        /// A digest of the receiver.
        pub receiver: u64,
        /// The call whose result counts as read after the delivery.
        pub of_call: RequestId,
        /// Size of the headers and the body.
        pub bytes: u64,
    }
}

record! {
    /// The part of a function's response that is kept.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CallResponse {
        /// HTTP status code.
        pub status: u16,
        /// The headers without which the body cannot be interpreted.
        pub headers: Vec<(String, Bytes)>,
        /// The body, or the reason for its absence.
        pub body: ResponseContent,
    }
}

tagged! {
    /// The body of a kept response.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ResponseContent {
        /// The bytes, at most [`INLINE_RESPONSE_BYTES_MAX`].
        Inline(Bytes) = 0,
        /// Identical files, one for each receiver.
        Files {
            /// Names of the files.
            ids: Vec<RequestId>,
            /// Their length and digest.
            file: BodyFile,
        } = 1,
        /// The body was not kept.
        Dropped(DropReason) = 2,
    }
}

impl CallResponse {
    /// Returns the size of the headers and the body, as it counts against the limits.
    pub(super) fn bytes(&self) -> u64 {
        let values = self.headers.iter().map(|(_, value)| value.len() as u64);
        values.sum::<u64>() + self.body.bytes()
    }
}

impl ResponseContent {
    /// Returns the size in bytes; zero if the body was dropped.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Inline(bytes) => bytes.len() as u64,
            Self::Files { file, .. } => file.bytes,
            Self::Dropped(_) => 0,
        }
    }

    /// Returns the length and digest of the body, if it is a file.
    pub(super) fn file(&self) -> Option<BodyFile> {
        match self {
            Self::Files { file, .. } => Some(*file),
            Self::Inline(_) | Self::Dropped(_) => None,
        }
    }

    /// Returns the body files.
    pub(crate) fn files(&self) -> Vec<(RequestId, BodyFile)> {
        match self {
            Self::Files { ids, file } => ids.iter().map(|id| (*id, *file)).collect(),
            Self::Inline(_) | Self::Dropped(_) => Vec::new(),
        }
    }
}

tagged! {
    /// The reason why the body of a response was not kept.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
    pub enum DropReason {
        /// It exceeds the size limit of results.
        TooLarge = 0,
        /// The store had no room for it.
        Quota = 1,
        /// Its file could not be written on a majority.
        NotStored = 2,
    }
}

impl DropReason {
    /// Returns the name that callers see.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

record! {
    /// The row of a call that has ended. A step of the clocks postpones its expiry, and a replay
    /// deletes it. Times are milliseconds of log time.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CallResult {
        /// The number that the state machine gave its function.
        pub function: u64,
        /// Secret of the status URL.
        pub secret: CallSecret,
        /// The end of the call.
        pub outcome: CallOutcome,
        /// Time at which the call was stored.
        pub enqueued_ms: u64,
        /// Time at which it ended.
        pub ended_ms: u64,
        /// Time at which this row is deleted.
        pub expires_ms: u64,
        /// Attempts that counted against the retry policy.
        pub tries: u32,
        /// Outcome of the last attempt.
        pub last_attempt: Option<AttemptEnd>,
        /// The response that ended the call.
        pub response: Option<CallResponse>,
        /// The response has reached its caller, so the row may make room for any new data.
        pub is_read: bool,
        /// Its client, and the rows that refer to it.
        pub entry: FinishedEntry,
        /// Position of the call among the requests of all functions, by arrival.
        pub call_order: u64,
    }
}

record! {
    /// The keys of the rows that refer to a result or a retained idempotency key: its timer, and its
    /// row in the index of finished data.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct FinishedEntry {
        /// The client to which it is accounted.
        pub client: ClientId,
        /// Its position among all finished data, by age.
        pub order: u64,
        /// Due time of its timer, in milliseconds of log time.
        pub timer_ms: u64,
    }
}

record! {
    /// The row of an idempotency key.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct KeyRecord {
        /// Number of the queue whose quota it uses.
        pub function: u64,
        pub fingerprint: [u8; 16],
        /// Id of the call, run or schedule.
        pub id: [u8; 16],
        pub secret: Option<CallSecret>,
        /// Set once the key's retention has started.
        pub entry: Option<FinishedEntry>,
    }
}

tagged! {
    /// A timer that belongs to no queued request. It is longer than the id that the other timers
    /// hold.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Expiry {
        /// Deletes a result.
        CallResult(RequestId) = 0,
        /// Deletes the key with this digest.
        Key([u8; 16]) = 1,
        /// Starts the retention of a job's key, unless its run still exists.
        JobKey(IdempotencyKey) = 2,
        /// Starts the requests that wait for the rate limit or for a probe.
        Dispatch {
            /// Number of their function.
            function: u64 as fixed,
            /// Due time of this timer, in milliseconds of log time.
            time_ms: u64 as fixed,
        } = 3,
        /// Checks whether a flow still has to wait for room.
        RoomCheck(FlowId) = 4,
    }
}

record! {
    /// The long-lived data of a function.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Retained {
        /// Requests that wait for their start time.
        pub delayed: u64,
        /// Requests that wait for an earlier one with their ordering key.
        pub blocked: u64,
        /// Idempotency keys.
        pub keys: u64,
        /// Results of calls.
        pub results: u64,
        /// Cumulative number of requests that were answered from an idempotency key.
        pub duplicates: u64,
        /// Cumulative number of response bodies that were not kept.
        pub dropped_bodies: u64,
    }
}
