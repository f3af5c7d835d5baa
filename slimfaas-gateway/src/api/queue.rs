//! `/async-functions/{name}/…`: shows and changes the queue of a function and its dead letters.

use std::time::Duration;

use http::Response;
use serde::Serialize;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{self, StoredRequest};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::QueueAction;
use slimfaas_store::state::queue::command::{Command, Reply};
use slimfaas_store::state::queue::element::{AttemptEnd, AttemptRecord, RequestPhase};
use slimfaas_store::{Store, StoredElement};

use super::{BlockingWork, json, no_content, unavailable};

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
    dead: u64,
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
    element: QueuedRequestView,
}

impl FoundRequest {
    fn of(found: &StoredElement, element: QueuedRequestView) -> Self {
        let FunctionId { namespace, name } = &found.function;
        Self { function: name.to_string(), namespace: namespace.to_string(), element }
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
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RequestView {
    method: String,
    path_and_query: String,
    headers: Vec<(String, String)>,
    body_bytes: u64,
    /// The beginning, if it is text.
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

/// The caller is already authorized.
pub(super) async fn answer(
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
        QueueAction::Depths => reads.run(move || depths(&reader, &of)).await.map(|depths| json(&depths)),
        QueueAction::Purge => {
            all(store, || Command::Purge { function: function.clone(), max: BATCH }).await.map(|n| json(&n))
        }
        QueueAction::QueuedRequest(id) => {
            let id = parsed(id)?;
            reads.run(move || element(&reader, &of, id)).await.map(|element| json(&element))
        }
        QueueAction::DeadLetter(id) => {
            let id = parsed(id)?;
            reads.run(move || dead_letter(&reader, &of, id)).await.map(|element| json(&element))
        }
        QueueAction::DeadLetters => {
            let cursor = cursor(query)?;
            reads.run(move || dead_letters(&reader, &of, cursor)).await.map(|page| json(&page))
        }
        QueueAction::Replay(id) => {
            let id = parsed(id)?;
            reads.run(move || find_dead(&reader, &of, id)).await?;
            dead_command(store, Command::Replay(id)).await
        }
        QueueAction::Delete(id) => {
            let id = parsed(id)?;
            reads.run(move || find_dead(&reader, &of, id)).await?;
            dead_command(store, Command::Delete(id)).await
        }
        QueueAction::ReplayAll => {
            all(store, || Command::ReplayAll { function: function.clone(), max: BATCH }).await.map(|n| json(&n))
        }
        QueueAction::DeleteAll => {
            all(store, || Command::DeleteDead { function: function.clone(), max: BATCH }).await.map(|n| json(&n))
        }
        QueueAction::Pause => pause(store, function, true).await,
        QueueAction::Resume => pause(store, function, false).await,
        // Needs no store.
        QueueAction::History => Err(Rejection::NotFound),
    }
}

/// A request of any function, or one that has ended lately.
pub(super) async fn find_anywhere(
    store: Option<&Store>,
    reads: &BlockingWork,
    id: &str,
) -> Result<Response<Body>, Rejection> {
    let store = store.ok_or(Rejection::QueueUnavailable)?;
    let id = parsed(id)?;
    super::catch_up(store).await?;
    let reader = store.clone();
    let find = move || match reader.element(id).map_err(unavailable)? {
        Some(found) => Ok(FoundRequest::of(&found, view(&found))),
        None => {
            let ended = reader.ended(id).ok_or(Rejection::NotFound)?;
            Ok(FoundRequest::of(&ended, QueuedRequestView { state: "Succeeded", ..view(&ended) }))
        }
    };
    reads.run(find).await.map(|found| json(&found))
}

fn depths(store: &Store, function: &FunctionId) -> Result<Depths, Rejection> {
    let oldest = store.oldest_ready_ms(function).map_err(unavailable)?;
    let queue = store.queue(function).unwrap_or_default();
    Ok(Depths {
        name: function.name.to_string(),
        namespace: function.namespace.to_string(),
        ready: queue.ready,
        running: queue.running,
        accepted: queue.accepted,
        waiting: queue.waiting,
        dead: queue.dead,
        bytes: queue.bytes,
        dead_bytes: queue.dead_bytes,
        slots: queue.slots,
        paused: queue.paused,
        oldest_ready_seconds: oldest.map(|ms| store.time_ms().saturating_sub(ms) / 1000),
    })
}

fn parsed(id: &str) -> Result<RequestId, Rejection> {
    RequestId::parse(id).ok_or(Rejection::NotFound)
}

fn find(store: &Store, function: &FunctionId, id: RequestId) -> Result<StoredElement, Rejection> {
    let found = store.element(id).map_err(unavailable)?;
    found.filter(|found| found.function == *function).ok_or(Rejection::NotFound)
}

fn find_dead(store: &Store, function: &FunctionId, id: RequestId) -> Result<StoredElement, Rejection> {
    Some(find(store, function, id)?).filter(StoredElement::is_dead).ok_or(Rejection::NotFound)
}

fn element(store: &Store, function: &FunctionId, id: RequestId) -> Result<QueuedRequestView, Rejection> {
    find(store, function, id).map(|found| view(&found))
}

fn dead_letter(store: &Store, function: &FunctionId, id: RequestId) -> Result<QueuedRequestView, Rejection> {
    let found = find_dead(store, function, id)?;
    let request = store.request(found.id).map_err(unavailable)?;
    let request = request.and_then(|bytes| StoredRequest::decode(bytes).ok()).map(request_view);
    Ok(QueuedRequestView { request, ..view(&found) })
}

/// The start of the page.
fn cursor(query: Option<&str>) -> Result<u64, Rejection> {
    let after = query.into_iter().flat_map(|query| query.split('&')).find_map(|pair| pair.strip_prefix("after="));
    let Some(text) = after else { return Ok(0) };
    text.parse().map_err(|_not_a_number| Rejection::BadRequest("after= must be a number that Next gave"))
}

fn dead_letters(store: &Store, function: &FunctionId, cursor: u64) -> Result<Page, Rejection> {
    let (found, next) = store.dead_letters(function, cursor, PAGE).map_err(unavailable)?;
    Ok(Page { dead_letters: found.iter().map(view).collect(), next })
}

async fn command(store: &Store, command: Command) -> Result<Reply, Rejection> {
    store.propose(command, TIMEOUT).await.map_err(unavailable)
}

/// Changes one dead letter, unless another request has just done so.
async fn dead_command(store: &Store, about: Command) -> Result<Response<Body>, Rejection> {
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
            Reply::Done | Reply::Stale | Reply::Refused(_) => return Ok(Changed { changed }),
        }
    }
}

