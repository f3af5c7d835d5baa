//! The HTTP data path: the life of a request, from its head to its outcome.
//!
//! Read it in this order:
//!
//! 1. [`listener`] runs one core, and accepts connections within the limits of [`admission`] and
//!    [`budget`].
//! 2. `serve_request` in this file calls the stages: [`router`], [`visibility`], `wake`, [`slot`],
//!    [`upstream`]. Each stage can end the request with a [`rejection`]; `outcome` logs it, and
//!    counts it in [`stats`]. `early_response` finishes an upload that outlives its response.
//!    [`web`] has the stages for web applications.
//! 3. [`fast_path`] runs the same stages for common HTTP/1.1 calls without hyper.
//! 4. [`enqueue`] and [`deliver`] are the two ends of an asynchronous call; [`publish`] fans out
//!    events. Both send through `exchange`, which reads whole responses and follows a `redirect`
//!    within the function. [`callback`] authorizes and sends result callbacks.
//! 5. [`service`] accepts the connections that the Services of sleeping functions send to the
//!    gateway.
//! 6. [`own`] hands every other request to the gateway crate, which can also install a
//!    [`port_guard`].
//!
//! Invariants: a request never waits for the cluster's API, and cores share nothing but the
//! registry and its counters.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod accept;
mod authorize;
pub mod budget;
mod client;
mod context;
pub mod events;
mod fast_path;
mod forward;
pub mod fuzzing;
mod gateway_api;
pub mod queued;
pub mod rejection;
mod response;
mod route;
mod upstream;
mod wire;

pub use self::accept::listener::run as run_core;
pub use self::accept::service_ports::ServicePorts;
pub use self::authorize::origin_policy::OriginPolicy;
pub use self::authorize::port_guard::PortGuard;
pub use self::authorize::visibility;
pub use self::client::admission::Admission;
pub use self::context::proxy_warnings::ProxyWarnings;
pub use self::context::stats::TrafficStats;
pub use self::gateway_api::{ApiFailure, ApiRequest, GatewayApi};
pub use self::response::body;
pub use self::route::router;
pub use self::upstream::slot;
pub use self::wire::h2_limits::LimitedHttp2;
pub use self::wire::headers;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Version, header, request,
};
use hyper::body::{Body as _, Incoming};
use slimfaas_config::Limits;
use slimfaas_model::callback::CallbackNetworks;
use slimfaas_model::network::IpNetwork;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_model::visibility::Visibility;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_registry::start::ColdStart;
use slimfaas_registry::view::{Function, View};
use slimfaas_registry::{CallerIndex, IdentityIndex, Registry};
use slimfaas_telemetry::tracer::{TRACEPARENT, Tracer};
use tokio::sync::Semaphore;

use crate::accept::service_ports;
use crate::budget::body::BodyMemory;
use crate::client::request_body::{BodyLimits, ClientBody, RequestBody};
use crate::client::streams::{Stream, StreamExecutor};
use crate::context::connection::Connection;
use crate::context::trace::{self, Trace};
use crate::events::publish;
use crate::forward::web::affinity::{Placement, Session};
use crate::forward::web::mount::Mount;
use crate::forward::web::{self, no_wake, waiting_page};
use crate::forward::{retry, wake};
use crate::queued::{enqueue, result_callback};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::response::{cors, respond};
use crate::route::router::{FunctionCall, Route};
use crate::upstream::slot::{Slot, SlotUse};
use crate::upstream::{ForwardFailure, Offer, Outbound, UpstreamResponse};
use crate::wire::io;

