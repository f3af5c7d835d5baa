//! Describes the request that wakes a function, so that its owner can find a monitor or a crawler.

use http::Method;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::status::WakingRequest;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;

use super::wake::{check_not_stopped, is_up};
use crate::context::connection::Connection;

/// Maximum number of characters that are kept of a path, and of a user agent.
const PART_CHARS_MAX: usize = 90;
/// Maximum length of a path segment that is kept. A longer one may be a token, as in a webhook's URL.
const SEGMENT_BYTES_MAX: usize = 16;

/// Records a request if it finds the function or its group asleep.
#[inline]
pub(crate) fn record(
    connection: &Connection,
    function: &Function,
    describe: impl FnOnce() -> String,
) {
    if function.is_awake() || is_up(function) || check_not_stopped(function).is_err() {
        return;
    }

    let mut text = describe();
    if let Some(Caller::Pod { workload, .. } | Caller::Job { job: workload }) =
        connection.known_caller()
    {
        text += &format!(" from {}/{}", workload.namespace, workload.name);
    }
    let request = WakingRequest::new(clock::unix_millis(), &text);
    function.live.record_waking_request(request);
}

/// Describes an HTTP request, whose `path` has no query.
pub(crate) fn describe_http(method: &Method, path: &str, user_agent: Option<&[u8]>) -> String {
    let segments = path.split('/').map(|segment| {
        if segment.len() > SEGMENT_BYTES_MAX {
            "..."
        } else {
            segment
        }
    });
    let path = Vec::from_iter(segments).join("/");

    match user_agent.map(String::from_utf8_lossy) {
        Some(agent) => format!("{method} {path:.PART_CHARS_MAX$} ({agent:.PART_CHARS_MAX$})"),
        None => format!("{method} {path:.PART_CHARS_MAX$}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_tokens_and_control_characters() {
        let path = "/hooks/6ba7b810-9dad-11d1-80b4/run";
        let text = describe_http(&Method::POST, path, Some(b"curl\x1b\xff"));

        assert_eq!(
            WakingRequest::new(0, &text).text(),
            "POST /hooks/.../run (curl)"
        );
    }
}
