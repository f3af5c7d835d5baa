//! Asynchronous calls: the request is stored before the caller gets a 202. `queue` delivers it.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use http::{HeaderValue, Response, StatusCode, header, request};
use hyper::body::Body as _;
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::call::{self, CallSecret};
use slimfaas_model::queue::request::PayloadHead;
use slimfaas_model::spec::IdempotencyScope;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;
use slimfaas_telemetry::propagation::{self, is_context_header};

use super::applied::AppliedOptions;
use super::completion::{ReportStatus, Reporter};
use super::deliver::Content;
use super::options::{
    CallHeaders, Delay, Header, KeyScope, OrderingScope, ScopedKey, header_list, ordering_digest,
};
use crate::authorize::call::AuthorizedCall;
use crate::authorize::callback_url::{CallbackPolicy, CallbackReceiver};
use crate::authorize::provenance::{CallbackSender, CallbackSource, Provenance, SourceKind};
use crate::authorize::visibility;
use crate::budget::body::{Buffer, Purpose};
use crate::client::request_body::{BodyLimits, Buffered, ClientBody, RequestBody};
use crate::client::shares::Destination;
use crate::context::connection::Connection;
use crate::context::gateway::Gateway;
use crate::context::trace;
use crate::forward::recent_caller;
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::route::router::CompletionReport;
use crate::route::{self, Home};
use crate::upstream::offer::ForwardFailure;
use crate::upstream::outbound;
use crate::wire::headers::{ELEMENT_ID, IDEMPOTENT_REPLAYED, PROVENANCE, is_forwarded};

/// Largest body in the log; larger ones are stored in files. A log entry delays those behind it,
/// and the store limits its size, headers included.
pub const LOGGED_BODY_BYTES_MAX: usize = 192 * 1024;

/// Most bytes of context headers that are kept for a callback; W3C Baggage alone may have 8 KiB.
const CONTEXT_BYTES_MAX: usize = 10 * 1024;

/// A request to be stored.
pub struct Accepted {
    /// The called function.
    pub function: Arc<Function>,
    /// The client to whose share of the queue the request is accounted.
    pub client: ClientId,
    /// The head as the function will receive it, without the headers of each attempt.
    pub head: PayloadHead,
    /// The body; empty if it was uploaded separately.
    pub body: Bytes,
    /// The options in the caller's headers, if it has any.
    pub options: Option<Box<RequestedOptions>>,
}

/// The authorized options of a call.
#[derive(Default)]
pub struct RequestedOptions {
    /// Deduplicates the call.
    pub key: Option<ScopedKey>,
    /// Earliest start of the first attempt.
    pub delay: Option<Delay>,
    /// Digest of the ordering key.
    pub ordering: Option<[u8; 16]>,
    /// Receiver of the result.
    pub callback: Option<RequestedCallback>,
    /// The caller will not fetch the result.
    pub discards_result: bool,
}

/// The authorized callback of a call or a run.
pub struct RequestedCallback {
    /// The function or server that gets it.
    pub receiver: CallbackReceiver,
    /// The headers that the callback gets: trace context, baggage and provenance.
    pub context: Vec<(String, Bytes)>,
}

/// The content of a 202.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    /// Id of the call.
    pub id: RequestId,
    /// Secret of its status URL, if it has one.
    pub secret: Option<CallSecret>,
    /// An earlier request with the same idempotency key has stored it.
    pub is_replayed: bool,
}

/// An event for the functions with a stored subscription.
pub struct AcceptedEvent {
    /// A request for each function, without its body.
    pub requests: Vec<Accepted>,
    /// The body of all requests.
    pub body: Content,
    /// The memory with which the body is copied, accounted to the publisher.
    pub buffer: Buffer,
}

/// The result of storing an event.
#[derive(Debug)]
pub enum EventReceipt {
    /// The ids of the new calls, in the order of the requests.
    New(Vec<RequestId>),
    /// Earlier events with the same idempotency key have stored some of the calls, and this one has
    /// stored the rest.
    PartlyReplayed,
    /// Earlier events with the same idempotency key have stored all calls.
    Replayed,
}