/// State shared by all cores.
pub struct Gateway {
    /// The budget of client connections.
    pub admission: Admission,
    /// The current functions and their endpoints.
    pub registry: Arc<Registry>,
    /// Identifies callers by their address.
    pub callers: Arc<dyn CallerIndex>,
    /// Callers as the node agent's eBPF programs identify them. Their answer takes precedence over
    /// `callers`.
    pub identities: Option<Arc<dyn IdentityIndex>>,
    /// Reports calls to the scaler, which wakes functions.
    pub wake: Arc<dyn slimfaas_registry::wake::Wake>,
    /// Answers all requests that are not for a function.
    pub own: Arc<dyn GatewayApi>,
    /// Stores asynchronous calls; `None`: this gateway has no store.
    pub intake: Option<Arc<dyn enqueue::Intake>>,
    /// Addresses that result callbacks may connect to.
    pub callback_networks: CallbackNetworks,
    /// Names of further headers that scope an idempotency key, in lower case.
    pub identity_headers: Vec<String>,
    /// Limits and state of event delivery.
    pub events: Arc<publish::Events>,
    /// Memory for bodies that are buffered before they are forwarded or stored.
    pub body_memory: Arc<BodyMemory>,
    /// Opens connections to functions and event targets.
    pub connector: Arc<UpstreamConnector>,
    /// Trusted origins and host names.
    pub origin_policy: OriginPolicy,
    /// Enables [`fast_path`].
    pub fast_path: bool,
    /// A listening port with access control of its own, and its guard.
    pub guarded_port: Option<(u16, Box<dyn PortGuard>)>,
    /// Size limits and timeouts of requests and connections.
    pub limits: Limits,
    /// Permits for HTTP/2 connections with wide windows.
    pub h2_windows: Arc<Semaphore>,
    /// Proxies whose `X-Forwarded-For` names the client that a request is accounted to. Their
    /// requests are external.
    pub trusted_proxies: Vec<IpNetwork>,
    /// Reports internal callers that appear to be proxies.
    pub proxy_warnings: ProxyWarnings,
    /// Hides the names of private functions and jobs from external callers.
    pub hides_private: bool,
    /// Traffic counters for metrics.
    pub stats: Arc<TrafficStats>,
    /// Records spans; `None` if no traces are exported.
    pub tracer: Option<Arc<Tracer>>,
    /// The process is shutting down: responses ask clients to close the connection.
    pub leaving: AtomicBool,
}

/// State of one core: the shared part, and its own connections to functions.
pub(crate) struct Core {
    pub(crate) gateway: Arc<Gateway>,
    pool: Rc<upstream::pool::Pool>,
    streams: StreamExecutor,
    buffers: Rc<io::ReadBuffers>,
    date: fast_path::HttpDate,
}

/// Connection attempts per request, and the pause after all endpoints have refused.
const CONNECT_ATTEMPTS_MAX: u32 = 10;
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Time for the response to a call that came by a Service. A direct call has no timeout.
const UNTIMED: Duration = Duration::from_hours(24);

/// Pause between further connection attempts while a Service does not route to its ready pods yet.
const SERVICE_PAUSE: Duration = Duration::from_millis(500);

