//! Serves `/job/{name}`, `/job-schedules/{name}` and `/jobs/status`.

mod request;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use slimfaas_api::jobs::{CreatedId, JobStatus};
use slimfaas_api::queue::ChangedCount;
use slimfaas_config::jobs::is_name;
use slimfaas_dispatch::jobs::definitions::Definitions;
use slimfaas_dispatch::jobs::handle::{Jobs, JobsError, REQUEST_BYTES_MAX, Stored, Submitter};
use slimfaas_dispatch::jobs::resolve::{Requester, resolve};
use slimfaas_dispatch::queue::{idempotency_key, store_rejection};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{RunRequest, RunSpec, ScheduleRequest};
use slimfaas_model::net::client::{ClientId, Payer};
use slimfaas_model::net::percent;
use slimfaas_model::queue::request::QueuedBody;
use slimfaas_model::spec::{AsyncOptions, IdempotencyScope};
use slimfaas_model::time::cron::Cron;
use slimfaas_orchestrator::jobs::JobDefinition;
use slimfaas_orchestrator::logs::LogError;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_platform::clock;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::budget::{Grant, Revocation};
use slimfaas_proxy::headers::IDEMPOTENT_REPLAYED;
use slimfaas_proxy::queued::{
    AppliedOptions, CallHeaders, KeyScope, RequestedCallback, ScopedKey, header_list, reject_delay,
};
use slimfaas_proxy::rejection::{Rejection, Untrusted};
use slimfaas_proxy::router::allow;
use slimfaas_proxy::visibility::is_inside;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_store::state::jobs::plan::{JobRun, JobsView, RunPhase};
use slimfaas_store::state::queue::call::IdempotencyKey;
use slimfaas_store::state::queue::command::Limit;
use slimfaas_telemetry::trace::TraceContext;

use self::request::JobRequest;
use super::access;
use super::job_views::{self, RunDetail};
use super::message::{
    PLAIN_TEXT, empty, json, json_with_status, no_content, ok, parameter, problem, set_header, text,
};
use super::state::{Api, catch_up};

/// Lists unknown fields of the body.
const IGNORED: HeaderName = HeaderName::from_static("slimfaas-ignored-fields");

/// The options of a new run or schedule.
const OPTIONS: AppliedOptions = AppliedOptions {
    attempt: false,
    key: true,
    delay: false,
    ordering: false,
    callback: true,
};

/// The query parameter that selects a client, as the lists show it.
const CLIENT: &str = "client";

/// Maximum number of characters of an invalid name that an error repeats.
const QUOTED_NAME_MAX: usize = 64;

/// A request for `/job/{name}/…`, `/job-schedules/{name}/…` or `/jobs/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
pub(super) enum JobRoute<'a> {
    StatusAll,
    CreateRun {
        name: &'a str,
    },
    CreateSchedule {
        name: &'a str,
    },
    Manage {
        name: &'a str,
        action: JobAction<'a>,
    },
}

/// An operation on the existing runs or schedules of a job. Unnamed values are their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
pub(super) enum JobAction<'a> {
    ListRuns,
    DeleteRun(&'a str),
    Logs {
        id: &'a str,
        query: Option<&'a str>,
    },
    ListSchedules,
    DeleteSchedule(&'a str),
    /// Deletes the unfinished runs of the client that the query names.
    DeleteRunsOfClient {
        query: Option<&'a str>,
    },
    /// Deletes the schedules of the client that the query names.
    DeleteSchedulesOfClient {
        query: Option<&'a str>,
    },
}

/// Parses all segments of a path.
pub(super) fn route<'a>(
    method: &Method,
    segments: &[&'a str],
    query: Option<&'a str>,
) -> Result<JobRoute<'a>, Rejection> {
    const READ: &str = "GET, HEAD";
    const READ_OR_POST: &str = "GET, HEAD, POST";
    let is_post = method == Method::POST;
    let deletes_by_client = method == Method::DELETE && parameter(query, CLIENT).is_some();

    let (allowed, route) = match *segments {
        ["jobs", "status"] | ["status-jobs"] => (READ, JobRoute::StatusAll),
        ["job", name] if is_post => (READ_OR_POST, JobRoute::CreateRun { name }),
        ["job", name] if deletes_by_client => {
            ("DELETE", JobAction::DeleteRunsOfClient { query }.of(name))
        }
        ["job", name] => (READ_OR_POST, JobAction::ListRuns.of(name)),
        ["job", name, id] => ("DELETE", JobAction::DeleteRun(id).of(name)),
        ["job", name, id, "logs"] => (READ, JobAction::Logs { id, query }.of(name)),
        ["job-schedules", name] if is_post => (READ_OR_POST, JobRoute::CreateSchedule { name }),
        ["job-schedules", name] if deletes_by_client => (
            "DELETE",
            JobAction::DeleteSchedulesOfClient { query }.of(name),
        ),
        ["job-schedules", name] => (READ_OR_POST, JobAction::ListSchedules.of(name)),
        ["job-schedules", name, id] => ("DELETE", JobAction::DeleteSchedule(id).of(name)),
        _ => return Err(Rejection::NotFound),
    };

    allow(method, allowed)?;
    Ok(route)
}

