//! `/async-functions/{name}/…`: shows and changes the queue of a function and its dead letters.

use std::time::Duration;

use http::{Method, Response};
use serde::Serialize;
use slimfaas_model::credentials::{redact_callback, redact_header, redact_query};
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{self, RequestPayload};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::allow;
use slimfaas_proxy::{ApiRequest, visibility};
use slimfaas_store::state::queue::command::{Command, Reply};
use slimfaas_store::state::queue::request::{
    AttemptEnd, AttemptRecord, QueuedRequest, RequestPhase,
};
use slimfaas_store::state::version::VERSION_DURABLE_CALLS;
use slimfaas_store::{RequestRecord, Store};

use super::{Api, BlockingWork, json, no_content, parameter};
use crate::history::{History, HistoryKind};
use crate::queue::rejection::store_rejection;

/// Dead letters per page.
const PAGE: usize = 100;

/// Requests that one command changes.
const BATCH: u32 = 1000;

const TIMEOUT: Duration = Duration::from_secs(10);

const BODY_SHOWN: usize = 4096;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Depths {
    name: String,
    namespace: String,
    ready: u64,
    running: u64,
    accepted: u64,
    waiting: u64,
    delayed: u64,
    blocked: u64,
    dead: u64,
    idempotency_keys: u64,
    results: u64,
    bytes: u64,
    dead_bytes: u64,
    slots: u32,
    paused: bool,
    oldest_ready_seconds: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueuedRequestView {
    id: String,
    state: &'static str,
    enqueued_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_before: Option<String>,
    bytes: u64,
    tries: u32,
    attempts: Vec<AttemptView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<RequestView>,
}

/// A request that was searched by its id alone.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FoundRequest {
    function: String,
    namespace: String,
    #[serde(flatten)]
    queued: QueuedRequestView,
}