/// A call or an event, as its function will receive it.
pub(crate) struct CallHead<'a> {
    pub(crate) method: &'a str,
    pub(crate) target: &'a str,
    pub(crate) headers: &'a [Header<'a>],
    /// The target with the credentials that an event loses when it leaves its namespace.
    pub(crate) sent_target: &'a str,
    /// The headers with those credentials. They scope an idempotency key, and are never stored.
    pub(crate) sent_headers: &'a [Header<'a>],
    /// The address to which the request is accounted.
    pub(crate) client: IpAddr,
    /// The declared length of the body, in bytes.
    pub(crate) length: Option<u64>,
    /// The sender. It is identified even for a public path, which may be private at the delivery.
    pub(crate) sender: &'a Caller,
    /// The name of the event; `None` for a call.
    pub(crate) event: Option<&'a str>,
    /// A page or a client of a proxy has sent it, which do not get the permissions of the workload
    /// that connects.
    pub(crate) is_indirect: bool,
    /// The sender's request has a header such as `X-Forwarded-For`.
    pub(crate) is_forwarded: bool,
}

/// Stores requests durably, without blocking a core.
pub trait Intake: Send + Sync + 'static {
    /// The largest body that can be stored.
    fn body_bytes_max(&self) -> u64;

    /// Checks that a request with a body of `bytes` would be accepted, before the body is read.
    ///
    /// # Errors
    ///
    /// Returns the rejection that storing the request would cause, such as a full queue.
    fn ensure_room(
        &self,
        function: &Function,
        client: ClientId,
        bytes: u64,
    ) -> Result<(), Rejection>;

    /// Resolves once the request is on the disks of a majority.
    fn store(&self, request: Accepted) -> IntakeFuture<'_, Receipt>;

    /// Stores all calls of an event in one log entry, or none. Resolves once a majority of the
    /// gateways has them on disk.
    fn store_event(&self, event: AcceptedEvent) -> IntakeFuture<'_, EventReceipt>;

    /// Starts to store a body that is too large for the log. `declared`: its length, if known.
    /// `buffer`: the memory budget that the upload holds.
    fn upload(
        &self,
        function: Arc<Function>,
        client: ClientId,
        declared: Option<u64>,
        buffer: Buffer,
    ) -> IntakeFuture<'_, Box<dyn BodyUpload>>;

    /// Completes a request that `function` answered with 202. Ignores unknown ids and those of
    /// other functions' requests. Rejects a [`Reporter::Anonymous`] if the request has a kept
    /// result or a result callback.
    fn called_back<'a>(
        &'a self,
        function: &'a FunctionId,
        id: &'a str,
        status: ReportStatus,
        reporter: Reporter,
    ) -> IntakeFuture<'a, ()>;
}

/// A body that is being stored. Dropping it removes what was written.
pub trait BodyUpload: Send {
    /// Waits until earlier data is written.
    fn write(&mut self, data: Bytes) -> IntakeFuture<'_, ()>;

    /// Stores the request of the complete body, as [`Intake::store`] does.
    fn finish(self: Box<Self>, request: Accepted) -> IntakeFuture<'static, Receipt>;
}

/// The pending result of an [`Intake`] or [`BodyUpload`] operation.
pub type IntakeFuture<'a, T> = BoxFuture<'a, Result<T, Rejection>>;