/// Serves a request up to the head of its response. The body and the outcome outlive this call.
/// `stream` is set for HTTP/2.
pub(crate) async fn serve_request(
    connection: Rc<Connection>,
    request: Request<Incoming>,
    stream: Option<Rc<Stream>>,
) -> Response<Body> {
    let gateway = &connection.core.gateway;
    let (mut head, body) = request.into_parts();
    let target = head
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    let guard = connection.guard();
    // No page of another origin may use a guarded port.
    let origin = head
        .headers
        .get(header::ORIGIN)
        .filter(|_| guard.is_none())
        .cloned();
    let is_http1 = head.version < Version::HTTP_2;
    let body = ClientBody::new(body, is_http1.then_some(&connection.activity));
    let outcome = {
        let parent = head.headers.get(TRACEPARENT);
        RequestOutcome::begin(
            &connection,
            &head.method,
            !is_http1,
            || target.path(),
            parent,
        )
    };
    let host = match (&connection.service, check_host(gateway, &head)) {
        (_, Err(rejection)) => return outcome.reject(rejection),
        // A Service's port is like a host of its function.
        (Some(service), Ok(_)) => Some(service.function.name.to_string()),
        // A guarded port has the same routes for all hosts.
        (None, Ok(host)) => host.filter(|_| guard.is_none()),
    };
    let mut route = router::route(&head.method, host.as_deref(), &target)
        .and_then(|to| result_callback::confine(&head, to));
    if let Some(guard) = guard {
        route = guard.authorize(&gateway.origin_policy, &mut head, route);
    }
    let is_api_token = |value: &HeaderValue| gateway.own.is_api_token(value.as_bytes());
    if !matches!(route, Ok(Route::GatewayApi))
        && head
            .headers
            .get_all(header::AUTHORIZATION)
            .iter()
            .any(is_api_token)
    {
        head.headers.remove(header::AUTHORIZATION);
    }
    let is_async = matches!(route, Ok(Route::Async(_)));
    let too_many = || {
        if is_async {
            Rejection::TooManyAsyncConnections
        } else {
            Rejection::TooManyConnections
        }
    };
    // Own routes admit themselves, because health probes are exempt.
    let is_admitted = matches!(route, Ok(Route::GatewayApi) | Err(_))
        || connection.admit(stream.as_deref()).is_ok();
    let Ok(_large_head) = gateway.admission.head(&connection.admitted, &head) else {
        return outcome.reject(too_many());
    };
    let function = match &route {
        Ok(Route::Function(call) | Route::Async(call)) if is_admitted => {
            admit(&connection, call, &head).await
        }
        _ => Err(Rejection::NotFound),
    };
    // Only callers that may see the function get its CORS policy; for others it must look like an
    // unknown one.
    let owns_cors = host.is_some()
        || function
            .as_ref()
            .is_ok_and(|function| function.spec.web.owns_cors);
    let is_preflight = origin.is_some() && cors::is_preflight(&head);
    // The function answers the preflight request of an asynchronous call too, but the 202 is the
    // gateway's.
    let is_stored = is_async && !is_preflight;
    let origin = origin
        .filter(|_| (!owns_cors || is_stored) && !gateway.own.is_same_origin_only(target.path()));
    let cors = gateway.origin_policy.cors_for(&head);
    if is_preflight && is_admitted && !owns_cors {
        return outcome.answer(cors::preflight(cors, &head, origin.as_ref()));
    }
    let mut response = match route {
        _ if !is_admitted => outcome.reject(too_many()),
        Ok(Route::Function(call) | Route::Async(call)) => match function {
            // Boxed to keep the future of synchronous calls small.
            Ok(function) if is_stored => {
                Box::pin(enqueue::serve(
                    &connection,
                    function,
                    call.path_offset,
                    head,
                    body,
                    outcome,
                ))
                .await
            }
            Ok(function) => serve_call(&connection, function, call, head, body, outcome).await,
            Err(rejection) => outcome.reject(rejection),
        },
        Ok(Route::Completion(callback)) => {
            Box::pin(enqueue::serve_callback(
                &connection,
                callback,
                &head,
                outcome,
            ))
            .await
        }
        Ok(Route::Event(call)) => {
            Box::pin(publish::serve(&connection, call, head, body, outcome)).await
        }
        Ok(Route::GatewayApi) => {
            Box::pin(gateway_api::serve(
                &connection,
                stream.as_deref(),
                &head,
                &target,
                body,
                outcome,
            ))
            .await
        }
        Err(rejection) => outcome.reject(rejection),
    };
    if let Some(origin) = &origin {
        cors::annotate(cors, origin, response.headers_mut());
    }
    if let Some(guard) = guard {
        guard.protect(target.path(), response.headers_mut());
    }
    announce_close(&connection, &mut response, is_http1);
    if let Some(stream) = stream {
        response.body_mut().offer_on(stream);
    }
    response
}

