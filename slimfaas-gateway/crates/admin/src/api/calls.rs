//! `/async-calls/{id}.{secret}`: the status, result and cancellation of an asynchronous call, for
//! its caller.

use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};
use slimfaas_api::calls::{BodyDropped, CallStatus, ResultSummary};
use slimfaas_api::queue::RequestState;
use slimfaas_dispatch::queue::store_rejection;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::call::{self, CallSecret};
use slimfaas_model::queue::request::RequestPayload;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::events::prefer::Preferences;
use slimfaas_proxy::headers::CALL_PATH;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::allow;
use slimfaas_proxy::{ApiRequest, FunctionCors, visibility};
use slimfaas_registry::view::View;
use slimfaas_store::state::queue::call::{CallOutcome, CallResult, DropReason, ResponseContent};
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::state::queue::request::QueuedRequest;
use slimfaas_store::{CallRecord, ResultWatch, Store};

use super::blocking::within_timeout;
use super::message::{json, json_with_status};
use super::queue::views::{attempt_outcome, not_before, request_state, rfc3339};
use super::state::Api;

const CALL_STATE: HeaderName = HeaderName::from_static("slimfaas-call-state");

/// Longest long poll. Common ingresses time out after a minute.
const WAIT_MAX: Duration = Duration::from_secs(55);

/// Interval at which a long poll checks for a shutdown.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which a long poll reads the call again, in case its end arrived in a snapshot.
const REREAD_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum wait for a majority. Longer than an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// A result may be a function's page, which must not be cached, run in the gateway's origin, or
/// pass on its secret URL.
const SECURITY_HEADERS: [(HeaderName, &str); 4] = [
    (header::CACHE_CONTROL, "no-store"),
    (header::CONTENT_SECURITY_POLICY, "sandbox"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
];

const BODY_LOST: Rejection =
    Rejection::NoResult("the body of the response is lost: no gateway has its file");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallRoute<'a> {
    /// The path segment with the id and the secret.
    call: &'a str,
    pub(super) action: CallAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
pub(super) enum CallAction {
    Status,
    Result,
    Cancel,
}

/// Parses the path segments after `/async-calls/{call}`.
pub(super) fn route<'a>(
    method: &Method,
    call: &'a str,
    rest: &[&str],
) -> Result<CallRoute<'a>, Rejection> {
    let (allowed, action) = match rest {
        [] if method == Method::DELETE => ("DELETE", CallAction::Cancel),
        [] => ("GET, HEAD, DELETE", CallAction::Status),
        ["result"] => ("GET, HEAD", CallAction::Result),
        _ => return Err(Rejection::NotFound),
    };

    allow(method, allowed)?;
    Ok(CallRoute { call, action })
}

