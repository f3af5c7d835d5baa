//! `/data/dead-letters/…`: the dead letters of `queue`, with its access rules, in the format of
//! SlimFaas (.NET).

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderValue, Method, Response, StatusCode, header};
use serde_json::{Value, json};
use slimfaas_config::Config;
use slimfaas_model::credentials::{redact_header, redact_query};
use slimfaas_model::delivery::{self, ResponseClass};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{QueuedBody, RequestPayload};
use slimfaas_platform::clock;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::allow;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_registry::view::View;
use slimfaas_store::state::queue::request::{AttemptEnd, QueuedRequest, RequestPhase};
use slimfaas_store::{RequestRecord, Store};

use super::queue::{self, QueueAction, QueueRoute, time};
use super::{Api, access, catch_up, json_with_status, open_body, parameter, text};
use crate::queue::rejection::store_rejection;

const PAGE_DEFAULT: usize = 100;

/// Maximum number of items in a page, and of dead letters that are compared with a filter for one
/// page.
const PAGE_MAX: usize = 500;

/// Size in bytes to which lists truncate the texts that callers chose.
const LISTED_BYTES_MAX: usize = 1024;

/// A request below `/data/dead-letters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeadLetterRoute<'a> {
    Summaries,
    Metrics,
    Function {
        name: &'a str,
        action: DeadLetterAction<'a>,
    },
}

/// An operation on the dead letters of one function. Values are request ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeadLetterAction<'a> {
    Summary,
    Messages,
    Message(&'a str),
    Download(&'a str),
    Requeue(&'a str),
    Delete(&'a str),
}

/// The configured limits of each function's dead letters.
#[derive(Clone, Copy)]
pub(crate) struct DeadLetterRetention {
    age_secs: u64,
    count: u64,
}

impl DeadLetterRetention {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            age_secs: config.queue.dead_age.as_secs(),
            count: config.queue.dead_letters,
        }
    }
}

/// Parses the path segments after `/data/dead-letters`.
pub(super) fn route<'a>(
    method: &Method,
    rest: &[&'a str],
) -> Result<DeadLetterRoute<'a>, Rejection> {
    let of = |name, action| DeadLetterRoute::Function { name, action };
    let (allowed, route) = match *rest {
        [] | [""] => ("GET", DeadLetterRoute::Summaries),
        ["-", "metrics"] => ("GET", DeadLetterRoute::Metrics),
        [name] => ("GET", of(name, DeadLetterAction::Summary)),
        [name, "messages"] => ("GET", of(name, DeadLetterAction::Messages)),
        [name, "messages", id] if method == Method::DELETE => {
            ("DELETE", of(name, DeadLetterAction::Delete(id)))
        }
        [name, "messages", id] => ("GET, DELETE", of(name, DeadLetterAction::Message(id))),
        [name, "messages", id, "body"] => ("GET", of(name, DeadLetterAction::Download(id))),
        [name, "messages", id, "requeue"] => ("POST", of(name, DeadLetterAction::Requeue(id))),
        _ => return Err(Rejection::NotFound),
    };
    allow(method, allowed).map(|()| route)
}

/// Authorizes and answers a request.
pub(super) async fn serve(
    api: &Api,
    request: ApiRequest<'_>,
    route: DeadLetterRoute<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let query = request.target.query().map(str::to_owned);
    let answer = match route {
        DeadLetterRoute::Summaries => {
            let functions = visible_functions(api, &request).await?;
            read_json(api, move |reader| {
                reader.summaries(&functions, query.as_deref())
            })
            .await
        }
        DeadLetterRoute::Metrics => {
            let functions = visible_functions(api, &request).await?;
            let metrics = read(api, move |reader| Ok(reader.metrics(&functions))).await;
            metrics.map(|metrics| {
                text(
                    StatusCode::OK,
                    "text/plain; version=0.0.4; charset=utf-8",
                    metrics,
                )
            })
        }
        DeadLetterRoute::Function { name, action } => {
            let function = queue::authorize(api, &request, name).await?;
            perform(api, name, function, action, query).await
        }
    };
    Ok(answer.unwrap_or_else(Rejection::into_response))
}

/// Returns the functions whose dead letters the caller may see. Administrators also see those of
/// removed functions.
async fn visible_functions(
    api: &Api,
    request: &ApiRequest<'_>,
) -> Result<Vec<FunctionId>, Rejection> {
    if !api.tokens.is_authorized(request.head) {
        return access::internal_functions(api, request).await;
    }
    let stored = api
        .store
        .iter()
        .flat_map(Store::queues)
        .filter(|queue| queue.dead > 0)
        .map(|queue| queue.id);
    Ok(stored.chain(access::all_functions(api)).collect())
}

