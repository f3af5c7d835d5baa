//! `/data/dead-letters/…`: the dead letters of `queue`, with its access rules, in the format of
//! SlimFaas (.NET).

mod reader;

use std::sync::Arc;

use http::{HeaderValue, Method, Response, StatusCode, header};
use slimfaas_api::dead_letters::{DeadLetterConflict, RequeueReceipt};
use slimfaas_model::function::FunctionId;
use slimfaas_model::queue::request::QueuedBody;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::allow;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_store::Store;

use self::reader::DeadLetterReader;
use super::access;
use super::message::{OCTET_STREAM, PROMETHEUS_TEXT, json, json_with_status, set_header, text};
use super::queue::views::body_length;
use super::queue::{self, QueueAction};
use super::state::{Api, catch_up};

/// A request below `/data/dead-letters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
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
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
pub(super) enum DeadLetterAction<'a> {
    Summary,
    Messages,
    Message(&'a str),
    Download(&'a str),
    Requeue(&'a str),
    Delete(&'a str),
}

/// Parses the path segments after `/data/dead-letters`.
pub(super) fn route<'a>(
    method: &Method,
    rest: &[&'a str],
) -> Result<DeadLetterRoute<'a>, Rejection> {
    match *rest {
        [] => allow(method, "GET").map(|()| DeadLetterRoute::Summaries),
        ["-", "metrics"] => allow(method, "GET").map(|()| DeadLetterRoute::Metrics),
        [name, ref below @ ..] => {
            let action = parse_action(method, below)?;
            Ok(DeadLetterRoute::Function { name, action })
        }
    }
}

/// Parses the path segments after `/data/dead-letters/{name}`.
fn parse_action<'a>(method: &Method, rest: &[&'a str]) -> Result<DeadLetterAction<'a>, Rejection> {
    let (allowed, action) = match *rest {
        [] => ("GET", DeadLetterAction::Summary),
        ["messages"] => ("GET", DeadLetterAction::Messages),
        ["messages", id] if method == Method::DELETE => ("DELETE", DeadLetterAction::Delete(id)),
        ["messages", id] => ("GET, DELETE", DeadLetterAction::Message(id)),
        ["messages", id, "body"] => ("GET", DeadLetterAction::Download(id)),
        ["messages", id, "requeue"] => ("POST", DeadLetterAction::Requeue(id)),
        _ => return Err(Rejection::NotFound),
    };

    allow(method, allowed)?;
    Ok(action)
}

/// Authorizes and answers a request. A failed authorization returns early, and counts as a
/// rejection in the metrics; any later error is an ordinary response.
pub(super) async fn serve(
    api: &Api,
    request: ApiRequest<'_>,
    route: DeadLetterRoute<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let query = request.target.query().map(str::to_owned);

    let handler_result = match route {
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
            metrics.map(|body| text(StatusCode::OK, PROMETHEUS_TEXT, body))
        }
        DeadLetterRoute::Function { name, action } => {
            let function = queue::authorize(api, &request, name).await?;
            perform(api, name, function, action, query).await
        }
    };

    Ok(handler_result.unwrap_or_else(Rejection::into_response))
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

/// Performs an authorized action on the dead letters of `function`, which the path calls `name`.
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
            let id = queue::parse_id(id)?;
            read_json(api, move |reader| reader.message(&function, id)).await
        }
        // Boxed to keep the future of the other actions small.
        DeadLetterAction::Download(id) => Box::pin(download(api, function, id)).await,
        DeadLetterAction::Requeue(id) => requeue(api, name, &function, id).await,
        DeadLetterAction::Delete(id) => {
            queue::handle(api, &function, QueueAction::DeleteDeadLetter(id)).await
        }
    }
}

/// Replays a dead letter. `name` is the function as the caller wrote it.
async fn requeue(
    api: &Api,
    name: &str,
    function: &FunctionId,
    id: &str,
) -> Result<Response<Body>, Rejection> {
    if api.registry.view().function(&function.owner()).is_none() {
        return Ok(conflict(
            "the function no longer exists: deploy it again, or delete the dead letter",
        ));
    }

    queue::handle(api, function, QueueAction::ReplayDeadLetter(id)).await?;

    let receipt = RequeueReceipt {
        dead_letter_id: id.to_owned(),
        original_element_id: id.to_owned(),
        element_id: id.to_owned(),
        function: name.to_owned(),
    };
    Ok(json_with_status(StatusCode::ACCEPTED, &receipt))
}

async fn download(api: &Api, function: FunctionId, id: &str) -> Result<Response<Body>, Rejection> {
    let id = queue::parse_id(id)?;
    let Some(stored) = read(api, move |reader| reader.readable_body(&function, id)).await? else {
        return Ok(conflict(
            "the body of a callback is the result of a call, which only its caller may read",
        ));
    };

    let length = body_length(&stored);
    let body = match stored {
        // A copy, because the slice would keep its whole log entry in memory.
        QueuedBody::Inline(bytes) => Body::full(bytes.to_vec()),
        QueuedBody::File(file) => match api.open_body(id, file).await? {
            Some(body) => body,
            None => return Ok(conflict("no gateway has the body: delete the dead letter")),
        },
    };
    Ok(attachment(body, length))
}

/// Builds a response that no browser renders or caches.
fn attachment(body: Body, length: u64) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    set_header(&mut response, header::CONTENT_TYPE, OCTET_STREAM);
    set_header(&mut response, header::CONTENT_DISPOSITION, "attachment");
    set_header(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set_header(&mut response, header::CACHE_CONTROL, "no-store");
    response
}

fn conflict(reason: &str) -> Response<Body> {
    let error = reason.to_owned();
    json_with_status(StatusCode::CONFLICT, &DeadLetterConflict { error })
}

/// Runs `work` on a blocking thread, once this gateway has applied all acknowledged changes.
async fn read<T: Send + 'static>(
    api: &Api,
    work: impl FnOnce(&DeadLetterReader) -> Result<T, Rejection> + Send + 'static,
) -> Result<T, Rejection> {
    let store = api.store()?.clone();
    catch_up(&store).await?;

    let revision = store.status().applied;
    let reader = DeadLetterReader {
        store,
        view: Arc::clone(&api.registry.view()),
        limits: api.queue_limits,
        revision,
    };
    api.threads.read.run(move || work(&reader)).await
}

async fn read_json<T: serde::Serialize + Send + 'static>(
    api: &Api,
    work: impl FnOnce(&DeadLetterReader) -> Result<T, Rejection> + Send + 'static,
) -> Result<Response<Body>, Rejection> {
    let model = read(api, work).await?;
    Ok(json(&model))
}