impl FoundRequest {
    fn of(found: &RequestRecord, queued: QueuedRequestView) -> Self {
        let FunctionId { namespace, name } = &found.function;
        Self {
            function: name.to_string(),
            namespace: namespace.to_string(),
            queued,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct AttemptView {
    try_number: u32,
    started_at: String,
    ended_at: String,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_seconds: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RequestView {
    method: String,
    path_and_query: String,
    headers: Vec<(String, String)>,
    body_bytes: u64,
    /// The start of the body, if it is text.
    body: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    dead_letters: Vec<QueuedRequestView>,
    /// `?after=` of the next page.
    next: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Changed {
    changed: u64,
}

/// A request for `/async-functions/{name}/…`, open to callers that may call the function's private
/// paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueueRoute<'a> {
    pub(super) name: &'a str,
    pub(super) action: QueueAction<'a>,
    pub(super) query: Option<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueAction<'a> {
    Depths,
    /// Deletes the requests that wait for a slot, a start time or an ordering key.
    Purge,
    /// Lists the first requests that wait for a start time or an ordering key.
    Deferred,
    QueuedRequest(&'a str),
    Cancel(&'a str),
    DeadLetters,
    DeadLetter(&'a str),
    Replay(&'a str),
    ReplayAll,
    Delete(&'a str),
    DeleteAll,
    Pause,
    Resume,
}

/// Parses the path segments after `/async-functions/{name}`.
pub(super) fn route<'a>(
    method: &Method,
    name: &'a str,
    rest: &[&'a str],
    query: Option<&'a str>,
) -> Result<QueueRoute<'a>, Rejection> {
    let one = |allowed, action| allow(method, allowed).map(|()| action);
    let read_or_delete = |read, delete| {
        allow(method, "GET, HEAD, DELETE").map(|()| {
            if method == Method::DELETE {
                delete
            } else {
                read
            }
        })
    };
    let action = match *rest {
        ["queue"] => read_or_delete(QueueAction::Depths, QueueAction::Purge),
        ["deferred"] => one("GET, HEAD", QueueAction::Deferred),
        ["elements", id] => read_or_delete(QueueAction::QueuedRequest(id), QueueAction::Cancel(id)),
        ["dead-letters"] => read_or_delete(QueueAction::DeadLetters, QueueAction::DeleteAll),
        ["dead-letters", "replay"] => one("POST", QueueAction::ReplayAll),
        ["dead-letters", id] => {
            read_or_delete(QueueAction::DeadLetter(id), QueueAction::Delete(id))
        }
        ["dead-letters", id, "replay"] => one("POST", QueueAction::Replay(id)),
        ["pause"] => one("POST", QueueAction::Pause),
        ["resume"] => one("POST", QueueAction::Resume),
        _ => Err(Rejection::NotFound),
    }?;
    Ok(QueueRoute {
        name,
        action,
        query,
    })
}

impl QueueAction<'_> {
    /// Returns whether the action changes the queue or shows the content of a request.
    pub(super) fn needs_administrator(self) -> bool {
        !matches!(
            self,
            Self::Depths | Self::Deferred | Self::QueuedRequest(_) | Self::DeadLetters
        )
    }
}

/// Checks that the caller may see and change the function's queue. Only operators may once the
/// function is removed. `NAME~callbacks` is the queue of its callbacks to other servers.
pub(super) async fn authorize(
    api: &Api,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<FunctionId, Rejection> {
    let suffix = StoredPart::Callbacks.suffix();
    let function = authorize_function(api, request, &name.replacen(suffix, "", 1)).await?;
    Ok(if name.contains(suffix) {
        function.part(StoredPart::Callbacks)
    } else {
        function
    })
}

async fn authorize_function(
    api: &Api,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<FunctionId, Rejection> {
    let function = api.registry.view().route(name).cloned();
    if api.tokens.is_authorized(request.head) {
        let id = function
            .map(|function| function.id.clone())
            .or_else(|| find_queue(api, name));
        return id.ok_or(Rejection::NotFound);
    }
    let caller = request.caller().await;
    let function = visibility::authorize_private(&caller, function)?;
    request.origin_policy().check_administration(request.head)?;
    request.warn_if_forwarded(&caller, &function.id);
    Ok(function.id.clone())
}

/// Finds a stored queue by the name of its function, which may no longer exist.
fn find_queue(api: &Api, name: &str) -> Option<FunctionId> {
    let view = api.registry.view();
    let is_named = |id: &FunctionId| {
        view.name_of(id) == name || format!("{}.{}", id.name, id.namespace) == name
    };
    api.store
        .as_ref()?
        .queues()
        .into_iter()
        .map(|queue| queue.id.owner())
        .find(is_named)
}

/// Answers a caller that is already authorized.
pub(super) async fn answer(
    api: &Api,
    function: &FunctionId,
    route: QueueRoute<'_>,
) -> Result<Response<Body>, Rejection> {
    let response = perform(
        api.store.as_ref(),
        &api.reads,
        function,
        route.action,
        route.query,
    )
    .await?;
    record_action(&api.history, function, route.action);
    Ok(response)
}

/// Records a successful action in the function's history.
fn record_action(history: &History, id: &FunctionId, action: QueueAction<'_>) {
    let (text, request) = match action {
        QueueAction::Replay(request) => ("Dead letter replayed", Some(request)),
        QueueAction::ReplayAll => ("All dead letters replayed", None),
        QueueAction::Delete(request) => ("Dead letter deleted", Some(request)),
        QueueAction::Cancel(request) => ("Queued request cancelled by an operator", Some(request)),
        QueueAction::DeleteAll => ("All dead letters deleted", None),
        QueueAction::Purge => ("Queue emptied by an operator", None),
        QueueAction::Pause => ("Queue paused by an operator", None),
        QueueAction::Resume => ("Queue resumed by an operator", None),
        QueueAction::Depths
        | QueueAction::Deferred
        | QueueAction::QueuedRequest(_)
        | QueueAction::DeadLetters
        | QueueAction::DeadLetter(_) => {
            return;
        }
    };
    tracing::info!(function = %id, request, "{}", text.to_lowercase());
    history.note(
        id,
        HistoryKind::Operator,
        text.to_owned(),
        request.map(str::to_owned),
    );
}

/// Reads or changes the queue in the store.
async fn perform(
    store: Option<&Store>,
    reads: &BlockingWork,
    function: &FunctionId,
    action: QueueAction<'_>,
    query: Option<&str>,
) -> Result<Response<Body>, Rejection> {
    let store = store.ok_or(Rejection::QueueUnavailable)?;
    super::catch_up(store).await?;
    let (reader, of) = (store.clone(), function.clone());
    match action {
        QueueAction::Depths => reads
            .run(move || depths(&reader, &of))
            .await
            .map(|depths| json(&depths)),
        QueueAction::Purge => all(store, || Command::Purge {
            function: function.clone(),
            max: BATCH,
        })
        .await
        .map(|n| json(&n)),
        QueueAction::QueuedRequest(id) => {
            let id = parsed(id)?;
            reads
                .run(move || queued_request(&reader, &of, id))
                .await
                .map(|queued| json(&queued))
        }
        QueueAction::Deferred => {
            let found = reads
                .run(move || reader.deferred(&of, PAGE).map_err(store_rejection))
                .await?;
            Ok(json(&found.iter().map(view).collect::<Vec<_>>()))
        }
        QueueAction::Cancel(id) => {
            let id = parsed(id)?;
            let is_dead = reads.run(move || find(&reader, &of, id)).await?.is_dead();
            let is_deleted = is_dead || store.version() < VERSION_DURABLE_CALLS;
            change_one(
                store,
                if is_deleted {
                    Command::Delete(id)
                } else {
                    Command::Cancel(id)
                },
            )
            .await
        }
        QueueAction::DeadLetter(id) => {
            let id = parsed(id)?;
            reads
                .run(move || dead_letter(&reader, &of, id))
                .await
                .map(|queued| json(&queued))
        }
        QueueAction::DeadLetters => {
            let cursor = cursor(query)?;
            reads
                .run(move || dead_letters(&reader, &of, cursor))
                .await
                .map(|page| json(&page))
        }
        QueueAction::Replay(id) => {
            let id = parsed(id)?;
            reads.run(move || find_dead(&reader, &of, id)).await?;
            change_one(store, Command::Replay(id)).await
        }
        QueueAction::Delete(id) => {
            let id = parsed(id)?;
            reads.run(move || find_dead(&reader, &of, id)).await?;
            change_one(store, Command::Delete(id)).await
        }
        QueueAction::ReplayAll => all(store, || Command::ReplayAll {
            function: function.clone(),
            max: BATCH,
        })
        .await
        .map(|n| json(&n)),
        QueueAction::DeleteAll => all(store, || Command::DeleteDead {
            function: function.clone(),
            max: BATCH,
        })
        .await
        .map(|n| json(&n)),
        QueueAction::Pause => pause(store, function, true).await,
        QueueAction::Resume => pause(store, function, false).await,
    }
}

/// Finds a queued request of any function by id, including recently completed ones.
pub(super) async fn find_anywhere(
    store: Option<&Store>,
    reads: &BlockingWork,
    id: &str,
) -> Result<Response<Body>, Rejection> {
    let store = store.ok_or(Rejection::QueueUnavailable)?;
    let id = parsed(id)?;
    super::catch_up(store).await?;
    let reader = store.clone();
    let find = move || match reader.queued_request(id).map_err(store_rejection)? {
        Some(found) => Ok(FoundRequest::of(&found, view(&found))),
        None => {
            let ended = reader.ended(id).ok_or(Rejection::NotFound)?;
            Ok(FoundRequest::of(
                &ended,
                QueuedRequestView {
                    state: "Succeeded",
                    ..view(&ended)
                },
            ))
        }
    };
    reads.run(find).await.map(|found| json(&found))
}

fn depths(store: &Store, function: &FunctionId) -> Result<Depths, Rejection> {
    let oldest = store.oldest_ready_ms(function).map_err(store_rejection)?;
    let queue = store.queue(function).unwrap_or_default();
    Ok(Depths {
        name: function.name.to_string(),
        namespace: function.namespace.to_string(),
        ready: queue.ready,
        running: queue.running,
        accepted: queue.accepted,
        waiting: queue.waiting,
        delayed: queue.retained.delayed,
        blocked: queue.retained.blocked,
        dead: queue.dead,
        idempotency_keys: queue.retained.keys,
        results: queue.retained.results,
        bytes: queue.bytes,
        dead_bytes: queue.dead_bytes,
        slots: queue.slots,
        paused: queue.paused,
        oldest_ready_seconds: oldest.map(|ms| store.time_ms().saturating_sub(ms) / 1000),
    })
}

pub(super) fn parsed(id: &str) -> Result<RequestId, Rejection> {
    RequestId::parse(id).ok_or(Rejection::NotFound)
}

fn find(store: &Store, function: &FunctionId, id: RequestId) -> Result<RequestRecord, Rejection> {
    let found = store.queued_request(id).map_err(store_rejection)?;
    found
        .filter(|found| found.function == *function)
        .ok_or(Rejection::NotFound)
}

pub(super) fn find_dead(
    store: &Store,
    function: &FunctionId,
    id: RequestId,
) -> Result<RequestRecord, Rejection> {
    Some(find(store, function, id)?)
        .filter(RequestRecord::is_dead)
        .ok_or(Rejection::NotFound)
}

fn queued_request(
    store: &Store,
    function: &FunctionId,
    id: RequestId,
) -> Result<QueuedRequestView, Rejection> {
    find(store, function, id).map(|found| view(&found))
}

fn dead_letter(
    store: &Store,
    function: &FunctionId,
    id: RequestId,
) -> Result<QueuedRequestView, Rejection> {
    let found = find_dead(store, function, id)?;
    let request =
        payload(store, &found)?.map(|stored| request_view(stored, found.queued.is_callback()));
    Ok(QueuedRequestView {
        request,
        ..view(&found)
    })
}

/// Reads the HTTP message of a queued request; `None` if it is gone or unreadable.
pub(super) fn payload(
    store: &Store,
    found: &RequestRecord,
) -> Result<Option<RequestPayload>, Rejection> {
    let mut stored = store
        .request(found.id)
        .map_err(store_rejection)?
        .and_then(|it| RequestPayload::decode(it).ok());
    if let Some(callback) = stored.as_mut().filter(|_| found.queued.is_callback()) {
        callback.path_and_query = redact_callback(&callback.path_and_query);
        callback.headers.retain(|(name, _)| name != "location");
    }
    Ok(stored)
}

/// Parses the pagination cursor `?after=`.
pub(super) fn cursor(query: Option<&str>) -> Result<u64, Rejection> {
    let Some(text) = parameter(query, "after") else {
        return Ok(0);
    };
    text.parse()
        .map_err(|_not_a_number| Rejection::BadRequest("after= must be a number that Next gave"))
}

fn dead_letters(store: &Store, function: &FunctionId, cursor: u64) -> Result<Page, Rejection> {
    let (found, next) = store
        .dead_letters(function, cursor, PAGE)
        .map_err(store_rejection)?;
    Ok(Page {
        dead_letters: found.iter().map(view).collect(),
        next,
    })
}

async fn command(store: &Store, command: Command) -> Result<Reply, Rejection> {
    store
        .propose(command, TIMEOUT)
        .await
        .map_err(store_rejection)
}

/// Changes one queued request, unless another request has just done so.
async fn change_one(store: &Store, about: Command) -> Result<Response<Body>, Rejection> {
    match command(store, about).await? {
        Reply::Stale => Err(Rejection::NotFound),
        _ => Ok(no_content()),
    }
}

/// Repeats a command in batches, so that no log entry takes long to apply.
async fn all(store: &Store, batch: impl Fn() -> Command) -> Result<Changed, Rejection> {
    let mut changed = 0;
    loop {
        match command(store, batch()).await? {
            Reply::Changed { count, more } => {
                changed += u64::from(count);
                if !more {
                    return Ok(Changed { changed });
                }
            }
            _ => return Ok(Changed { changed }),
        }
    }
}

async fn pause(
    store: &Store,
    function: &FunctionId,
    paused: bool,
) -> Result<Response<Body>, Rejection> {
    command(
        store,
        Command::Pause {
            function: function.clone(),
            paused,
        },
    )
    .await
    .map(|_| no_content())
}

pub(super) fn phase_name(phase: RequestPhase) -> &'static str {
    match phase {
        RequestPhase::Delayed => "Delayed",
        RequestPhase::Blocked => "Blocked",
        RequestPhase::Ready => "Ready",
        RequestPhase::Running { .. } => "Running",
        RequestPhase::Accepted { .. } => "Accepted",
        RequestPhase::Waiting => "Waiting",
        RequestPhase::Dead { .. } => "Dead",
    }
}

pub(super) fn outcome_name(end: &AttemptEnd) -> &'static str {
    match end {
        AttemptEnd::Status(_) | AttemptEnd::RetryAfter { .. } | AttemptEnd::Redirected { .. } => {
            "Status"
        }
        AttemptEnd::TimedOut => "TimedOut",
        AttemptEnd::Failed(_) => "Failed",
        AttemptEnd::Returned => "Returned",
        AttemptEnd::PeerLost => "GatewayLost",
        AttemptEnd::ReportTimedOut => "NoCallback",
        AttemptEnd::ReportedFailure => "CallbackFailed",
        AttemptEnd::ReportedSuccess => "CalledBack",
    }
}

/// Returns the earliest time of the next attempt, if the request waits for one.
pub(super) fn not_before(queued: &QueuedRequest) -> Option<String> {
    let due_ms = match queued.phase {
        RequestPhase::Delayed | RequestPhase::Waiting => queued.timer_ms,
        RequestPhase::Blocked => Some(queued.due_ms()).filter(|due| *due > queued.enqueued_ms),
        _ => None,
    };
    due_ms.map(time)
}

fn view(found: &RequestRecord) -> QueuedRequestView {
    let queued = &found.queued;
    QueuedRequestView {
        id: found.id.to_string(),
        state: phase_name(queued.phase),
        enqueued_at: time(queued.enqueued_ms),
        not_before: not_before(queued),
        bytes: queued.bytes,
        tries: queued.tries,
        attempts: queued.history.iter().map(attempt_view).collect(),
        request: None,
    }
}

fn attempt_view(attempt: &AttemptRecord) -> AttemptView {
    let error = match &attempt.end {
        AttemptEnd::Redirected { error, .. } => Some(redact_query(error)),
        AttemptEnd::Failed(error) => Some(error.clone()),
        _ => None,
    };
    AttemptView {
        try_number: attempt.try_number,
        started_at: time(attempt.started_ms),
        ended_at: time(attempt.ended_ms),
        outcome: outcome_name(&attempt.end),
        status: attempt.end.status(),
        error,
        retry_after_seconds: match attempt.end {
            AttemptEnd::RetryAfter { delay_ms, .. } => Some(delay_ms.div_ceil(1000)),
            _ => None,
        },
    }
}

/// The body of a callback is the result of a call, which only its caller may read.
fn request_view(stored: RequestPayload, is_callback: bool) -> RequestView {
    let (body_bytes, body) = match &stored.body {
        request::QueuedBody::Inline(bytes) => {
            let start = &bytes[..bytes.len().min(BODY_SHOWN)];
            (
                bytes.len() as u64,
                std::str::from_utf8(start)
                    .ok()
                    .filter(|_| !is_callback)
                    .map(str::to_owned),
            )
        }
        request::QueuedBody::File(file) => (file.bytes, None),
    };
    RequestView {
        method: stored.method,
        path_and_query: redact_query(&stored.path_and_query),
        headers: stored
            .headers
            .iter()
            .map(|(name, value)| (name.clone(), redact_header(name, value)))
            .collect(),
        body_bytes,
        body,
    }
}

/// Formats milliseconds since 1970 as in RFC 3339.
pub(super) fn time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms)
        .ok()
        .and_then(chrono::DateTime::from_timestamp_millis);
    time.map(|time| time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true))
        .unwrap_or_default()
}
