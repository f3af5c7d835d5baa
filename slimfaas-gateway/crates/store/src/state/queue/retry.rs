//! Decides what follows the end of an attempt.

use slimfaas_model::delivery::{self, ResponseClass};

use crate::state::queue::request::{AttemptEnd, Policy};

/// Status with which a function announces that it will send a completion report.
pub(super) const ACCEPTED: u16 = 202;

/// Delay before a request that a peer returned unsent is assigned again, so that a function that
/// loses its replicas does not cause a busy loop.
pub(crate) const RETURNED_DELAY_MS: u64 = 100;

/// Number of attempts that may be lost with their peer without using up a retry. It is limited
/// because the request may be what crashes the peers.
pub(crate) const LOSSES_FREE: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextAction {
    /// The request is done.
    Done,
    /// The function responded with 202: wait for its completion report.
    AwaitReport,
    /// Retry after this many milliseconds.
    Retry(u64),
    /// Repeat the attempt after this many milliseconds, without using up a retry.
    UncountedRetry(u64),
    /// No retry is left, or a retry cannot succeed.
    Dead,
}

/// Decides the next action. `tries` and `losses` (attempts lost with their peer) include the
/// attempt that ended.
pub(crate) fn decide(policy: &Policy, tries: u32, losses: u32, end: &AttemptEnd) -> NextAction {
    match end {
        AttemptEnd::Status(status) | AttemptEnd::Redirected { status, .. } => {
            after_response(policy, tries, *status, 0)
        }
        AttemptEnd::RetryAfter { status, delay_ms } => {
            after_response(policy, tries, *status, *delay_ms)
        }
        AttemptEnd::ReportedSuccess | AttemptEnd::AcceptedAsSuccess => NextAction::Done,
        AttemptEnd::Returned => NextAction::UncountedRetry(RETURNED_DELAY_MS),
        AttemptEnd::PeerLost if losses <= LOSSES_FREE => NextAction::UncountedRetry(0),
        // The function may not have finished: delivery is at least once, whatever `retry_statuses`
        // lists.
        AttemptEnd::PeerLost
        | AttemptEnd::TimedOut
        | AttemptEnd::ReportTimedOut
        | AttemptEnd::ReportedFailure
        | AttemptEnd::Failed(_) => retry(policy, tries, 0),
    }
}

/// Returns whether no retry follows the attempt with this number, counted from 1.
pub(crate) fn is_last(policy: &Policy, try_number: u32) -> bool {
    delay(policy, try_number).is_none()
}

fn after_response(policy: &Policy, tries: u32, status: u16, retry_after_ms: u64) -> NextAction {
    if status == ACCEPTED {
        return NextAction::AwaitReport;
    }

    match delivery::classify(status, &policy.retry_statuses) {
        ResponseClass::Success => NextAction::Done,
        ResponseClass::TransientFailure => retry(policy, tries, retry_after_ms),
        ResponseClass::PermanentFailure => NextAction::Dead,
    }
}

fn retry(policy: &Policy, tries: u32, retry_after_ms: u64) -> NextAction {
    match delay(policy, tries) {
        Some(delay_ms) => NextAction::Retry(delay_ms.max(retry_after_ms)),
        None => NextAction::Dead,
    }
}

fn delay(policy: &Policy, tries: u32) -> Option<u64> {
    let index = usize::try_from(tries.saturating_sub(1)).ok()?;
    policy.retry_delays_ms.get(index).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(tries: u32, end: AttemptEnd, expected: NextAction) {
        let policy = Policy {
            timeout_ms: 1000,
            retry_delays_ms: vec![20, 40],
            retry_statuses: vec![500, 404],
        };
        assert_eq!(decide(&policy, tries, 0, &end), expected, "{end:?}");
    }

    #[test]
    fn decides_by_end_and_tries() {
        check(1, AttemptEnd::Status(200), NextAction::Done);
        check(1, AttemptEnd::Status(303), NextAction::Done);
        check(
            1,
            AttemptEnd::Redirected {
                status: 302,
                error: String::new(),
            },
            NextAction::Dead,
        );
        check(1, AttemptEnd::Status(202), NextAction::AwaitReport);
        check(1, AttemptEnd::AcceptedAsSuccess, NextAction::Done);
        check(1, AttemptEnd::Status(400), NextAction::Dead);
        check(1, AttemptEnd::Status(504), NextAction::Dead);

        check(1, AttemptEnd::Status(404), NextAction::Retry(20));
        check(1, AttemptEnd::Status(500), NextAction::Retry(20));
        check(2, AttemptEnd::Status(500), NextAction::Retry(40));
        check(3, AttemptEnd::Status(500), NextAction::Dead);

        check(1, AttemptEnd::TimedOut, NextAction::Retry(20));
        check(1, AttemptEnd::ReportTimedOut, NextAction::Retry(20));
        check(1, AttemptEnd::ReportedFailure, NextAction::Retry(20));
        check(
            3,
            AttemptEnd::Failed("refused".to_owned()),
            NextAction::Dead,
        );

        check(3, AttemptEnd::ReportedSuccess, NextAction::Done);
        check(
            3,
            AttemptEnd::Returned,
            NextAction::UncountedRetry(RETURNED_DELAY_MS),
        );
        check(3, AttemptEnd::PeerLost, NextAction::UncountedRetry(0));
    }

    #[test]
    fn retry_after_only_lengthens_the_delay_of_a_retry() {
        let end = |status, delay_ms| AttemptEnd::RetryAfter { status, delay_ms };
        check(1, end(500, 7000), NextAction::Retry(7000));
        check(1, end(500, 5), NextAction::Retry(20));
        check(3, end(500, 7000), NextAction::Dead);
        check(1, end(400, 7000), NextAction::Dead);
        check(1, end(200, 7000), NextAction::Done);
        check(1, end(202, 7000), NextAction::AwaitReport);
    }

    #[test]
    fn repeated_peer_losses_count_as_tries() {
        let policy = Policy {
            timeout_ms: 1000,
            retry_delays_ms: vec![20],
            retry_statuses: Vec::new(),
        };

        assert_eq!(
            decide(&policy, 1, LOSSES_FREE, &AttemptEnd::PeerLost),
            NextAction::UncountedRetry(0)
        );
        assert_eq!(
            decide(&policy, 1, LOSSES_FREE + 1, &AttemptEnd::PeerLost),
            NextAction::Retry(20)
        );
        assert_eq!(
            decide(&policy, 2, LOSSES_FREE + 2, &AttemptEnd::PeerLost),
            NextAction::Dead
        );
    }

    #[test]
    fn is_last_after_all_retries() {
        let policy = Policy {
            timeout_ms: 1000,
            retry_delays_ms: vec![20, 40],
            retry_statuses: Vec::new(),
        };

        assert_eq!(
            [1, 2, 3, 4].map(|number| is_last(&policy, number)),
            [false, false, true, true]
        );
    }
}
