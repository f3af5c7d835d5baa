//! Serves an authorized synchronous call.

use std::net::IpAddr;
use std::rc::Rc;

use http::{HeaderMap, HeaderName, HeaderValue, Response, header, request};
use hyper::upgrade::OnUpgrade;
use slimfaas_model::example::describe_call;
use slimfaas_model::function::FunctionId;
use slimfaas_model::monitor::SCRAPE_HEADER;
use slimfaas_model::queue::delivery::mark_relayed_problem;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::start::ColdStart;
use slimfaas_registry::view::Function;

use super::dispatch::{self, Forwarded, server_timing};
use super::recent_caller;
use super::retry;
use super::waking_request::{self, describe_http};
use super::web::affinity::{Placement, Session};
use super::web::mount::Mount;
use super::web::no_wake::{self, PassiveReason};
use super::web::{self, waiting_page, wake_button};
use crate::authorize::call::AuthorizedCall;
use crate::authorize::service::leads_to_all_endpoints;
use crate::client::request_body::{BodyLimits, ClientBody, RequestBody};
use crate::context::connection::Connection;
use crate::context::gateway::Gateway;
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::response::respond;
use crate::route::router::FunctionCall;
use crate::upstream::offer::ForwardFailure;
use crate::upstream::outbound::{self, Outbound};
use crate::upstream::slot::{CallAttempt, SlotUse};
use crate::upstream::upgrade;
use crate::wire::headers;

/// Answers in place of the function where its annotations say so, and forwards the call otherwise.
/// `pending_events` counts the undelivered events of a function, and `hold_for_visitor` acts on a
/// press of its wake button.
pub(crate) async fn serve(
    authorized: AuthorizedCall,
    call: FunctionCall<'_>,
    head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
    pending_events: impl FnOnce(&FunctionId) -> usize,
    hold_for_visitor: impl AsyncFnOnce(&Function) -> Result<(), Rejection>,
) -> Response<Body> {
    let connection = Rc::clone(&outcome.connection);
    let gateway = connection.gateway();
    let mut authorized = authorized.sent_by(connection.sender(&head));
    let function = authorized.function();

    // A passive call, such as a health check, must not wake the function or keep it awake.
    let passive = passive_reason(&connection, function, &call, &head);
    // Monitors call a terminating endpoint too, so they would keep a gateway from stopping.
    if matches!(passive, None | Some(PassiveReason::Member)) {
        outcome.count_as_call();
    }
    if let Some(reason) = passive {
        outcome.attribute_without_waking(function);
        if let Some(response) = no_wake::dormant_response(function, reason) {
            return outcome.answer_or_reject(response);
        }
    } else if function.spec.group.is_some()
        && recent_caller::record_for_stop_order(&connection, function, Tick::of(outcome.started))
    {
        // The call is not passive, so it keeps the group up while it waits or is in flight.
        outcome.attribute_without_waking(function);
    } else {
        waking_request::record(&connection, function, || {
            describe_http(&head.method, call.path.as_str(), user_agent(&head))
        });
        let at = outcome.record_activity(function);
        // A WebSocket may outlast the load under which it began.
        if function.live.examples.is_due(at) || head.extensions.get::<OnUpgrade>().is_some() {
            let method = head.method.as_str();
            outcome.sample(&describe_call(
                method,
                call.path.as_str(),
                user_agent(&head),
            ));
            recent_caller::record(&connection, function);
        } else {
            recent_caller::record_if_due(&connection, function, at);
        }
    }

    let mount = Mount::of(&head, call.path_offset, function.spec.web.preserves_host);
    if let Some(redirect) = redirect_to_root(&mount, &call, &head) {
        return outcome.answer(redirect);
    }

    let client = || connection.client(&head.headers);
    match connection.admit_call(function, client, || pending_events(&function.id)) {
        Ok(share) => outcome.share = share,
        Err(rejection) => return outcome.reject(rejection),
    }
    let body_limits = call_body_limits(&connection, function, &head);
    if let Err(rejection) = body.check_size(body_limits.bytes) {
        return outcome.reject(rejection);
    }
    let body = RequestBody::new(body, body_limits);

    let may_get_page = waiting_page::applies(function) && !connection.role(function).is_inside();
    if may_get_page && wake_button::is_pressed(&head) {
        let held = hold_for_visitor(function).await;
        // As with the page, a healthy start must not count among the function's errors.
        if held.is_ok() {
            outcome.function = None;
        }
        return outcome.answer_or_reject(held.map(|()| wake_button::accepted()));
    }

    // A browser waits only briefly for a sleeping function, and then gets the waiting page.
    let mut cold_start = None;
    if may_get_page
        && web::is_navigation(&head)
        && !web::may_be_login_check(&head)
        && !recent_caller::is_no_visitor(&connection, function)
    {
        // Boxed to keep the future of other calls small.
        match Box::pin(waiting_page::wait(gateway, function, &mut outcome.trace)).await {
            Ok(ready) => {
                // A proof with outdated rules is kept, so that forwarding notices the change.
                if authorized.has_rules_of(&ready.function) {
                    authorized.refresh(connection.view_of(&ready.function));
                }
                cold_start = ready.cold_start;
            }
            Err(rejection) => {
                // The page of a healthy start must not count among the function's errors.
                if matches!(rejection, Rejection::WakeTimeout { .. }) {
                    outcome.function = None;
                }
                let page = waiting_page::from_rejection(gateway, function, rejection);
                return outcome.answer_or_reject(page);
            }
        }
    }

    let function = authorized.function();
    let is_scheduled_page = (function.spec.schedule.is_some() || function.spec.group.is_some())
        && web::is_navigation(&head)
        && !connection.role(function).is_inside();
    let sync_call = SyncCall {
        is_scheduled_page,
        authorized,
        path_offset: call.path_offset,
        mount,
        passive,
        cold_start,
    };
    sync_call
        .forward(&connection, Outbound::new(head, body), outcome)
        .await
}

