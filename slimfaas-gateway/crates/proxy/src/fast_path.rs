//! The fast path: HTTP/1.1 forwarding without hyper, in less than half of the instructions.
//!
//! A request takes the fast path if its head arrives in one read, it calls a function
//! (synchronously or not), and no header changes how it is served. hyper serves the others: a
//! single request of known length (`single`), or else the rest of the connection, including the
//! bytes already read. Both paths share `authorize`, `forward`, `enqueue` and `RequestOutcome`.
//!
//! This file runs the stages. [`codec`] parses and rewrites heads, [`fast_offer`] sends the
//! request, and [`reply`] writes the response.

pub(crate) mod codec;
mod fast_offer;
mod reply;
mod single;

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;

use bytes::{Buf as _, BytesMut};
use http::{Response, Version};
use hyper::rt::Write as _;
use slimfaas_config::Limits;
use slimfaas_model::example::describe_request;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_registry::view::{Function, View};
use slimfaas_telemetry::propagation::superseded_by;

use self::codec::FastPathRequest;
use self::fast_offer::{FastPathOffer, FastPathResponse};
use self::reply::FastPathReply;
use crate::authorize::call::{AuthorizedCall, RequestSender};
use crate::client::admission::SMALL_HEAD_BYTES;
use crate::client::request_body::{BodyLimits, ClientBody, RequestBody, UnreadBody};
use crate::client::timeouts::{Client, ClientStream};
use crate::context::connection::{Connection, PeerHome};
use crate::context::trace;
use crate::forward::dispatch::{Forwarded, forward, server_timing};
use crate::forward::waking_request::{self, describe_http};
use crate::forward::web::affinity::Placement;
use crate::forward::web::{self, no_wake, waiting_page};
use crate::queued::AppliedOptions;
use crate::queued::enqueue::{self, CallHead, LOGGED_BODY_BYTES_MAX};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::route::{self, Home};
use crate::serve::Handlers;
use crate::upstream::offer::ForwardFailure;

/// A call that qualifies for the fast path.
struct FastPathCall {
    /// The request, boxed because it is moved through several futures.
    offer: Box<FastPathOffer>,
    authorized: AuthorizedCall,
}

/// The unconsumed input of a request that does not qualify for the fast path.
struct NeedsHyper(BytesMut);

/// The state of the client's connection after a response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Persistence {
    /// The connection can carry another request.
    KeepAlive,
    /// The connection must be shut down.
    Close,
}

/// Serves requests until one needs hyper to own the connection. Then returns the stream with that
/// request unread, or `None` if the connection is closed.
pub(crate) async fn serve(
    connection: &Rc<Connection>,
    handlers: &Rc<Handlers>,
    client: ClientStream,
) -> Option<ClientStream> {
    let client = Rc::new(RefCell::new(client));
    let mut scratch = BytesMut::new();

    loop {
        let buffers = &connection.core.buffers;
        let input = match poll_fn(|cx| client.borrow_mut().poll_available(buffers, cx)).await {
            Ok(input) if !input.is_empty() => input,
            // The client has closed or reset the connection.
            Ok(_) | Err(_) => return None,
        };

        let persistence = match parse_call(connection, handlers, &client, input, &mut scratch) {
            Ok(call) if call.offer.request.is_async => {
                serve_async_call(connection, handlers, &client, call, &mut scratch).await
            }
            Ok(call) => serve_sync_call(connection, handlers, &client, call, &mut scratch).await,
            Err(NeedsHyper(input)) => {
                // hyper can hand the connection back only after a request of known length.
                let header_bytes = connection.gateway().limits.header_bytes;
                let Some(length) = single::length(&input, header_bytes) else {
                    return leave_to_hyper(connection, client, input);
                };
                // Boxed to keep the future of the fast path small.
                Box::pin(single::serve(connection, handlers, &client, input, length)).await
            }
        };

        if client.borrow().body_left() > 0 {
            // The next request cannot be found behind an unread body. Closing with unread data
            // would send a reset, which could destroy the response.
            connection.activity.discard_body_on_shutdown();
            break;
        }
        if persistence == Persistence::Close || connection.drain.is_draining() {
            break;
        }
    }

    // The connection ends whether or not the shutdown succeeds.
    let _ = poll_fn(|cx| Pin::new(&mut *client.borrow_mut()).poll_shutdown(cx)).await;
    None
}

