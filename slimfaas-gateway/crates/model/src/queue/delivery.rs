//! The outcome of a request that is delivered on a caller's behalf: a queued request, an event or a
//! Kafka record.
//!
//! No client sees the response, so it counts as a success only if it shows that the work finished.
//! A response that is truncated, or does not end in time, is a failed attempt whatever its status.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, HeaderValue, Method, header};

/// Longest `Retry-After` that is honored. Longer ones are shortened to it.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// Longest `Retry-After` that is honored for events and Kafka records, which wait in memory.
pub const RETRY_AFTER_IN_MEMORY_MAX: Duration = Duration::from_secs(60);

/// Bytes of a failed response's body that are kept for its dead letter.
pub const BODY_START_BYTES: usize = 512;

/// The content type of the gateway's rejections (RFC 9457).
pub const PROBLEM_CONTENT_TYPE: &str = "application/problem+json";

/// The header in which proxies say how they have handled a response (RFC 9209).
const PROXY_STATUS: &str = "proxy-status";

/// The start of the gateway's entry in [`PROXY_STATUS`], which ends with the function's status.
const RELAYED: &str = "slimfaas; received-status=";

/// The last response of an attempt, after it was read to its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompleteResponse {
    /// HTTP status code.
    pub status: u16,
    /// Minimum delay before a retry, from [`retry_after`].
    pub retry_after: Duration,
    /// The reason why a redirect was not followed, with its `Location`.
    pub redirect_error: Option<String>,
    /// The first [`BODY_START_BYTES`] of the body, unless the status is a success.
    pub body_start: Vec<u8>,
}

impl CompleteResponse {
    /// Creates a response without `Retry-After` and `Location`.
    pub fn new(status: u16) -> Self {
        Self {
            status,
            retry_after: Duration::ZERO,
            redirect_error: None,
            body_start: Vec::new(),
        }
    }
}

/// The meaning of a complete response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseClass {
    /// The handler has finished.
    Success,
    /// The attempt failed, and a later one may succeed.
    TransientFailure,
    /// The attempt failed, and a retry would get the same response.
    PermanentFailure,
}

/// Classifies a complete response under a policy that retries `retry_statuses`.
///
/// The store applies this rule to its log, so a change requires a new cluster version.
pub fn classify(status: u16, retry_statuses: &[u16]) -> ResponseClass {
    if retry_statuses.contains(&status) {
        ResponseClass::TransientFailure
    } else if is_success(status) {
        ResponseClass::Success
    } else {
        ResponseClass::PermanentFailure
    }
}

/// Returns whether the status shows that the request was processed.
///
/// 303 and 304 refer to a result (RFC 9110 §15.4). Routers and login filters send the other
/// redirects before any handler runs.
pub fn is_success(status: u16) -> bool {
    matches!(status, 200..=299 | 303 | 304)
}

/// Marks a function's error that could be taken for a rejection by the gateway. A function may pass
/// on the rejection of its own call, with all its headers.
pub fn mark_relayed_problem(status: u16, headers: &mut HeaderMap) {
    if is_success(status) {
        return;
    }

    if header_text(headers, header::CONTENT_TYPE).starts_with(PROBLEM_CONTENT_TYPE) {
        let entry = HeaderValue::try_from(format!("{RELAYED}{status}"));
        headers.append(PROXY_STATUS, entry.expect("the entry is ASCII"));
    }
}

/// Returns whether [`mark_relayed_problem`] has marked a response as the function's.
pub fn is_relayed_problem(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(PROXY_STATUS).iter();
    values.any(|value| value.to_str().is_ok_and(|text| text.contains(RELAYED)))
}

/// Returns whether the status asks for the same request at another location.
///
/// Clients turn a POST into a GET after 301 and 302, so their target may not expect the request.
/// The target of a 302 is often a login page, whose 200 would count as a success.
pub fn is_repeatable_redirect(status: u16, method: &Method) -> bool {
    matches!(status, 307 | 308) || (status == 301 && method.is_safe())
}

/// Returns the delay that a response's `Retry-After` asks for (RFC 9110 §10.2.3), up to
/// [`RETRY_AFTER_MAX`]. It is zero if the header is absent or invalid.
///
/// A date is compared with the response's `Date`, which cancels clock skew, or else with `now`.
pub fn retry_after(headers: &HeaderMap, now: SystemTime) -> Duration {
    let value = header_text(headers, header::RETRY_AFTER);
    if value.is_empty() {
        return Duration::ZERO;
    }

    let delay = if value.bytes().all(|byte| byte.is_ascii_digit()) {
        // Digits only fail to parse if they overflow.
        Duration::from_secs(value.parse().unwrap_or(u64::MAX))
    } else if let Ok(due) = httpdate::parse_http_date(value) {
        let sent = httpdate::parse_http_date(header_text(headers, header::DATE)).unwrap_or(now);
        due.duration_since(sent).unwrap_or_default()
    } else {
        Duration::ZERO
    };
    delay.min(RETRY_AFTER_MAX)
}

/// Returns a header's value, which is empty if the header is absent or not text.
fn header_text(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::CallPolicy;

    #[test]
    fn classifies_statuses_under_the_default_policy() {
        #[track_caller]
        fn check(statuses: &[u16], expected: ResponseClass) {
            for status in statuses {
                assert_eq!(
                    classify(*status, &CallPolicy::queued_default().retry_statuses),
                    expected,
                    "{status}"
                );
            }
        }

        check(&[200, 202, 204, 303, 304], ResponseClass::Success);
        check(&[429, 500, 502, 503, 504], ResponseClass::TransientFailure);
        check(
            &[101, 300, 301, 302, 307, 308, 400, 404, 501, 999],
            ResponseClass::PermanentFailure,
        );
    }

    #[test]
    fn repeats_only_redirects_that_keep_the_request() {
        fn repeated(method: Method) -> Vec<u16> {
            (100..600)
                .filter(|status| is_repeatable_redirect(*status, &method))
                .collect()
        }

        assert_eq!(repeated(Method::POST), [307, 308]);
        assert_eq!(repeated(Method::GET), [301, 307, 308]);
    }

    #[test]
    fn reads_retry_after_as_seconds_or_date() {
        #[track_caller]
        fn check(value: &str, date: &str, seconds: u64) {
            let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:30 GMT").unwrap();
            let mut headers = HeaderMap::new();
            headers.insert(header::RETRY_AFTER, value.parse().unwrap());
            headers.insert(header::DATE, date.parse().unwrap());

            assert_eq!(
                retry_after(&headers, now),
                Duration::from_secs(seconds),
                "{value}"
            );
        }

        check("7", "", 7);
        check("3601", "", 3600);
        check("99999999999999999999999", "", 3600);

        check("Sun, 06 Nov 1994 08:49:37 GMT", "", 7);
        check("Sunday, 06-Nov-94 08:49:37 GMT", "", 7);
        check("Mon, 07 Nov 1994 08:49:37 GMT", "", 3600);
        check("Sun, 06 Nov 1994 08:00:09 GMT", "", 0);
        check(
            "Sun, 06 Nov 1994 08:00:09 GMT",
            "Sun, 06 Nov 1994 08:00:00 GMT",
            9,
        );

        for invalid in ["", "-1", "1.5", "soon"] {
            check(invalid, "", 0);
        }
    }
}
