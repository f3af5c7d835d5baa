//! The life of a request: [`serve_request`] calls the stages in order.

use std::rc::Rc;
use std::sync::Arc;

use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header, request};
use hyper::body::{Body as _, Incoming};
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_registry::PolicyOutcome;
use slimfaas_registry::view::{Function, View};

use crate::authorize::call::AuthorizedCall;
use crate::authorize::callback_url;
use crate::client::request_body::ClientBody;
use crate::client::streams::Stream;
use crate::context::connection::Connection;
use crate::context::stats;
use crate::events::{Events, publish};
use crate::forward::sync_call;
use crate::gateway_api::{self, FunctionCors, GatewayApi};
use crate::queued::applied::{self, AppliedOptions};
use crate::queued::completion::{self, Reporter};
use crate::queued::enqueue::{self, Intake};
use crate::rejection::{ConnectionLimit, Rejection};
use crate::response::body::Body;
use crate::response::cors;
use crate::response::outcome::RequestOutcome;
use crate::route::router::{self, CompletionReport, EventCall, FunctionCall, Route};
use crate::route::{self, Home};
use crate::wire::headers;

const UNKNOWN_CODING: Rejection = Rejection::BadRequest(
    "the only supported Transfer-Encoding is chunked: use Content-Encoding for compression",
);

/// The receivers of all requests other than synchronous calls.
#[derive(Clone)]
pub struct Handlers {
    /// Answers all requests that are not for a function.
    pub api: Arc<dyn GatewayApi>,
    /// Stores asynchronous calls; `None` if this gateway has no store.
    pub intake: Option<Arc<dyn Intake>>,
    /// Delivers events.
    pub events: Arc<Events>,
}

