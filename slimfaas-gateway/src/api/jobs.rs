//! Serves `/job/{name}`, `/job-schedules/{name}` and `/jobs/status`.

mod request;
pub(super) mod views;

use std::sync::Arc;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use serde::Serialize;
use slimfaas_config::jobs::is_name;
use slimfaas_model::caller::Caller;
use slimfaas_model::cron::Cron;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{RunRequest, ScheduleRequest};
use slimfaas_model::percent;
use slimfaas_model::request::QueuedBody;
use slimfaas_model::visibility::Visibility;
use slimfaas_orchestrator::jobs::RunName;
use slimfaas_orchestrator::logs::{LogError, LogReader};
use slimfaas_platform::clock;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::headers::IDEMPOTENT_REPLAYED;
use slimfaas_proxy::queued::{CallHeaders, KeyScope, ScopedKey};
use slimfaas_proxy::rejection::{Rejection, Untrusted};
use slimfaas_proxy::router::allow;
use slimfaas_proxy::visibility::is_inside;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_store::state::jobs::plan::RunPhase;
use slimfaas_store::state::queue::call::IdempotencyKey;
use slimfaas_store::state::queue::command::Limit;
use slimfaas_telemetry::trace::TraceContext;

use self::request::JobRequest;
use super::access::Audience;
use super::{Api, BlockingWork, json, no_content, text};
use crate::jobs::definitions::Definition;
use crate::jobs::handle::{Jobs, JobsError, Stored};
use crate::jobs::resolve::{Requester, resolve};
use crate::queue::options::idempotency_key;
use crate::queue::rejection::store_rejection;

/// Lists unknown fields of the body.
const IGNORED: HeaderName = HeaderName::from_static("slimfaas-ignored-fields");

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Id {
    id: String,
}

/// A request for `/job/{name}/…`, `/job-schedules/{name}/…` or `/jobs/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JobRoute<'a> {
    /// The job's name; empty for all jobs.
    pub(super) name: &'a str,
    pub(super) action: JobAction<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobAction<'a> {
    StatusAll,
    List,
    Run,
    Delete(&'a str),
    Logs { id: &'a str, follow: bool },
    Schedules,
    Schedule,
    Unschedule(&'a str),
}

/// Parses a job route; returns `None` for other paths.
pub(super) fn route<'a>(
    method: &Method,
    target: &'a PathAndQuery,
) -> Option<Result<JobRoute<'a>, Rejection>> {
    let path = target.path();
    let one = |allowed, name, action| allow(method, allowed).map(|()| JobRoute { name, action });
    let read_or_post = |name, read, post| {
        let action = if method == Method::POST { post } else { read };
        one("GET, HEAD, POST", name, action)
    };
    if matches!(path, "/jobs/status" | "/status-jobs") {
        return Some(one("GET, HEAD", "", JobAction::StatusAll));
    }
    let (rest, is_schedule) = match (
        path.strip_prefix("/job/"),
        path.strip_prefix("/job-schedules/"),
    ) {
        (Some(rest), _) => (rest, false),
        (_, Some(rest)) => (rest, true),
        (None, None) => return None,
    };
    let parts: Vec<&str> = rest.split('/').collect();
    let follow = percent::has_flag(target.query(), "follow");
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

impl JobAction<'_> {
    /// Returns whether the action changes something, or shows logs or the arguments and variables
    /// of schedules.
    pub(super) fn needs_administrator(self) -> bool {
        !matches!(self, Self::StatusAll | Self::List)
    }
}

/// A job request with its caller and body.
struct JobCall<'a> {
    route: JobRoute<'a>,
    caller: Caller,
    audience: Audience,
    /// The request may use every job.
    is_admin: bool,
    /// The body; empty if the route takes none.
    body: Bytes,
    /// Trace context of the requested run.
    trace: Option<TraceContext>,
    key: Option<IdempotencyKey>,
}

/// Response extension with the id of the run that was stored.
#[derive(Clone, Copy)]
struct StoredRun(RunId);

