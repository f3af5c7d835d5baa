//! A queued request: its phase, its position in the log, and the history of its attempts.

use bytes::Bytes;
use slimfaas_model::codec::{fixed, record, tagged, trailing};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::BodyFile;

pub use crate::state::queue::attempt::{AttemptEnd, AttemptRecord, Policy, ReportedOutcome};
use crate::state::queue::call::{CallExtras, CallOptions, CarriedResponse, Start};
use crate::state::queue::flow::{Flow, FlowId, ReadyClass};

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
            /// Process that made the attempt, and holds its pod's slot.
            by: PeerRun,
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
        /// Waits for the retry budget.
        Postponed = 7,
    }
}

tagged! {
    /// The conditions under which an attempt starts.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum AttemptKind {
        /// A first attempt, also of a replay, that has not started. Only this kind waits for room.
        #[default]
        First = 0,
        /// An attempt that is free, or has been paid for.
        Paid = 1,
        /// A retry that needs a token before it can start.
        Unpaid = 2,
        /// A retry that was postponed, whose failure uses none of the call's retries.
        Released = 3,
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
        /// Position in the order in which requests became ready. An attempt that is lost or unsent
        /// keeps it.
        pub ready_order: Option<u64>,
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
        /// Time of the first of those failures, in milliseconds of log time.
        pub first_failure_ms: u64 as trailing,
        /// The kind of the attempt in flight, or of the next one.
        pub attempt_kind: AttemptKind as trailing,
        /// The start of the response's body that has made this request a dead letter.
        pub last_response_start: Bytes as trailing,
        /// Attempts in a row since the last replay that have ended at their authorization.
        pub denials: u32 as trailing,
        /// The policy listed the status of the last attempt as one to retry.
        pub was_retryable: bool as trailing,
        /// The pod instance whose completion report is awaited, if the gateway knew it.
        pub accepted_by: Option<u64> as trailing,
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

    pub(super) fn options(&self) -> Option<&CallOptions> {
        self.extras.as_ref().map(|extras| &extras.options)
    }

    /// Returns how many receivers the response of the next attempt has.
    pub(crate) fn receivers(&self) -> usize {
        self.options().map_or(0, CallOptions::receivers)
    }

    pub(super) fn carries(&self) -> Option<CarriedResponse> {
        self.extras.as_ref()?.carries
    }

    /// Returns whether this is the callback with the result of another call.
    pub fn is_callback(&self) -> bool {
        self.carries().is_some()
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

    /// Returns the process and the start of the attempt that holds a slot, if there is one.
    pub(super) fn active_attempt(&self) -> Option<(PeerRun, u64)> {
        match self.phase {
            RequestPhase::Running { by, started_ms }
            | RequestPhase::Accepted { by, started_ms } => Some((by, started_ms)),
            _ => None,
        }
    }

    /// Returns whether an earlier attempt got a 202, and its report may still arrive.
    pub(super) fn is_report_overdue(&self) -> bool {
        self.last_overdue_report().is_some()
    }

    fn last_overdue_report(&self) -> Option<usize> {
        let mut attempts = self.history.iter();
        attempts.rposition(|attempt| {
            matches!(
                attempt.end,
                AttemptEnd::ReportTimedOut | AttemptEnd::PodEnded(_)
            )
        })
    }

    pub(super) fn flow(&self) -> FlowId {
        FlowId {
            function: self.function,
            client: self.client,
            receiver: self.carries().map_or(0, |response| response.receiver),
        }
    }

    /// Adds the request in its present phase to `flow`, or removes it, as `change` does with a
    /// counter.
    pub(super) fn count_in(&self, flow: &mut Flow, change: fn(&mut u64)) {
        match (self.phase, self.ready_class()) {
            (RequestPhase::Ready, ReadyClass::Unconditional) => change(&mut flow.unconditional),
            (RequestPhase::Ready, ReadyClass::NeedsRoom) => change(&mut flow.needing_room),
            _ if self.active_attempt().is_some() => change(&mut flow.in_flight),
            _ => {}
        }
    }

    pub(super) fn ready_class(&self) -> ReadyClass {
        if self.attempt_kind == AttemptKind::First && self.receivers() > 0 {
            ReadyClass::NeedsRoom
        } else {
            ReadyClass::Unconditional
        }
    }

    /// Returns the time until which the retry budget applies to a request that is failing.
    pub(super) fn budget_end_ms(&self, policy: &Policy) -> u64 {
        self.first_failure_ms.saturating_add(policy.postponement_ms)
    }

    /// Records a failed attempt after which the request is retried.
    pub(super) fn record_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.ready_order = None;
        if self.failures > 1 {
            self.attempt_kind = AttemptKind::Unpaid;
        }
    }

    pub(crate) fn record_attempt(&mut self, attempt: AttemptRecord) {
        if self.history.len() >= ATTEMPTS_KEPT {
            // The last overdue report stays, since its late success must still end the request.
            let overdue = self.last_overdue_report();
            self.history.remove(usize::from(overdue == Some(0)));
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
    fn a_report_stays_overdue_after_any_number_of_attempts() {
        let mut queued = QueuedRequest::default();
        let busy = std::iter::repeat_n(AttemptEnd::Status(429), 2 * ATTEMPTS_KEPT);
        for end in [AttemptEnd::ReportTimedOut].into_iter().chain(busy) {
            queued.record_attempt(AttemptRecord {
                try_number: 1,
                node: 7,
                started_ms: 1,
                ended_ms: 2,
                end,
            });
        }

        assert_eq!(queued.history.len(), ATTEMPTS_KEPT);
        assert!(queued.is_report_overdue());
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