/// A [`Route`] that the caller may use.
enum AuthorizedRoute<'a> {
    Call(AuthorizedCall, FunctionCall<'a>),
    Enqueue(AuthorizedCall, FunctionCall<'a>),
    Completion(AuthorizedCall, Reporter, CompletionReport<'a>),
    /// Each subscriber is authorized later, since the event's name may be in the body.
    Event(EventCall<'a>),
    /// The API authorizes its routes itself.
    GatewayApi,
}

/// Serves a request up to the head of its response. The body and the outcome outlive this call.
/// `h2_stream` is `None` for HTTP/1.
///
/// A stage rejects a request by turning `route` into an error, which the later stages pass on, so
/// that the rejection gets CORS headers too. Only a bad coding, host or origin, and a head that
/// exceeds the budget, end the request at once.
pub(crate) async fn serve_request(
    connection: Rc<Connection>,
    handlers: Rc<Handlers>,
    request: Request<Incoming>,
    h2_stream: Option<Rc<Stream>>,
) -> Response<Body> {
    let api = &*handlers.api;
    let (mut head, body) = request.into_parts();
    let version = head.version;
    let target = router::target_of(&head.uri);
    let body = ClientBody::new(body, version, &connection.activity);
    let mut outcome = RequestOutcome::begin(&connection, &head, target.path());

    if headers::has_unknown_coding(&head.headers) {
        return outcome.reject(UNKNOWN_CODING);
    }

    // Route by host name and path.
    let function_host = match check_host(&connection, &head) {
        Ok(function_host) => function_host,
        Err(rejection) => return outcome.reject(rejection),
    };
    let route = find_route(&connection, &mut head, function_host.as_deref(), &target);
    remove_api_token(api, &route, &mut head.headers);
    // The callers of a Service address its pods, and must get the same answers while those sleep.
    let requested_options = match connection.service {
        Some(_) => Vec::new(),
        None => applied::requested(&head.headers),
    };

    // Charge the request to the connection budget. A large head is charged on top, even for a
    // rejected route, since it stays in memory until this function returns.
    let route = admit(&connection, h2_stream.as_deref(), route);
    let admission = &connection.gateway().admission;
    let Ok(_head_grant) = admission.admit_head(&connection.admitted, &head) else {
        return outcome.reject(overload_rejection(&route));
    };

    // Authorize before CORS, since only authorized callers may see a function's own CORS policy.
    let authorized_route = authorize(&connection, route, &head).await;
    let allowed_origins = connection.gateway().origin_policy.cors_for(&head);
    let mut origin = None;
    // On its own host, a function always handles CORS itself.
    if function_host.is_none() && !function_owns_cors(&authorized_route) {
        origin = cors_origin(&connection, api, &head);
        if is_preflight(&connection, &head) && !is_over_budget(&authorized_route) {
            return outcome.answer(cors::preflight(&allowed_origins, &head, origin.as_ref()));
        }
    }

    // Forward. Rare routes are boxed, so that they do not enlarge the future of synchronous calls.
    let intake = handlers.intake.as_deref();
    let events = &handlers.events;
    let mut response = match authorized_route {
        Ok(AuthorizedRoute::Call(authorized, call)) => {
            let pending_events = |id: &FunctionId| events.backlog(id);
            let hold = async |function: &Function| api.hold_for_visitor(function).await;
            sync_call::serve(authorized, call, head, body, outcome, pending_events, hold).await
        }
        Ok(AuthorizedRoute::Enqueue(authorized, call)) => {
            outcome.count_as_call();
            let options = AppliedOptions::of_queue(&authorized.function().spec);
            let storing = enqueue::serve(intake, authorized, call.path_offset, head, body, outcome);
            let mut response = Box::pin(storing).await;
            response.extensions_mut().insert(options);
            response
        }
        Ok(AuthorizedRoute::Completion(authorized, reporter, report)) => {
            outcome.count_as_call();
            let done = enqueue::complete(&connection, intake, authorized, reporter, report, &head);
            outcome.answer_or_reject(Box::pin(done).await)
        }
        Ok(AuthorizedRoute::Event(call)) => {
            outcome.count_as_call();
            Box::pin(publish::serve(events, intake, call, head, body, outcome)).await
        }
        Ok(AuthorizedRoute::GatewayApi) => {
            let serving =
                gateway_api::serve(api, h2_stream.as_deref(), &head, &target, body, outcome);
            Box::pin(serving).await
        }
        Err(rejection) => outcome.reject(rejection),
    };

    // Add the gateway's headers, to responses and rejections alike.
    applied::report_ignored(requested_options, &mut response);
    if let Some(origin) = &origin
        && response.extensions().get::<FunctionCors>().is_none()
    {
        cors::annotate(&allowed_origins, origin, response.headers_mut());
    }
    if let Some(port_guard) = connection.guard() {
        port_guard.protect(target.path(), response.headers_mut());
    }
    announce_close(&connection, &mut response, version);
    if let Some(stream) = h2_stream {
        // Lets the connection abort this stream if the client reads it too slowly.
        response.body_mut().track_read_rate(stream);
        detach_values(response.headers_mut());
    }
    response
}

/// Copies header values out of the buffer into which they were read. The HPACK table of an HTTP/2
/// connection outlives the response, and each of its entries would pin a whole buffer.
fn detach_values(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if let Ok(mut copy) = HeaderValue::from_bytes(value.as_bytes()) {
            copy.set_sensitive(value.is_sensitive());
            *value = copy;
        }
    }
}

/// Checks the host and origin of a request, and returns its host name if that belongs to functions.
fn check_host(connection: &Connection, head: &request::Parts) -> Result<Option<String>, Rejection> {
    let gateway = connection.gateway();
    let host = router::function_host(head, gateway.registry.view().host_rules())?;
    if let Err(untrusted) = gateway.origin_policy.check_local(head) {
        gateway.origin_policy.report(head, untrusted);
        return Err(untrusted.into());
    }

    // A Service's port is like a host of its function.
    if let Some(service) = &connection.service {
        return Ok(Some(service.authorization.function().name.to_string()));
    }
    // A guarded port has the same routes for all hosts.
    if connection.guard().is_some() {
        return Ok(None);
    }
    Ok(host)
}

/// Finds the route, among those that result callbacks and the port's guard leave open.
fn find_route<'a>(
    connection: &Connection,
    head: &mut request::Parts,
    host: Option<&'a str>,
    target: &'a PathAndQuery,
) -> Result<Route<'a>, Rejection> {
    let route = router::route(&head.method, host, target)
        .and_then(|route| callback_url::confine(head, route));
    match connection.guard() {
        Some(guard) => guard.authorize(&connection.gateway().origin_policy, head, route),
        None => route,
    }
}

/// Keeps a token of the gateway's API from reaching a function.
fn remove_api_token(
    api: &dyn GatewayApi,
    route: &Result<Route<'_>, Rejection>,
    headers: &mut HeaderMap,
) {
    if matches!(route, Ok(Route::GatewayApi)) {
        return;
    }

    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    if values.any(|value| api.is_api_token(value.as_bytes())) {
        headers.remove(header::AUTHORIZATION);
    }
}

/// Counts the request against the connection budget, and rejects it if that is exhausted.
fn admit<'a>(
    connection: &Connection,
    stream: Option<&Stream>,
    route: Result<Route<'a>, Rejection>,
) -> Result<Route<'a>, Rejection> {
    // The API admits its requests itself, because health probes are exempt.
    if matches!(route, Ok(Route::GatewayApi) | Err(_)) {
        return route;
    }

    match connection.admit(stream) {
        Ok(()) => route,
        Err(_exhausted) => Err(overload_rejection(&route)),
    }
}