/// Identifies the caller, reads the body if the route takes one, and answers.
pub(super) async fn serve(
    api: &Api,
    mut request: ApiRequest<'_>,
    route: JobRoute<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let caller = request.caller().await;
    let is_admin = api.tokens.is_authorized(request.head);
    let (body, key) = if matches!(route.action, JobAction::Run | JobAction::Schedule) {
        // The body is read only if the job exists and the caller is authorized.
        let jobs = api.jobs.as_ref().ok_or(Rejection::NotFound)?;
        let id = named(jobs, route.name)?;
        let visibility = permitted(jobs.definitions.find(&id), &id, &caller, is_admin)?
            .spec
            .visibility;
        if visibility == Visibility::Private && !is_admin {
            request.warn_if_forwarded(&caller, &id);
        }
        let key = scoped_key(&request, route, &id, &caller)?;
        let body = request.read_body(id, jobs.limits.request_bytes).await?;
        (
            body.clone(),
            key.map(|key| idempotency_key(&key, &QueuedBody::Inline(body))),
        )
    } else {
        (Bytes::new(), None)
    };
    let trace = if route.action == JobAction::Run {
        request.begin_send(route.name)
    } else {
        None
    };
    let audience = Audience::of(api, &request).await;
    let call = JobCall {
        route,
        caller,
        audience,
        is_admin,
        body,
        trace,
        key,
    };
    let answer = answer(api.jobs.as_ref(), &api.logs, &api.reads, call).await;
    let response = answer.unwrap_or_else(Rejection::into_response);
    if let Some(StoredRun(run)) = response.extensions().get() {
        request.end_send(run.to_string());
    }
    Ok(response)
}

/// Parses the idempotency key of a new run or schedule. Ignoring a delay would start the run early.
fn scoped_key(
    request: &ApiRequest<'_>,
    route: JobRoute<'_>,
    workload: &FunctionId,
    caller: &Caller,
) -> Result<Option<ScopedKey>, Rejection> {
    let (head, identity_headers) = (request.head, request.identity_headers());
    let headers: &Vec<_> = &head
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect();
    let CallHeaders {
        key,
        delay: None,
        ordering: None,
        ..
    } = CallHeaders::parse(headers, false, clock::utc)?
    else {
        let names = "SlimFaas-Delay, SlimFaas-Not-Before and SlimFaas-Ordering-Key";
        return Err(Rejection::Invalid(format!(
            "{names} apply to asynchronous calls only"
        )));
    };
    let kind = if route.action == JobAction::Run {
        "run"
    } else {
        "schedule"
    };
    let target = &format!("?{}", head.uri.query().unwrap_or_default());
    let scope = KeyScope {
        kind,
        workload,
        caller,
        method: "POST",
        target,
        headers,
        identity_headers,
    };
    Ok(key.map(|key| ScopedKey::new(key, &scope)))
}

