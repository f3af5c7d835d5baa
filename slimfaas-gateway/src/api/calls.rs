//! `/async-calls/{id}.{secret}`: the status, result and cancellation of an asynchronous call, for
//! its caller.

use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};
use serde::Serialize;
use slimfaas_model::call::{self, CallSecret};
use slimfaas_model::id::RequestId;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::events::prefer::Preferences;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::state::queue::call::{CallOutcome, CallResult, DropReason, ResponseContent};
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::{CallRecord, Store};

use super::queue::{not_before, outcome_name, phase_name, time};
use super::{Api, json_with_status, open_body, within_timeout};
use crate::queue::rejection::store_rejection;

const CALL_STATE: HeaderName = HeaderName::from_static("slimfaas-call-state");

/// Longest long poll. Common ingresses time out after a minute.
const WAIT_MAX: Duration = Duration::from_secs(55);

/// Interval at which a long poll checks for a shutdown.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which a long poll reads the call again, in case its end arrived in a snapshot.
const REREAD_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum wait for a majority. Longer than an election.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallRoute<'a> {
    /// The path segment with the id and the secret.
    pub(super) call: &'a str,
    pub(super) is_result: bool,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct CallView {
    id: String,
    state: &'static str,
    enqueued_at: String,
    tries: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_before: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_attempt: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<ResultView>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ResultView {
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_dropped: Option<&'static str>,
}

pub(super) async fn answer(
    api: &Api,
    request: &ApiRequest<'_>,
    route: CallRoute<'_>,
) -> Result<Response<Body>, Rejection> {
    let (id, secret) = call::parse_segment(route.call).ok_or(Rejection::NotFound)?;
    let store = api.store.as_ref().ok_or(Rejection::NotFound)?;
    let is_cancel = request.head.method == Method::DELETE;
    let record = if is_cancel {
        cancel(store, id, secret).await?
    } else {
        poll(store, id, secret, request).await?
    };
    let view = view(id, &record);
    let mut response = match record {
        CallRecord::Ended(result) if route.is_result => respond(api, result)
            .await
            .unwrap_or_else(Rejection::into_response),
        // No result has the status 202, with which a function announces its own callback.
        CallRecord::Queued(_) if route.is_result => json_with_status(StatusCode::ACCEPTED, &view),
        CallRecord::Ended(result) if is_cancel && result.outcome != CallOutcome::Cancelled => {
            json_with_status(StatusCode::CONFLICT, &view)
        }
        _ => json_with_status(StatusCode::OK, &view),
    };
    response.headers_mut().extend([
        (CALL_STATE, HeaderValue::from_static(view.state)),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
        // A function's page must not run in the gateway's origin, or pass on its URL.
        (
            header::CONTENT_SECURITY_POLICY,
            HeaderValue::from_static("sandbox"),
        ),
        (
            header::REFERRER_POLICY,
            HeaderValue::from_static("no-referrer"),
        ),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
    ]);
    Ok(response)
}

/// Reads a call on this node. A wrong secret looks like an unknown call.
async fn read(
    store: &Store,
    id: RequestId,
    secret: CallSecret,
) -> Result<Option<CallRecord>, Rejection> {
    within_timeout(store.opened())
        .await?
        .map_err(store_rejection)?;
    let found = store
        .read_async(move |store| store.call(id))
        .await
        .map_err(store_rejection)?;
    Ok(found.filter(|found| match found {
        CallRecord::Ended(result) => result.secret == secret,
        CallRecord::Queued(queued) => queued
            .extras
            .as_ref()
            .and_then(|extras| extras.options.result)
            .is_some_and(|kept| kept.secret == secret),
    }))
}

/// Reads the current state of a call. Only a node that has caught up with the leader says that
/// there is none.
async fn find(store: &Store, id: RequestId, secret: CallSecret) -> Result<CallRecord, Rejection> {
    if let Some(ended @ CallRecord::Ended(_)) = read(store, id, secret).await? {
        return Ok(ended);
    }
    let missing = store
        .catch_up(TIMEOUT)
        .await
        .map_or(Rejection::QueueUnavailable, |()| Rejection::NotFound);
    read(store, id, secret).await?.ok_or(missing)
}

/// Reads a call once it has ended, or once the time of `Prefer: wait` (RFC 7240) has passed.
async fn poll(
    store: &Store,
    id: RequestId,
    secret: CallSecret,
    request: &ApiRequest<'_>,
) -> Result<CallRecord, Rejection> {
    let deadline = clock::now()
        + Preferences::of(&request.head.headers)
            .wait
            .unwrap_or_default()
            .min(WAIT_MAX);
    let is_over = |at: Instant| clock::now() >= at || request.is_leaving();
    loop {
        let mut watch = store.watch_result(id);
        let record = find(store, id, secret).await?;
        if matches!(record, CallRecord::Ended(_)) || is_over(deadline) {
            return Ok(record);
        }
        let until = deadline.min(clock::now() + REREAD_INTERVAL);
        while !is_over(until) {
            let next = until.min(clock::now() + SHUTDOWN_POLL_INTERVAL);
            if tokio::time::timeout_at(next, watch.ended()).await.is_ok() {
                break;
            }
        }
    }
}

async fn cancel(store: &Store, id: RequestId, secret: CallSecret) -> Result<CallRecord, Rejection> {
    if let ended @ CallRecord::Ended(_) = find(store, id, secret).await? {
        return Ok(ended);
    }
    store
        .propose(Command::Cancel(id), TIMEOUT)
        .await
        .map_err(store_rejection)?;
    match find(store, id, secret).await? {
        CallRecord::Queued(_) => Err(Rejection::QueueUnavailable),
        ended @ CallRecord::Ended(_) => Ok(ended),
    }
}

/// Returns the function's response.
async fn respond(api: &Api, result: CallResult) -> Result<Response<Body>, Rejection> {
    let kept = result
        .response
        .ok_or(Rejection::NoResult("the call has ended without a response"))?;
    let bytes = kept.body.bytes();
    let mut response = Response::new(match kept.body {
        ResponseContent::Inline(bytes) => Body::full(bytes),
        ResponseContent::Files { ids, file } => {
            let lost =
                Rejection::NoResult("the body of the response is lost: no gateway has its file");
            open_body(api, *ids.first().ok_or(lost.clone())?, file)
                .await?
                .ok_or(lost)?
        }
        ResponseContent::Dropped(reason) => {
            return Err(Rejection::NoResult(match reason {
                DropReason::TooLarge => "the body of the response was dropped: it exceeds 16 MiB",
                DropReason::Quota => {
                    "the body of the response was dropped: the function's results fill their quota"
                }
                DropReason::NotStored => {
                    "the body of the response was dropped: the gateways could not store it"
                }
            }));
        }
    });
    *response.status_mut() = StatusCode::from_u16(kept.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let header = |(name, value): (String, _)| {
        Some((
            HeaderName::try_from(name).ok()?,
            HeaderValue::from_maybe_shared(value).ok()?,
        ))
    };
    response
        .headers_mut()
        .extend(kept.headers.into_iter().filter_map(header));
    response
        .headers_mut()
        .extend((bytes > 0).then(|| (header::CONTENT_LENGTH, HeaderValue::from(bytes))));
    Ok(response)
}

fn view(id: RequestId, record: &CallRecord) -> CallView {
    let id = id.to_string();
    match record {
        CallRecord::Queued(queued) => CallView {
            id,
            state: phase_name(queued.phase),
            enqueued_at: time(queued.enqueued_ms),
            tries: queued.tries,
            not_before: not_before(queued),
            last_attempt: queued
                .history
                .last()
                .map(|attempt| outcome_name(&attempt.end)),
            ..CallView::default()
        },
        CallRecord::Ended(result) => CallView {
            id,
            state: result.outcome.as_str(),
            enqueued_at: time(result.enqueued_ms),
            tries: result.tries,
            not_before: None,
            last_attempt: result.last_attempt.as_ref().map(outcome_name),
            ended_at: Some(time(result.ended_ms)),
            expires_at: Some(time(result.expires_ms)),
            result: result.response.as_ref().map(|response| {
                let dropped = if let ResponseContent::Dropped(reason) = response.body {
                    Some(reason)
                } else {
                    None
                };
                let body_bytes = dropped.is_none().then(|| response.body.bytes());
                ResultView {
                    status: response.status,
                    body_bytes,
                    body_dropped: dropped.map(DropReason::as_str),
                }
            }),
        },
    }
}