async fn perform(
    api: &Api,
    name: &str,
    function: FunctionId,
    action: DeadLetterAction<'_>,
    query: Option<String>,
) -> Result<Response<Body>, Rejection> {
    match action {
        DeadLetterAction::Summary => read_json(api, move |reader| reader.summary(&function)).await,
        DeadLetterAction::Messages => {
            read_json(api, move |reader| {
                reader.messages(&function, query.as_deref())
            })
            .await
        }
        DeadLetterAction::Message(id) => {
            let id = queue::parsed(id)?;
            read_json(api, move |reader| {
                reader.message(
                    &queue::find_dead(&reader.store, &function, id)?,
                    full_request,
                )
            })
            .await
        }
        DeadLetterAction::Download(id) => {
            Box::pin(download(api, function, queue::parsed(id)?)).await
        }
        DeadLetterAction::Requeue(id) => {
            if api.registry.view().function(&function.owner()).is_none() {
                return Ok(conflict(
                    "the function no longer exists: deploy it again, or delete the dead letter",
                ));
            }
            queue::answer(
                api,
                &function,
                QueueRoute {
                    name,
                    action: QueueAction::Replay(id),
                    query: None,
                },
            )
            .await?;
            let receipt = json!({ "DeadLetterId": id, "OriginalElementId": id, "ElementId": id, "Function": name });
            Ok(json_with_status(StatusCode::ACCEPTED, &receipt))
        }
        DeadLetterAction::Delete(id) => {
            queue::answer(
                api,
                &function,
                QueueRoute {
                    name,
                    action: QueueAction::Delete(id),
                    query: None,
                },
            )
            .await
        }
    }
}

fn conflict(error: &str) -> Response<Body> {
    json_with_status(StatusCode::CONFLICT, &json!({ "Error": error }))
}

/// Sends the body of a dead letter as an attachment, so that no browser renders it.
async fn download(
    api: &Api,
    function: FunctionId,
    id: RequestId,
) -> Result<Response<Body>, Rejection> {
    let stored = read(api, move |reader| {
        let found = queue::find_dead(&reader.store, &function, id)?;
        let body = queue::payload(&reader.store, &found)?
            .ok_or(Rejection::NotFound)?
            .body;
        Ok(Some(body).filter(|_| !found.queued.is_callback()))
    });
    let Some(stored) = stored.await? else {
        return Ok(conflict(
            "the body of a callback is the result of a call, which only its caller may read",
        ));
    };
    let length = body_length(&stored);
    let mut response = Response::new(match stored {
        // A copy, because the slice would keep its whole log entry in memory.
        QueuedBody::Inline(bytes) => Body::full(bytes.to_vec()),
        QueuedBody::File(file) => match open_body(api, id, file).await? {
            Some(body) => body,
            None => return Ok(conflict("no gateway has the body: delete the dead letter")),
        },
    });
    response.headers_mut().extend([
        (header::CONTENT_LENGTH, HeaderValue::from(length)),
        (
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/octet-stream"),
        ),
        (
            header::CONTENT_DISPOSITION,
            HeaderValue::from_static("attachment"),
        ),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ]);
    Ok(response)
}

/// Runs `work` on a blocking thread, once this node has applied all acknowledged changes.
async fn read<T: Send + 'static>(
    api: &Api,
    work: impl FnOnce(&DeadLetterReader) -> Result<T, Rejection> + Send + 'static,
) -> Result<T, Rejection> {
    let store = api.store.clone().ok_or(Rejection::QueueUnavailable)?;
    catch_up(&store).await?;
    let revision = store.role().borrow().last_applied;
    let reader = DeadLetterReader {
        store,
        view: Arc::clone(&api.registry.view()),
        retention: api.retention,
        revision,
    };
    api.reads.run(move || work(&reader)).await
}

async fn read_json(
    api: &Api,
    work: impl FnOnce(&DeadLetterReader) -> Result<Value, Rejection> + Send + 'static,
) -> Result<Response<Body>, Rejection> {
    read(api, work).await.map(|value| super::json(&value))
}

/// Builds responses from the store. Its methods block.
struct DeadLetterReader {
    store: Store,
    view: Arc<View>,
    retention: DeadLetterRetention,
    /// Index of the last applied log entry.
    revision: u64,
}

