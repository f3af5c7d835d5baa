//! The traffic plane: the life of a request, from its head to its outcome. `serve_request` reads top to bottom.
//!
//! Invariants: a request never waits for the cluster's API, and cores share nothing but the table and its counters.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod admission;
pub mod body;
pub mod budget;
mod caller;
mod cors;
pub mod dashboard;
pub mod deliver;
pub mod direct;
pub mod documents;
pub mod enqueue;
pub mod events;
mod io;
pub mod jobs;
pub mod listener;
pub(crate) mod outcome;
mod pace;
pub mod pages;
pub mod publish;
pub mod rejection;
mod retry;
pub mod router;
pub mod slot;
mod streams;
pub mod token;
mod trace;
pub mod upstream;
pub mod visibility;
mod wake;

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Version, header, request};
use hyper::body::{Body as _, Incoming};
use slimfaas_config::Limits;
use slimfaas_model::caller::{Access, Caller};
use slimfaas_model::function::FunctionId;
use slimfaas_model::network::IpNetwork;
use slimfaas_model::visibility::Visibility;
use slimfaas_runtime::clock::{Instant, Tick};
use slimfaas_table::start::ColdStart;
use slimfaas_table::view::Function;
use slimfaas_table::{CallerIndex, IdentityIndex, Table};
use slimfaas_telemetry::tracer::{TRACEPARENT, Tracer};
use slimfaas_telemetry::traffic::TrafficStats;
use tokio::sync::Semaphore;

use crate::admission::Admission;
use crate::body::{Body, BodyLimits, ClientBody, RequestBody};
use crate::budget::Exhausted;
use crate::budget::body::{BodyMemory, Revoked};
use crate::caller::Connection;
use crate::outcome::RequestOutcome;
use crate::pages::{Pages, Untrusted};
use crate::rejection::Rejection;
use crate::router::{FunctionCall, OperatorRoute, OwnRoute, QueueRoute, Route};
use crate::slot::Slot;
use crate::streams::{Stream, StreamExecutor};
use crate::trace::Trace;
use crate::upstream::{ForwardFailure, Offer, Outbound, UpstreamResponse};

/// The routes that the gateway answers itself. `api` implements them, which `proxy` does not import.
pub trait OwnRoutes: Send + Sync + 'static {
    fn answer<'a>(&'a self, route: OwnRoute<'a>) -> LocalBoxFuture<'a, Response<Body>>;

    /// The function of this name that has a stored queue, whether or not it still exists.
    fn find_queue(&self, name: &str) -> Option<FunctionId>;

    /// The caller is already authorized to see and change the function's queue.
    fn answer_queue<'a>(
        &'a self,
        function: &'a FunctionId,
        route: QueueRoute<'a>,
    ) -> LocalBoxFuture<'a, Response<Body>>;

    /// The caller is already authorized.
    fn answer_operator<'a>(&'a self, route: OperatorRoute<'a>) -> LocalBoxFuture<'a, Response<Body>>;

    /// The status, as server-sent events.
    fn stream_status(&self, client: IpAddr, access: Access, changes: bool) -> Response<Body>;

    /// Authorizes the caller itself.
    fn answer_job<'a>(&'a self, call: jobs::JobCall<'a>) -> LocalBoxFuture<'a, Response<Body>>;

    fn answer_document<'a>(&'a self, call: documents::DocumentCall<'a>) -> LocalBoxFuture<'a, Response<Body>>;

    /// The job that a request with a body is for, if it exists and the caller may start runs of it.
    fn find_job(&self, name: &str, caller: &Caller, is_admin: bool) -> Result<FunctionId, Rejection>;
}