/// Returns the client's stream with `input` unread.
fn leave_to_hyper(
    connection: &Connection,
    client: Client,
    input: BytesMut,
) -> Option<ClientStream> {
    // The head may be incomplete, so its timeout starts.
    connection.activity.received();
    client.borrow_mut().put_back(input.freeze());
    Rc::into_inner(client).map(RefCell::into_inner)
}

/// Parses and authorizes the call at the start of `input`. `scratch` is a reused buffer.
fn parse_call(
    connection: &Connection,
    handlers: &Handlers,
    client: &Client,
    mut input: BytesMut,
    scratch: &mut BytesMut,
) -> Result<FastPathCall, NeedsHyper> {
    let gateway = connection.gateway();
    let view = gateway.registry.view();
    // Larger heads count against a memory budget, which only the hyper path applies.
    let head_bytes_max = gateway.limits.header_bytes.min(SMALL_HEAD_BYTES);
    let parsed = FastPathRequest::read(
        &input,
        connection.peer_header(),
        head_bytes_max,
        view.host_rules(),
        |value| handlers.api.is_api_token(value),
        scratch,
    );
    let Some((mut request, head_length)) = parsed else {
        return Err(NeedsHyper(input));
    };

    let Some(authorized) = authorize(connection, &view, &request) else {
        return Err(NeedsHyper(input));
    };
    let function = authorized.function();
    if !qualifies_for_fast_path(&request, function, &gateway.limits) {
        return Err(NeedsHyper(input));
    }
    // Never cleared here: a call by host name already preserves its host.
    if function.spec.web.preserves_host {
        request.preserves_host = true;
    }

    input.advance(head_length);
    let buffers = &connection.core.buffers;
    let received_body = client
        .borrow_mut()
        .take_arrived(buffers, input, request.length);
    let offer = Box::new(FastPathOffer {
        request,
        received_body,
        unread_body: None,
    });
    Ok(FastPathCall { offer, authorized })
}

/// Returns whether the call needs none of the steps that only `serve_request` has.
fn qualifies_for_fast_path(
    request: &FastPathRequest,
    function: &Function,
    limits: &Limits,
) -> bool {
    if request.is_async {
        // The permissions that are stored with a page's call depend on its origin.
        return request.origin.is_none()
            && request.length <= LOGGED_BODY_BYTES_MAX as u64
            && request.asks_only_for(AppliedOptions::of_queue(&function.spec));
    }

    function.spec.protocol == UpstreamProtocol::Http1
        && function.spec.sync_calls.retry_delays.is_empty()
        && request.length <= limits.body_bytes
        && request.asks_only_for(AppliedOptions::default())
        && !needs_web_stages(request, function)
}

/// Returns whether a synchronous call has a session, or the gateway may answer it in place of the
/// function.
fn needs_web_stages(request: &FastPathRequest, function: &Function) -> bool {
    let spec = &function.spec.web;
    if !spec.affinity.is_empty() {
        return true;
    }

    // A browser may get the waiting page, or a redirect to the function's root.
    let may_answer_browser = waiting_page::applies(function) || request.lacks_slash();
    if may_answer_browser && request.header("accept").is_some_and(web::accepts_html) {
        return true;
    }

    let monitor_reason = no_wake::monitor_reason(
        spec,
        &request.method,
        || request.call().path,
        || request.header("user-agent"),
    );
    monitor_reason.is_some()
}

