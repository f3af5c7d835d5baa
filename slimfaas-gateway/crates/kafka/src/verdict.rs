//! Classifies the gateway's response to a record. Pure.

use std::time::Duration;

use slimfaas_model::delivery;

/// Retry delays of a failed in-order delivery, in seconds. After the last one, the record goes to
/// the function's queue.
pub(crate) const RETRY_SECONDS: [u64; 5] = [1, 2, 4, 8, 16];

/// Initial backoff while the gateway accepts no records; doubles up to the maximum below.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The kind of route on which a record was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteKind {
    /// An asynchronous request or an event: the gateway responds.
    Async,
    /// A synchronous request: the function responds, unless the gateway rejects the request.
    Sync,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryVerdict {
    Delivered,
    /// The failure is unrelated to the record: retry until it is accepted.
    Wait,
    /// The function failed: retry a limited number of times.
    Failed,
    /// The rejection is permanent: do not retry.
    Rejected,
}

/// Classifies a complete response. `problem` is the problem type if the gateway itself rejected the
/// request.
pub(crate) fn classify(route: RouteKind, status: u16, problem: Option<&str>) -> DeliveryVerdict {
    match (route, status) {
        (RouteKind::Async, 200..=299) => DeliveryVerdict::Delivered,
        (RouteKind::Sync, _) if delivery::is_success(status) => DeliveryVerdict::Delivered,
        // Only these are about the record. Others, such as 403 and 404, come from a configuration
        // that can be corrected.
        (RouteKind::Async, 400 | 413 | 414 | 415 | 422 | 431) => DeliveryVerdict::Rejected,
        (RouteKind::Async, _) | (RouteKind::Sync, 408 | 425 | 429) => DeliveryVerdict::Wait,
        // The queue follows redirects: only the gateway knows whether a `Location` names the
        // function's replica.
        (RouteKind::Sync, 300..=499) => DeliveryVerdict::Rejected,
        // A record may be what makes the function crash or hang.
        (RouteKind::Sync, _) => match problem {
            None | Some("response-failed" | "response-timeout") => DeliveryVerdict::Failed,
            Some(_) => DeliveryVerdict::Wait,
        },
    }
}

/// Extracts the problem type from the body of a gateway's rejection.
pub(crate) fn problem(body: &[u8]) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct ProblemType {
        r#type: String,
    }

    let ProblemType { r#type } = serde_json::from_slice(body).ok()?;
    r#type
        .strip_prefix("urn:slimfaas:problem:")
        .map(str::to_owned)
}

/// Returns the delay before the next attempt, after `waits` consecutive delays.
pub(crate) fn backoff(waits: u32) -> Duration {
    BACKOFF_MIN
        .saturating_mul(1 << waits.min(10))
        .min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(route: RouteKind, status: u16, problem: Option<&str>, expected: DeliveryVerdict) {
        assert_eq!(classify(route, status, problem), expected);
    }

    #[test]
    fn classifies_responses_by_route_and_status() {
        use DeliveryVerdict::{Delivered, Failed, Rejected, Wait};
        use RouteKind::{Async, Sync};

        check(Async, 202, None, Delivered);
        check(Async, 204, None, Delivered);
        check(Async, 429, Some("queue-full"), Wait);
        check(Async, 503, Some("queue-unavailable"), Wait);
        check(Async, 404, None, Wait);
        check(Async, 403, Some("unknown-host"), Wait);
        check(Async, 413, Some("body-too-large"), Rejected);

        check(Sync, 200, None, Delivered);
        check(Sync, 303, None, Delivered);
        check(Sync, 302, None, Rejected);
        check(Sync, 307, None, Rejected);
        check(Sync, 422, None, Rejected);
        check(Sync, 429, None, Wait);
        check(Sync, 500, None, Failed);
        check(Sync, 503, None, Failed);
        check(Sync, 503, Some("wake-timeout"), Wait);
        check(Sync, 503, Some("response-failed"), Failed);
    }

    #[test]
    fn a_rejection_of_the_gateway_has_a_name() {
        assert_eq!(
            problem(br#"{"type":"urn:slimfaas:problem:queue-full","status":429}"#).as_deref(),
            Some("queue-full")
        );
        assert_eq!(problem(br#"{"type":"about:blank"}"#), None);
        assert_eq!(problem(b"oops"), None);
    }

    #[test]
    fn backoff_grows_to_a_limit() {
        assert_eq!(
            [0, 2, 90].map(|waits| backoff(waits).as_millis()),
            [100, 400, 2000]
        );
    }
}
