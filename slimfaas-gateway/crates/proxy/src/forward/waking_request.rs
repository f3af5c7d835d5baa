//! Describes the request that wakes a function, so that its owner can find a monitor or a crawler.

use http::Method;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::example::describe_request;
use slimfaas_model::status::WakingRequest;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;

use super::recent_caller::IDENTIFY_TIMEOUT;
use super::wake::{check_wakeable, is_up};
use crate::context::connection::{Connection, IDENTIFY_INTERVAL};

/// Maximum number of characters that are kept of a method with its path, and of a user agent.
const PART_CHARS_MAX: usize = 90;

/// Records a request if it finds the function or its group asleep.
#[inline]
pub(crate) fn record(
    connection: &Connection,
    function: &Function,
    describe: impl FnOnce() -> String,
) {
    if !would_wake(function) {
        return;
    }

    let mut text = describe();
    if let Some(caller) = connection.caller_name() {
        text += &format!(" from {caller}");
    }
    let request = WakingRequest::new(clock::unix_millis(), &text);
    function.live.record_waking_request(request);
}

#[inline]
fn would_wake(function: &Function) -> bool {
    !function.is_awake() && !is_up(function) && check_wakeable(function, None).is_ok()
}

/// A relayed connection that has found its function or group asleep. It is recorded when dropped,
/// with its client, since it has neither a path nor a user agent.
pub(super) struct WakingConnection<'a> {
    connection: &'a Connection,
    function: &'a Function,
    /// Time of its arrival, in Unix milliseconds.
    at: u64,
}

impl<'a> WakingConnection<'a> {
    /// Returns `None` if the connection wakes nothing.
    pub(super) fn of(connection: &'a Connection, function: &'a Function) -> Option<Self> {
        if !would_wake(function) {
            return None;
        }
        Some(Self {
            connection,
            function,
            at: clock::unix_millis(),
        })
    }

    /// Returns the client as `namespace/workload`. As for HTTP, only served namespaces are named.
    fn client_name(&self) -> Option<String> {
        match self.connection.presumed_caller() {
            Caller::Pod { workload: id, .. } | Caller::Job { job: id } => {
                Some(format!("{}/{}", id.namespace, id.name))
            }
            Caller::Outside | Caller::Page | Caller::Gateway | Caller::Operator => None,
        }
    }
}

impl Drop for WakingConnection<'_> {
    fn drop(&mut self) {
        let client = match self.client_name() {
            Some(name) => name,
            None => self.connection.peer.ip().to_string(),
        };
        let request = WakingRequest::new(self.at, &format!("a TCP connection from {client}"));
        self.function.live.record_waking_request(request);
    }
}

/// Records a waking connection once its client is known. A new pod, such as that of `kubectl run`,
/// connects before the kubelet has reported its address. A much later lookup could find another
/// tenant's pod that has reused the address.
pub(super) async fn record_once_identified(waking: Option<WakingConnection<'_>>) -> ! {
    if let Some(waking) = waking {
        let deadline = clock::now() + IDENTIFY_TIMEOUT;
        while waking.client_name().is_none() && clock::now() < deadline {
            tokio::time::sleep(IDENTIFY_INTERVAL).await;
        }
        drop(waking);
    }
    std::future::pending().await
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