/// Authorizes the call if that needs no waiting. All rejections go through hyper, so that response
/// times do not distinguish private functions from unknown ones.
fn authorize(
    connection: &Connection,
    view: &View,
    request: &FastPathRequest,
) -> Option<AuthorizedCall> {
    let home = match connection.peer_home() {
        PeerHome::Known(home) => home,
        PeerHome::Unknown => Home::Gateway,
        PeerHome::Pending => return None,
    };

    let function = route::find_function(view, &home, request.name(), request.is_by_host);
    if let Some(function) = function
        && let Some(authorized) = AuthorizedCall::public(function, || request.call().path)
        && connection.passes_policies(function)
    {
        return Some(authorized);
    }

    let caller = connection.known_caller()?;
    // Pages of other sites and clients of proxies have fewer permissions than the workload that
    // connects.
    if request.origin.is_some() || request.is_forwarded || connection.has_proxy_address() {
        return None;
    }
    AuthorizedCall::internal(function, &caller).ok()
}

/// Returns for whom the connection carries a request. The fast path does not compare origins, so
/// every page counts as foreign.
fn sender_of(connection: &Connection, request: &FastPathRequest) -> RequestSender {
    if connection.is_proxied(request.is_forwarded) {
        RequestSender::Relayed
    } else if request.origin.is_some() {
        RequestSender::ForeignPage
    } else {
        RequestSender::Peer
    }
}

/// Enqueues an asynchronous call, and sends the client the 202 or the rejection.
///
/// If the client disconnects, dropping the outcome records that.
async fn serve_async_call(
    connection: &Rc<Connection>,
    handlers: &Handlers,
    client: &Client,
    call: FastPathCall,
    scratch: &mut BytesMut,
) -> Persistence {
    let FastPathCall { offer, authorized } = call;
    let outcome = begin_outcome(connection, &offer.request);
    let reply = FastPathReply::new(&offer.request, authorized.function());

    // Boxed to keep the connection's future small.
    let storing = Box::pin(store(
        connection, handlers, client, *offer, authorized, outcome,
    ));
    let response = tokio::select! {
        biased; // a finished response takes precedence over a disconnect
        response = storing => response,
        () = client_closed(client) => return Persistence::Close,
    };
    reply
        .send_local(connection, client, response, scratch)
        .await
}

/// Forwards a synchronous call, and sends the client the function's response or the rejection.
///
/// If the client disconnects, dropping the outcome records that.
async fn serve_sync_call(
    connection: &Rc<Connection>,
    handlers: &Handlers,
    client: &Client,
    call: FastPathCall,
    scratch: &mut BytesMut,
) -> Persistence {
    let FastPathCall {
        mut offer,
        authorized,
    } = call;
    let mut outcome = begin_outcome(connection, &offer.request);
    let mut reply = FastPathReply::new(&offer.request, authorized.function());
    let function = authorized.function();
    waking_request::record(connection, function, || {
        let request = &offer.request;
        describe_http(
            &request.method,
            request.path(),
            request.header("user-agent"),
        )
    });
    let received_at = outcome.record_activity(function);
    if function.live.examples.is_due(received_at) {
        let path = offer.request.call().path.as_str();
        outcome.sample(&describe_request(offer.request.method.as_str(), path));
    }

    let client_address = || connection.client_behind(|| offer.request.forwarded_for());
    let pending_events = || handlers.events.backlog(&function.id);
    match connection.admit_call(function, client_address, pending_events) {
        Ok(share) => outcome.share = share,
        Err(rejection) => {
            let response = outcome.reject(rejection);
            return reply
                .send_local(connection, client, response, scratch)
                .await;
        }
    }

    let authorized = authorized.sent_by(sender_of(connection, &offer.request));
    let core = &connection.core;
    let trace = &mut outcome.trace;
    offer.unread_body = unread_body(connection, client, BodyLimits::of(&core.gateway.limits));
    let result = tokio::select! {
        biased; // a finished response takes precedence over a disconnect
        result = forward(connection, authorized, offer, Placement::ANY, received_at, trace) => {
            result
        }
        () = client_closed(client) => return Persistence::Close,
    };

    match result {
        Ok(Forwarded {
            response: FastPathResponse { mut head, body },
            slot,
            cold_start,
            was_frozen,
        }) => {
            let timing = server_timing(cold_start.as_deref(), was_frozen, outcome.started);
            reply.finish_head(connection, &mut head, timing);
            outcome.set_status(head.status);
            let write_result = reply.relay(client, head.bytes, body, slot, outcome).await;
            // A failed write means that the client is gone, which `relay` has recorded.
            write_result.unwrap_or(Persistence::Close)
        }
        Err(ForwardFailure::Final(rejection)) => {
            let response = outcome.reject(rejection);
            reply
                .send_local(connection, client, response, scratch)
                .await
        }
        Err(ForwardFailure::Unsent(_)) => {
            let response = outcome.reject(Rejection::ConnectFailed);
            reply
                .send_local(connection, client, response, scratch)
                .await
        }
        Err(ForwardFailure::ClientGone) => Persistence::Close,
    }
}