impl<'a> JobAction<'a> {
    fn of(self, name: &'a str) -> JobRoute<'a> {
        JobRoute::Manage { name, action: self }
    }
}

impl JobRoute<'_> {
    /// Returns whether the route changes something, or shows logs or the arguments and variables
    /// of schedules.
    pub(super) fn needs_administrator(self) -> bool {
        match self {
            Self::StatusAll => false,
            Self::CreateRun { .. } | Self::CreateSchedule { .. } => true,
            Self::Manage { action, .. } => action != JobAction::ListRuns,
        }
    }
}

/// Authorizes and answers a request. A submission that is denied or cannot be read returns early,
/// and counts as a rejection in the metrics; any other error is an ordinary response.
pub(super) async fn serve(
    api: &Api,
    mut request: ApiRequest<'_>,
    route: JobRoute<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let caller = request.caller().await;

    let handler_result = match route {
        JobRoute::StatusAll => list_jobs(api, &request).await.map(|jobs| json(&jobs)),
        JobRoute::Manage { name, action } => manage(api, &request, caller, name, action).await,
        JobRoute::CreateRun { name } => {
            let handler = JobHandler::new(api, &request, caller, name)?;
            let submission = handler
                .read_submission(&mut request, SubmissionKind::Run)
                .await?;
            let trace = request.begin_send(name);
            handler.create_run(&mut request, submission, trace).await
        }
        JobRoute::CreateSchedule { name } => {
            let handler = JobHandler::new(api, &request, caller, name)?;
            let submission = handler
                .read_submission(&mut request, SubmissionKind::Schedule)
                .await?;
            handler.create_schedule(submission).await
        }
    };

    Ok(handler_result.unwrap_or_else(Rejection::into_response))
}

async fn list_jobs(api: &Api, request: &ApiRequest<'_>) -> Result<Vec<JobStatus>, Rejection> {
    let audience = access::audience(api, request).await;
    let Some(jobs) = api.jobs.clone() else {
        // Without a runner there are no jobs.
        return Ok(Vec::new());
    };
    catch_up(&jobs.store).await?;

    let home = request.home();
    let read = api.threads.read.run(move || {
        let view = jobs.store.jobs().map_err(store_rejection)?;
        Ok(job_views::status(&jobs, &view, &audience, &home))
    });
    read.await
}

async fn manage(
    api: &Api,
    request: &ApiRequest<'_>,
    caller: Caller,
    name: &str,
    action: JobAction<'_>,
) -> Result<Response<Body>, Rejection> {
    let jobs = api.jobs.as_ref().ok_or(Rejection::NotFound)?;
    catch_up(&jobs.store).await?;

    let handler = JobHandler::new(api, request, caller, name)?;
    match action {
        JobAction::ListRuns => handler.list_runs(request).await,
        JobAction::DeleteRun(id) => handler.delete_run(id).await,
        JobAction::Logs { id, query } => handler.read_logs(id, query).await,
        JobAction::ListSchedules => handler.list_schedules().await,
        JobAction::DeleteSchedule(id) => handler.delete_schedule(id).await,
        JobAction::DeleteRunsOfClient { query } => handler.delete_runs_of_client(query).await,
        JobAction::DeleteSchedulesOfClient { query } => {
            handler.delete_schedules_of_client(query).await
        }
    }
}

