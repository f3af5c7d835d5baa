//! Decides what follows the end of an attempt.

use slimfaas_model::id::RequestId;
use slimfaas_model::queue::delivery::{self, ResponseClass};

use crate::state::queue::request::{AttemptEnd, AttemptKind, Policy, QueuedRequest};

/// Status with which a function announces that it will send a completion report.
pub(super) const ACCEPTED: u16 = 202;

const TOO_MANY_REQUESTS: u16 = 429;

/// Statuses that describe the server and not the request (RFC 9110 §15.6).
const UNAVAILABLE_STATUSES: [u16; 3] = [502, 503, 504];

/// Delay before a request whose body was unavailable is assigned again. The next request takes its
/// slot meanwhile, so one body cannot block a queue.
pub(crate) const BODY_DELAY_MS: u64 = 100;

/// Number of attempts that may be lost with their peer without using up a retry. It is limited
/// because the request may be what crashes the peers.
pub(crate) const LOSSES_FREE: u32 = 5;

/// Number of denials in a row that a request outlasts. A peer's view may lag behind the one by which
/// the request was accepted.
const DENIALS_FREE: u32 = 3;

/// Number of attempts in a row for which a request waits for valid rules: about a day.
const UNDECIDED_MAX: u32 = 2880;

/// Delay after an attempt that was not authorized. It doubles with each one, up to the maximum.
const DENIAL_DELAY_MS: u64 = 1250;
const DENIAL_DELAY_MAX_MS: u64 = 30_000;

/// Jitter lengthens a retry delay by up to this fraction, and by at most the maximum.
const JITTER_DIVISOR: u64 = 5;
const JITTER_MAX_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextAction {
    /// The request is done.
    Done,
    /// The function responded with 202: wait for its completion report.
    AwaitReport,
    /// Retry after this many milliseconds.
    Retry(u64),
    /// Retry after this many milliseconds. The attempt has failed, but uses up no retry.
    ExcusedRetry(u64),
    /// Repeat the attempt after this many milliseconds, as if it had not been made.
    UncountedRetry(u64),
    /// No retry is left, or a retry cannot succeed.
    Dead,
}

/// Decides the next action. The counters of `queued` include the attempt that has ended, except for
/// `failures`.
pub(crate) fn decide(
    policy: &Policy,
    queued: &QueuedRequest,
    end: &AttemptEnd,
    now_ms: u64,
) -> NextAction {
    let denials = queued.denials;
    match end {
        AttemptEnd::Status(status)
        | AttemptEnd::Redirected { status, .. }
        | AttemptEnd::RetryAfter { status, .. } => {
            match delivery::classify(*status, &policy.retry_statuses) {
                _ if *status == ACCEPTED => NextAction::AwaitReport,
                ResponseClass::Success => NextAction::Done,
                ResponseClass::TransientFailure => retry(policy, queued, end, now_ms),
                ResponseClass::PermanentFailure => NextAction::Dead,
            }
        }
        AttemptEnd::AcceptedBy(_) => NextAction::AwaitReport,
        AttemptEnd::ReportedSuccess | AttemptEnd::AcceptedAsSuccess => NextAction::Done,
        AttemptEnd::Denied(_) if denials > DENIALS_FREE => NextAction::Dead,
        AttemptEnd::Undecided if denials > UNDECIDED_MAX => NextAction::Dead,
        AttemptEnd::Denied(_) | AttemptEnd::Undecided => {
            NextAction::UncountedRetry(denial_delay_ms(denials))
        }
        // The next request would overtake it during a delay. The peer has already paused, so a
        // function without replicas causes no busy loop.
        AttemptEnd::Returned => NextAction::UncountedRetry(0),
        AttemptEnd::BodyUnavailable => NextAction::UncountedRetry(BODY_DELAY_MS),
        AttemptEnd::PeerLost if queued.losses <= LOSSES_FREE => NextAction::UncountedRetry(0),
        // The function may not have finished: delivery is at least once, whatever `retry_statuses`
        // lists.
        AttemptEnd::PeerLost
        | AttemptEnd::TimedOut
        | AttemptEnd::ReportTimedOut
        | AttemptEnd::PodEnded(_)
        | AttemptEnd::ReportedFailure
        | AttemptEnd::Failed(_) => retry(policy, queued, end, now_ms),
    }
}

/// Returns whether no retry follows the attempt with this number, counted from 1.
pub(crate) fn is_last(policy: &Policy, try_number: u32) -> bool {
    try_number as usize > policy.retry_delays_ms.len()
}

/// Returns whether an attempt uses up no retry if it has failed: a postponed one, a 429, and an
/// outage's status for a call whose successors would overtake it as a dead letter.
fn is_excused(policy: &Policy, queued: &QueuedRequest, end: &AttemptEnd, now_ms: u64) -> bool {
    if queued.attempt_kind == AttemptKind::Released {
        return true;
    }
    if now_ms >= queued.budget_end_ms(policy) {
        return false;
    }

    match end.status() {
        Some(TOO_MANY_REQUESTS) => true,
        Some(status) => queued.ordering().is_some() && UNAVAILABLE_STATUSES.contains(&status),
        None => false,
    }
}