/// Tells the client if its connection ends with this response.
fn announce_close(connection: &Connection, response: &mut Response<Body>, is_http1: bool) {
    // The client's next connection to the Service goes straight to a pod.
    let is_detour = connection.service.is_some()
        && connection
            .service_function()
            .is_some_and(|it| it.services.is_direct());
    // hyper may close a connection with an unread body unannounced, and the client's retry would
    // fail on it.
    let is_spent = connection.activity.is_body_unread()
        && response.headers().contains_key(header::RETRY_AFTER);
    if !is_http1 {
        connection
            .service
            .iter()
            .filter(|_| is_detour)
            .for_each(|service| service.goaway.notify_one());
    } else if (is_detour || is_spent || connection.is_last())
        && response.status() != StatusCode::SWITCHING_PROTOCOLS
    {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Checks the host and origin of a request, and returns its host name if that belongs to functions.
fn check_host(gateway: &Gateway, head: &request::Parts) -> Result<Option<String>, Rejection> {
    let host = router::function_host(head, gateway.registry.view().host_rules())?;
    gateway
        .origin_policy
        .check_local(head)
        .inspect_err(|untrusted| {
            // Browsers hide the response from the page's developer. Logged once: a page can send
            // thousands of requests.
            if !gateway
                .origin_policy
                .has_reported
                .swap(true, Ordering::Relaxed)
            {
                let (origin, host) = (
                    head.headers.get(header::ORIGIN),
                    head.headers.get(header::HOST),
                );
                tracing::warn!(?origin, ?host, "rejected a request: {untrusted}");
            }
        })?;
    Ok(host)
}

/// Serves an authorized synchronous call: answers in place of the function where its annotations
/// say so, and forwards the call otherwise.
async fn serve_call(
    connection: &Connection,
    mut function: Arc<Function>,
    call: FunctionCall<'_>,
    mut head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let gateway = &*connection.core.gateway;
    let user_agent = || {
        head.headers
            .get(header::USER_AGENT)
            .map(HeaderValue::as_bytes)
    };
    let is_excluded = connection
        .service
        .as_ref()
        .is_some_and(|service| service.is_passive(&head));
    let is_passive = is_excluded
        || no_wake::applies(
            &function.spec.web,
            &head.method,
            || call.path.clone(),
            user_agent,
        );
    if is_passive {
        outcome.set_passive(&function);
        if let Some(answer) = no_wake::answer(&function, is_excluded) {
            return outcome.answer_or_reject(answer);
        }
    } else {
        outcome.set_function(&function);
    }
    let mount = Mount::of(&head, call.path_offset, function.spec.web.preserves_host);
    if call.path_offset == head.uri.path().len()
        && web::is_navigation(&head)
        && let Some(redirect) = mount.redirect_to_root(head.uri.query())
    {
        return outcome.answer(redirect);
    }
    let limits = match check_call(connection, &function, &head, &body) {
        Ok(limits) => limits,
        Err(rejection) => return outcome.reject(rejection),
    };
    let mut first_start = None;
    if function.spec.web.has_waiting_page && !function.is_serving && web::is_navigation(&head) {
        // Boxed to keep the future of other calls small.
        match Box::pin(waiting_page::wait(gateway, function, &mut outcome.trace)).await {
            Ok(ready) => (function, first_start) = (ready.function, ready.cold_start),
            Err(answer) => return outcome.answer_or_reject(answer),
        }
    }
    // Only bodies that are buffered for retries are accounted. Waiting for a retry would count as
    // activity.
    let has_retries = !function.spec.sync_calls.retry_delays.is_empty() && !is_passive;
    let client = has_retries.then(|| connection.client(&head.headers));
    upstream::prepare(
        &mut head,
        call.path_offset,
        connection.peer_header(),
        &function.spec.upgrade_protocols,
    );
    mount.announce(&mut head.headers);
    let session = Session::extract(&function, &mut head.headers);
    let kind = if is_passive {
        SlotUse::Passive
    } else {
        SlotUse::Synchronous
    };
    let placement = Placement {
        kind,
        affinity: session.as_ref().map(|session| session.affinity),
    };
    let mut outbound = Outbound::new(head, RequestBody::new(body, limits));
    (outbound.host, outbound.is_untimed) = (
        mount.preserved_host().cloned(),
        connection.service.is_some(),
    );
    let (core, now, trace, called) = (
        &connection.core,
        Tick::of(outcome.started),
        &mut outcome.trace,
        Arc::clone(&function),
    );
    let forwarded = match client {
        None => forward(core, called, outbound, placement, now, trace).await,
        // Boxed to keep the future of calls without retries small.
        Some(client) => {
            Box::pin(retry::forward_with_retries(
                core, client, called, outbound, placement, now, trace,
            ))
            .await
        }
    };
    match forwarded {
        Ok(Forwarded {
            mut response,
            slot,
            cold_start,
            was_frozen,
        }) => {
            let headers = response.response.headers_mut();
            headers::prepare_response(headers);
            mount.relocate(headers, &placement.endpoint(&slot).url);
            if let Some(session) = session {
                session.bind(&function, slot.endpoint.tag, headers);
            }
            append_server_timing(
                headers,
                cold_start.or(first_start).as_deref(),
                was_frozen,
                outcome.started,
            );
            respond::relay(response, slot, outcome)
        }
        Err(ForwardFailure::Final(rejection)) => outcome.reject(rejection),
        Err(ForwardFailure::Unsent(_)) => {
            // The function may have gone to sleep meanwhile.
            let now = gateway
                .registry
                .view()
                .function(&function.id)
                .filter(|_| is_passive)
                .cloned();
            let answer = now.and_then(|now| no_wake::answer(&now, is_excluded));
            outcome.answer_or_reject(answer.unwrap_or(Err(Rejection::ConnectFailed)))
        }
        Err(ForwardFailure::ClientGone) => outcome.abandon(),
    }
}

/// Checks the limits of a synchronous call that are known from its head, and returns those of its
/// body.
fn check_call(
    connection: &Connection,
    function: &Function,
    head: &request::Parts,
    body: &ClientBody,
) -> Result<BodyLimits, Rejection> {
    let Gateway {
        admission,
        events,
        limits,
        stats,
        ..
    } = &*connection.core.gateway;
    let requests = stats.in_progress.load(Ordering::Relaxed).unsigned_abs();
    if !admission.admits_call(connection.peer.ip(), &function.live, requests, || {
        events.backlog(&function.id)
    }) {
        return Err(Rejection::TooManyConnections);
    }
    if body
        .size_hint()
        .exact()
        .is_some_and(|length| length > limits.body_bytes)
    {
        return Err(Rejection::BodyTooLarge {
            limit: limits.body_bytes,
        });
    }
    // A gRPC stream may pause between messages for any time, like a WebSocket.
    let is_grpc = function.spec.protocol == UpstreamProtocol::H2c
        && head
            .headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let bytes_per_second = if is_grpc {
        0
    } else {
        limits.body_bytes_per_second
    };
    Ok(BodyLimits {
        bytes_per_second,
        ..body_limits(limits)
    })
}

/// Adds `Server-Timing` to that of the function, if it has any.
fn append_server_timing(
    headers: &mut HeaderMap,
    cold_start: Option<&ColdStart>,
    was_frozen: bool,
    started: Instant,
) {
    if let Some(timing) =
        server_timing(cold_start, was_frozen, started).and_then(|it| HeaderValue::try_from(it).ok())
    {
        headers.append(HeaderName::from_static("server-timing"), timing);
    }
}

/// Returns the `Server-Timing` value for a request that waited for a cold start or a thaw.
fn server_timing(
    cold_start: Option<&ColdStart>,
    was_frozen: bool,
    started: Instant,
) -> Option<String> {
    let frozen = || format!("frozen;dur={:.3}", started.elapsed().as_secs_f64() * 1000.0);
    cold_start
        .map(ColdStart::server_timing)
        .or_else(|| was_frozen.then(frozen))
}

/// Finds the function that [`FunctionCall::name`] names. A database must not get HTTP requests,
/// parts of which it may take for commands.
fn find<'v>(view: &'v View, name: &str, is_by_host: bool) -> Option<&'v Arc<Function>> {
    (if is_by_host {
        view.route_host(name)
    } else {
        view.route(name)
    })
    .filter(|function| !function.spec.is_tcp)
}

