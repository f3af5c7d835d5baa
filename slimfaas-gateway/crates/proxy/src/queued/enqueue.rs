//! Asynchronous calls: the request is stored before the caller gets a 202. `queue` delivers it.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use http::{HeaderValue, Response, StatusCode, header, request};
use hyper::body::Body as _;
use slimfaas_model::call::{self, CallSecret};
use slimfaas_model::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::path::RequestPath;
use slimfaas_model::request::PayloadHead;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;
use slimfaas_telemetry::tracer::TRACEPARENT;

use super::options::{CallHeaders, Delay, Header, KeyScope, ScopedKey, ordering_digest};
use super::result_callback::{self, CallbackReceiver};
use crate::admit;
use crate::authorize::visibility;
use crate::budget::body::{Buffer, Purpose};
use crate::client::request_body::{BodyLimits, ClientBody, RequestBody};
use crate::context::connection::Connection;
use crate::context::trace;
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::route::router::{CompletionReport, FunctionCall};
use crate::upstream::{self, ForwardFailure};
use crate::wire::headers::{ELEMENT_ID, IDEMPOTENT_REPLAYED, is_forwarded};
use crate::{Gateway, body_limits};

/// Largest body in the log; larger ones are stored in files. A log entry delays those behind it,
/// and the store limits its size, headers included.
pub const LOGGED_BODY_BYTES_MAX: usize = 192 * 1024;

const TRACEPARENT_BYTES_MAX: usize = 64;

/// A request to be stored.
pub struct Accepted {
    /// The called function.
    pub function: Arc<Function>,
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
    pub callback: Option<CallbackReceiver>,
    /// Trace context for the callback.
    pub traceparent: Option<Bytes>,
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

/// A call on either HTTP path, as its function will receive it.
pub(crate) struct CallHead<'a> {
    pub(crate) method: &'a str,
    pub(crate) target: &'a str,
    pub(crate) headers: &'a [Header<'a>],
    /// The client's `Host`.
    pub(crate) host: &'a [u8],
    /// A page or a client of a proxy has sent it, which do not get the permissions of the workload
    /// that connects.
    pub(crate) is_indirect: bool,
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
    fn has_room(&self, function: &FunctionId, bytes: u64) -> Result<(), Rejection>;

    /// Resolves once the request is on the disks of a majority.
    fn store(&self, request: Accepted) -> IntakeFuture<'_, Receipt>;

    /// Starts to store a body that is too large for the log. `declared`: its length, if known.
    /// `buffer`: the memory budget that the upload holds.
    fn upload(
        &self,
        function: FunctionId,
        declared: Option<u64>,
        buffer: Buffer,
    ) -> IntakeFuture<'_, Box<dyn BodyUpload>>;

    /// Completes a request that `function` answered with 202. Ignores unknown ids and those of
    /// other functions' requests.
    fn called_back<'a>(
        &'a self,
        function: &'a FunctionId,
        id: &'a str,
        succeeded: bool,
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
    connection: &Connection,
    function: Arc<Function>,
    path_offset: usize,
    mut head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let gateway = &connection.core.gateway;
    let declared = body.size_hint().exact();
    let client = connection.client(&head.headers);
    // Identifying a caller may take milliseconds, and only matters for redirects to private paths.
    let is_internal = function.spec.has_private_paths()
        && visibility::is_internal(
            &connection.caller(&head).await,
            &function.id,
            &function.spec,
        );
    let is_indirect = head.headers.contains_key(header::ORIGIN)
        || connection.is_proxied(is_forwarded(&head.headers));
    let host = head.uri.authority().map(|host| host.as_str().as_bytes());
    let host = host
        .or(head.headers.get(header::HOST).map(HeaderValue::as_bytes))
        .unwrap_or_default()
        .to_vec();
    upstream::prepare(&mut head, path_offset, connection.peer_header(), &[]);
    let target = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let (_context, traceparent) = trace::begin_send(&mut outcome.trace, &function.id.name);
    if let Some(value) = traceparent {
        head.headers.insert(TRACEPARENT, value);
    }
    // Each attempt sets the endpoint's host.
    head.headers.remove(header::HOST);
    let headers: Vec<_> = head
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect();
    let call = CallHead {
        method: head.method.as_str(),
        target,
        headers: &headers,
        host: &host,
        is_indirect,
    };
    let (intake, request, limits) = match prepare(
        connection,
        function,
        &call,
        is_internal,
        declared,
        &mut outcome,
    )
    .await
    {
        Ok(prepared) => prepared,
        Err(rejection) => return outcome.reject(rejection),
    };
    let stored = store(
        gateway,
        intake,
        client,
        request,
        declared,
        RequestBody::new(body, limits),
    )
    .await;
    answer(stored, outcome)
}