/// Queues an authorized call. The function's own path starts at byte `path_offset` of the request's
/// path.
pub(crate) async fn serve(
    intake: Option<&dyn Intake>,
    authorized: AuthorizedCall,
    path_offset: usize,
    mut head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let connection = Rc::clone(&outcome.connection);
    let function = authorized.function();

    // These describe the client's request, so they are read before it is rewritten.
    let client = connection.client(&head.headers);
    let is_indirect = is_indirect(&connection, &head);
    let is_forwarded = is_forwarded(&head.headers);
    let sender = connection.caller(&head).await;

    rewrite_for_queue(&mut head, path_offset, &function.id, &mut outcome);

    let headers = header_list(&head.headers);
    let target = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let call = CallHead {
        method: head.method.as_str(),
        target,
        headers: &headers,
        sent_target: target,
        sent_headers: &headers,
        client,
        length: body.size_hint().exact(),
        sender: &sender,
        event: None,
        is_indirect,
        is_forwarded,
    };
    let prepared = match prepare(intake, authorized, &call, &mut outcome) {
        Ok(prepared) => prepared,
        Err(rejection) => return outcome.reject(rejection),
    };

    let body = RequestBody::new(body, prepared.limits);
    let stored = prepared.store(connection.gateway(), client, body).await;
    answer(stored, outcome)
}

/// Rewrites the client's head into the one that is stored, and starts the span of the enqueue.
fn rewrite_for_queue(
    head: &mut request::Parts,
    path_offset: usize,
    function: &FunctionId,
    outcome: &mut RequestOutcome,
) {
    outbound::prepare(head, path_offset, outcome.connection.peer_header());

    let span = trace::begin_send(&mut outcome.trace, &function.name);
    for (name, value) in span.headers {
        propagation::set_header(&mut head.headers, name, value);
    }
    // Each attempt sets the endpoint's host.
    head.headers.remove(header::HOST);
}

/// Returns [`CallHead::is_indirect`] from the head that the client sent.
pub(crate) fn is_indirect(connection: &Connection, head: &request::Parts) -> bool {
    head.headers.contains_key(header::ORIGIN) || connection.is_proxied(is_forwarded(&head.headers))
}

/// A call that has passed all checks of its head. Its body is not read yet.
struct PreparedCall<'a> {
    intake: &'a dyn Intake,
    request: Accepted,
    /// The declared length of the body, in bytes.
    length: Option<u64>,
    limits: BodyLimits,
}

/// Checks the size, the options and the room in the queue, before the body is read.
fn prepare<'a>(
    intake: Option<&'a dyn Intake>,
    authorized: AuthorizedCall,
    call: &CallHead<'_>,
    outcome: &mut RequestOutcome,
) -> Result<PreparedCall<'a>, Rejection> {
    let function = authorized.into_function();
    outcome.attribute_without_waking(&function);
    let intake = intake.ok_or(Rejection::NoStore)?;

    let destination = || Destination::Queue(function.id.clone());
    outcome.share = outcome.connection.admit_to(destination, || call.client)?;

    let limits = check_body_size(outcome.connection.gateway(), intake, call)?;

    let applied = AppliedOptions::of_queue(&function.spec);
    let settings = &function.spec.async_options;
    let option_headers = CallHeaders::parse(call.headers, applied, settings, clock::utc)?;
    authorize_deferral(&function, call, &option_headers)?;

    // The function starts while the call is being stored, unless the call is delayed.
    if option_headers.delay.is_none() {
        let at = outcome.record_activity(&function);
        if function.is_awake() {
            recent_caller::record_if_due(&outcome.connection, &function, at);
        } else {
            recent_caller::record(&outcome.connection, &function);
        }
    }

    let payer = outcome.connection.gateway().payer(call.client);
    let client = payer.client_in(&function.id.namespace);
    // A request with an idempotency key may repeat a stored one, which needs no room. That is known
    // only once its body is read, so a full queue rejects it early only if the body is large.
    if option_headers.key.is_none() || needs_file(call.length) {
        // For a body of unknown length, this checks the room for an empty one.
        intake.ensure_room(&function, client, call.length.unwrap_or(0))?;
    }

    let key_scope = function.spec.async_options.key_scope;
    let gateway = outcome.connection.gateway();
    let request = accept(gateway, function, key_scope, call, option_headers)?;
    Ok(PreparedCall {
        intake,
        request,
        length: call.length,
        limits,
    })
}