/// The object that a submission creates.
#[derive(Clone, Copy)]
enum SubmissionKind {
    Run,
    Schedule,
}

impl SubmissionKind {
    /// Returns the label that separates the idempotency keys of runs from those of schedules.
    fn key_scope(self) -> &'static str {
        match self {
            Self::Run => "run",
            Self::Schedule => "schedule",
        }
    }
}

/// The body and the options of a new run or schedule.
struct JobSubmission {
    body: Bytes,
    key: Option<IdempotencyKey>,
    callback: Option<RequestedCallback>,
}

/// Serves one caller's request about one job, which need not exist.
struct JobHandler<'a> {
    api: &'a Api,
    jobs: &'a Jobs,
    job: FunctionId,
    caller: Caller,
    /// The sender to which the request is accounted.
    client: Payer,
    /// Proxies are declared, so `client` is the caller's own address.
    is_client_known: bool,
    /// The request has a token that allows it to use every job.
    is_operator: bool,
    /// The definitions of the job's namespace were complete before the job was looked up.
    was_listed: bool,
}

impl<'a> JobHandler<'a> {
    fn new(
        api: &'a Api,
        request: &ApiRequest<'_>,
        caller: Caller,
        name: &str,
    ) -> Result<Self, Rejection> {
        let jobs = api.jobs.as_ref().ok_or(Rejection::NotFound)?;
        let job = parse_name(&request.home(), name)?;

        Ok(Self {
            api,
            jobs,
            was_listed: jobs.definitions.listing().covers(&job.namespace),
            job,
            caller,
            client: request.client(),
            is_client_known: request.has_trusted_proxies(),
            is_operator: api.tokens.is_authorized(request.head),
        })
    }

    fn requester(&self) -> Requester {
        if self.is_operator || is_inside(&self.caller, &self.job.namespace) {
            Requester::Inside
        } else {
            Requester::Outside
        }
    }

    fn submitter(&self) -> Submitter {
        Submitter {
            requester: self.requester(),
            client: self.client.client_in(&self.job.namespace),
        }
    }

    /// Returns whether the caller may delete a run or a schedule of `owner`. Every client may use a
    /// public job, so an external one must not remove the work of others. The id is no proof, since
    /// the lists show it. Behind an undeclared proxy the address is none either, and any caller may
    /// delete, as in SlimFaas (.NET).
    fn may_delete(&self, owner: ClientId) -> bool {
        self.requester() == Requester::Inside
            || owner == self.client.client_in(&self.job.namespace)
            || !self.is_client_known
    }

    /// Returns the detail for a caller that may use the job.
    fn detail(&self) -> RunDetail {
        if self.is_operator {
            RunDetail::WithClients
        } else {
            RunDetail::WithReasons
        }
    }

    /// Returns the job's definition, if the caller may start, see and delete runs.
    fn authorize(&self) -> Result<JobDefinition, Rejection> {
        match self.jobs.definitions.find(&self.job) {
            Some(definition) if definition.spec.visibility == Visibility::Public => Ok(definition),
            Some(definition) if self.requester() == Requester::Inside => Ok(definition),
            _ if self.caller == Caller::Page => Err(Untrusted::Origin.into()),
            _ => Err(self.unknown_job()),
        }
    }

    /// Returns the rejection for a job that is not known, or is hidden from the caller.
    fn unknown_job(&self) -> Rejection {
        if self.was_listed {
            return Rejection::NotFound;
        }

        match self.jobs.definitions.listing().excess(&self.job.namespace) {
            Some(excess) if self.is_operator => Rejection::JobsNotServed(excess),
            _ => Rejection::NotListed,
        }
    }

