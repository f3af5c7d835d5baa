//! A queued request: its delivery policy, its phase, and the outcomes of its attempts.

use bytes::Bytes;
use slimfaas_model::codec::{Reader, Result, Writer, fixed, record, tagged, trailing};
use slimfaas_model::delivery::CompleteResponse;
use slimfaas_model::request::BodyFile;

use crate::state::queue::call::{CallExtras, Start};

/// Number of most recent attempts kept in a request's history. The default policy makes four.
pub(crate) const ATTEMPTS_KEPT: usize = 32;

/// Size in bytes to which error texts are truncated.
pub(crate) const ERROR_BYTES_MAX: usize = 256;

/// Maximum number of retry delays, and of retry statuses, in a policy. Further ones are ignored.
pub const RETRIES_MAX: usize = 64;

record! {
    /// A gateway process: its node, and a number that no earlier process of the node had.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct PeerRun {
        /// Raft id of the node, which changes with its disk.
        pub node: u64 as fixed,
        /// Random number that changes when the process restarts or is declared dead.
        pub incarnation: u64 as fixed,
    }
}

record! {
    /// Delivery policy of a request, from the annotations that its function had when it was queued.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Policy {
        /// Timeout in milliseconds from sending the request to the end of the response, and from a
        /// 202 to its callback.
        pub timeout_ms: u64,
        /// Delay before each retry in milliseconds; at most [`RETRIES_MAX`] entries.
        pub retry_delays_ms: Vec<u64>,
        /// HTTP status codes that cause a retry.
        pub retry_statuses: Vec<u16>,
    }
}

tagged! {
    /// Outcome of an attempt.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum AttemptEnd {
        /// The function sent a complete response.
        Status(u16) = 0,
        /// No complete response within the policy's timeout.
        TimedOut = 1,
        /// The request could not be sent, or the connection broke.
        Failed(String as error_text) = 2,
        /// The peer returned the request without an outcome: the function has no replica or free
        /// slot, or the peer is shutting down.
        Returned = 3,
        /// The peer that made the attempt is gone.
        PeerLost = 4,
        /// The callback after a 202 timed out.
        ReportTimedOut = 5,
        /// The callback reported a failure.
        ReportedFailure = 6,
        /// The callback reported success.
        ReportedSuccess = 7,
        /// The function sent a complete response with `Retry-After`.
        RetryAfter {
            /// HTTP status code.
            status: u16,
            /// Minimum delay before a retry, in milliseconds.
            delay_ms: u64,
        } = 8,
        /// The function responded with a redirect that was not followed.
        Redirected {
            /// HTTP status code.
            status: u16,
            /// The reason, with the `Location`.
            error: String as error_text,
        } = 9,
    }
}

impl AttemptEnd {
    /// Returns the status of the response, if the attempt got a complete one.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Status(status)
            | Self::RetryAfter { status, .. }
            | Self::Redirected { status, .. } => Some(*status),
            _ => None,
        }
    }
}

impl From<CompleteResponse> for AttemptEnd {
    fn from(
        CompleteResponse {
            status,
            retry_after,
            redirect_error,
        }: CompleteResponse,
    ) -> Self {
        match (
            redirect_error,
            u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX),
        ) {
            (Some(error), _) => Self::Redirected {
                status,
                error: shortened(&error).to_owned(),
            },
            (None, 0) => Self::Status(status),
            (None, delay_ms) => Self::RetryAfter { status, delay_ms },
        }
    }
}

/// Texts of at most [`ERROR_BYTES_MAX`].
mod error_text {
    use super::{Reader, Result, Writer, shortened};

    pub(super) fn write(text: &str, writer: &mut Writer) {
        writer.text(shortened(text));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<String> {
        reader.text()
    }
}

/// The longest prefix of `text` within [`ERROR_BYTES_MAX`].
pub(crate) fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(ERROR_BYTES_MAX)]
}

record! {
    /// An attempt that ended.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AttemptRecord {
        /// Number of the attempt among those that count against the retry policy. A replay restarts
        /// it at 1.
        pub try_number: u32,
        /// Raft id of the node that made the attempt.
        pub node: u64 as fixed,
        /// Start of the attempt, in milliseconds of log time.
        pub started_ms: u64,
        /// End of the attempt, in milliseconds of log time.
        pub ended_ms: u64,
        /// Outcome of the attempt.
        pub end: AttemptEnd,
    }
}