/// Checks what is known before the body is read. Returns the request without its body, and the
/// limits of the body.
pub(crate) async fn prepare<'a>(
    connection: &'a Connection,
    function: Arc<Function>,
    call: &CallHead<'_>,
    is_internal: bool,
    declared: Option<u64>,
    outcome: &mut RequestOutcome,
) -> Result<(&'a dyn Intake, Accepted, BodyLimits), Rejection> {
    outcome.set_passive(&function);
    let gateway = &connection.core.gateway;
    let intake = gateway
        .intake
        .as_deref()
        .ok_or(Rejection::QueueUnavailable)?;
    let limit = gateway.limits.body_bytes.min(intake.body_bytes_max());
    if declared.is_some_and(|length| length > limit) {
        return Err(Rejection::BodyTooLarge { limit });
    }
    let asked = CallHeaders::parse(
        call.headers,
        !function.spec.durable.callback_urls.is_empty(),
        clock::utc,
    )?;
    // The function starts while the call is stored, unless it may sleep through a delay.
    if asked.delay.is_none() {
        outcome.set_function(&function);
    }
    // A repeated request needs no room, and is recognized by its body.
    if asked.key.is_none() || declared.is_some_and(|length| length > LOGGED_BODY_BYTES_MAX as u64) {
        intake.has_room(&function.id, declared.unwrap_or(0))?;
    }
    let has_options = asked != CallHeaders::default();
    let options = if has_options {
        Some(authorize(connection, &function, call, asked).await?)
    } else {
        None
    };
    let head = PayloadHead::new(call.method, call.target, call.headers).internal(is_internal);
    let limits = BodyLimits {
        bytes: limit,
        ..body_limits(&gateway.limits)
    };
    Ok((
        intake,
        Accepted {
            function,
            head,
            body: Bytes::new(),
            options,
        },
        limits,
    ))
}

/// Binds the options to the caller.
async fn authorize(
    connection: &Connection,
    function: &Function,
    call: &CallHead<'_>,
    CallHeaders {
        key,
        delay,
        ordering,
        callback,
    }: CallHeaders<'_>,
) -> Result<Box<RequestedOptions>, Rejection> {
    let CallHead {
        method,
        target,
        headers,
        host,
        is_indirect,
    } = *call;
    let is_needed = !is_indirect && (key.is_some() || callback.is_some());
    let caller = if is_needed {
        connection.workload().await
    } else {
        Caller::Outside
    };
    let (workload, identity_headers) =
        (&function.id, &connection.core.gateway.identity_headers[..]);
    let scope = KeyScope {
        kind: "call",
        workload,
        caller: &caller,
        method,
        target,
        headers,
        identity_headers,
    };
    let callback = callback.map(|url| {
        result_callback::authorize(&connection.core.gateway, function, &caller, host, url)
    });
    let traceparent = headers
        .iter()
        .find(|(name, value)| *name == TRACEPARENT && value.len() <= TRACEPARENT_BYTES_MAX);
    Ok(Box::new(RequestedOptions {
        key: key.map(|key| ScopedKey::new(key, &scope)),
        delay,
        ordering: ordering.map(|key| ordering_digest(&function.id, key)),
        traceparent: traceparent
            .filter(|_| callback.is_some())
            .map(|(_, value)| Bytes::copy_from_slice(value)),
        callback: callback.transpose()?,
    }))
}