    /// Reads the options and the body, if the job exists and the caller is authorized.
    async fn read_submission(
        &self,
        request: &mut ApiRequest<'_>,
        kind: SubmissionKind,
    ) -> Result<JobSubmission, ApiFailure> {
        let spec = self.authorize()?.spec;
        if spec.visibility == Visibility::Private && !self.is_operator {
            request.warn_if_forwarded(&self.caller, &self.job);
        }

        let head = request.head;
        reject_delay(&head.headers)?;
        let headers = header_list(&head.headers);
        let options = CallHeaders::parse(&headers, OPTIONS, &AsyncOptions::default(), clock::utc)?;
        let callback = match (&options.callback, kind) {
            (None, _) => None,
            (Some(url), SubmissionKind::Run) => {
                let accepting = request.accept_callback(&self.job, &spec.callback_urls, url);
                Some(accepting.await?)
            }
            (Some(_), SubmissionKind::Schedule) => {
                return Err(
                    invalid("X-Callback-Url applies to a run, but not to a schedule").into(),
                );
            }
        };

        // A submission has no path below the job's name, so its target is only the query.
        let target = format!("?{}", head.uri.query().unwrap_or_default());
        let scope = KeyScope {
            kind: kind.key_scope(),
            extent: IdempotencyScope::Caller,
            workload: &self.job,
            caller: &self.caller,
            preserves_host: false,
            method: "POST",
            target: &target,
            headers: &headers,
            identity_headers: request.identity_headers(),
        };
        let scoped_key = options.key.map(|key| ScopedKey::new(key, &scope));

        let body = request
            .read_body(self.job.clone(), REQUEST_BYTES_MAX)
            .await?;
        let key = scoped_key.map(|key| idempotency_key(&key, &QueuedBody::Inline(body.clone())));
        Ok(JobSubmission {
            body,
            key,
            callback,
        })
    }

    async fn create_run(
        &self,
        http_request: &mut ApiRequest<'_>,
        submission: JobSubmission,
        trace: Option<TraceContext>,
    ) -> Result<Response<Body>, Rejection> {
        // The definition may have changed while the body was read.
        let definition = self.authorize()?;
        let JobRequest { request, ignored } = request::parse(&submission.body).map_err(invalid)?;
        let spec = self.resolve_run(&definition, &request)?;

        let run = self
            .jobs
            .run(
                &self.job,
                spec,
                self.submitter(),
                trace,
                submission.key,
                submission.callback,
            )
            .await
            .map_err(jobs_rejection)?;

        let response = self.created(StatusCode::ACCEPTED, run, &ignored);
        http_request.end_send(run.id.to_string());
        Ok(response)
    }

    async fn create_schedule(
        &self,
        submission: JobSubmission,
    ) -> Result<Response<Body>, Rejection> {
        // The definition may have changed while the body was read.
        let definition = self.authorize()?;
        let JobRequest { request, ignored } =
            request::parse::<ScheduleRequest>(&submission.body).map_err(invalid)?;

        if let Err(error) = Cron::parse(&request.schedule, request.time_zone.as_deref()) {
            return Err(Rejection::Invalid(format!("Schedule: {error}")));
        }
        self.resolve_run(&definition, &request.run)?;

        let schedule = self
            .jobs
            .schedule(&self.job, &request, self.submitter(), submission.key)
            .await
            .map_err(jobs_rejection)?;
        Ok(self.created(StatusCode::CREATED, schedule, &ignored))
    }

    /// Combines the definition with the request, and checks that the runner can execute the result.
    fn resolve_run(
        &self,
        definition: &JobDefinition,
        request: &RunRequest,
    ) -> Result<RunSpec, Rejection> {
        let spec = resolve(&definition.spec, request, self.requester()).map_err(invalid)?;
        self.jobs.runner.check(&self.job, &spec).map_err(invalid)?;
        Ok(spec)
    }

    /// Builds the response for a stored run or schedule, and warns of `ignored` fields.
    fn created(
        &self,
        status: StatusCode,
        stored: Stored<impl ToString>,
        ignored: &[String],
    ) -> Response<Body> {
        let id = stored.id.to_string();
        let mut response = json_with_status(status, &CreatedId { id });
        response.extensions_mut().insert(OPTIONS);

        if stored.is_replayed {
            set_header(&mut response, IDEMPOTENT_REPLAYED, "true");
        }
        if !ignored.is_empty() {
            let job = &self.job;
            tracing::warn!(%job, fields = ?ignored, "ignoring unknown fields in a job request");
            response.headers_mut().insert(IGNORED, field_list(ignored));
        }
        response
    }

    /// Lists the runs. An ingress routes this path, so a private job looks like an unknown one.
    async fn list_runs(&self, request: &ApiRequest<'_>) -> Result<Response<Body>, Rejection> {
        // Internal callers also see the runs of a job whose definition was removed.
        let detail = if self.authorize().is_ok() || self.requester() == Requester::Inside {
            self.detail()
        } else if access::is_operator(self.api, request) {
            RunDetail::StatusOnly
        } else {
            return Err(self.unknown_job());
        };

        let runs = self.read(move |jobs, job| job_views::runs(jobs, job, detail));
        match runs.await {
            Err(Rejection::NotFound) => Err(self.unknown_job()),
            runs => Ok(json(&runs?)),
        }
    }

