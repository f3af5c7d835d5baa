//! Logs each new dead letter as a warning. Beyond a limit per minute, it logs their number instead.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_api::dead_letters::FailureReason;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_store::state::queue::command::RequestRecord;
use slimfaas_store::state::queue::request::{AttemptEnd, QueuedRequest};
use slimfaas_telemetry::propagation::{self, Carrier};

/// The period to which [`LINES_MAX`] applies.
const PERIOD: Duration = Duration::from_secs(60);

/// Maximum lines about single dead letters in one period. A function may use no more of them than
/// it leaves to others.
const LINES_MAX: u64 = 1000;

/// The dead letters of the current period.
#[derive(Default)]
pub(super) struct DeadLetterLog {
    /// The end of the period, which starts with its first dead letter.
    period_end: Option<Instant>,
    lines: u64,
    functions: BTreeMap<FunctionId, LoggedCounts>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LoggedCounts {
    logged: u64,
    omitted: u64,
}

impl DeadLetterLog {
    /// Logs a dead letter, or counts it for the summary. The line has nothing of the request's or
    /// the response's content, which may be secret.
    pub(super) fn log(&mut self, dead: &RequestRecord, headers: &dyn Carrier) {
        self.period_end.get_or_insert_with(|| clock::now() + PERIOD);
        if !self.admit_line(&dead.function) {
            return;
        }

        let context = propagation::find_context(headers);
        let last_attempt = dead.queued.history.last();
        tracing::warn!(
            request = %dead.id,
            function = %dead.function,
            reason = failure_reason(&dead.queued).as_ref(),
            status = last_attempt.and_then(|attempt| attempt.end.status()),
            attempts = dead.queued.tries,
            trace_id = context.map(|context| tracing::field::display(context.trace)),
            span_id = context.map(|context| tracing::field::display(context.span)),
            "queued request failed and is a dead letter now; replay or delete it"
        );
    }

    /// Counts a dead letter, and returns whether it gets a line of its own.
    fn admit_line(&mut self, function: &FunctionId) -> bool {
        let counts = self.functions.entry(function.clone()).or_default();
        if counts.logged >= LINES_MAX - self.lines {
            counts.omitted += 1;
            return false;
        }

        counts.logged += 1;
        self.lines += 1;
        true
    }

    /// Waits for the end of the period, and logs its summary. This is cancellation safe.
    pub(super) async fn summarize_when_due(&mut self) {
        match self.period_end {
            Some(end) => tokio::time::sleep_until(end).await,
            None => std::future::pending().await,
        }
        self.summarize();
    }

    /// Logs the number of omitted lines for each function, and ends the period.
    fn summarize(&mut self) {
        self.period_end = None;
        self.lines = 0;

        for (function, counts) in std::mem::take(&mut self.functions) {
            if counts.omitted > 0 {
                tracing::warn!(
                    %function,
                    count = counts.omitted,
                    "further requests became dead letters in the last minute, too many to log each"
                );
            }
        }
    }
}

impl Drop for DeadLetterLog {
    fn drop(&mut self) {
        self.summarize();
    }
}

/// Returns the reason why a request became a dead letter.
pub fn failure_reason(queued: &QueuedRequest) -> FailureReason {
    let Some(attempt) = queued.history.last() else {
        // The request expired in the queue.
        return FailureReason::DeliveryTimeout;
    };

    match attempt.end {
        AttemptEnd::Status(_) | AttemptEnd::RetryAfter { .. } | AttemptEnd::Redirected { .. } => {
            if queued.was_retryable {
                FailureReason::RetriesExhausted
            } else {
                FailureReason::NonRetryableResponse
            }
        }
        AttemptEnd::Failed(_) | AttemptEnd::PeerLost | AttemptEnd::PodEnded(_) => {
            FailureReason::TransportError
        }
        AttemptEnd::Denied(_) | AttemptEnd::Undecided => FailureReason::AccessDenied,
        AttemptEnd::ReportTimedOut => FailureReason::CallbackTimeout,
        AttemptEnd::ReportedFailure => FailureReason::CallbackError,
        AttemptEnd::TimedOut
        | AttemptEnd::Returned
        | AttemptEnd::BodyUnavailable
        | AttemptEnd::ReportedSuccess
        | AttemptEnd::AcceptedBy(_)
        | AttemptEnd::AcceptedAsSuccess => FailureReason::DeliveryTimeout,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_leaves_lines_to_others_and_the_rest_is_counted() {
        let mut log = DeadLetterLog::default();
        let flooded = FunctionId::new("shop", "flooded");
        let other = FunctionId::new("shop", "other");

        for _ in 0..LINES_MAX + 1 {
            log.admit_line(&flooded);
        }
        let expected = LoggedCounts {
            logged: LINES_MAX / 2,
            omitted: LINES_MAX / 2 + 1,
        };
        assert_eq!(log.functions[&flooded], expected);
        assert!(log.admit_line(&other));

        log.summarize();
        assert!(log.admit_line(&flooded));
    }
}
