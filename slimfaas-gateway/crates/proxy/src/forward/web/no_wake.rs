//! Requests that neither wake a function nor keep it awake, such as those of uptime monitors.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::monitor::MonitorMatch;
use slimfaas_model::scaling::freeze::MayFreeze;
use slimfaas_model::spec::WebSpec;
use slimfaas_registry::view::Function;

use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::wire::headers::STATE;

/// The reason why a request lets its function sleep.
#[derive(Clone, Copy)]
pub(crate) enum PassiveReason {
    /// The owner has listed its path, for which a sleeping function counts as healthy.
    MonitoredPath,
    /// It scrapes a listed path, and gets no metrics from a sleeping function.
    MonitoredScrape,
    /// It scrapes the gateway as one of a Service's endpoints. The pods are targets of their own, so
    /// their metrics would be duplicates.
    EndpointScrape,
    /// Its user agent is listed. Any client can send that for any path, such as the one that a
    /// proxy asks whether a user is signed in, so the gateway reports no success.
    MonitorAgent,
    /// It came by a Service from a client that needs the function's real response.
    ExemptCaller,
    /// It came by a Service from the function's group, and waits for a start that is under way.
    Member,
}

/// Returns whether the request matches the function's no-wake paths or user agents, and which.
pub(crate) fn monitor_reason<'a>(
    spec: &WebSpec,
    method: &Method,
    path: impl Fn() -> RequestPath<'a>,
    user_agent: impl FnOnce() -> Option<&'a [u8]>,
) -> Option<PassiveReason> {
    // Other methods may change state, so the gateway never answers them in place of the function.
    if !matches!(*method, Method::GET | Method::HEAD) {
        return None;
    }

    match spec.monitors.find(path, user_agent)? {
        MonitorMatch::Path => Some(PassiveReason::MonitoredPath),
        MonitorMatch::UserAgent => Some(PassiveReason::MonitorAgent),
    }
}

/// Returns whether a request names the gateway's `port` for a Service as its host, as a client
/// does that reads the Service's EndpointSlices.
pub(crate) fn names_endpoint(headers: &HeaderMap, port: u16) -> bool {
    headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok()?.parse::<SocketAddr>().ok())
        .is_some_and(|address| address.port() == port)
}

/// Answers for a function that is not awake, and answers every [`PassiveReason::EndpointScrape`].
/// Returns `None` if the request can be forwarded.
pub(crate) fn dormant_response(
    function: &Function,
    reason: PassiveReason,
) -> Option<Result<Response<Body>, Rejection>> {
    let status = match reason {
        PassiveReason::MonitoredPath
        | PassiveReason::MonitoredScrape
        | PassiveReason::EndpointScrape => StatusCode::OK,
        PassiveReason::MonitorAgent | PassiveReason::ExemptCaller => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        PassiveReason::Member => return None,
    };
    if function.endpoints.is_empty() && function.live.start.progress().has_failed {
        return Some(Err(Rejection::StartFailed));
    }
    let state = match (dormant_state(function), reason) {
        (Some(state), _) => state,
        (None, PassiveReason::EndpointScrape) => "awake",
        (None, _) => return None,
    };

    let text = match reason {
        PassiveReason::MonitoredScrape | PassiveReason::EndpointScrape => format!("# {state}\n"),
        _ => format!("{state}\n"),
    };
    let mut response = Response::new(Body::full(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(STATE, HeaderValue::from_static(state));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Some(Ok(response))
}

/// Returns the value of `SlimFaas-State`, or `None` if the function is awake.
fn dormant_state(function: &Function) -> Option<&'static str> {
    if function.endpoints.is_empty() {
        let is_starting = function.replicas_requested > 0;
        return Some(if is_starting { "starting" } else { "asleep" });
    }
    if function.plan.sleep.freezes && is_freezing(function) {
        return Some("frozen");
    }
    // The function waits for a dependency, or is about to sleep.
    if !function.is_awake() {
        return Some("asleep");
    }
    None
}

/// Returns whether a connection would thaw a pod, or keep it from being frozen.
fn is_freezing(function: &Function) -> bool {
    function.live.decision().may_freeze == MayFreeze::Yes || function.frozen_pods().frozen > 0
}