async fn answer(
    jobs: Option<&Jobs>,
    logs: &LogReader,
    reads: &BlockingWork,
    call: JobCall<'_>,
) -> Result<Response<Body>, Rejection> {
    let Some(jobs) = jobs else {
        // Without a runner there are no jobs.
        return if call.route.action == JobAction::StatusAll {
            Ok(json(&[(); 0]))
        } else {
            Err(Rejection::NotFound)
        };
    };
    // New runs and schedules do not depend on existing ones.
    if !matches!(call.route.action, JobAction::Run | JobAction::Schedule) {
        super::catch_up(&jobs.store).await?;
    }
    let reader = jobs.clone();
    if call.route.action == JobAction::StatusAll {
        let audience = call.audience;
        let status = move || {
            Ok(views::status(
                &reader,
                &reader.store.jobs().map_err(store_rejection)?,
                &audience,
            ))
        };
        return reads.run(status).await.map(|all| json(&all));
    }
    let id = named(jobs, call.route.name)?;
    let definition = jobs.definitions.find(&id);
    let permitted = || permitted(definition.clone(), &id, &call.caller, call.is_admin);
    match call.route.action {
        JobAction::StatusAll => Err(Rejection::NotFound),
        JobAction::List
            if !call.audience.sees_private_jobs(&id.namespace) && permitted().is_err() =>
        {
            Err(Rejection::NotFound)
        }
        // Public, like `/jobs/status`.
        JobAction::List => {
            let is_defined = definition.is_some();
            let is_permitted = permitted().is_ok()
                || requester(&id, &call.caller, call.is_admin) == Requester::Inside;
            reads
                .run(move || views::runs(&reader, &id, is_defined, is_permitted))
                .await
                .map(|runs| json(&runs))
        }
        JobAction::Run => run(jobs, &call, &id, &permitted()?).await,
        JobAction::Delete(run) => {
            permitted()?;
            let (run, _) = find_run(reads, jobs, &id, run).await?;
            found(jobs.delete(run).await.map_err(refused)?).map(|()| Response::new(Body::empty()))
        }
        JobAction::Logs { id: run, follow } => {
            permitted()?;
            let (run, phase) = find_run(reads, jobs, &id, run).await?;
            read_logs(jobs, logs, &id, run, phase, follow).await
        }
        JobAction::Schedules => {
            let definition = permitted()?;
            let schedules = reads
                .run(move || views::schedules(&reader, &id, &definition))
                .await;
            schedules.map(|schedules| json(&schedules))
        }
        JobAction::Schedule => schedule(jobs, &call, &id, &permitted()?).await,
        JobAction::Unschedule(schedule) => {
            permitted()?;
            let schedule = ScheduleId::parse(schedule).ok_or(Rejection::NotFound)?;
            let view = reads
                .run(move || reader.store.jobs().map_err(store_rejection))
                .await;
            let known = view?.schedules.remove(&schedule);
            // Schedules of a definition cannot be deleted.
            found(known.is_some_and(|known| known.job == id && !known.spec.is_empty()))?;
            found(jobs.unschedule(schedule).await.map_err(refused)?).map(|()| no_content())
        }
    }
}

fn named(jobs: &Jobs, name: &str) -> Result<FunctionId, Rejection> {
    let id = jobs.definitions.id(name);
    if is_name(&id.name) {
        return Ok(id);
    }
    let name: String = name.chars().take(64).collect();
    Err(Rejection::Invalid(format!(
        "{name:?} is not a valid job name: use 3 to 30 letters, digits, '_' and '-'"
    )))
}

/// The job's definition, if the caller may start, see and delete runs.
fn permitted(
    definition: Option<Definition>,
    id: &FunctionId,
    caller: &Caller,
    is_admin: bool,
) -> Result<Definition, Rejection> {
    let requester = requester(id, caller, is_admin);
    let is_permitted = |definition: &Definition| {
        definition.spec.visibility == Visibility::Public || requester == Requester::Inside
    };
    match definition.filter(is_permitted) {
        Some(definition) => Ok(definition),
        None if *caller == Caller::Page => Err(Untrusted::Origin.into()),
        None => Err(Rejection::NotFound),
    }
}

fn requester(id: &FunctionId, caller: &Caller, is_admin: bool) -> Requester {
    if is_admin || is_inside(caller, &id.namespace) {
        Requester::Inside
    } else {
        Requester::Outside
    }
}

fn found(found: bool) -> Result<(), Rejection> {
    if found {
        Ok(())
    } else {
        Err(Rejection::NotFound)
    }
}

async fn find_run(
    reads: &BlockingWork,
    jobs: &Jobs,
    job: &FunctionId,
    id: &str,
) -> Result<(RunId, RunPhase), Rejection> {
    let id = RunId::parse(id).ok_or(Rejection::NotFound)?;
    let store = jobs.store.clone();
    let run = reads
        .run(move || store.jobs().map_err(store_rejection))
        .await?
        .runs
        .remove(&id);
    let run = run.filter(|run| run.job == *job && !matches!(run.phase, RunPhase::Deleting { .. }));
    run.map(|run| (id, run.phase)).ok_or(Rejection::NotFound)
}

