//! Requests that neither wake a function nor keep it awake, such as those of uptime monitors.

use http::{HeaderValue, Method, Response, StatusCode, header};
use slimfaas_model::freeze::MayFreeze;
use slimfaas_model::path::RequestPath;
use slimfaas_model::spec::WebSpec;
use slimfaas_registry::view::Function;

use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::wire::headers::STATE;

/// Returns whether the function's annotations exempt the request. The closures run only if they
/// name anything.
pub(crate) fn applies<'a>(
    spec: &WebSpec,
    method: &Method,
    path: impl FnOnce() -> RequestPath<'a>,
    user_agent: impl FnOnce() -> Option<&'a [u8]>,
) -> bool {
    let (paths, agents) = (&spec.no_wake_paths, &spec.no_wake_user_agents);
    let is_listed_path = |path: RequestPath<'_>| paths.iter().any(|prefix| path.is_below(prefix));
    let is_listed_agent = |agent| {
        agents
            .iter()
            .any(|part| contains_ignoring_case(agent, part.as_bytes()))
    };
    (!paths.is_empty() && is_listed_path(path())
        || !agents.is_empty() && user_agent().is_some_and(is_listed_agent))
        && matches!(*method, Method::GET | Method::HEAD)
}

/// Searches `text` for a `part` that is not empty.
fn contains_ignoring_case(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len())
        .any(|window| window.eq_ignore_ascii_case(part))
}

/// Answers for a function that is not awake, with 503 if that `is_failure`. Returns `None` if the
/// request can be forwarded.
pub(crate) fn answer(
    function: &Function,
    is_failure: bool,
) -> Option<Result<Response<Body>, Rejection>> {
    // A connection would thaw a pod, or keep it from being frozen.
    let is_frozen = || {
        function.live.decision().may_freeze == MayFreeze::Yes || function.frozen_pods().frozen > 0
    };
    let state = match function.endpoints.is_empty() {
        true if function.live.start.progress().has_failed => {
            return Some(Err(Rejection::StartFailed));
        }
        true if function.replicas_requested > 0 => "starting",
        true => "asleep",
        false if function.spec.freeze_for.is_some() && is_frozen() => "frozen",
        // It waits for a dependency, or is about to sleep.
        false if !function.is_serving => "asleep",
        false => return None,
    };
    let mut response = Response::new(Body::full(format!("{state}\n")));
    *response.status_mut() = if is_failure {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    };
    let headers = response.headers_mut();
    headers.insert(STATE, HeaderValue::from_static(state));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Some(Ok(response))
}