    async fn delete_run(&self, id: &str) -> Result<Response<Body>, Rejection> {
        self.authorize()?;
        let (id, run) = self.find_run(id).await?;
        if !self.may_delete(run.client) {
            return Ok(of_another_client());
        }

        let existed = self.jobs.delete(id).await.map_err(jobs_rejection)?;
        if !existed {
            return Err(Rejection::NotFound);
        }
        Ok(empty(StatusCode::OK))
    }

    async fn delete_runs_of_client(
        &self,
        query: Option<&str>,
    ) -> Result<Response<Body>, Rejection> {
        let client = self.selected_client(query)?;

        let mut deletions = Vec::new();
        for (id, run) in self.read_view().await?.runs {
            let is_unfinished = matches!(run.phase, RunPhase::Queued | RunPhase::Started { .. });
            if is_unfinished && run.job == self.job && run.client.to_string() == client {
                deletions.push(self.jobs.delete(id));
            }
        }
        count_deleted(deletions).await
    }

    async fn delete_schedules_of_client(
        &self,
        query: Option<&str>,
    ) -> Result<Response<Body>, Rejection> {
        let client = self.selected_client(query)?;

        let mut deletions = Vec::new();
        for (id, schedule) in self.read_view().await?.schedules {
            let is_of_job = job_views::is_http_schedule_of(&self.job, &schedule);
            if is_of_job && schedule.client.to_string() == client {
                deletions.push(self.jobs.unschedule(id));
            }
        }
        count_deleted(deletions).await
    }

    /// Returns the client that an administrator has named. For other callers the route does not
    /// exist.
    fn selected_client(&self, query: Option<&str>) -> Result<String, Rejection> {
        match parameter(query, CLIENT) {
            Some(client) if self.is_operator => Ok(client.into_owned()),
            _ => Err(Rejection::NotFound),
        }
    }

    /// Streams the output of a run. The log is empty until the run has a pod, and an error if
    /// the pod of a finished run is gone.
    async fn read_logs(&self, id: &str, query: Option<&str>) -> Result<Response<Body>, Rejection> {
        self.authorize()?;
        let (id, stored) = self.find_run(id).await?;
        if stored.phase == RunPhase::Queued {
            return Ok(empty_log());
        }
        let grant = self.admit_log_reader()?;

        let runner = Arc::clone(&self.jobs.runner);
        let run = RunName {
            id,
            job: self.job.clone(),
        };
        let follow = percent::has_flag(query, "follow");
        let open_log = async move { Ok(runner.logs(&run, follow).await?) };

        let is_finished = matches!(stored.phase, RunPhase::Finished { .. });
        match self.api.logs.read(open_log).await {
            Ok(chunks) => {
                let mut body = Body::try_chunks(chunks);
                if let Some(grant) = grant {
                    body.abort_at(async move { grant.holding().revoked().await });
                }
                Ok(ok(PLAIN_TEXT, body))
            }
            Err(LogError::Unknown) if !is_finished => Ok(empty_log()),
            Err(error) => {
                let job = &self.job;
                tracing::warn!(%job, run = %id, %error, "failed to read the log of a run");
                Err(Rejection::LogUnavailable)
            }
        }
    }

    /// Accounts a log stream to its client, unless that is an administrator.
    fn admit_log_reader(&self) -> Result<Option<Grant<FunctionId, Revocation>>, Rejection> {
        if self.is_operator {
            return Ok(None);
        }

        let readers = &self.api.job_log_readers;
        let payer = self.client.calling(&self.job.namespace);
        match readers.take(payer, self.job.clone(), 1, Arc::default()) {
            Ok(grant) => Ok(Some(grant)),
            Err(_exhausted) => Err(Rejection::LogUnavailable),
        }
    }

    async fn list_schedules(&self) -> Result<Response<Body>, Rejection> {
        let definition = self.authorize()?;
        let detail = self.detail();
        let reader = self.requester();
        let schedules = self
            .read(move |jobs, job| job_views::schedules(jobs, job, &definition, detail, reader))
            .await?;
        Ok(json(&schedules))
    }

