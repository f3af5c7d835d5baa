//! A queued request: its phase, its position in the log, and the history of its attempts.

use bytes::Bytes;
use slimfaas_model::codec::{fixed, record, tagged, trailing};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::BodyFile;

pub use crate::state::queue::attempt::{AttemptEnd, AttemptRecord, Policy, RETRIES_MAX};
use crate::state::queue::call::{CallExtras, ResponseReceiver, Start};

/// Number of most recent attempts kept in a request's history. The default policy makes four.
pub(crate) const ATTEMPTS_KEPT: usize = 32;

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
        /// The function responded with 202 and will send a completion report.
        Accepted {
            /// Raft id of the node that made the attempt.
            node: u64 as fixed,
            /// Start of the attempt, in milliseconds of log time.
            started_ms: u64,
        } = 2,
        /// Waits for the delay before its next attempt.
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
        /// Waits for its client's retry budget.
        Postponed = 7,
    }
}

tagged! {
    /// The relation of an attempt to the retry budget.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum AttemptKind {
        /// A first attempt, or any attempt of a call without a retry budget.
        #[default]
        First = 0,
        /// A retry that is free, or has been paid for.
        Retry = 1,
        /// A retry that needs a token before it can start.
        UnpaidRetry = 2,
        /// A retry without a token, whose failure uses none of the call's retries.
        Probe = 3,
    }
}

/// The resource for which a request waits once its attempt is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum ReadyClass {
    /// Any slot.
    First = 0,
    /// One of the slots that retries may take.
    Retry = 1,
    /// The retry budget.
    Postponed = 2,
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
        if end > content.len() {
            return None;
        }
        Some(content.slice(start..end))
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
        /// The client that has sent the request.
        pub client: ClientId as trailing,
        /// Attempts since the last replay that have failed, whether or not they used up a retry.
        pub failures: u32 as trailing,
        /// Time until which the retry budget applies, in milliseconds of log time; zero before the
        /// first failure.
        pub budget_end_ms: u64 as trailing,
        /// The kind of the attempt in flight, or of the next one.
        pub attempt_kind: AttemptKind as trailing,
        /// The start of the response's body that has made this request a dead letter.
        pub last_response_start: Bytes as trailing,
        /// Attempts in a row since the last replay that have ended at their authorization.
        pub denials: u32 as trailing,
    }
}

impl QueuedRequest {
    /// Returns the time from which the request may start, in milliseconds of log time, while that
    /// is `ahead_ms` ahead of the wall clocks.
    pub fn due_ms(&self, ahead_ms: u64) -> u64 {
        match self.extras.as_ref().map(|extras| extras.options.start) {
            Some(Start::At(time)) => time.saturating_add(ahead_ms).max(self.enqueued_ms),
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

    pub(super) fn has_receiver(&self, receiver: ResponseReceiver) -> bool {
        self.extras.as_ref().is_some_and(|extras| match receiver {
            ResponseReceiver::Result => extras.options.result.is_some(),
            ResponseReceiver::Callback => extras.options.callback.is_some(),
        })
    }

    /// Returns whether this is the callback with the result of another call.
    pub fn is_callback(&self) -> bool {
        self.extras
            .as_ref()
            .is_some_and(|extras| extras.callback_to.is_some())
    }

    pub(crate) fn ordering(&self) -> Option<[u8; 16]> {
        self.extras.as_ref()?.options.ordering
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.extras
            .as_ref()
            .is_some_and(|extras| extras.is_cancelled)
    }

    pub(crate) fn is_dead(&self) -> bool {
        matches!(self.phase, RequestPhase::Dead { .. })
    }

    pub(crate) fn holds_slot(&self) -> bool {
        matches!(
            self.phase,
            RequestPhase::Running { .. } | RequestPhase::Accepted { .. }
        )
    }

    /// Returns what the request waits for, if its attempt is due.
    pub(super) fn ready_class(&self) -> Option<ReadyClass> {
        match (self.phase, self.attempt_kind) {
            (RequestPhase::Ready, AttemptKind::First) => Some(ReadyClass::First),
            (RequestPhase::Ready, _) => Some(ReadyClass::Retry),
            (RequestPhase::Postponed, _) => Some(ReadyClass::Postponed),
            _ => None,
        }
    }

    /// Returns whether the retry budget applies to the request at `now_ms`.
    pub(super) fn is_under_budget(&self, now_ms: u64) -> bool {
        let has_ended = self.failures > 0 && now_ms >= self.budget_end_ms;
        self.policy.postponement_ms > 0 && !has_ended
    }

    /// Records a failed attempt after which the request is retried.
    pub(super) fn record_failure(&mut self, now_ms: u64) {
        self.failures = self.failures.saturating_add(1);
        if self.policy.postponement_ms == 0 {
            return;
        }

        if self.failures == 1 {
            self.budget_end_ms = now_ms.saturating_add(self.policy.postponement_ms);
            self.attempt_kind = AttemptKind::Retry;
        } else {
            self.attempt_kind = AttemptKind::UnpaidRetry;
        }
    }

    pub(crate) fn record_attempt(&mut self, attempt: AttemptRecord) {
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
            queued.record_attempt(AttemptRecord {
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