/// Shows the status or the result of an asynchronous call, or cancels it. The caller needs the
/// secret in the path, and the permission to make the call now.
pub(super) async fn handle(
    api: &Api,
    request: &ApiRequest<'_>,
    route: CallRoute<'_>,
) -> Result<Response<Body>, Rejection> {
    let (id, secret) = call::parse_segment(route.call).ok_or(Rejection::NotFound)?;
    let store = api.store()?;

    let found = find(store, id, secret).await?;
    let mut cors = authorize(api, store, request, id, &found).await?;

    let wait = Preferences::of(&request.head.headers).wait;
    let record = match (route.action, found, wait) {
        (_, ended @ CallRecord::Ended(_), _) => ended,
        (CallAction::Cancel, _, _) => cancel(store, id, secret).await?,
        (CallAction::Status | CallAction::Result, queued, None) => queued,
        (CallAction::Status | CallAction::Result, _, Some(wait)) => {
            let record = poll(store, id, secret, request, wait).await?;
            // The function's rules may have changed during the wait.
            cors = authorize(api, store, request, id, &record).await?;
            record
        }
    };
    let status = match &record {
        CallRecord::Queued(queued) => queued_status(id, queued),
        CallRecord::Ended(result) => ended_status(id, result),
    };

    let mut response = match (route.action, record) {
        // An error becomes a response here, so that it gets the headers below too.
        (CallAction::Result, CallRecord::Ended(result)) => {
            let is_first_read = !result.is_read && request.head.method == Method::GET;
            let length = result.response.as_ref().map_or(0, |kept| kept.body.bytes());
            match stored_response(api, result).await {
                Ok(response) if is_first_read => {
                    let store = store.clone();
                    response.map(|body| body.after_last_byte(length, move || store.mark_read(id)))
                }
                // The caller has learned all that there is.
                Err(gone @ Rejection::NoResult(_)) if is_first_read => {
                    store.mark_read(id);
                    gone.into_response()
                }
                response => response.unwrap_or_else(Rejection::into_response),
            }
        }
        // A 202 always means "not finished", since a function's own 202 is never stored as a
        // result.
        (CallAction::Result, CallRecord::Queued(_)) => {
            json_with_status(StatusCode::ACCEPTED, &status)
        }
        // The call ended before it could be cancelled.
        (CallAction::Cancel, _) if status.state != RequestState::Cancelled => {
            json_with_status(StatusCode::CONFLICT, &status)
        }
        (CallAction::Cancel | CallAction::Status, _) => json(&status),
    };

    let headers = response.headers_mut();
    headers.append(CALL_STATE, HeaderValue::from_static(status.state.into()));
    for (name, value) in SECURITY_HEADERS {
        headers.append(name, HeaderValue::from_static(value));
    }
    // Until the function has responded, pages read only the gateway's own data.
    if let Some(cors) = cors
        && status.result.is_some()
    {
        response.extensions_mut().insert(cors);
    }
    Ok(response)
}

/// Applies the current rules of the call's function, as `/function/` does. Returns the marker for
/// the response if the function has its own CORS policy.
async fn authorize(
    api: &Api,
    store: &Store,
    request: &ApiRequest<'_>,
    id: RequestId,
    record: &CallRecord,
) -> Result<Option<FunctionCors>, Rejection> {
    let number = match record {
        CallRecord::Queued(queued) => queued.function,
        CallRecord::Ended(result) => result.function,
    };
    let owner = store
        .function_of(number)
        .ok_or(Rejection::QueueUnavailable)?;

    let is_listed =
        |view: &View| view.function(&owner).is_some() || view.listing().covers(&owner.namespace);
    if !api.registry.wait_for_listing(is_listed).await {
        return Err(Rejection::NotListed);
    }

    let function = api.registry.view().routed_function(&owner).cloned();
    let Some(function) = function else {
        // The rules of a removed function are unknown, so all of its paths count as private.
        return if visibility::is_inside(&request.caller().await, &owner.namespace) {
            Ok(Some(FunctionCors))
        } else {
            Err(Rejection::NotFound)
        };
    };

    let spec = &function.spec;
    let cors = spec.web.owns_cors.then_some(FunctionCors);
    if visibility_of(store, spec, id, record).await? == Visibility::Private {
        visibility::authorize_private(&request.caller().await, Some(function))?;
    }
    Ok(cors)
}

/// Returns the current visibility of the path that was called.
async fn visibility_of(
    store: &Store,
    spec: &FunctionSpec,
    id: RequestId,
    record: &CallRecord,
) -> Result<Visibility, Rejection> {
    if !spec.has_private_paths() {
        return Ok(Visibility::Public);
    }
    let of_path = |path: &str| visibility::of_path(spec, &RequestPath::new(path));

    match record {
        CallRecord::Ended(CallResult {
            response: Some(response),
            ..
        }) => {
            let header = response.headers.iter().find(|(name, _)| name == CALL_PATH);
            if let Some((_, path)) = header {
                return Ok(of_path(&String::from_utf8_lossy(path)));
            }
        }
        CallRecord::Ended(_) => {}
        CallRecord::Queued(_) => {
            let reading = store.read_async(move |store| store.request(id));
            let encoded = reading.await.map_err(store_rejection)?;
            if let Some(Ok(payload)) = encoded.map(RequestPayload::decode) {
                let path = payload.path_and_query.split('?').next().unwrap_or_default();
                return Ok(of_path(path));
            }
        }
    }

    // The path is unknown: the call has ended without a response.
    if spec.has_paths(Visibility::Public) {
        Ok(Visibility::Public)
    } else {
        Ok(Visibility::Private)
    }
}