/// State shared by all cores.
pub struct Gateway {
    pub admission: Admission,
    pub table: Arc<Table>,
    pub callers: Arc<dyn CallerIndex>,
    /// Callers as the node agent's eBPF programs identify them. Their answer takes precedence over `callers`.
    pub identities: Option<Arc<dyn IdentityIndex>>,
    pub wake: Arc<dyn slimfaas_table::wake::Wake>,
    pub own: Arc<dyn OwnRoutes>,
    /// Stores asynchronous calls; `None`: this gateway has no store.
    pub intake: Option<Arc<dyn enqueue::Intake>>,
    pub events: Arc<publish::Events>,
    /// Memory for bodies that are buffered before they are forwarded or stored.
    pub body_memory: Arc<BodyMemory>,
    pub pages: Pages,
    /// Plain calls are served by `direct`.
    pub direct_calls: bool,
    /// `None`: there are no administrators.
    pub admin: Option<Arc<token::RoleToken>>,
    pub dashboard: dashboard::Dashboard,
    pub limits: Limits,
    /// The largest body of a request about jobs.
    pub job_request_bytes: u64,
    /// Permits for HTTP/2 connections with wide windows: [`listener::H2_WIDE_WINDOWS`].
    pub h2_windows: Arc<Semaphore>,
    /// Their `X-Forwarded-For` names the client that a request is accounted to.
    pub trusted_proxies: Vec<IpNetwork>,
    pub stats: Arc<TrafficStats>,
    /// `None`: no traces are exported.
    pub tracer: Option<Arc<Tracer>>,
    /// The process is shutting down: responses ask clients to close the connection.
    pub leaving: AtomicBool,
}

/// State of one core: the shared part, and its own connections to functions.
pub(crate) struct Core {
    pub(crate) gateway: Arc<Gateway>,
    pool: Rc<upstream::Pool>,
    streams: StreamExecutor,
    buffers: Rc<io::ReadBuffers>,
    date: direct::HttpDate,
}

/// Connection attempts per request, and the pause after all endpoints have refused (reference §1.7).
const CONNECT_ATTEMPTS_MAX: u32 = 10;
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Serves a request up to the head of its response. The body and the outcome outlive this call. `stream` is set for
/// HTTP/2.
pub(crate) async fn serve_request(
    connection: Rc<Connection>,
    request: Request<Incoming>,
    stream: Option<Rc<Stream>>,
) -> Response<Body> {
    let gateway = &connection.core.gateway;
    let (mut head, body) = request.into_parts();
    let target = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    let is_dashboard = connection.is_dashboard();
    // No page of another origin may use the dashboard's port.
    let origin = head.headers.get(header::ORIGIN).filter(|_| !is_dashboard).cloned();
    let is_http1 = head.version < Version::HTTP_2;
    let body = ClientBody::new(body, is_http1.then_some(&connection.pace));
    let outcome = {
        let parent = head.headers.get(TRACEPARENT);
        RequestOutcome::begin(&connection, &head.method, !is_http1, target.path(), parent)
    };
    if let Err(untrusted) = gateway.pages.check_local(&head) {
        // Browsers hide the response from the page's developer. Logged once: a page can send thousands of requests.
        if !gateway.pages.has_reported.swap(true, Ordering::Relaxed) {
            tracing::warn!(?origin, host = ?head.headers.get(header::HOST), "rejected a request: {untrusted}");
        }
        return outcome.reject(Rejection::Untrusted(untrusted));
    }
    if let Some(preflight) = origin.as_ref().and_then(|_| cors::preflight(&gateway.pages.cors, &head)) {
        return outcome.answer(preflight);
    }
    let mut route = well_formed(&head).and_then(|()| router::route(&head.method, &target));
    if is_dashboard {
        route = dashboard::authorize(gateway, &mut head, route);
    }
    let mut response = match route.and_then(|route| connection.admit(route, stream.as_deref())) {
        Ok(Route::Function(call)) => serve_call(&connection, call, head, body, outcome).await,
        // Boxed to keep the future of synchronous calls small.
        Ok(Route::Async(call)) => Box::pin(enqueue::serve(&connection, call, head, body, outcome)).await,
        Ok(Route::Callback(callback)) => Box::pin(enqueue::serve_callback(&connection, callback, &head, outcome)).await,
        Ok(Route::Event(call)) => Box::pin(publish::serve(&connection, call, head, body, outcome)).await,
        Ok(Route::Queue(route)) => match admit_administration(&connection, route.name, &head).await {
            Ok(function) => outcome.answer(gateway.own.answer_queue(&function, route).await),
            Err(rejection) => outcome.reject(rejection),
        },
        Ok(Route::Job(route)) => Box::pin(jobs::serve(&connection, route, head, body, outcome)).await,
        Ok(Route::Document(query)) => Box::pin(documents::serve(&connection, query, &head, outcome)).await,
        Ok(Route::Own(route)) => outcome.answer(gateway.own.answer(route).await),
        Ok(Route::Stream { changes }) => {
            let client = connection.client(&head.headers);
            outcome.answer(gateway.own.stream_status(client, gateway.access(&head), changes))
        }
        Ok(Route::Operator(route)) if gateway.is_authorized(&head) => {
            outcome.answer(gateway.own.answer_operator(route).await)
        }
        Ok(Route::Operator(_)) => outcome.reject(Rejection::NotFound),
        Ok(Route::File(file)) => outcome.answer(file.respond(&head)),
        Err(rejection) => outcome.reject(rejection),
    };
    if let Some(origin) = origin {
        cors::annotate(&gateway.pages.cors, target.path(), &origin, response.headers_mut());
    }
    if is_dashboard {
        dashboard::protect(response.headers_mut());
    }
    if is_http1 && connection.is_last() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if let Some(stream) = stream {
        response.body_mut().offer_on(stream);
    }
    response
}