tagged! {
    /// Phase in the lifecycle of a queued request.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum RequestPhase {
        /// Waits for a slot of its function.
        #[default]
        Ready = 0,
        /// A peer is calling the function.
        Running {
            /// Process that makes the attempt.
            by: PeerRun,
            /// Start of the attempt, in milliseconds of log time.
            started_ms: u64,
        } = 1,
        /// The function responded with 202 and will call back.
        Accepted {
            /// Raft id of the node that made the attempt.
            node: u64 as fixed,
            /// Start of the attempt, in milliseconds of log time.
            started_ms: u64,
        } = 2,
        /// Waits for its next attempt.
        Waiting = 3,
        /// A dead letter.
        Dead {
            /// Time at which the request became a dead letter, in milliseconds of log time.
            since_ms: u64,
            /// Sequence number that orders the dead letters.
            order: u64,
        } = 4,
        /// Waits for its start time.
        Delayed = 5,
        /// Waits for an earlier request with its ordering key.
        Blocked = 6,
    }
}

record! {
    /// Position of an encoded request in the log. As long as the entry is kept, the request is
    /// stored nowhere else.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct LogPosition {
        /// Index of the log entry.
        pub entry: u64,
        /// Byte offset in the entry's content.
        pub offset: u64,
        /// Length of the encoded request in bytes.
        pub bytes: u64,
    }
}

impl LogPosition {
    /// The request, as a part of its entry's content.
    pub(crate) fn within(&self, content: &Bytes) -> Option<Bytes> {
        let start = usize::try_from(self.offset).ok()?;
        let end = start.checked_add(usize::try_from(self.bytes).ok()?)?;
        (end <= content.len()).then(|| content.slice(start..end))
    }
}

record! {
    /// The stored state of a queued request, without its head and body.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct QueuedRequest {
        /// Current phase of the request.
        pub phase: RequestPhase,
        /// Position of the head and inline body in the log.
        pub position: LogPosition,
        /// Position among the requests of all functions, by arrival.
        pub order: u64,
        /// The number that the state machine gave its function.
        pub function: u64,
        /// Time at which the request was queued, in milliseconds of log time.
        pub enqueued_ms: u64,
        /// Bytes that count against the limits, including a body file.
        pub bytes: u64,
        /// Length and digest of the body, if it is stored as a file.
        pub body_file: Option<BodyFile>,
        /// Timeout and retries of the delivery.
        pub policy: Policy,
        /// Attempts so far, counted or not: the number of an attempt is never reused.
        pub attempts: u32,
        /// Counted attempts since the last replay, the running one included.
        pub tries: u32,
        /// Attempts since the last replay that were lost with their peer.
        pub losses: u32,
        /// Due time of the request's timer, in milliseconds of log time.
        pub timer_ms: Option<u64>,
        /// The most recent attempts, oldest first; at most 32.
        pub history: Vec<AttemptRecord>,
        /// The options of a durable call.
        pub extras: Option<Box<CallExtras>> as trailing,
    }
}

impl QueuedRequest {
    /// Returns the time from which the request may start, in milliseconds of log time.
    pub fn due_ms(&self) -> u64 {
        match self.extras.as_ref().map(|extras| extras.options.start) {
            Some(Start::At(time)) => time.max(self.enqueued_ms),
            Some(Start::After(delay)) => self.enqueued_ms.saturating_add(delay),
            Some(Start::Now) | None => self.enqueued_ms,
        }
    }

    /// Returns how many receivers the response of the next attempt has.
    pub(crate) fn receivers(&self) -> usize {
        self.extras
            .as_ref()
            .map_or(0, |extras| extras.options.receivers())
    }

    /// Returns whether this is the callback with the result of another call.
    pub fn is_callback(&self) -> bool {
        self.extras
            .as_ref()
            .is_some_and(|extras| extras.is_callback)
    }

    pub(crate) fn ordering(&self) -> Option<[u8; 16]> {
        self.extras.as_ref()?.options.ordering
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.extras
            .as_ref()
            .is_some_and(|extras| extras.is_cancelled)
    }

    pub(crate) fn remember(&mut self, attempt: AttemptRecord) {
        if self.history.len() >= ATTEMPTS_KEPT {
            self.history.remove(0);
        }
        self.history.push(attempt);
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::codec::Codec;

    use super::*;

    #[test]
    fn history_keeps_the_last_attempts() {
        let mut queued = QueuedRequest::default();
        for status in 0..=u16::try_from(ATTEMPTS_KEPT).unwrap() {
            let end = AttemptEnd::Status(status);
            queued.remember(AttemptRecord {
                try_number: 1,
                node: 7,
                started_ms: 1,
                ended_ms: 2,
                end,
            });
        }
        assert_eq!(queued.history.len(), ATTEMPTS_KEPT);
        assert_eq!(queued.history[0].end, AttemptEnd::Status(1));
    }

    #[test]
    fn truncates_long_errors_between_characters() {
        let row = AttemptEnd::Failed(format!("x{}", "é".repeat(200))).to_row();
        assert_eq!(
            AttemptEnd::from_row(row.into()),
            Ok(AttemptEnd::Failed(format!("x{}", "é".repeat(127))))
        );
    }
}