impl DeadLetterReader {
    fn page(&self, items: &[Value], next: Option<&str>) -> Value {
        let now = time(clock::unix_millis());
        json!({ "Items": items, "NextCursor": next, "CapturedAt": now, "Revision": self.revision })
    }

    fn by_name<'a>(&self, functions: &'a [FunctionId]) -> BTreeMap<String, &'a FunctionId> {
        functions
            .iter()
            .map(|function| (self.view.name_of(function), function))
            .collect()
    }

    /// Lists functions by name. The cursor is the first name of a page.
    fn summaries(&self, functions: &[FunctionId], query: Option<&str>) -> Result<Value, Rejection> {
        let [prefix, from] =
            ["prefix", "after"].map(|name| parameter(query, name).unwrap_or_default());
        let named = self.by_name(functions);
        let mut matching = named
            .iter()
            .filter(|(name, _)| name.starts_with(&*prefix) && name.as_str() >= &*from);
        let items = matching
            .by_ref()
            .take(limit(query)?)
            .map(|(_, function)| self.summary(function));
        let items = items.collect::<Result<Vec<_>, _>>()?;
        Ok(self.page(&items, matching.next().map(|(name, _)| name.as_str())))
    }

    fn summary(&self, function: &FunctionId) -> Result<Value, Rejection> {
        let oldest = self
            .store
            .dead_letters(function, 0, 1)
            .map_err(store_rejection)?
            .0
            .pop();
        let newest = if oldest.is_some() {
            self.newest(function)?
        } else {
            None
        };
        let [oldest, newest] = [oldest, newest].map(|found| failed_ms(&found?.queued).map(time));
        Ok(json!({
            "Function": self.view.name_of(function),
            "CaptureEnabled": self.retention.count > 0,
            "FunctionExists": self.view.function(function).is_some(),
            "Count": self.store.queue(function).map_or(0, |queue| queue.dead),
            "OldestFailedAt": oldest,
            "NewestFailedAt": newest,
            "MaxAgeSeconds": self.retention.age_secs,
            "MaxLength": self.retention.count,
            "CapturedAt": time(clock::unix_millis()),
            "Revision": self.revision,
        }))
    }

    /// Finds the last dead letter by binary search over cursors, since the store reads only
    /// forwards.
    fn newest(&self, function: &FunctionId) -> Result<Option<RequestRecord>, Rejection> {
        let (mut low, mut high) = (0_u64, u64::MAX);
        while low < high {
            let middle = low.midpoint(high);
            let (mut found, next) = self
                .store
                .dead_letters(function, middle, 1)
                .map_err(store_rejection)?;
            match next {
                Some(next) => low = next,
                None if found.is_empty() => high = middle,
                None => return Ok(found.pop()),
            }
        }
        Ok(None)
    }

    /// Lists dead letters, oldest first. With a filter, a page may be short or empty without being
    /// the last one.
    fn messages(&self, function: &FunctionId, query: Option<&str>) -> Result<Value, Rejection> {
        let (cursor, limit) = (queue::cursor(query)?, limit(query)?);
        let (scanned, rest) = self
            .store
            .dead_letters(function, cursor, PAGE_MAX)
            .map_err(store_rejection)?;
        let [wanted_reason, wanted_status] =
            ["reason", "httpStatus"].map(|name| parameter(query, name));
        let mut matching = scanned.iter().filter(|found| {
            let (reason, status) = failure(&found.queued);
            wanted_reason
                .as_ref()
                .is_none_or(|wanted| wanted.eq_ignore_ascii_case(reason))
                && wanted_status.as_ref().is_none_or(|wanted| {
                    status.is_some_and(|status| wanted.parse::<u16>() == Ok(status))
                })
        });
        let items = matching
            .by_ref()
            .take(limit)
            .map(|found| self.message(found, listed_request));
        let items = items.collect::<Result<Vec<_>, _>>()?;
        let next = match matching.next().map(|found| found.queued.phase) {
            Some(RequestPhase::Dead { order, .. }) => Some(order),
            _ => rest,
        };
        Ok(self.page(&items, next.map(|cursor| cursor.to_string()).as_deref()))
    }

    fn message(
        &self,
        found: &RequestRecord,
        show: fn(&RequestPayload) -> Value,
    ) -> Result<Value, Rejection> {
        let request = queue::payload(&self.store, found)?;
        let (id, queued) = (found.id.to_string(), &found.queued);
        let (reason, status) = failure(queued);
        Ok(json!({
            "Id": id,
            "Function": self.view.name_of(&found.function),
            // A request keeps its id as a dead letter and through replays.
            "OriginalElementId": id,
            "RootElementId": id,
            "ReplayOfDeadLetterId": null,
            "AcceptedAt": time(queued.enqueued_ms),
            "FailedAt": failed_ms(queued).map(time),
            "ExpiresAt": queued.timer_ms.map(time),
            "Attempts": queued.tries,
            "FailureReason": reason,
            "LastHttpStatus": status,
            "Request": request.as_ref().map(show),
        }))
    }

    /// Returns the number of dead letters of each function in the Prometheus text format.
    fn metrics(&self, functions: &[FunctionId]) -> String {
        let series = self.by_name(functions).into_iter().map(|(name, function)| {
            let count = self.store.queue(function).map_or(0, |queue| queue.dead);
            format!("slimfaas_dead_letters{{function={name:?}}} {count}\n")
        });
        std::iter::once("# TYPE slimfaas_dead_letters gauge\n".to_owned())
            .chain(series)
            .collect()
    }
}