/// Starts the log entry, metrics and trace of a request.
#[inline]
fn begin_outcome(connection: &Rc<Connection>, request: &FastPathRequest) -> RequestOutcome {
    RequestOutcome::begin(
        connection,
        &request.method,
        Version::HTTP_11,
        || request.path(),
        request,
    )
}

/// Resolves when the client closes the connection.
fn client_closed(client: &Client) -> impl Future<Output = ()> {
    poll_fn(move |cx| client.borrow_mut().poll_closed(cx))
}

/// Returns the part of the request body that has not arrived yet.
fn unread_body(
    connection: &Connection,
    client: &Client,
    limits: BodyLimits,
) -> Option<RequestBody> {
    if client.borrow().body_left() == 0 {
        return None;
    }

    let unread = UnreadBody {
        client: Rc::clone(client),
        buffers: Rc::clone(&connection.core.buffers),
    };
    Some(RequestBody::new(
        ClientBody::unread(unread, &connection.activity),
        limits,
    ))
}

/// Stores an asynchronous call in its function's queue, and returns the 202 or the rejection.
async fn store(
    connection: &Connection,
    handlers: &Handlers,
    client: &Client,
    offer: FastPathOffer,
    authorized: AuthorizedCall,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let mut request = offer.request;
    let function = authorized.function();

    // The delivery continues the trace from the producer span.
    for (name, value) in trace::begin_send(&mut outcome.trace, &function.id.name).headers {
        request.set_header(&name, value, superseded_by(&name));
    }

    // A call through a proxy never counts as internal.
    let is_indirect = connection.is_proxied(request.is_forwarded);
    let sender = connection.identify(sender_of(connection, &request)).await;

    let client_address = connection.client_behind(|| request.forwarded_for());
    let (target, headers) = request.target_and_headers();
    let call = CallHead {
        method: request.method.as_str(),
        target: &target,
        headers: &headers,
        client: client_address,
        length: Some(request.length),
        is_indirect,
        sender: &sender,
        event: None,
        is_forwarded: request.is_forwarded,
    };
    let intake = handlers.intake.as_deref();
    let prepared = match enqueue::prepare(intake, authorized, &call, &mut outcome) {
        Ok(prepared) => prepared,
        Err(rejection) => return outcome.reject(rejection),
    };

    // The body starts with the bytes that arrived together with the head.
    let body = match unread_body(connection, client, prepared.limits) {
        None => RequestBody::of(offer.received_body),
        Some(mut unread) => {
            unread.put_back(offer.received_body);
            unread
        }
    };
    let stored = prepared
        .store(connection.gateway(), client_address, body)
        .await;
    enqueue::answer(stored, outcome)
}