/// Checks that the caller may use its delay and its ordering key.
pub(crate) fn authorize_deferral(
    function: &Function,
    call: &CallHead<'_>,
    option_headers: &CallHeaders<'_>,
) -> Result<(), Rejection> {
    if !option_headers.defers() || ordering_scope(function, call) == OrderingScope::Internal {
        return Ok(());
    }

    option_headers
        .check_external(function.spec.durable.external, clock::utc())
        .map_err(Rejection::OptionDenied)
}

/// Returns the callers with which the caller shares its ordering keys.
fn ordering_scope(function: &Function, call: &CallHead<'_>) -> OrderingScope {
    // A proxy that is not declared passes on the options of its client, and so does a function that
    // copies the headers of its own request.
    let is_relayed = call.is_forwarded && *call.sender != Caller::Operator;
    if !is_relayed && visibility::is_internal(call.sender, &function.id, &function.spec) {
        OrderingScope::Internal
    } else {
        OrderingScope::External
    }
}

/// Builds the request to store for a call or an event, without its body. `key_scope` is
/// [`KeyScope::extent`], and `option_headers` must have passed [`authorize_deferral`].
pub(crate) fn accept(
    gateway: &Gateway,
    function: Arc<Function>,
    key_scope: IdempotencyScope,
    call: &CallHead<'_>,
    option_headers: CallHeaders<'_>,
) -> Result<Accepted, Rejection> {
    // Most calls set no option, and skip the allocation.
    let options = if option_headers == CallHeaders::default() {
        None
    } else {
        let options = authorize_options(gateway, &function, key_scope, call, option_headers)?;
        Some(options)
    };

    let head = stored_head(&function, call);
    Ok(Accepted {
        client: gateway.payer(call.client).client_in(&function.id.namespace),
        function,
        head,
        body: Bytes::new(),
        options,
    })
}

/// Encodes the head of a request, with the facts by which its delivery is authorized.
fn stored_head(function: &Function, call: &CallHead<'_>) -> PayloadHead {
    let provenance = Provenance {
        event: call.event.map(str::to_owned),
        ..Provenance::of(call.sender)
    };
    let head = match provenance.encode() {
        Some(value) => {
            let headers = [call.headers, &[(PROVENANCE, value.as_bytes())]].concat();
            PayloadHead::new(call.method, call.target, &headers)
        }
        None => PayloadHead::new(call.method, call.target, call.headers),
    };

    head.internal(visibility::is_internal(
        call.sender,
        &function.id,
        &function.spec,
    ))
}

/// Rejects a declared length above the limit of the gateway or of the store. Returns the limits for
/// reading the body.
fn check_body_size(
    gateway: &Gateway,
    intake: &dyn Intake,
    call: &CallHead<'_>,
) -> Result<BodyLimits, Rejection> {
    let gateway_limits = BodyLimits::of(&gateway.limits);
    let limit = gateway_limits.bytes.min(intake.body_bytes_max());
    if call.length.is_some_and(|length| length > limit) {
        return Err(Rejection::BodyTooLarge { limit });
    }
    Ok(gateway_limits.with_size(limit))
}

/// Returns whether a body of this declared length is too large for the log.
fn needs_file(length: Option<u64>) -> bool {
    length.is_some_and(|length| length > LOGGED_BODY_BYTES_MAX as u64)
}