/// Reads a call on this gateway. A wrong secret looks like an unknown call.
async fn read(
    store: &Store,
    id: RequestId,
    secret: CallSecret,
) -> Result<Option<CallRecord>, Rejection> {
    within_timeout(store.opened())
        .await?
        .map_err(store_rejection)?;

    let record = store
        .read_async(move |store| store.call(id))
        .await
        .map_err(store_rejection)?;
    Ok(record.filter(|record| secret_of(record) == Some(secret)))
}

/// Returns the secret of a call; `None` if its result is not kept.
fn secret_of(record: &CallRecord) -> Option<CallSecret> {
    match record {
        CallRecord::Ended(result) => Some(result.secret),
        CallRecord::Queued(queued) => Some(queued.extras.as_ref()?.options.result?.secret),
    }
}

/// Reads the current state of a call. Only a gateway that has caught up with the leader says that
/// there is none.
async fn find(store: &Store, id: RequestId, secret: CallSecret) -> Result<CallRecord, Rejection> {
    // A result is final, except that a failed call may have been replayed.
    if let Some(CallRecord::Ended(result)) = read(store, id, secret).await?
        && result.outcome != CallOutcome::Failed
    {
        return Ok(CallRecord::Ended(result));
    }

    let has_caught_up = store.catch_up(QUORUM_TIMEOUT).await.is_ok();
    match read(store, id, secret).await? {
        Some(record) => Ok(record),
        None if has_caught_up => Err(Rejection::NotFound),
        None => Err(Rejection::QueueUnavailable),
    }
}

/// Reads a call once it has ended, or once the time of `Prefer: wait` (RFC 7240) has passed. A
/// request that exceeds a share of the connections is answered at once.
async fn poll(
    store: &Store,
    id: RequestId,
    secret: CallSecret,
    request: &ApiRequest<'_>,
    wait: Duration,
) -> Result<CallRecord, Rejection> {
    let deadline = clock::now() + wait.min(WAIT_MAX);

    loop {
        // The watch starts before the read, so that an end in between is not missed.
        let mut watch = store.watch_result(id);
        let record = find(store, id, secret).await?;
        let CallRecord::Queued(queued) = &record else {
            return Ok(record);
        };
        let function = store.function_of(queued.function).unwrap_or_default();
        if !may_wait(request, deadline) || request.admit_long_poll(function).is_err() {
            return Ok(record);
        }

        let reread_at = deadline.min(clock::now() + REREAD_INTERVAL);
        wait_for_end(&mut watch, request, reread_at).await;
    }
}

/// Waits until the call ends, `deadline` passes or the gateway shuts down. A shutdown sends no
/// notification, so it is polled.
async fn wait_for_end(watch: &mut ResultWatch, request: &ApiRequest<'_>, deadline: Instant) {
    while may_wait(request, deadline) {
        let next_check = deadline.min(clock::now() + SHUTDOWN_POLL_INTERVAL);
        if tokio::time::timeout_at(next_check, watch.ended())
            .await
            .is_ok()
        {
            return;
        }
    }
}

/// Returns false once the deadline has passed or the gateway shuts down.
fn may_wait(request: &ApiRequest<'_>, deadline: Instant) -> bool {
    clock::now() < deadline && !request.is_leaving()
}

