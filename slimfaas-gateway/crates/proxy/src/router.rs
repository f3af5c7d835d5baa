//! Method and path to a closed set of routes.

use http::Method;
use http::uri::PathAndQuery;
use slimfaas_model::path::{self, RequestPath};

use crate::dashboard::DashboardFile;
use crate::rejection::Rejection;

/// Methods that a function may be called with (reference §1.6).
pub(crate) const FUNCTION_METHODS: &str = "GET, POST, PUT, DELETE, PATCH, HEAD, OPTIONS";

/// Of the paths of synchronous calls.
pub(crate) const FUNCTION_PREFIX: &str = "/function/";
pub(crate) const ASYNC_PREFIX: &str = "/async-function/";

/// Where a request goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    Function(FunctionCall<'a>),
    /// A call that is stored and delivered later.
    Async(FunctionCall<'a>),
    Callback(Callback<'a>),
    Queue(QueueRoute<'a>),
    Event(EventCall<'a>),
    Job(JobRoute<'a>),
    /// `/openapi.json{?query}`
    Document(Option<&'a str>),
    Own(OwnRoute<'a>),
    /// `/status-functions-stream`. `changes`: after the first state, only what has changed.
    Stream {
        changes: bool,
    },
    Operator(OperatorRoute<'a>),
    /// A file of the dashboard, on its port only.
    File(DashboardFile),
}

/// `/function/{name}{path}{?query}`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionCall<'a> {
    /// `name`, or `name.namespace`.
    pub name: &'a str,
    /// What the function gets, without the query.
    pub path: RequestPath<'a>,
    /// Where `path` starts in the request's path.
    pub path_offset: usize,
}

/// `/async-function-callback/{name}/{element}/{status}`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Callback<'a> {
    pub name: &'a str,
    pub element: &'a str,
    pub status: &'a str,
}

/// `/publish-event/{event}{path}{?query}`, or `/events{?query}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventCall<'a> {
    /// Percent-encoded; `None`: the CloudEvent's type is the name.
    pub event: Option<&'a str>,
    /// What subscribers get, without the query.
    pub path: RequestPath<'a>,
    /// Where `path` starts in the request's path.
    pub path_offset: usize,
}

/// `/async-functions/{name}/…`: for callers that may call the function's private paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueRoute<'a> {
    pub name: &'a str,
    pub action: QueueAction<'a>,
    pub query: Option<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueAction<'a> {
    Depths,
    /// Deletes the requests that wait for a slot.
    Purge,
    QueuedRequest(&'a str),
    DeadLetters,
    DeadLetter(&'a str),
    Replay(&'a str),
    ReplayAll,
    Delete(&'a str),
    DeleteAll,
    Pause,
    Resume,
    /// `/status-function/{name}/history`, for the same callers.
    History,
}

/// `/job/{name}/…`, `/job-schedules/{name}/…` and `/jobs/status` (reference §1.14).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobRoute<'a> {
    /// Empty: all jobs.
    pub name: &'a str,
    pub action: JobAction<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobAction<'a> {
    StatusAll,
    List,
    Run,
    Delete(&'a str),
    Logs { id: &'a str, follow: bool },
    Schedules,
    Schedule,
    Unschedule(&'a str),
}

/// For administrators, and in part for viewers on the dashboard's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorRoute<'a> {
    /// `/async-functions/-/elements/{id}`: a queued request of any function, also for a while after its end.
    QueuedRequest(&'a str),
    /// `/status-function/{name}/logs`
    Logs { name: &'a str, query: Option<&'a str> },
}

/// Routes that the gateway answers itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnRoute<'a> {
    /// The page for people. `wake`: a function that its reader wants to wake.
    Page {
        wake: Option<&'a str>,
    },
    StatusAll,
    Status {
        name: &'a str,
    },
    WakeAll,
    Wake {
        name: &'a str,
    },
    Health,
    Ready,
    Metrics,
}

/// Leading segments that no `..` may leave: the kind of route and the function. Otherwise a path that an ingress
/// allowed for one function could reach another one.
const ROOT_SEGMENTS: usize = 2;

/// Routes are case sensitive and not percent-decoded.
pub fn route<'a>(method: &Method, target: &'a PathAndQuery) -> Result<Route<'a>, Rejection> {
    let path = target.path();
    // Most paths are plain, and so are all their parts: one scan is enough.
    let is_plain = path::is_plain(path);
    if !is_plain && path::climbs_above(ROOT_SEGMENTS, path) {
        return Err(Rejection::NotFound);
    }
    if let Some(rest) = path.strip_prefix(FUNCTION_PREFIX) {
        return function_call(method, path, rest, is_plain).map(Route::Function);
    }
    if let Some(rest) = path.strip_prefix(ASYNC_PREFIX) {
        return function_call(method, path, rest, is_plain).map(Route::Async);
    }
    if let Some(rest) = path.strip_prefix("/async-function-callback/") {
        let mut parts = rest.split('/');
        let (Some(name), Some(element), Some(status), None) = (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(Rejection::NotFound);
        };
        return allow(method, "POST").map(|()| Route::Callback(Callback { name, element, status }));
    }
    if let Some(id) = path.strip_prefix("/async-functions/-/elements/").filter(|id| !id.contains('/')) {
        return allow(method, "GET, HEAD").map(|()| Route::Operator(OperatorRoute::QueuedRequest(id)));
    }
    if let Some(rest) = path.strip_prefix("/async-functions/") {
        return queue_route(method, rest, target.query()).map(Route::Queue);
    }
    if let Some((name, part)) = path.strip_prefix("/status-function/").and_then(|rest| rest.split_once('/'))
        && !name.is_empty()
    {
        let route = match part {
            "history" => Route::Queue(QueueRoute { name, action: QueueAction::History, query: None }),
            "logs" => Route::Operator(OperatorRoute::Logs { name, query: target.query() }),
            _ => return Err(Rejection::NotFound),
        };
        return allow(method, "GET, HEAD").map(|()| route);
    }
    if let Some(rest) = path.strip_prefix("/publish-event/") {
        let FunctionCall { name, path, path_offset } = function_call(method, path, rest, is_plain)?;
        return Ok(Route::Event(EventCall { event: Some(name), path, path_offset }));
    }
    if path == "/status-functions-stream" {
        let changes = target.query().is_some_and(|query| query.split('&').any(|pair| pair == "changes=true"));
        return allow(method, "GET").map(|()| Route::Stream { changes });
    }
    if path == "/events" {
        let call = EventCall { event: None, path: RequestPath::ROOT, path_offset: path.len() };
        return allow(method, "POST").map(|()| Route::Event(call));
    }
    if let Some(route) = job_route(method, target) {
        return route.map(Route::Job);
    }
    if path == "/openapi.json" {
        return allow(method, "GET, HEAD").map(|()| Route::Document(target.query()));
    }
    let (route, allowed): (OwnRoute<'a>, &'static str) = match path {
        "/" if method == Method::POST => {
            let wake = target.query().and_then(|query| query.strip_prefix("wake="));
            (OwnRoute::Page { wake }, "GET, HEAD, POST")
        }
        "/" => (OwnRoute::Page { wake: None }, "GET, HEAD, POST"),
        "/status-functions" => (OwnRoute::StatusAll, "GET, HEAD"),
        "/wake-functions" => (OwnRoute::WakeAll, "GET, POST"),
        "/health" => (OwnRoute::Health, "GET, HEAD"),
        "/ready" => (OwnRoute::Ready, "GET, HEAD"),
        "/metrics" => (OwnRoute::Metrics, "GET, HEAD"),
        _ => match named(path) {
            Some(route) => route,
            None => return Err(Rejection::NotFound),
        },
    };
    allow(method, allowed).map(|()| Route::Own(route))
}

fn named(path: &str) -> Option<(OwnRoute<'_>, &'static str)> {
    let single = |prefix: &str| path.strip_prefix(prefix).filter(|name| !name.is_empty() && !name.contains('/'));
    if let Some(name) = single("/status-function/") {
        return Some((OwnRoute::Status { name }, "GET, HEAD"));
    }
    single("/wake-function/").map(|name| (OwnRoute::Wake { name }, "GET, POST"))
}

fn queue_route<'a>(method: &Method, rest: &'a str, query: Option<&'a str>) -> Result<QueueRoute<'a>, Rejection> {
    let (name, rest) = rest.split_once('/').filter(|(name, _)| !name.is_empty()).ok_or(Rejection::NotFound)?;
    let parts: Vec<&str> = rest.split('/').collect();
    let one = |allowed, action| allow(method, allowed).map(|()| action);
    let read_or_delete = |read, delete| {
        allow(method, "GET, HEAD, DELETE").map(|()| if method == Method::DELETE { delete } else { read })
    };
    let action = match *parts.as_slice() {
        ["queue"] => read_or_delete(QueueAction::Depths, QueueAction::Purge),
        ["elements", id] => one("GET, HEAD", QueueAction::QueuedRequest(id)),
        ["dead-letters"] => read_or_delete(QueueAction::DeadLetters, QueueAction::DeleteAll),
        ["dead-letters", "replay"] => one("POST", QueueAction::ReplayAll),
        ["dead-letters", id] => read_or_delete(QueueAction::DeadLetter(id), QueueAction::Delete(id)),
        ["dead-letters", id, "replay"] => one("POST", QueueAction::Replay(id)),
        ["pause"] => one("POST", QueueAction::Pause),
        ["resume"] => one("POST", QueueAction::Resume),
        _ => Err(Rejection::NotFound),
    }?;
    Ok(QueueRoute { name, action, query })
}

/// `None`: not a route of jobs.
fn job_route<'a>(method: &Method, target: &'a PathAndQuery) -> Option<Result<JobRoute<'a>, Rejection>> {
    let path = target.path();
    let one = |allowed, name, action| allow(method, allowed).map(|()| JobRoute { name, action });
    let read_or_post = |name, read, post| {
        let action = if method == Method::POST { post } else { read };
        one("GET, HEAD, POST", name, action)
    };
    if matches!(path, "/jobs/status" | "/status-jobs") {
        return Some(one("GET, HEAD", "", JobAction::StatusAll));
    }
    let (rest, is_schedule) = match (path.strip_prefix("/job/"), path.strip_prefix("/job-schedules/")) {
        (Some(rest), _) => (rest, false),
        (_, Some(rest)) => (rest, true),
        (None, None) => return None,
    };
    let parts: Vec<&str> = rest.split('/').collect();
    let follow = target
        .query()
        .is_some_and(|query| query.split('&').any(|pair| matches!(pair, "follow" | "follow=true" | "follow=1")));
    Some(match (parts.as_slice(), is_schedule) {
        ([""] | ["", ..], _) => Err(Rejection::NotFound),
        ([name], false) => read_or_post(name, JobAction::List, JobAction::Run),
        ([name, id], false) => one("DELETE", name, JobAction::Delete(id)),
        ([name, id, "logs"], false) => one("GET, HEAD", name, JobAction::Logs { id, follow }),
        ([name], true) => read_or_post(name, JobAction::Schedules, JobAction::Schedule),
        ([name, id], true) => one("DELETE", name, JobAction::Unschedule(id)),
        _ => Err(Rejection::NotFound),
    })
}

/// `rest` is the end of `path` that starts with the function's name.
pub(crate) fn function_call<'a>(
    method: &Method,
    path: &'a str,
    rest: &'a str,
    is_plain: bool,
) -> Result<FunctionCall<'a>, Rejection> {
    let name_end = rest.find('/').unwrap_or(rest.len());
    let (name, inner) = rest.split_at(name_end);
    if name.is_empty() {
        return Err(Rejection::NotFound);
    }
    // The methods of `FUNCTION_METHODS`, without searching the text for each request.
    if !matches!(
        *method,
        Method::GET | Method::POST | Method::PUT | Method::DELETE | Method::PATCH | Method::HEAD | Method::OPTIONS
    ) {
        return Err(Rejection::MethodNotAllowed { allow: FUNCTION_METHODS });
    }
    let path_offset = path.len() - inner.len();
    let inner = if inner.is_empty() { "/" } else { inner };
    let path = if is_plain { RequestPath::plain(inner) } else { RequestPath::new(inner) };
    Ok(FunctionCall { name, path, path_offset })
}

fn allow(method: &Method, allowed: &'static str) -> Result<(), Rejection> {
    if allowed.split(", ").any(|name| name == method.as_str()) {
        Ok(())
    } else {
        Err(Rejection::MethodNotAllowed { allow: allowed })
    }
}