/// Lengthens a retry delay by an amount that differs between requests and attempts, so that calls
/// that failed together are not retried together. All gateways compute the same amount.
pub(crate) fn with_jitter(delay_ms: u64, id: RequestId, attempt: u32) -> u64 {
    let (_, random_half) = id.0.split_last_chunk().expect("an id has 16 bytes");
    let seed = u64::from_be_bytes(*random_half).wrapping_add(attempt.into());

    let jitter_max_ms = (delay_ms / JITTER_DIVISOR).min(JITTER_MAX_MS);
    delay_ms.saturating_add(scramble(seed) % (jitter_max_ms + 1))
}

/// Maps similar seeds to unrelated numbers (SplitMix64). It is written out because a library may
/// change its results, and an apply rule must not.
fn scramble(seed: u64) -> u64 {
    let mut bits = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

fn denial_delay_ms(denials: u32) -> u64 {
    let factor = 2_u64.saturating_pow(denials.saturating_sub(1));
    DENIAL_DELAY_MS
        .saturating_mul(factor)
        .min(DENIAL_DELAY_MAX_MS)
}

/// Decides on a failure that may be retried. After excused failures, the last delay is repeated.
fn retry(policy: &Policy, queued: &QueuedRequest, end: &AttemptEnd, now_ms: u64) -> NextAction {
    let delays_ms = &policy.retry_delays_ms;
    let next_delay_ms = delays_ms.get(queued.failures as usize);
    let Some(&delay_ms) = next_delay_ms.or(delays_ms.last()) else {
        return NextAction::Dead;
    };

    let delay_ms = match end {
        AttemptEnd::RetryAfter {
            delay_ms: asked_ms, ..
        } => delay_ms.max(*asked_ms),
        _ => delay_ms,
    };
    if is_excused(policy, queued, end, now_ms) {
        NextAction::ExcusedRetry(delay_ms)
    } else if is_last(policy, queued.tries) {
        NextAction::Dead
    } else {
        NextAction::Retry(delay_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(tries: u32, losses: u32) -> QueuedRequest {
        QueuedRequest {
            tries,
            losses,
            failures: tries - 1,
            ..QueuedRequest::default()
        }
    }

    #[track_caller]
    fn check(tries: u32, end: AttemptEnd, expected: NextAction) {
        let policy = Policy {
            timeout_ms: 1000,
            retry_delays_ms: vec![20, 40],
            retry_statuses: vec![500, 404],
            ..Policy::default()
        };
        assert_eq!(
            decide(&policy, &counts(tries, 0), &end, 0),
            expected,
            "{end:?}"
        );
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
        check(3, AttemptEnd::Returned, NextAction::UncountedRetry(0));
        check(
            3,
            AttemptEnd::BodyUnavailable,
            NextAction::UncountedRetry(BODY_DELAY_MS),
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
            ..Policy::default()
        };

        assert_eq!(
            decide(&policy, &counts(1, LOSSES_FREE), &AttemptEnd::PeerLost, 0),
            NextAction::UncountedRetry(0)
        );
        assert_eq!(
            decide(
                &policy,
                &counts(1, LOSSES_FREE + 1),
                &AttemptEnd::PeerLost,
                0
            ),
            NextAction::Retry(20)
        );
        assert_eq!(
            decide(
                &policy,
                &counts(2, LOSSES_FREE + 2),
                &AttemptEnd::PeerLost,
                0
            ),
            NextAction::Dead
        );
    }

    #[test]
    fn only_a_repeated_denial_ends_a_request_and_none_uses_a_retry() {
        let policy = Policy {
            timeout_ms: 1000,
            retry_delays_ms: Vec::new(),
            retry_statuses: Vec::new(),
            ..Policy::default()
        };
        let denied = AttemptEnd::Denied(String::new());

        for (end, denials, expected) in [
            (&denied, 1, NextAction::UncountedRetry(1250)),
            (&denied, 3, NextAction::UncountedRetry(5000)),
            (&denied, 4, NextAction::Dead),
            (
                &AttemptEnd::Undecided,
                4,
                NextAction::UncountedRetry(10_000),
            ),
            (
                &AttemptEnd::Undecided,
                2880,
                NextAction::UncountedRetry(30_000),
            ),
            (&AttemptEnd::Undecided, 2881, NextAction::Dead),
        ] {
            let counts = QueuedRequest {
                denials,
                ..counts(1, 0)
            };
            assert_eq!(
                decide(&policy, &counts, end, 0),
                expected,
                "{end:?} {denials}"
            );
        }
    }

    #[test]
    fn is_last_after_all_retries() {
        let policy = Policy {
            timeout_ms: 1000,
            retry_delays_ms: vec![20, 40],
            retry_statuses: Vec::new(),
            ..Policy::default()
        };

        assert_eq!(
            [1, 2, 3, 4].map(|number| is_last(&policy, number)),
            [false, false, true, true]
        );
    }
}
