//! Describes the request that wakes a function, so that its owner can find a monitor or a crawler.

use http::Method;
use slimfaas_model::example::describe_request;
use slimfaas_model::status::WakingRequest;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;

use super::wake::{check_wakeable, is_up};
use crate::context::connection::Connection;

/// Maximum number of characters that are kept of a method with its path, and of a user agent.
const PART_CHARS_MAX: usize = 90;

/// Records a request if it finds the function or its group asleep.
#[inline]
pub(crate) fn record(
    connection: &Connection,
    function: &Function,
    describe: impl FnOnce() -> String,
) {
    if function.is_awake() || is_up(function) || check_wakeable(function, None).is_err() {
        return;
    }

    let mut text = describe();
    if let Some(caller) = connection.caller_name() {
        text += &format!(" from {caller}");
    }
    let request = WakingRequest::new(clock::unix_millis(), &text);
    function.live.record_waking_request(request);
}

/// Describes an HTTP request, whose `path` has no query.
pub(crate) fn describe_http(method: &Method, path: &str, user_agent: Option<&[u8]>) -> String {
    let request = describe_request(method.as_str(), path);
    match user_agent.map(String::from_utf8_lossy) {
        Some(agent) => format!("{request:.PART_CHARS_MAX$} ({agent:.PART_CHARS_MAX$})"),
        None => format!("{request:.PART_CHARS_MAX$}"),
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