async fn cancel(store: &Store, id: RequestId, secret: CallSecret) -> Result<CallRecord, Rejection> {
    store
        .propose(Command::Cancel(id), QUORUM_TIMEOUT)
        .await
        .map_err(store_rejection)?;

    match find(store, id, secret).await? {
        CallRecord::Queued(_) => Err(Rejection::QueueUnavailable),
        ended @ CallRecord::Ended(_) => Ok(ended),
    }
}

/// Returns the function's response.
async fn stored_response(api: &Api, result: CallResult) -> Result<Response<Body>, Rejection> {
    let Some(stored) = result.response else {
        return Err(Rejection::NoResult("the call has ended without a response"));
    };

    let length = stored.body.bytes();
    let mut response = Response::new(open_content(api, stored.body).await?);
    *response.status_mut() = StatusCode::from_u16(stored.status).unwrap_or(StatusCode::BAD_GATEWAY);

    let headers = response.headers_mut();
    for (name, value) in stored.headers {
        if let Ok(name) = HeaderName::try_from(name)
            && let Ok(value) = HeaderValue::from_maybe_shared(value)
        {
            headers.append(name, value);
        }
    }
    if length > 0 {
        headers.append(header::CONTENT_LENGTH, HeaderValue::from(length));
    }

    Ok(response)
}

async fn open_content(api: &Api, content: ResponseContent) -> Result<Body, Rejection> {
    match content {
        ResponseContent::Inline(bytes) => Ok(Body::full(bytes)),
        ResponseContent::Files { ids, file } => {
            let id = *ids.first().ok_or(BODY_LOST)?;
            api.open_body(id, file).await?.ok_or(BODY_LOST)
        }
        ResponseContent::Dropped(reason) => Err(Rejection::NoResult(drop_message(reason))),
    }
}

fn drop_message(reason: DropReason) -> &'static str {
    match reason {
        DropReason::TooLarge => {
            "the body of the response was dropped: it exceeds 16 MiB, or a third of its queue"
        }
        DropReason::Quota => {
            "the body of the response was dropped: the store had no room to keep it"
        }
        DropReason::NotStored => {
            "the body of the response was dropped: the gateways could not store it"
        }
    }
}

fn queued_status(id: RequestId, queued: &QueuedRequest) -> CallStatus {
    let last_attempt = queued.history.last();
    CallStatus {
        id: id.to_string(),
        state: request_state(queued.phase),
        enqueued_at: rfc3339(queued.enqueued_ms),
        tries: queued.tries,
        not_before: not_before(queued),
        last_attempt: last_attempt.map(|attempt| attempt_outcome(&attempt.end)),
        ended_at: None,
        expires_at: None,
        result: None,
    }
}

fn ended_status(id: RequestId, result: &CallResult) -> CallStatus {
    let state = match result.outcome {
        CallOutcome::Succeeded => RequestState::Succeeded,
        CallOutcome::Failed => RequestState::Failed,
        CallOutcome::Cancelled => RequestState::Cancelled,
    };

    CallStatus {
        id: id.to_string(),
        state,
        enqueued_at: rfc3339(result.enqueued_ms),
        tries: result.tries,
        not_before: None,
        last_attempt: result.last_attempt.as_ref().map(attempt_outcome),
        ended_at: Some(rfc3339(result.ended_ms)),
        expires_at: Some(rfc3339(result.expires_ms)),
        result: result_summary(result),
    }
}

fn result_summary(result: &CallResult) -> Option<ResultSummary> {
    let response = result.response.as_ref()?;
    let body_dropped = match response.body {
        ResponseContent::Inline(_) | ResponseContent::Files { .. } => None,
        ResponseContent::Dropped(DropReason::TooLarge) => Some(BodyDropped::TooLarge),
        ResponseContent::Dropped(DropReason::Quota) => Some(BodyDropped::Quota),
        ResponseContent::Dropped(DropReason::NotStored) => Some(BodyDropped::NotStored),
    };

    Some(ResultSummary {
        status: response.status,
        body_bytes: body_dropped.is_none().then(|| response.body.bytes()),
        body_dropped,
    })
}