/// Responds with 202 and the id of the queued request, or with the failure.
pub(crate) fn answer(
    stored: Result<Receipt, ForwardFailure>,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    match stored {
        Ok(Receipt {
            id,
            secret,
            is_replayed,
        }) => {
            let value = |text: String| {
                HeaderValue::try_from(text).expect("ids and secrets are hexadecimal")
            };
            let (location, id) = (
                secret.map(|secret| call::status_path(id, secret)),
                id.to_string(),
            );
            trace::end_send(&mut outcome.trace, Some(id.clone()));
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::ACCEPTED;
            let headers = response.headers_mut();
            headers.insert(ELEMENT_ID, value(id));
            headers.extend(location.map(|path| (header::LOCATION, value(path))));
            headers.extend(
                is_replayed.then(|| (IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"))),
            );
            outcome.answer(response)
        }
        // Callers back off on 429, whereas a 503 may mean that the outcome is unknown.
        Err(ForwardFailure::Final(Rejection::BuffersFull)) => {
            outcome.reject(Rejection::QueueFull {
                limit: "memory for bodies",
            })
        }
        Err(failure) => outcome.fail(failure),
    }
}

/// Buffers the body within the memory budget and stores the request.
pub(crate) async fn store(
    gateway: &Gateway,
    intake: &dyn Intake,
    client: IpAddr,
    request: Accepted,
    declared: Option<u64>,
    body: RequestBody,
) -> Result<Receipt, ForwardFailure> {
    if body.is_end_stream() {
        return Ok(intake.store(request).await?);
    }
    let mut buffer = gateway
        .body_memory
        .buffer(client, Purpose::Call(request.function.id.clone()))
        .await?;
    let arrival = Arc::clone(buffer.arrival());
    let storing = async {
        // A body that is declared large is not read before the upload has been accepted.
        let is_large = declared.is_some_and(|length| length > LOGGED_BODY_BYTES_MAX as u64);
        let read = if is_large {
            Err(body)
        } else {
            body.whole_within(LOGGED_BODY_BYTES_MAX, &mut buffer)
                .await?
        };
        match read {
            Ok(body) => {
                buffer.arrival().hand_on();
                Ok(intake.store(Accepted { body, ..request }).await?)
            }
            // Boxed to keep the future of small bodies small.
            Err(body) => Box::pin(upload(intake, request, declared, body, buffer)).await,
        }
    };
    arrival.unless_revoked(storing).await?
}

/// Stores a request with its body in a file.
async fn upload(
    intake: &dyn Intake,
    request: Accepted,
    declared: Option<u64>,
    mut body: RequestBody,
    buffer: Buffer,
) -> Result<Receipt, ForwardFailure> {
    let mut upload = intake
        .upload(request.function.id.clone(), declared, buffer)
        .await?;
    while let Some(data) = body.next_data().await? {
        upload.write(data).await?;
    }
    Ok(upload.finish(request).await?)
}

/// Serves `/async-function-callback/{name}/{id}/{status}`. The body is ignored.
pub(crate) async fn serve_callback(
    connection: &Connection,
    callback: CompletionReport<'_>,
    head: &request::Parts,
    outcome: RequestOutcome,
) -> Response<Body> {
    let call = FunctionCall {
        name: callback.name,
        is_by_host: false,
        path: RequestPath::ROOT,
        path_offset: 0,
    };
    let function = match admit(connection, &call, head).await {
        Ok(function) => function,
        Err(rejection) => return outcome.reject(rejection),
    };
    // Ids appear in logs, and must not let others decide a result.
    if !function.spec.durable.result_ttl.is_zero() {
        let caller = connection.caller(head).await;
        let is_own = matches!(&caller, Caller::Pod { workload, .. } if *workload == function.id);
        if !is_own && !visibility::is_internal(&caller, &function.id, &function.spec) {
            return outcome.reject(Rejection::NotFound);
        }
    }
    let Some(intake) = &connection.core.gateway.intake else {
        return outcome.reject(Rejection::QueueUnavailable);
    };
    let succeeded = callback.status.eq_ignore_ascii_case("success");
    match intake
        .called_back(&function.id, callback.id, succeeded)
        .await
    {
        Ok(()) => outcome.answer(Response::new(Body::empty())),
        Err(rejection) => outcome.reject(rejection),
    }
}