/// Finds the function and checks that the caller may call this path.
async fn admit(
    connection: &Connection,
    call: &FunctionCall<'_>,
    head: &request::Parts,
) -> Result<Arc<Function>, Rejection> {
    let function = match &connection.service {
        Some(_) => connection
            .service_function()
            .filter(|it| !it.spec.is_tcp)
            .inspect(|it| service_ports::count(it)),
        None => find(
            &connection.core.gateway.registry.view(),
            call.name,
            call.is_by_host,
        )
        .cloned(),
    };
    let visibility = match &function {
        Some(_)
            if connection
                .service
                .as_ref()
                .is_some_and(|service| service.is_admitted) =>
        {
            Visibility::Public
        }
        Some(function) => visibility::of_path(&function.spec, &call.path),
        None => Visibility::Private,
    };
    if let (Some(function), Visibility::Public) = (&function, visibility) {
        return Ok(Arc::clone(function));
    }
    // Also for unknown functions, so that response times do not distinguish them from private ones.
    let caller = connection.caller(head).await;
    if let Some(denied) = function
        .as_ref()
        .filter(|to| !visibility::is_internal(&caller, &to.id, &to.spec))
    {
        connection.record_denial(&caller, denied);
    }
    let function = visibility::authorize_private(&caller, function)?;
    connection
        .core
        .gateway
        .proxy_warnings
        .check(&head.headers, &caller, &function.id);
    Ok(function)
}