/// Returns the rejection of a request that exceeds the connection budget. [`admit`] may already
/// have rejected `route` for that reason.
fn overload_rejection(route: &Result<Route<'_>, Rejection>) -> Rejection {
    match route {
        Ok(Route::Async(_)) | Err(Rejection::TooManyAsyncConnections(_)) => {
            Rejection::TooManyAsyncConnections(ConnectionLimit::Gateway)
        }
        _ => Rejection::TooManyConnections(ConnectionLimit::Gateway),
    }
}

/// Checks that the caller may use the route, and attaches the proof that forwarding requires.
async fn authorize<'a>(
    connection: &Connection,
    route: Result<Route<'a>, Rejection>,
    head: &request::Parts,
) -> Result<AuthorizedRoute<'a>, Rejection> {
    match route? {
        Route::Async(call) if !is_preflight(connection, head) => {
            let authorized = authorize_call(connection, &call, head).await?;
            Ok(AuthorizedRoute::Enqueue(authorized, call))
        }
        // The preflight request of an asynchronous call is never stored.
        Route::Function(call) | Route::Async(call) => {
            let authorized = authorize_call(connection, &call, head).await?;
            Ok(AuthorizedRoute::Call(authorized, call))
        }
        Route::Completion(report) => {
            let (authorized, reporter) = authorize_completion(connection, report, head).await?;
            Ok(AuthorizedRoute::Completion(authorized, reporter, report))
        }
        Route::Event(call) => Ok(AuthorizedRoute::Event(call)),
        Route::GatewayApi => Ok(AuthorizedRoute::GatewayApi),
    }
}

/// Finds the function, and checks that the caller may call this path. A function that may not have
/// been listed yet is never reported as absent.
async fn authorize_call(
    connection: &Connection,
    call: &FunctionCall<'_>,
    head: &request::Parts,
) -> Result<AuthorizedCall, Rejection> {
    let registry = &connection.gateway().registry;
    let home = if call.is_by_host {
        Home::Gateway
    } else {
        let succeeds_outside = || is_public(&registry.view(), call);
        connection.home(head, succeeds_outside).await?
    };

    let is_listed = |view: &View| route::is_listed(view, &home, call.name, call.is_by_host);
    // A Service's port exists only for a listed function.
    let was_listed = connection.service.is_some() || is_listed(&registry.view());

    // Private functions take this path too, so that they still look like unknown ones.
    match authorize_by_current_view(connection, &home, call, head).await {
        Err(Rejection::NotFound) if !was_listed => {}
        decision => return decision,
    }
    if !Box::pin(registry.wait_for_listing(is_listed)).await {
        return Err(Rejection::NotListed);
    }
    authorize_by_current_view(connection, &home, call, head).await
}

/// Returns whether an external caller may make this call.
fn is_public(view: &View, call: &FunctionCall<'_>) -> bool {
    route::find_function(view, &Home::Gateway, call.name, call.is_by_host)
        .and_then(|function| AuthorizedCall::public(function, || call.path.clone()))
        .is_some()
}

async fn authorize_by_current_view(
    connection: &Connection,
    home: &Home,
    call: &FunctionCall<'_>,
    head: &request::Parts,
) -> Result<AuthorizedCall, Rejection> {
    let mut function = called_function(connection, home, call, head.version);

    // A function whose NetworkPolicies reject the caller looks like an unknown one.
    if let Some(called) = &function
        && !connection.passes_policies(called)
    {
        match Box::pin(connection.policy_outcome_as_new_pod(called)).await {
            PolicyOutcome::Allowed => {}
            PolicyOutcome::Unreadable => return Err(Rejection::NotListed),
            PolicyOutcome::Denied => {
                connection.record_denial_by("NetworkPolicy", called);
                function = None;
            }
        }
    }

    // The caller need not be identified if a Service's port has authorized the whole connection, or
    // if the path is public.
    if let Some(function) = &function {
        if let Some(service) = &connection.service
            && let Some(authorized) = service.authorization.authorize_all_paths(function)
        {
            return Ok(authorized);
        }
        if let Some(authorized) = AuthorizedCall::public(function, || call.path.clone()) {
            return Ok(authorized);
        }
    }

    // The caller is identified even for an unknown function, so that response times do not
    // distinguish unknown functions from private ones.
    let caller = connection.caller(head).await;
    let decision = AuthorizedCall::internal(function.as_ref(), &caller);

    // Tell the operator about denied callers, and about internal callers that look like proxies.
    let warnings = &connection.gateway().proxy_warnings;
    match &function {
        Some(function) if decision.is_ok() => warnings.check(&head.headers, &caller, &function.id),
        Some(function) => connection.record_denial(&caller, function),
        None => {}
    }
    decision
}