/// Serves a synchronous call.
async fn serve_call(
    connection: &Connection,
    call: FunctionCall<'_>,
    mut head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let function = match admit(connection, &call, &head).await {
        Ok(function) => function,
        Err(rejection) => return outcome.reject(rejection),
    };
    outcome.set_function(&function);
    let limits = &connection.core.gateway.limits;
    if body.size_hint().exact().is_some_and(|length| length > limits.body_bytes) {
        return outcome.reject(Rejection::BodyTooLarge { limit: limits.body_bytes });
    }
    // Only bodies that are buffered for retries are accounted.
    let client = (!function.spec.sync_calls.retry_delays.is_empty()).then(|| connection.client(&head.headers));
    upstream::prepare(&mut head, call.path_offset, connection.peer_header(), &function.spec.upgrade_protocols);
    let outbound = Outbound::new(head, RequestBody::new(body, body_limits(limits)));
    let now = Tick::of(outcome.started);
    let forwarded = match client {
        None => forward(&connection.core, function, outbound, now, &mut outcome.trace).await,
        // Boxed to keep the future of calls without retries small.
        Some(client) => {
            let (core, trace) = (&connection.core, &mut outcome.trace);
            Box::pin(retry::forward_with_retries(core, client, function, outbound, now, trace)).await
        }
    };
    match forwarded {
        Ok(Forwarded { response, slot, cold_start, was_frozen }) => {
            let timing = server_timing(cold_start.as_deref(), was_frozen, outcome.started);
            let mut response = upstream::relay(response, slot, outcome);
            if let Some(timing) = timing.and_then(|timing| HeaderValue::try_from(timing).ok()) {
                // Appended: the function may have sent a value of its own.
                response.headers_mut().append(HeaderName::from_static("server-timing"), timing);
            }
            response
        }
        Err(ForwardFailure::Final(rejection)) => outcome.reject(rejection),
        Err(ForwardFailure::Unsent(_)) => outcome.reject(Rejection::ConnectFailed),
        Err(ForwardFailure::ClientGone) => outcome.abandon(),
    }
}

/// How long the request has waited for a function that was not up.
fn server_timing(cold_start: Option<&ColdStart>, was_frozen: bool, started: Instant) -> Option<String> {
    let frozen = || format!("frozen;dur={:.3}", started.elapsed().as_secs_f64() * 1000.0);
    cold_start.map(ColdStart::server_timing).or_else(|| was_frozen.then(frozen))
}

/// Finds the function and checks that the caller may call this path.
async fn admit(
    connection: &Connection,
    call: &FunctionCall<'_>,
    head: &request::Parts,
) -> Result<Arc<Function>, Rejection> {
    let function = connection.core.gateway.table.view().route(call.name).cloned();
    let visibility = match &function {
        Some(function) => visibility::of_path(&function.spec, &call.path),
        None => Visibility::Private,
    };
    if let (Some(function), Visibility::Public) = (&function, visibility) {
        return Ok(Arc::clone(function));
    }
    // Also for unknown functions, so that response times do not distinguish them from private ones.
    admit_inside(connection.caller(head).await, function)
}

/// Checks that the caller may call the function's private paths.
fn admit_inside(caller: Caller, function: Option<Arc<Function>>) -> Result<Arc<Function>, Rejection> {
    if caller == Caller::Page {
        return Err(Untrusted::Origin.into());
    }
    let function = function.ok_or(Rejection::NotFound)?;
    match visibility::decide(Visibility::Private, &caller, &function.id, &function.spec) {
        Ok(_permit) => Ok(function),
        Err(visibility::Denied) => Err(Rejection::NotFound),
    }
}