fn user_agent(head: &request::Parts) -> Option<&[u8]> {
    let value = head.headers.get(header::USER_AGENT);
    value.map(HeaderValue::as_bytes)
}

/// A call that its function must answer.
struct SyncCall {
    authorized: AuthorizedCall,
    /// See [`FunctionCall::path_offset`].
    path_offset: usize,
    mount: Mount,
    passive: Option<PassiveReason>,
    /// The start that ended before a waiting page was due.
    cold_start: Option<Box<ColdStart>>,
    /// A browser loads a page of a function that its schedule or its group's may stop while the call waits.
    is_scheduled_page: bool,
}

enum RetryMode {
    Disabled,
    /// The body is buffered, and its memory is accounted to `client`.
    Enabled {
        client: IpAddr,
    },
}

impl SyncCall {
    /// Rewrites the request, sends it with retries if the function has any, and relays the
    /// response.
    async fn forward(
        self,
        connection: &Connection,
        mut outbound: Box<Outbound>,
        mut outcome: RequestOutcome,
    ) -> Response<Body> {
        let retry_mode = self.retry_mode(connection, &outbound.head.headers);
        self.rewrite_request(connection, &mut outbound);
        let session = self.session(connection, &mut outbound.head.headers);
        let placement = &mut self.placement(session.as_ref());

        let authorized = self.authorized.clone();
        let now = Tick::of(outcome.started);
        let trace = &mut outcome.trace;
        let result = match retry_mode {
            RetryMode::Disabled => {
                dispatch::forward(connection, authorized, outbound, placement, now, trace).await
            }
            RetryMode::Enabled { client } => {
                // Boxed to keep the future of calls without retries small.
                let retrying = retry::forward(
                    connection, client, authorized, outbound, placement, now, trace,
                );
                Box::pin(retrying).await
            }
        };

        match result {
            Ok(mut forwarded) => {
                // A new pod may have been identified while it waited, and its response may be a
                // stream that never ends.
                if connection.is_member(self.authorized.function()) {
                    forwarded.slot.make_passive();
                    outcome.attribute_without_waking(self.authorized.function());
                }
                self.respond(forwarded, session.as_ref(), outcome)
            }
            // The client of a Service would take any response for one of a running pod.
            Err(ForwardFailure::Final(rejection @ Rejection::CircularWait))
                if connection.pod_client().is_some() =>
            {
                outcome.record_rejection(&rejection);
                connection.abort();
                std::future::pending().await
            }
            Err(ForwardFailure::Final(rejection @ Rejection::ScheduledOff { .. }))
                if self.is_scheduled_page && waiting_page::exists(self.authorized.function()) =>
            {
                let function = self.authorized.function();
                let page = waiting_page::from_rejection(connection.gateway(), function, rejection);
                outcome.answer_or_reject(page)
            }
            Err(ForwardFailure::Final(rejection)) => outcome.reject(rejection),
            Err(ForwardFailure::Unsent(_)) => {
                outcome.answer_or_reject(self.unreachable_response(connection.gateway()))
            }
            Err(ForwardFailure::ClientGone) => outcome.abandon(),
        }
    }

    /// Extracts the session, unless the caller's Service restricts the choice of an endpoint.
    fn session(&self, connection: &Connection, headers: &mut HeaderMap) -> Option<Session> {
        let function = self.authorized.function();
        let session = Session::extract(function, headers)?;

        if let Some(client) = connection.pod_client()
            && !leads_to_all_endpoints(client.authorization.target(), function)
        {
            return None;
        }
        Some(session)
    }

    fn retry_mode(&self, connection: &Connection, headers: &HeaderMap) -> RetryMode {
        let policy = &self.authorized.function().spec.sync_calls;
        // Waiting for a retry would count as activity of the function.
        if policy.retry_delays.is_empty() || self.passive.is_some() {
            return RetryMode::Disabled;
        }
        RetryMode::Enabled {
            client: connection.client(headers),
        }
    }

    fn rewrite_request(&self, connection: &Connection, outbound: &mut Outbound) {
        if let Some(service) = &connection.service
            && service.authorization.may_relay()
        {
            upgrade::remember_any(&mut outbound.head);
        }

        outbound::prepare(
            &mut outbound.head,
            self.path_offset,
            connection.peer_header(),
        );
        self.mount.announce(&mut outbound.head.headers);
        outbound.host = self.mount.preserved_host().cloned();
        outbound.is_untimed = connection.service.is_some();
    }