/// Finds the function of a call. On the port of a Service, also counts the call.
fn called_function(
    connection: &Connection,
    home: &Home,
    call: &FunctionCall<'_>,
    version: Version,
) -> Option<Arc<Function>> {
    let Some(service) = &connection.service else {
        let view = connection.gateway().registry.view();
        return route::find_function(&view, home, call.name, call.is_by_host).cloned();
    };

    let function = connection.service_function()?;
    if service.authorization.is_tcp(&function) {
        return None;
    }

    service.protocol.set(match version {
        Version::HTTP_2 => UpstreamProtocol::H2c,
        _ => UpstreamProtocol::Http1,
    });
    let function = connection.view_of(&function);
    stats::count_service_call(&function);
    Some(function)
}

/// Authorizes a completion report like a call of the function's root, and then by its sender.
async fn authorize_completion(
    connection: &Connection,
    report: CompletionReport<'_>,
    head: &request::Parts,
) -> Result<(AuthorizedCall, Reporter), Rejection> {
    let root = FunctionCall {
        name: report.name,
        is_by_host: false,
        path: RequestPath::ROOT,
        path_offset: 0,
    };
    let authorized = authorize_call(connection, &root, head).await?;
    let reporter = completion::authorize(connection, authorized.function(), head).await?;
    Ok((authorized, reporter))
}

/// Returns whether the connection budget has rejected the request. A preflight request succeeds
/// despite any other rejection, so that the page can read the rejection of its actual request.
fn is_over_budget(route: &Result<AuthorizedRoute<'_>, Rejection>) -> bool {
    matches!(
        route,
        Err(Rejection::TooManyConnections(_) | Rejection::TooManyAsyncConnections(_))
    )
}

/// Returns whether the function answers cross-origin requests itself. Only authorized callers get
/// its policy, since it must look like an unknown function to others.
fn function_owns_cors(route: &Result<AuthorizedRoute<'_>, Rejection>) -> bool {
    match route {
        Ok(AuthorizedRoute::Call(authorized, _)) => authorized.function().spec.web.owns_cors,
        _ => false,
    }
}

/// Returns the request's `Origin`, unless no page of another origin may use its port or route.
fn cors_origin(
    connection: &Connection,
    api: &dyn GatewayApi,
    head: &request::Parts,
) -> Option<HeaderValue> {
    let origin = head.headers.get(header::ORIGIN)?;
    let target = router::target_of(&head.uri);
    if connection.guard().is_some() || api.is_same_origin_only(target.path()) {
        return None;
    }
    Some(origin.clone())
}

/// Returns whether this is a CORS preflight request. A guarded port has no CORS.
fn is_preflight(connection: &Connection, head: &request::Parts) -> bool {
    cors::is_preflight(head) && connection.guard().is_none()
}

/// Tells the client if its connection ends with this response.
fn announce_close(connection: &Connection, response: &mut Response<Body>, version: Version) {
    let should_reconnect = connection.pod_client().is_some() && connection.should_reconnect();
    if version >= Version::HTTP_2 {
        if should_reconnect || connection.gateway().shutdown.has_begun() {
            connection.goaway.notify_one();
        }
        return;
    }

    // hyper may close a connection with an unread body unannounced, and the client's retry would
    // fail on it.
    let retry_would_fail = connection.activity.is_body_unread()
        && response.headers().contains_key(header::RETRY_AFTER);
    let closes = should_reconnect || retry_would_fail || connection.closes_after_response();

    // HTTP/1.0 has no chunks, so a body of unknown length ends with the connection. hyper would
    // announce keep-alive nevertheless, unless the response has that version too.
    if version == Version::HTTP_10 && (closes || response.body().size_hint().exact().is_none()) {
        *response.version_mut() = Version::HTTP_10;
    }
    if closes && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn detached_values_do_not_pin_their_buffer() {
        let buffer = Bytes::from(b"value of a large buffer".to_vec());
        let mut value = HeaderValue::from_maybe_shared(buffer.slice(..5)).unwrap();
        value.set_sensitive(true);
        let mut headers = HeaderMap::from_iter([(header::ETAG, value)]);

        detach_values(&mut headers);

        assert!(buffer.is_unique());
        assert_eq!(headers[header::ETAG], "value");
        assert!(headers[header::ETAG].is_sensitive());
    }
}