/// Checks that the caller may see and change the function's queue. Only administrators may once the function is removed.
async fn admit_administration(
    connection: &Connection,
    name: &str,
    head: &request::Parts,
) -> Result<FunctionId, Rejection> {
    let gateway = &connection.core.gateway;
    let function = gateway.table.view().route(name).cloned();
    if gateway.is_authorized(head) {
        let id = function.map(|function| function.id.clone()).or_else(|| gateway.own.find_queue(name));
        return id.ok_or(Rejection::NotFound);
    }
    let function = admit_inside(connection.caller(head).await, function)?;
    gateway.pages.check_administration(head)?;
    Ok(function.id.clone())
}

/// A function's response whose body has not been relayed yet.
struct Forwarded<R = UpstreamResponse> {
    response: R,
    slot: Slot,
    cold_start: Option<Box<ColdStart>>,
    /// The request has thawed its pod.
    was_frozen: bool,
}

/// Waits for an endpoint and a slot, then sends the request. Retries with another endpoint while nothing was sent.
async fn forward<R: Offer>(
    core: &Core,
    mut function: Arc<Function>,
    mut request: R,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded<R::Response>, ForwardFailure<R>> {
    let gateway = &*core.gateway;
    let limits = &gateway.limits;
    let mut attempts = 0;
    let mut cold_start = None;
    loop {
        let (waiting_max, timeout) = (limits.waiting_per_function, function.spec.sync_calls.http_timeout);
        let ready = wake::ready(&gateway.table, &*gateway.wake, function, waiting_max, timeout).await?;
        function = ready.function;
        trace::ready(gateway, trace, ready.cold_start.as_deref());
        if let Some(started) = ready.cold_start {
            gateway.stats.started_cold(&started);
            cold_start = Some(started);
        }
        let slot = slot::acquire(&gateway.table, &function, now, waiting_max, limits.slot_timeout).await?;
        if let Some(slot) = slot {
            let timeout = function.spec.sync_calls.http_timeout;
            let was_frozen =
                function.spec.freeze_for.is_some() && function.live.freezing.is_frozen(&slot.endpoint.pod, now);
            trace::begin_attempt(trace, &slot, &mut request);
            let sent = upstream::send(&core.pool, &slot.endpoint, request, timeout).await;
            trace::end_attempt(trace, &sent);
            match sent {
                Ok(response) => {
                    if was_frozen {
                        function.live.freezing.thawed(&slot.endpoint.pod);
                    }
                    return Ok(Forwarded { response, slot, cold_start, was_frozen });
                }
                Err(ForwardFailure::Unsent(back)) => request = back,
                Err(failure) => return Err(failure),
            }
            attempts += 1;
            if attempts >= CONNECT_ATTEMPTS_MAX {
                return Err(ForwardFailure::Unsent(request));
            }
            drop(slot);
            if attempts as usize >= function.endpoints.len() {
                // All endpoints refused: the view is about to change, or the function is overloaded.
                let _changed = tokio::time::timeout(CONNECT_PAUSE, function.live.changed()).await.is_ok();
            }
        }
        let current = gateway.table.view().function(&function.id).cloned();
        function = current.ok_or(Rejection::FunctionRemoved)?;
    }
}

impl<R> From<Rejection> for ForwardFailure<R> {
    fn from(rejection: Rejection) -> Self {
        Self::Final(rejection)
    }
}

impl<R> From<Exhausted> for ForwardFailure<R> {
    fn from(error: Exhausted) -> Self {
        Self::Final(error.into())
    }
}

impl<R> From<Revoked> for ForwardFailure<R> {
    fn from(error: Revoked) -> Self {
        Self::Final(error.into())
    }
}

/// Rejects what hyper accepts but two servers could interpret differently.
fn well_formed(head: &request::Parts) -> Result<(), Rejection> {
    let mut hosts = head.headers.get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (_, Some(_)) => Err(Rejection::BadRequest("more than one Host header")),
        (None, None) if head.version == Version::HTTP_11 => Err(Rejection::BadRequest("no Host header")),
        _ => Ok(()),
    }
}

fn body_limits(limits: &Limits) -> BodyLimits {
    BodyLimits {
        bytes: limits.body_bytes,
        bytes_per_second: limits.body_bytes_per_second,
        grace: limits.body_rate_grace,
    }
}
