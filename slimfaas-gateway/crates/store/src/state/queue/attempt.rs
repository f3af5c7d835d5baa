//! Attempts to deliver a request: their policy and their outcomes.

use slimfaas_model::codec::{fixed, record, tagged};
use slimfaas_model::queue::delivery::CompleteResponse;
use slimfaas_model::spec::WhenFull;
use slimfaas_model::time::duration::millis;

use crate::state::error_text;

record! {
    /// The present settings of a function, which apply to all requests in its queue.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Policy {
        /// Timeout in milliseconds from sending the request to the end of the response, and from a
        /// 202 to its completion report.
        pub timeout_ms: u64,
        /// Delay before each retry in milliseconds.
        pub retry_delays_ms: Vec<u64>,
        /// HTTP status codes that cause a retry.
        pub retry_statuses: Vec<u16>,
        /// Milliseconds from the first failure for which the retry budget applies; zero for none.
        pub postponement_ms: u64,
        /// Whether the client's finished data makes room for its new requests and responses.
        pub when_full: WhenFull,
        /// Minimum time between the starts of two attempts, in microseconds; zero for no limit.
        pub interval_us: u64,
        /// Retention of new results in milliseconds; zero if new calls keep none.
        pub result_ttl_ms: u64,
    }
}

impl Policy {
    /// Returns the policy of callbacks to other servers, whose retries take about four hours. They
    /// have no retry budget, since one server's failures say nothing about another.
    pub(super) fn of_callbacks() -> Self {
        let delays_secs = [
            1, 2, 4, 8, 15, 30, 60, 120, 300, 600, 1800, 3600, 3600, 3600,
        ];
        Self {
            timeout_ms: 30_000,
            retry_delays_ms: delays_secs.map(|secs| secs * 1000).to_vec(),
            retry_statuses: vec![408, 429, 500, 502, 503, 504],
            ..Self::default()
        }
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
        /// The completion report after a 202 timed out.
        ReportTimedOut = 5,
        /// The function reported a failure.
        ReportedFailure = 6,
        /// The function reported success.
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
        /// The function responded with 202, and has declared that this is a success.
        AcceptedAsSuccess = 10,
        /// The request was not sent, because its caller may no longer send it.
        Denied(String as error_text) = 11,
        /// The request was not sent, because the rules that decide whether its caller may send it
        /// are invalid, or unknown to the peer.
        Undecided = 12,
        /// The pod instance with this id responded with 202, and will send a completion report.
        AcceptedBy(u64 as fixed) = 13,
        /// The pod that had responded with 202 has ended without a report, in this way.
        PodEnded(String as error_text) = 14,
        /// The request was not sent, because the peer could not get its body, or has no memory for
        /// it.
        BodyUnavailable = 15,
    }
}

tagged! {
    /// The content of a completion report. Of two reports on one attempt, the greater counts.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum ReportedOutcome {
        /// A failure of whichever attempt is in progress, as SlimFaas (.NET) reports it.
        Failure = 0,
        /// A failure of the attempt with this sequence number.
        FailureOf(u32) = 1,
        /// A success whose sender is not identified, and so may be anyone who knows the call's id.
        AnonymousSuccess = 2,
        /// A success from a replica of the function, or from one of its internal callers.
        Success = 3,
    }
}

impl From<ReportedOutcome> for AttemptEnd {
    fn from(report: ReportedOutcome) -> Self {
        match report {
            ReportedOutcome::Failure | ReportedOutcome::FailureOf(_) => Self::ReportedFailure,
            ReportedOutcome::AnonymousSuccess | ReportedOutcome::Success => Self::ReportedSuccess,
        }
    }
}

impl AttemptEnd {
    /// Returns the status of the response, if the attempt got a complete one.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Status(status)
            | Self::RetryAfter { status, .. }
            | Self::Redirected { status, .. } => Some(*status),
            Self::AcceptedAsSuccess | Self::AcceptedBy(_) => Some(202),
            _ => None,
        }
    }

    /// Returns whether the peer has given the request back without an outcome.
    pub(super) fn is_given_back(&self) -> bool {
        matches!(self, Self::Returned | Self::BodyUnavailable)
    }

    /// Returns whether the attempt has ended at its authorization.
    pub(super) fn is_unauthorized(&self) -> bool {
        matches!(self, Self::Denied(_) | Self::Undecided)
    }

    /// Returns whether only the state machine may end an attempt like this, not the delivering
    /// peer.
    pub(super) fn is_decided_by_state(&self) -> bool {
        matches!(
            self,
            Self::PeerLost
                | Self::PodEnded(_)
                | Self::ReportTimedOut
                | Self::ReportedFailure
                | Self::ReportedSuccess
        )
    }
}

impl From<CompleteResponse> for AttemptEnd {
    fn from(response: CompleteResponse) -> Self {
        let status = response.status;
        if let Some(error) = response.redirect_error {
            let error = error_text::truncate(&error).to_owned();
            return Self::Redirected { status, error };
        }

        match millis(response.retry_after) {
            0 => Self::Status(status),
            delay_ms => Self::RetryAfter { status, delay_ms },
        }
    }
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
