//! Classifies the gateway's response to a record. Pure.

use http::{HeaderMap, header};
use serde::Deserialize;
use slimfaas_model::queue::delivery::{self, PROBLEM_CONTENT_TYPE};

/// The kind of route on which a record is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteKind {
    /// An asynchronous call: the gateway responds once it has stored the request.
    Queue,
    /// A synchronous call: the function responds, unless the gateway rejects the request.
    Sync,
    /// An event: the gateway responds with a report of its deliveries.
    Event,
}

/// The meaning of a response. Among the deliveries of an event, a later variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeliveryVerdict {
    Delivered,
    /// The gateway accepts no records: retry until it does.
    Wait,
    /// The rejection is permanent: do not retry.
    Rejected,
    /// The function failed, and a retry may succeed.
    Failed(Failure),
}

/// A failure of a function, from the most to the least likely to be caused by the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Failure {
    /// The handler failed, crashed or timed out.
    Error,
    /// The function says that it, or something that it needs, is down.
    Unavailable,
    /// The function asks for fewer requests, or did not get the record.
    Busy,
}

/// Classifies a complete response by its status, its [`problem`] type and the start of its body.
pub(crate) fn classify(
    route: RouteKind,
    status: u16,
    problem: Option<&str>,
    body: &[u8],
) -> DeliveryVerdict {
    match (route, status) {
        (RouteKind::Sync, _) => classify_call(status, problem),
        (RouteKind::Queue, 200..=299) => DeliveryVerdict::Delivered,
        (RouteKind::Event, 200..=299) => {
            EventReport::parse(body).map_or(DeliveryVerdict::Wait, |report| report.verdict())
        }
        _ => classify_rejection(status),
    }
}

fn classify_rejection(status: u16) -> DeliveryVerdict {
    match status {
        // Only these are about the record. Others, such as 403 and 404, come from a configuration
        // that can be corrected.
        400 | 413 | 414 | 415 | 422 | 431 => DeliveryVerdict::Rejected,
        _ => DeliveryVerdict::Wait,
    }
}

/// `problem` is the problem type if the gateway itself rejected the call.
fn classify_call(status: u16, problem: Option<&str>) -> DeliveryVerdict {
    match problem {
        // A function may echo a record that looks like a problem.
        _ if delivery::is_success(status) => DeliveryVerdict::Delivered,
        None => classify_function_status(status),
        // A record may be what makes the function crash or hang.
        Some("response-failed" | "response-timeout") => DeliveryVerdict::Failed(Failure::Error),
        Some(_) => classify_rejection(status),
    }
}

fn classify_function_status(status: u16) -> DeliveryVerdict {
    match status {
        _ if delivery::is_success(status) => DeliveryVerdict::Delivered,
        408 | 425 | 429 => DeliveryVerdict::Failed(Failure::Busy),
        // The queue follows redirects: only the gateway knows whether a `Location` names the
        // function's replica.
        300..=499 => DeliveryVerdict::Rejected,
        502..=504 => DeliveryVerdict::Failed(Failure::Unavailable),
        _ => DeliveryVerdict::Failed(Failure::Error),
    }
}

/// The gateway's report of an event. Outcomes are text, since a newer gateway may have more.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EventReport {
    deliveries: Vec<ReportedDelivery>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReportedDelivery {
    outcome: String,
    status: Option<u16>,
    #[serde(default)]
    transient: bool,
    #[serde(default)]
    attempts: u32,
}

impl EventReport {
    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        serde_json::from_slice(body).ok()
    }

    /// Returns whether a subscriber responded with `status`.
    pub(crate) fn has_status(&self, status: u16) -> bool {
        self.deliveries
            .iter()
            .any(|delivery| delivery.status == Some(status))
    }

    /// Combines the verdicts of the deliveries. A subscriber that sleeps without `WakeOnEvent` has
    /// chosen to miss events, so it has none. One whose replicas are not ready is `unreachable`.
    fn verdict(&self) -> DeliveryVerdict {
        self.deliveries
            .iter()
            .filter(|delivery| delivery.outcome != "asleep")
            .map(ReportedDelivery::verdict)
            .max()
            .unwrap_or(DeliveryVerdict::Failed(Failure::Busy))
    }
}

impl ReportedDelivery {
    fn verdict(&self) -> DeliveryVerdict {
        match (&*self.outcome, self.status) {
            ("stored" | "delivered", _) => DeliveryVerdict::Delivered,
            ("refused", Some(status)) => match classify_function_status(status) {
                failed @ DeliveryVerdict::Failed(_) => failed,
                _ if self.transient => DeliveryVerdict::Failed(Failure::Error),
                _ => DeliveryVerdict::Rejected,
            },
            ("failed" | "timed-out", _) => DeliveryVerdict::Failed(Failure::Error),
            // The event may be what ended the replica.
            ("gone", _) if self.attempts > 0 => DeliveryVerdict::Failed(Failure::Error),
            _ => DeliveryVerdict::Failed(Failure::Busy),
        }
    }
}

