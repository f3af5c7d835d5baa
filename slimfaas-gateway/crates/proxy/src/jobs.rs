//! Routes of jobs: identifies the caller and reads the body; `api` answers.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Response, request};
use hyper::body::Body as _;
use slimfaas_model::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_telemetry::trace::TraceContext;

use super::{Gateway, body_limits};
use crate::body::{Body, BodyLimits, ClientBody, RequestBody};
use crate::budget::body::Purpose;
use crate::caller::Connection;
use crate::outcome::RequestOutcome;
use crate::rejection::Rejection;
use crate::router::{JobAction, JobRoute};
use crate::trace;
use crate::upstream::ForwardFailure;

/// One request about jobs.
pub struct JobCall<'a> {
    pub route: JobRoute<'a>,
    pub caller: Caller,
    /// The request has the administrator token.
    pub is_admin: bool,
    /// Empty where the route takes none.
    pub body: Bytes,
    /// Of the run that the request asks for.
    pub trace: Option<TraceContext>,
}

/// In the extensions of a response: the run that was stored.
#[derive(Clone, Copy)]
pub struct StoredRun(pub RequestId);

pub(crate) async fn serve(
    connection: &Connection,
    route: JobRoute<'_>,
    head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let gateway = &connection.core.gateway;
    let client = connection.client(&head.headers);
    let caller = connection.caller(&head).await;
    let is_admin = gateway.is_authorized(&head);
    let body = if matches!(route.action, JobAction::Run | JobAction::Schedule) {
        // No body is read for a job that does not exist.
        let read = match gateway.own.find_job(route.name, &caller, is_admin) {
            Ok(job) => read(gateway, client, job, body).await,
            Err(rejection) => Err(rejection.into()),
        };
        match read {
            Ok(body) => body,
            Err(failure) => return outcome.fail(failure),
        }
    } else {
        Bytes::new()
    };
    let trace = match route.action {
        JobAction::Run => trace::begin_send(&mut outcome.trace, &route.name.into()).0,
        _ => None,
    };
    let response = gateway.own.answer_job(JobCall { route, caller, is_admin, body, trace }).await;
    if let Some(StoredRun(run)) = response.extensions().get() {
        trace::end_send(&mut outcome.trace, Some(run.to_string()));
    }
    outcome.answer(response)
}

async fn read(gateway: &Gateway, client: IpAddr, job: FunctionId, body: ClientBody) -> Result<Bytes, ForwardFailure> {
    let limit = gateway.job_request_bytes;
    if body.size_hint().exact().is_some_and(|length| length > limit) {
        return Err(Rejection::BodyTooLarge { limit }.into());
    }
    let body = RequestBody::new(body, BodyLimits { bytes: limit, ..body_limits(&gateway.limits) });
    let most = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut buffer = gateway.body_memory.buffer(client, Purpose::Job(job)).await?;
    let arrival = Arc::clone(buffer.arrival());
    let read = arrival.unless_revoked(body.whole_within(most, &mut buffer)).await??;
    read.map_err(|_more| Rejection::BodyTooLarge { limit }.into())
}