/// Scopes the idempotency key to the caller, and checks that the caller may use the callback URL.
fn authorize_options(
    gateway: &Gateway,
    function: &Function,
    key_scope: IdempotencyScope,
    call: &CallHead<'_>,
    option_headers: CallHeaders<'_>,
) -> Result<Box<RequestedOptions>, Rejection> {
    // A call from a browser or through a proxy does not get the connecting workload's identity.
    let caller = if call.is_indirect {
        &Caller::Outside
    } else {
        call.sender
    };

    let mut options = Box::<RequestedOptions>::default();
    options.delay = option_headers.delay;
    options.discards_result = option_headers.discards_result;

    if let Some(key) = option_headers.ordering {
        let scope = ordering_scope(function, call);
        options.ordering = Some(ordering_digest(&function.id, scope, key));
    }

    if let Some(idempotency_key) = option_headers.key {
        // Publishers may use one idempotency key for the different events of one order.
        let event_kind = call.event.map(|event| format!("event:{event}"));
        let scope = KeyScope {
            kind: event_kind.as_deref().unwrap_or("call"),
            extent: key_scope,
            workload: &function.id,
            caller,
            preserves_host: function.spec.web.preserves_host,
            method: call.method,
            target: call.sent_target,
            headers: call.sent_headers,
            identity_headers: &gateway.identity_headers,
        };
        options.key = Some(ScopedKey::new(idempotency_key, &scope));
    }

    if let Some(url) = option_headers.callback {
        let policy = CallbackPolicy {
            caller,
            prefixes: &function.spec.durable.callback_urls,
            networks: &gateway.callback_networks,
        };
        let source = CallbackSender {
            kind: SourceKind::Function,
            id: &function.id,
            may_have_policies: function.workload.has_network_policies,
        };
        options.callback = Some(accept_callback(
            gateway,
            source,
            &policy,
            &url,
            call.headers,
        )?);
    }
    Ok(options)
}