/// Extracts the problem type from the body of a gateway's rejection. One that a function passes on
/// is that function's failure, and has none.
pub(crate) fn problem(headers: &HeaderMap, body: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct ProblemType {
        r#type: String,
    }

    let content_type = headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    if content_type != PROBLEM_CONTENT_TYPE || delivery::is_relayed_problem(headers) {
        return None;
    }

    let ProblemType { r#type } = serde_json::from_slice(body).ok()?;
    r#type
        .strip_prefix("urn:slimfaas:problem:")
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::DeliveryVerdict::{Delivered, Failed, Rejected, Wait};
    use super::Failure::{Busy, Error, Unavailable};
    use super::*;

    #[track_caller]
    fn check(route: RouteKind, status: u16, problem: Option<&str>, expected: DeliveryVerdict) {
        assert_eq!(classify(route, status, problem, b""), expected);
    }

    #[test]
    fn classifies_responses_by_route_and_status() {
        use RouteKind::{Event, Queue, Sync};

        check(Queue, 202, None, Delivered);
        check(Queue, 429, Some("queue-full"), Wait);
        check(Queue, 503, Some("queue-unavailable"), Wait);
        check(Queue, 404, None, Wait);
        check(Queue, 403, Some("unknown-host"), Wait);
        check(Queue, 413, Some("body-too-large"), Rejected);

        check(Event, 204, None, Wait);
        check(Event, 429, Some("events-full"), Wait);
        check(Event, 400, Some("invalid-event"), Rejected);

        check(Sync, 200, None, Delivered);
        check(Sync, 200, Some("echoed"), Delivered);
        check(Sync, 303, None, Delivered);
        check(Sync, 302, None, Rejected);
        check(Sync, 307, None, Rejected);
        check(Sync, 422, None, Rejected);
        check(Sync, 429, None, Failed(Busy));
        check(Sync, 500, None, Failed(Error));
        check(Sync, 503, None, Failed(Unavailable));
        check(Sync, 413, Some("body-too-large"), Rejected);
        check(Sync, 503, Some("wake-timeout"), Wait);
        check(Sync, 503, Some("response-failed"), Failed(Error));
    }

    #[test]
    fn classifies_the_report_of_an_event() {
        let ended = |outcome: &str| json!({"Outcome": outcome});
        let refused = |status: u16| json!({"Outcome": "refused", "Status": status});
        let retried = json!({"Outcome": "refused", "Status": 409, "Transient": true});
        let not_ready = json!({"Outcome": "unreachable", "Attempts": 0, "Transient": true});
        let gone = |attempts: u32| json!({"Outcome": "gone", "Attempts": attempts});

        let cases: [(Vec<Value>, DeliveryVerdict); 12] = [
            (vec![ended("delivered"), not_ready], Failed(Busy)),
            (vec![gone(0)], Failed(Busy)),
            (vec![gone(1)], Failed(Error)),
            (vec![ended("stored"), ended("delivered")], Delivered),
            (vec![ended("delivered"), ended("asleep")], Delivered),
            (vec![ended("asleep")], Failed(Busy)),
            (vec![], Failed(Busy)),
            (vec![ended("stored"), refused(503)], Failed(Unavailable)),
            (vec![ended("timed-out"), ended("not-woken")], Failed(Busy)),
            (vec![refused(422), refused(500)], Failed(Error)),
            (vec![ended("delivered"), refused(422)], Rejected),
            (vec![retried], Failed(Error)),
        ];
        for (deliveries, expected) in cases {
            let report = json!({"Deliveries": deliveries}).to_string();
            let found = classify(RouteKind::Event, 200, None, report.as_bytes());
            assert_eq!(found, expected, "{report}");
        }
    }

    fn with_content_type(content_type: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        headers
    }

    #[test]
    fn a_rejection_that_a_function_passes_on_is_its_failure() {
        let body = br#"{"type":"urn:slimfaas:problem:wake-timeout","status":503}"#;
        let mut headers = with_content_type(PROBLEM_CONTENT_TYPE);
        delivery::mark_relayed_problem(503, &mut headers);

        let name = problem(&headers, body);

        check(RouteKind::Sync, 503, name.as_deref(), Failed(Unavailable));
    }

    #[test]
    fn a_rejection_of_the_gateway_has_a_name() {
        let body = br#"{"type":"urn:slimfaas:problem:queue-full","status":429}"#;
        let name = |body: &[u8]| problem(&with_content_type(PROBLEM_CONTENT_TYPE), body);

        assert_eq!(name(body).as_deref(), Some("queue-full"));
        assert_eq!(name(br#"{"type":"about:blank"}"#), None);
        assert_eq!(name(b"oops"), None);
        assert_eq!(problem(&with_content_type("application/json"), body), None);
    }
}