/// Parses the page size `?limit=`.
fn limit(query: Option<&str>) -> Result<usize, Rejection> {
    let limit = parameter(query, "limit").map_or(Some(PAGE_DEFAULT), |text| text.parse().ok());
    limit
        .filter(|limit| (1..=PAGE_MAX).contains(limit))
        .ok_or(Rejection::BadRequest("limit= must be from 1 to 500"))
}

fn failed_ms(queued: &QueuedRequest) -> Option<u64> {
    if let RequestPhase::Dead { since_ms, .. } = queued.phase {
        Some(since_ms)
    } else {
        None
    }
}

/// Returns the `FailureReason` of a dead letter, and the HTTP status of its last attempt.
fn failure(queued: &QueuedRequest) -> (&'static str, Option<u16>) {
    match queued.history.last().map(|attempt| &attempt.end) {
        Some(
            AttemptEnd::Status(status)
            | AttemptEnd::RetryAfter { status, .. }
            | AttemptEnd::Redirected { status, .. },
        ) => {
            let class = delivery::classify(*status, &queued.policy.retry_statuses);
            let is_retried = class == ResponseClass::TransientFailure;
            (
                if is_retried {
                    "RetriesExhausted"
                } else {
                    "NonRetryableResponse"
                },
                Some(*status),
            )
        }
        Some(AttemptEnd::Failed(_) | AttemptEnd::PeerLost) => ("TransportError", None),
        Some(AttemptEnd::ReportTimedOut) => ("CallbackTimeout", None),
        Some(AttemptEnd::ReportedFailure) => ("CallbackError", None),
        // Includes requests that expired in the queue.
        Some(AttemptEnd::TimedOut | AttemptEnd::Returned | AttemptEnd::ReportedSuccess) | None => {
            ("DeliveryTimeout", None)
        }
    }
}

fn body_length(body: &QueuedBody) -> u64 {
    match body {
        QueuedBody::Inline(bytes) => bytes.len() as u64,
        QueuedBody::File(file) => file.bytes,
    }
}

/// Returns the path, and the query with its `?`.
fn split_target(stored: &RequestPayload) -> (&str, &str) {
    let target = &stored.path_and_query;
    target.split_at(target.find('?').unwrap_or(target.len()))
}

/// Describes a request without its query and headers.
fn listed_request(stored: &RequestPayload) -> Value {
    let truncated = |bytes: &[u8]| {
        String::from_utf8_lossy(&bytes[..bytes.len().min(LISTED_BYTES_MAX)]).into_owned()
    };
    let content_type = stored
        .headers
        .iter()
        .find(|(name, _)| name == "content-type");
    json!({
        "Method": stored.method,
        "Path": truncated(split_target(stored).0.as_bytes()),
        "QueryString": "",
        "ContentType": content_type.map(|(_, value)| truncated(value)),
        "BodyLength": body_length(&stored.body),
        "Headers": null,
    })
}

fn full_request(stored: &RequestPayload) -> Value {
    let mut headers: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (name, value) in &stored.headers {
        headers
            .entry(name)
            .or_default()
            .push(redact_header(name, value));
    }
    let (path, query) = split_target(stored);
    let mut request = listed_request(stored);
    request["Path"] = path.into();
    request["QueryString"] = redact_query(query).into();
    request["Headers"] = headers
        .iter()
        .map(|(name, values)| json!({ "Key": name, "Values": values }))
        .collect();
    request
}