async fn pause(store: &Store, function: &FunctionId, paused: bool) -> Result<Response<Body>, Rejection> {
    command(store, Command::Pause { function: function.clone(), paused }).await.map(|_| no_content())
}

fn view(found: &StoredElement) -> QueuedRequestView {
    let element = &found.element;
    let state = match element.phase {
        RequestPhase::Ready => "Ready",
        RequestPhase::Running { .. } => "Running",
        RequestPhase::Accepted { .. } => "Accepted",
        RequestPhase::Waiting => "Waiting",
        RequestPhase::Dead { .. } => "Dead",
    };
    QueuedRequestView {
        id: found.id.to_string(),
        state,
        enqueued_at: time(element.enqueued_ms),
        bytes: element.bytes,
        tries: element.tries,
        attempts: element.history.iter().map(attempt_view).collect(),
        request: None,
    }
}

fn attempt_view(attempt: &AttemptRecord) -> AttemptView {
    let (outcome, status, error) = match &attempt.end {
        AttemptEnd::Status(status) => ("Status", Some(*status), None),
        AttemptEnd::TimedOut => ("TimedOut", None, None),
        AttemptEnd::Failed(error) => ("Failed", None, Some(error.clone())),
        AttemptEnd::Returned => ("Returned", None, None),
        AttemptEnd::PeerLost => ("GatewayLost", None, None),
        AttemptEnd::NoCallback => ("NoCallback", None, None),
        AttemptEnd::CallbackFailed => ("CallbackFailed", None, None),
        AttemptEnd::CalledBack => ("CalledBack", None, None),
    };
    AttemptView {
        try_number: attempt.try_number,
        started_at: time(attempt.started_ms),
        ended_at: time(attempt.ended_ms),
        outcome,
        status,
        error,
    }
}

fn request_view(stored: StoredRequest) -> RequestView {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (body_bytes, body) = match &stored.body {
        request::QueuedBody::Inline(bytes) => {
            let start = &bytes[..bytes.len().min(BODY_SHOWN)];
            (bytes.len() as u64, std::str::from_utf8(start).ok().map(str::to_owned))
        }
        request::QueuedBody::File(file) => (file.bytes, None),
    };
    RequestView {
        method: stored.method,
        path_and_query: stored.path_and_query,
        // Credentials are hidden.
        headers: stored
            .headers
            .iter()
            .map(|(name, value)| {
                let secret = matches!(name.as_str(), "authorization" | "cookie" | "dpop");
                (name.clone(), if secret { "(hidden)".to_owned() } else { text(value) })
            })
            .collect(),
        body_bytes,
        body,
    }
}

fn time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.map(|time| time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)).unwrap_or_default()
}