    async fn delete_schedule(&self, id: &str) -> Result<Response<Body>, Rejection> {
        self.authorize()?;
        let id = ScheduleId::parse(id).ok_or(Rejection::NotFound)?;

        // Schedules of a definition cannot be deleted.
        let owner = match self.read_view().await?.schedules.get(&id) {
            Some(schedule) if job_views::is_http_schedule_of(&self.job, schedule) => {
                schedule.client
            }
            _ => return Err(Rejection::NotFound),
        };
        if !self.may_delete(owner) {
            return Ok(of_another_client());
        }

        let existed = self.jobs.unschedule(id).await.map_err(jobs_rejection)?;
        if !existed {
            return Err(Rejection::NotFound);
        }
        Ok(no_content())
    }

    /// Finds a run of this job that is not being deleted.
    async fn find_run(&self, id: &str) -> Result<(RunId, JobRun), Rejection> {
        let id = RunId::parse(id).ok_or(Rejection::NotFound)?;
        let mut view = self.read_view().await?;
        let run = view.runs.remove(&id).ok_or(Rejection::NotFound)?;

        if run.job != self.job || matches!(run.phase, RunPhase::Deleting { .. }) {
            return Err(Rejection::NotFound);
        }
        Ok((id, run))
    }

    async fn read_view(&self) -> Result<JobsView, Rejection> {
        self.read(|jobs, _job| jobs.store.jobs().map_err(store_rejection))
            .await
    }

    /// Runs `read` on a blocking thread.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Jobs, &FunctionId) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let jobs = self.jobs.clone();
        let job = self.job.clone();
        self.api.threads.read.run(move || read(&jobs, &job)).await
    }
}

/// Returns whether an external caller may use the job that it calls `name`.
pub(super) fn is_public(api: &Api, name: &str) -> bool {
    let id = Definitions::id(api.registry.view().own_namespace(), name);
    let definition = api
        .jobs
        .as_ref()
        .and_then(|jobs| jobs.definitions.find(&id));
    definition.is_some_and(|definition| definition.spec.visibility == Visibility::Public)
}

fn parse_name(home: &str, name: &str) -> Result<FunctionId, Rejection> {
    let id = Definitions::id(home, name);
    if is_name(&id.name) {
        return Ok(id);
    }

    let name: String = name.chars().take(QUOTED_NAME_MAX).collect();
    Err(Rejection::Invalid(format!(
        "{name:?} is not a valid job name: use 3 to 30 letters, digits, '_' and '-'"
    )))
}

/// Joins field names, which may contain any characters, into a header value.
fn field_list(names: &[String]) -> HeaderValue {
    let mut list = names.join(", ");
    list.retain(|symbol| symbol.is_ascii_graphic() || symbol == ' ');
    HeaderValue::from_str(&list).expect("visible ASCII is a header value")
}

/// Awaits deletions, and responds with the number of runs or schedules that existed.
async fn count_deleted(
    deletions: Vec<impl Future<Output = Result<bool, JobsError>>>,
) -> Result<Response<Body>, Rejection> {
    let outcomes = try_join_all(deletions).await.map_err(jobs_rejection)?;
    let changed = outcomes.into_iter().filter(|existed| *existed).count() as u64;
    Ok(json(&ChangedCount { changed }))
}

fn of_another_client() -> Response<Body> {
    let detail = "external callers may delete only the runs and schedules that their own address \
                  has created; use the admin token";
    problem(StatusCode::FORBIDDEN, "Cannot delete", detail.to_owned())
}

fn empty_log() -> Response<Body> {
    text(StatusCode::OK, PLAIN_TEXT, String::new())
}

fn invalid(error: impl ToString) -> Rejection {
    Rejection::Invalid(error.to_string())
}

fn jobs_rejection(error: JobsError) -> Rejection {
    match error {
        JobsError::Full(limit) => Rejection::QueueFull {
            limit: Limit::as_str(limit),
        },
        JobsError::TooLarge(limit) => Rejection::BodyTooLarge { limit },
        JobsError::KeyReused => Rejection::KeyReused,
        JobsError::Store(error) => store_rejection(error),
    }
}