/// A function's response whose body has not been relayed yet.
struct Forwarded<R = UpstreamResponse> {
    response: R,
    slot: Slot,
    cold_start: Option<Box<ColdStart>>,
    /// The request has thawed its pod.
    was_frozen: bool,
}

/// Waits for an endpoint and a slot, then sends the request. Retries with another endpoint while
/// nothing was sent.
async fn forward<R: Offer>(
    core: &Core,
    mut function: Arc<Function>,
    mut request: R,
    placement: Placement,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded<R::Response>, ForwardFailure<R>> {
    let gateway = &*core.gateway;
    let limits = &gateway.limits;
    let mut attempts = 0;
    let mut cold_start = None;
    loop {
        if !function.is_serving && placement.kind == SlotUse::Passive {
            return Err(ForwardFailure::Unsent(request));
        }
        let waiting_max = limits.waiting_per_function;
        let timeout = limits
            .wake_timeout
            .unwrap_or(function.spec.sync_calls.http_timeout);
        let ready = wake::ready::<true>(
            &gateway.registry,
            &*gateway.wake,
            function,
            waiting_max,
            timeout,
        )
        .await?;
        ready.record(gateway, trace);
        function = ready.function;
        cold_start = ready.cold_start.or(cold_start);
        let slot = placement
            .acquire(gateway, &function, now, attempts > 0, limits.slot_timeout)
            .await?;
        if let Some(slot) = slot {
            let timeout = if request.is_untimed() {
                UNTIMED
            } else {
                function.spec.sync_calls.http_timeout
            };
            let was_frozen = function.spec.freeze_for.is_some()
                && function.live.freezing.is_frozen(&slot.endpoint.pod, now);
            trace::begin_attempt(trace, &slot, &mut request);
            let sent =
                upstream::send(&core.pool, placement.endpoint(&slot), request, timeout).await;
            trace::end_attempt(trace, &sent);
            match sent {
                Ok(response) => {
                    if was_frozen {
                        function.live.freezing.thawed(&slot.endpoint.pod);
                    }
                    return Ok(Forwarded {
                        response,
                        slot,
                        cold_start,
                        was_frozen,
                    });
                }
                Err(ForwardFailure::Unsent(back)) => request = back,
                Err(failure) => return Err(failure),
            }
            attempts += 1;
            let is_lagging = slot.endpoint.is_lagging();
            let _waiting = is_lagging
                .then(|| wake::WaitingRequest::enter(&function, waiting_max))
                .transpose()?;
            drop(slot);
            if attempts >= CONNECT_ATTEMPTS_MAX {
                if !is_lagging
                    || Tick::of(clock::now()) >= now + limits.wake_timeout.unwrap_or(timeout)
                {
                    return Err(ForwardFailure::Unsent(request));
                }
                tokio::time::sleep(SERVICE_PAUSE).await;
            } else if attempts as usize >= function.endpoints.len() {
                // All endpoints refused: the view is about to change, or the function is
                // overloaded.
                let _changed = tokio::time::timeout(CONNECT_PAUSE, function.live.changed())
                    .await
                    .is_ok();
            }
        }
        let current = gateway.registry.view().function(&function.id).cloned();
        function = current.ok_or(Rejection::FunctionRemoved)?;
    }
}

fn body_limits(limits: &Limits) -> BodyLimits {
    BodyLimits {
        bytes: limits.body_bytes,
        bytes_per_second: limits.body_bytes_per_second,
        grace: limits.body_rate_grace,
    }
}