async fn run(
    jobs: &Jobs,
    call: &JobCall<'_>,
    id: &FunctionId,
    definition: &Definition,
) -> Result<Response<Body>, Rejection> {
    let JobRequest { request, ignored } = request::read::<RunRequest>(&call.body)?;
    let spec = checked(jobs, call, id, definition, &request)?;
    let run = jobs
        .run(
            id,
            spec,
            requester(id, &call.caller, call.is_admin),
            call.trace,
            call.key,
        )
        .await
        .map_err(refused)?;
    let mut response = accepted(StatusCode::ACCEPTED, run, id, &ignored);
    response.extensions_mut().insert(StoredRun(run.id));
    Ok(response)
}

async fn schedule(
    jobs: &Jobs,
    call: &JobCall<'_>,
    id: &FunctionId,
    definition: &Definition,
) -> Result<Response<Body>, Rejection> {
    let JobRequest { request, ignored } = request::read::<ScheduleRequest>(&call.body)?;
    let cron = Cron::parse(&request.schedule, request.time_zone.as_deref());
    cron.map_err(|error| Rejection::Invalid(format!("Schedule: {error}")))?;
    checked(jobs, call, id, definition, &request.run)?;
    let schedule = jobs
        .schedule(
            id,
            &request,
            requester(id, &call.caller, call.is_admin),
            call.key,
        )
        .await
        .map_err(refused)?;
    Ok(accepted(StatusCode::CREATED, schedule, id, &ignored))
}

fn checked(
    jobs: &Jobs,
    call: &JobCall<'_>,
    id: &FunctionId,
    definition: &Definition,
    request: &RunRequest,
) -> Result<slimfaas_model::job::RunSpec, Rejection> {
    let spec = resolve(
        &definition.spec,
        request,
        requester(id, &call.caller, call.is_admin),
    );
    let spec = spec.map_err(|refusal| Rejection::Invalid(refusal.to_string()))?;
    jobs.runner.check(id, &spec).map_err(Rejection::Invalid)?;
    Ok(spec)
}

fn accepted(
    status: StatusCode,
    stored: Stored<impl ToString>,
    job: &FunctionId,
    ignored: &[String],
) -> Response<Body> {
    let mut response = json(&Id {
        id: stored.id.to_string(),
    });
    *response.status_mut() = status;
    response.headers_mut().extend(
        stored
            .is_replayed
            .then(|| (IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"))),
    );
    if !ignored.is_empty() {
        tracing::warn!(%job, fields = ?ignored, "ignoring unknown fields in a job request");
        // Field names may contain any characters.
        let names: String = ignored
            .join(", ")
            .chars()
            .filter(|c| c.is_ascii_graphic() || *c == ' ')
            .collect();
        let value = HeaderValue::from_str(&names).expect("visible ASCII is a header's value");
        response.headers_mut().insert(IGNORED, value);
    }
    response
}

async fn read_logs(
    jobs: &Jobs,
    logs: &LogReader,
    job: &FunctionId,
    id: RunId,
    phase: RunPhase,
    follow: bool,
) -> Result<Response<Body>, Rejection> {
    let mut response = text(StatusCode::OK, "text/plain; charset=utf-8", String::new());
    // Queued runs have no logs.
    if phase != RunPhase::Queued {
        let (runner, run) = (
            Arc::clone(&jobs.runner),
            RunName {
                id,
                job: job.clone(),
            },
        );
        match logs
            .read(async move { Ok(runner.logs(&run, follow).await?) })
            .await
        {
            Ok(chunks) => *response.body_mut() = Body::chunks(chunks),
            Err(LogError::Unknown) => {}
            Err(error) => {
                tracing::warn!(%job, run = %id, %error, "failed to read the log of a run");
                return Err(Rejection::LogUnavailable);
            }
        }
    }
    Ok(response)
}

fn refused(error: JobsError) -> Rejection {
    match error {
        JobsError::Full(limit) => Rejection::QueueFull {
            limit: Limit::as_str(limit),
        },
        JobsError::TooLarge(limit) => Rejection::BodyTooLarge { limit },
        JobsError::KeyReused => Rejection::KeyReused,
        JobsError::Store(error) => store_rejection(error),
    }
}