    fn placement(&self, session: Option<&Session>) -> Placement {
        let kind = match self.passive {
            Some(_) => SlotUse::Passive,
            None => SlotUse::Synchronous,
        };
        Placement {
            kind,
            affinity: session.map(|session| session.affinity),
            attempt: CallAttempt::First,
        }
    }

    /// Rewrites the function's response for the client, and starts to relay its body.
    fn respond(
        self,
        forwarded: Forwarded,
        session: Option<&Session>,
        outcome: RequestOutcome,
    ) -> Response<Body> {
        let Forwarded {
            response: mut upstream,
            slot,
            cold_start,
            was_frozen,
        } = forwarded;

        let status = upstream.response.status();
        let headers = upstream.response.headers_mut();
        headers::prepare_response(headers);
        mark_relayed_problem(status.as_u16(), headers);
        let endpoint = self.placement(session).endpoint(&slot);
        self.mount.relocate(headers, &endpoint.url);
        if let Some(session) = session {
            session.bind(self.authorized.function(), slot.endpoint.tag, headers);
        }

        // The cold start happened either while forwarding, or earlier while a browser was waiting.
        let cold_start = cold_start.or(self.cold_start);
        if let Some(timing) = server_timing(cold_start.as_deref(), was_frozen, outcome.started)
            && let Ok(timing) = HeaderValue::try_from(timing)
        {
            headers.append(HeaderName::from_static("server-timing"), timing);
        }

        respond::relay(upstream, slot, outcome)
    }

    /// Answers a call that reached no endpoint. A passive call may have let its function go to
    /// sleep.
    fn unreachable_response(&self, gateway: &Gateway) -> Result<Response<Body>, Rejection> {
        let id = &self.authorized.function().id;
        if let Some(reason) = self.passive
            && let Some(current) = gateway.registry.view().function(id)
            && let Some(response) = no_wake::dormant_response(current, reason)
        {
            return response;
        }
        Err(Rejection::ConnectFailed)
    }
}

/// Returns why the call must neither wake the function nor keep it awake, if so.
fn passive_reason(
    connection: &Connection,
    function: &Function,
    call: &FunctionCall<'_>,
    head: &request::Parts,
) -> Option<PassiveReason> {
    let headers = &head.headers;
    let is_scrape = || headers.contains_key(SCRAPE_HEADER);
    if connection.service.is_some() && connection.is_member(function) && !is_scrape() {
        return Some(PassiveReason::Member);
    }

    // A Service without a selector has no other endpoints, so its scrapes are forwarded.
    if connection.pod_client().is_some() && is_scrape() && scrapes_endpoint(connection, head) {
        return Some(PassiveReason::EndpointScrape);
    }

    let listed = no_wake::monitor_reason(
        &function.spec.web,
        &head.method,
        || call.path.clone(),
        || headers.get(header::USER_AGENT).map(HeaderValue::as_bytes),
    );
    match (listed, &connection.service) {
        (Some(PassiveReason::MonitoredPath), _) if is_scrape() => {
            Some(PassiveReason::MonitoredScrape)
        }
        (None, Some(service)) if is_scrape() || service.authorization.is_passive() => {
            Some(PassiveReason::ExemptCaller)
        }
        _ => listed,
    }
}

/// Returns whether a monitor scrapes the gateway as one of a Service's endpoints. The headers alone
/// prove nothing: a proxy may copy a client's into a login check, which a 200 would pass.
fn scrapes_endpoint(connection: &Connection, head: &request::Parts) -> bool {
    let tenancy = &connection.gateway().tenancy;
    no_wake::names_endpoint(&head.headers, connection.local_port())
        && !headers::is_forwarded(&head.headers)
        && connection
            .peer_pod()
            .is_some_and(|pod| tenancy.is_monitor(&pod))
}

/// Redirects a browser from `/function/name` to `/function/name/`.
fn redirect_to_root(
    mount: &Mount,
    call: &FunctionCall<'_>,
    head: &request::Parts,
) -> Option<Response<Body>> {
    let lacks_slash = call.path_offset == head.uri.path().len();
    if !lacks_slash || !web::is_navigation(head) {
        return None;
    }
    mount.redirect_to_root(head.uri.query())
}

fn call_body_limits(
    connection: &Connection,
    function: &Function,
    head: &request::Parts,
) -> BodyLimits {
    let mut limits = BodyLimits::of(&connection.gateway().limits);

    // The pods set their own limits for direct clients. The body is streamed, and the connection
    // budget bounds such requests as it does relayed connections.
    if connection.pod_client().is_some() {
        limits.bytes = u64::MAX;
        limits.bytes_per_second = 0;
    }

    // A gRPC stream may pause between messages for any time, like a WebSocket.
    if function.spec.protocol == UpstreamProtocol::H2c
        && let Some(content_type) = head.headers.get(header::CONTENT_TYPE)
        && content_type.as_bytes().starts_with(b"application/grpc")
    {
        limits.bytes_per_second = 0;
    }
    limits
}
