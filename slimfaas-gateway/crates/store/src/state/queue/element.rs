//! An element: one stored asynchronous request, its phase, and how its attempts ended.

use bytes::Bytes;
use slimfaas_model::codec::{Reader, Result, Writer, fixed, record, tagged};
use slimfaas_model::request::BodyFile;

/// Attempts kept in an element's history, the latest. The default policy makes four.
pub(crate) const ATTEMPTS_KEPT: usize = 32;

/// Longer error texts are truncated.
pub(crate) const ERROR_BYTES_MAX: usize = 256;

/// Retry delays, and retry statuses, of a policy. Further ones are ignored.
pub const RETRIES_MAX: usize = 64;

record! {
    /// A gateway process: its node, and a number that no earlier process of the node had.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct PeerRun {
        pub node: u64 as fixed,
        pub incarnation: u64 as fixed,
    }
}

record! {
    /// How an element is delivered: the annotations of its function when the element was stored.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Policy {
        /// From sending the request to the whole response, and from a 202 to its callback.
        pub timeout_ms: u64,
        /// One further try after each of these, at most [`RETRIES_MAX`].
        pub retry_delays_ms: Vec<u64>,
        pub retry_statuses: Vec<u16>,
    }
}

tagged! {
    /// How an attempt ended.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum AttemptEnd {
        /// The function responded.
        Status(u16) = 0,
        /// No response within the policy's timeout.
        TimedOut = 1,
        /// The request could not be sent, or the connection broke.
        Failed(String as error_text) = 2,
        /// The peer returned the element without an outcome: the function has no replica or free slot, or the peer is
        /// shutting down.
        Returned = 3,
        /// The peer that made the attempt is gone.
        PeerLost = 4,
        /// The callback after a 202 timed out.
        NoCallback = 5,
        /// The callback reported a failure.
        CallbackFailed = 6,
        /// The callback reported success.
        CalledBack = 7,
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
pub fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(ERROR_BYTES_MAX)]
}

record! {
    /// An attempt that ended.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AttemptRecord {
        /// Counted from 1, anew after a replay.
        pub try_number: u32,
        pub node: u64 as fixed,
        pub started_ms: u64,
        pub ended_ms: u64,
        pub end: AttemptEnd,
    }
}

tagged! {
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum RequestPhase {
        /// Waits for a slot of its function.
        #[default]
        Ready = 0,
        /// A peer is calling the function.
        Running { by: PeerRun, started_ms: u64 } = 1,
        /// The function responded with 202 and will call back.
        Accepted { node: u64 as fixed, started_ms: u64 } = 2,
        /// Waits for its next attempt.
        Waiting = 3,
        /// A dead letter.
        Dead { since_ms: u64, order: u64 } = 4,
    }
}

record! {
    /// Where in the log a request is: as long as the entry is kept, the request is stored nowhere else.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct RequestLocation {
        /// Index of the log entry.
        pub entry: u64,
        /// In the entry's content.
        pub offset: u64,
        pub bytes: u64,
    }
}

impl RequestLocation {
    /// The request, as a part of its entry's content.
    pub fn within(&self, content: &Bytes) -> Option<Bytes> {
        let start = usize::try_from(self.offset).ok()?;
        let end = start.checked_add(usize::try_from(self.bytes).ok()?)?;
        (end <= content.len()).then(|| content.slice(start..end))
    }
}

record! {
    /// The stored state of an element, without the request.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct QueuedRequest {
        pub phase: RequestPhase,
        pub request: RequestLocation,
        /// Position among the elements of all functions, by arrival.
        pub order: u64,
        /// The number that the state machine gave its function.
        pub function: u64,
        pub enqueued_ms: u64,
        /// What it counts for against the limits.
        pub bytes: u64,
        pub body_file: Option<BodyFile>,
        pub policy: Policy,
        /// Attempts so far, counted or not: the number of an attempt is never reused.
        pub attempts: u32,
        /// Counted attempts since the last replay, the running one included.
        pub tries: u32,
        /// Attempts since the last replay that were lost with their peer.
        pub losses: u32,
        /// Its row among the timers.
        pub timer_ms: Option<u64>,
        /// The last [`ATTEMPTS_KEPT`].
        pub history: Vec<AttemptRecord>,
    }
}

impl QueuedRequest {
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
        let mut element = QueuedRequest::default();
        for status in 0..=u16::try_from(ATTEMPTS_KEPT).unwrap() {
            let end = AttemptEnd::Status(status);
            element.remember(AttemptRecord { try_number: 1, node: 7, started_ms: 1, ended_ms: 2, end });
        }
        assert_eq!(element.history.len(), ATTEMPTS_KEPT);
        assert_eq!(element.history[0].end, AttemptEnd::Status(1));
    }

    #[test]
    fn truncates_long_errors_between_characters() {
        let row = AttemptEnd::Failed(format!("x{}", "é".repeat(200))).to_row();
        assert_eq!(AttemptEnd::from_row(row.into()), Ok(AttemptEnd::Failed(format!("x{}", "é".repeat(127)))));
    }
}