/// Authorizes the `url` to which a function or job is to report, and records the facts with which
/// each attempt is authorized again.
pub(crate) fn accept_callback(
    gateway: &Gateway,
    source: CallbackSender<'_>,
    policy: &CallbackPolicy<'_>,
    url: &CallbackUrl,
    headers: &[Header<'_>],
) -> Result<RequestedCallback, Rejection> {
    // The URL is below an entry that the source's owner has written, so a plain name means the
    // source's namespace. Otherwise a caller could have the result sent to a function of its own.
    let home = if gateway.tenancy.isolates(&source.id.namespace) {
        Home::Tenant(Arc::clone(&source.id.namespace))
    } else {
        Home::Gateway
    };

    let view = gateway.registry.view();
    let receiver = policy.authorize(url, |name| {
        let is_by_host = false;
        route::find_function(&view, &home, name, is_by_host)
            .filter(|receiver| gateway.tenancy.allows_callback(source, receiver))
            .cloned()
    })?;

    let route = match &receiver {
        CallbackReceiver::Function { route, .. } => route.clone(),
        CallbackReceiver::Server(_) => String::new(),
    };
    let provenance = Provenance {
        callback: Some(CallbackSource {
            kind: source.kind,
            id: source.id.clone(),
            route,
        }),
        ..Provenance::of(policy.caller)
    };

    let mut context = context_headers(headers);
    if let Some(value) = provenance.encode() {
        context.push((PROVENANCE.to_owned(), value.into()));
    }
    Ok(RequestedCallback { receiver, context })
}

/// Returns the headers of the trace context. A header that exceeds the limit is left out.
fn context_headers(headers: &[Header<'_>]) -> Vec<(String, Bytes)> {
    let mut context = Vec::new();
    let mut free_bytes = CONTEXT_BYTES_MAX;
    for &(name, value) in headers {
        if is_context_header(name)
            && let Some(rest) = free_bytes.checked_sub(name.len() + value.len())
        {
            free_bytes = rest;
            context.push((name.to_owned(), Bytes::copy_from_slice(value)));
        }
    }
    context
}

/// Responds with 202 and the id of the queued request, or with the failure.
pub(crate) fn answer(
    stored: Result<Receipt, ForwardFailure>,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    match stored {
        Ok(receipt) => {
            // Formatting the id allocates, which calls without a trace can skip.
            if outcome.trace.is_some() {
                trace::end_send(&mut outcome.trace, Some(receipt.id.to_string()));
            }
            outcome.answer(accepted_response(receipt))
        }
        // Callers back off on 429, whereas a 503 may mean that the outcome is unknown.
        Err(ForwardFailure::Final(Rejection::BuffersFull(cause))) => {
            outcome.reject(Rejection::QueueBuffersFull(cause))
        }
        Err(failure) => outcome.fail(failure),
    }
}

fn accepted_response(receipt: Receipt) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::ACCEPTED;

    let headers = response.headers_mut();
    let id = HeaderValue::try_from(receipt.id.to_string()).expect("ids are hexadecimal");
    headers.insert(ELEMENT_ID, id);
    if let Some(secret) = receipt.secret {
        let path = call::status_path(receipt.id, secret);
        let location = HeaderValue::try_from(path).expect("ids and secrets are hexadecimal");
        headers.insert(header::LOCATION, location);
    }
    if receipt.is_replayed {
        headers.insert(IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    }
    response
}

impl PreparedCall<'_> {
    /// Buffers the body within the memory budget of `client`, and stores the request.
    pub(crate) async fn store(
        self,
        gateway: &Gateway,
        client: IpAddr,
        body: RequestBody,
    ) -> Result<Receipt, ForwardFailure> {
        let options = self.request.options.as_ref();
        let key = options.and_then(|options| options.key);
        let mut receipt = self.read_and_store(gateway, client, body).await?;

        // The first request with this key may have come from another caller.
        if receipt.is_replayed && !key.is_some_and(|key| key.proves_caller) {
            receipt.secret = None;
        }
        Ok(receipt)
    }

    async fn read_and_store(
        mut self,
        gateway: &Gateway,
        client: IpAddr,
        body: RequestBody,
    ) -> Result<Receipt, ForwardFailure> {
        if body.is_end_stream() {
            return Ok(self.intake.store(self.request).await?);
        }

        let purpose = Purpose::Call(self.request.function.id.clone());
        let payer = gateway.payer(client);
        let mut buffer = gateway.body_memory.buffer(payer, purpose).await?;
        let memory_grant = Arc::clone(buffer.arrival());

        // The budget may revoke the buffer of a body that is still arriving, which aborts this.
        let read_and_store = async {
            // A body that is declared large is not read before the upload has been accepted.
            let buffered = if needs_file(self.length) {
                Buffered::Larger(body)
            } else {
                body.buffer_up_to(LOGGED_BODY_BYTES_MAX, &mut buffer)
                    .await?
            };
            match buffered {
                Buffered::Whole(bytes) => {
                    // Storing cannot be aborted, so the buffer must no longer be revoked.
                    buffer.arrival().hand_on();
                    self.request.body = bytes;
                    Ok(self.intake.store(self.request).await?)
                }
                // Boxed to keep the future of small bodies small.
                Buffered::Larger(body) => Box::pin(self.upload(body, buffer)).await,
            }
        };
        memory_grant.unless_revoked(read_and_store).await?
    }

    /// Stores a request with its body in a file.
    async fn upload(
        self,
        mut body: RequestBody,
        buffer: Buffer,
    ) -> Result<Receipt, ForwardFailure> {
        let function = Arc::clone(&self.request.function);
        let client = self.request.client;
        let mut upload = self
            .intake
            .upload(function, client, self.length, buffer)
            .await?;
        while let Some(data) = body.next_data().await? {
            upload.write(data).await?;
        }
        Ok(upload.finish(self.request).await?)
    }
}

/// Completes the queued request that a report names. The report's body is ignored.
pub(crate) async fn complete(
    connection: &Connection,
    intake: Option<&dyn Intake>,
    authorized: AuthorizedCall,
    reporter: Reporter,
    report: CompletionReport<'_>,
    head: &request::Parts,
) -> Result<Response<Body>, Rejection> {
    let function = &authorized.function().id;
    let destination = || Destination::Queue(function.clone());
    let _share = connection.admit_to(destination, || connection.client(&head.headers))?;

    let intake = intake.ok_or(Rejection::NoStore)?;
    let status = ReportStatus::parse(report.status, &head.headers)?;
    intake
        .called_back(function, report.id, status, reporter)
        .await?;

    let mut response = Response::new(Body::empty());
    response.extensions_mut().insert(AppliedOptions {
        attempt: true,
        ..AppliedOptions::default()
    });
    Ok(response)
}
