//! What the gateway's answer means for a record.

use std::time::Duration;

/// After failures of a function that gets its records in order, before the record goes to its queue.
pub const RETRY_SECONDS: [u64; 5] = [1, 2, 4, 8, 16];

/// Between two tries of the one record that tries for all: doubled from the first to the last.
const WAIT_FIRST: Duration = Duration::from_millis(100);
const WAIT_LAST: Duration = Duration::from_secs(2);

/// How a record was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// As an asynchronous call or an event: the answer is the gateway's.
    Handover,
    /// As a synchronous call: the answer is the function's, unless the gateway rejected the call.
    Call,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Delivered,
    /// Nothing is wrong with the record: try again until it is taken.
    Wait,
    /// The function failed: try again, but not for ever.
    Failed,
    /// No further try can help.
    Rejected,
}

/// `problem`: the name of the gateway's rejection, if it is one.
pub fn judge(route: Route, status: u16, problem: Option<&str>) -> Verdict {
    match (route, status) {
        (Route::Handover, 200..=299) | (Route::Call, 200..=399) => Verdict::Delivered,
        // Only these are about the record. Others, such as 403 and 404, come from a configuration that can be corrected.
        (Route::Handover, 400 | 413 | 414 | 415 | 422 | 431) => Verdict::Rejected,
        (Route::Handover, _) | (Route::Call, 408 | 425 | 429) => Verdict::Wait,
        (Route::Call, 400..=499) => Verdict::Rejected,
        // A record may be what makes the function crash or hang.
        (Route::Call, _) => match problem {
            None | Some("response-failed" | "response-timeout") => Verdict::Failed,
            Some(_) => Verdict::Wait,
        },
    }
}

/// The name in the gateway's description of a rejection.
pub fn problem(body: &[u8]) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct ProblemType {
        r#type: String,
    }
    let ProblemType { r#type } = serde_json::from_slice(body).ok()?;
    r#type.strip_prefix("urn:slimfaas:problem:").map(str::to_owned)
}

/// Until the next try. `waits`: how many there have been in a row.
pub fn wait(waits: u32) -> Duration {
    WAIT_FIRST.saturating_mul(1 << waits.min(10)).min(WAIT_LAST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_judged_by_who_gave_them() {
        use Route::{Call, Handover};
        use Verdict::{Delivered, Failed, Rejected, Wait};
        let check = |route, status, problem, expected| {
            assert_eq!(judge(route, status, problem), expected, "{route:?} {status} {problem:?}");
        };
        check(Handover, 202, None, Delivered);
        check(Handover, 204, None, Delivered);
        check(Handover, 429, Some("queue-full"), Wait);
        check(Handover, 503, Some("queue-unavailable"), Wait);
        check(Handover, 404, None, Wait);
        check(Handover, 403, Some("unknown-host"), Wait);
        check(Handover, 413, Some("body-too-large"), Rejected);
        check(Call, 200, None, Delivered);
        check(Call, 302, None, Delivered);
        check(Call, 422, None, Rejected);
        check(Call, 429, None, Wait);
        check(Call, 500, None, Failed);
        check(Call, 503, None, Failed);
        check(Call, 503, Some("wake-timeout"), Wait);
        check(Call, 503, Some("response-failed"), Failed);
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
    fn waits_grow_to_a_limit() {
        assert_eq!([0, 2, 90].map(|waits| wait(waits).as_millis()), [100, 400, 2000]);
    }
}
