//! Asynchronous calls: the request is stored before the caller gets a 202. `queue` delivers it.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use http::{HeaderValue, Response, StatusCode, header, request};
use hyper::body::Body as _;
use slimfaas_model::function::FunctionId;
use slimfaas_model::path::RequestPath;
use slimfaas_model::request::PayloadHead;
use slimfaas_table::view::Function;
use slimfaas_telemetry::tracer::TRACEPARENT;

use super::{admit, body_limits};
use crate::Gateway;
use crate::body::Body;
use crate::budget::body::{Buffer, Purpose};
use crate::caller::Connection;
use crate::headers::ELEMENT_ID;
use crate::outcome::RequestOutcome;
use crate::rejection::Rejection;
use crate::request_body::{BodyLimits, ClientBody, RequestBody};
use crate::router::{Callback, FunctionCall};
use crate::upstream::{self, ForwardFailure};
use crate::{trace, visibility};

/// Largest body in the log; larger ones are stored in files. A log entry delays those behind it, and the store limits
/// its size, headers included.
pub const LOGGED_BODY_BYTES_MAX: usize = 192 * 1024;

/// A request to be stored.
pub struct Accepted {
    /// The called function.
    pub function: Arc<Function>,
    /// The head as the function will receive it, without the headers of each attempt.
    pub head: PayloadHead,
    /// The body; empty if it was uploaded separately.
    pub body: Bytes,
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

    /// Resolves with the request's id once it is on the disks of a majority.
    fn store(&self, request: Accepted) -> IntakeFuture<'_, String>;

    /// Starts to store a body that is too large for the log. `declared`: its length, if known. `buffer`: the memory
    /// budget that the upload holds.
    fn upload(
        &self,
        function: FunctionId,
        declared: Option<u64>,
        buffer: Buffer,
    ) -> IntakeFuture<'_, Box<dyn BodyUpload>>;

    /// Completes a request that `function` answered with 202. Ignores unknown ids and those of other functions'
    /// requests.
    fn called_back<'a>(&'a self, function: &'a FunctionId, id: &'a str, succeeded: bool) -> IntakeFuture<'a, ()>;
}

/// A body that is being stored. Dropping it removes what was written.
pub trait BodyUpload: Send {
    /// Waits until earlier data is written.
    fn write(&mut self, data: Bytes) -> IntakeFuture<'_, ()>;

    /// Stores the request of the complete body, as [`Intake::store`] does.
    fn finish(self: Box<Self>, request: Accepted) -> IntakeFuture<'static, String>;
}

/// The pending result of an [`Intake`] or [`BodyUpload`] operation.
pub type IntakeFuture<'a, T> = BoxFuture<'a, Result<T, Rejection>>;

/// Queues an authorized call. The function's own path starts at byte `path_offset` of the request's path.
pub(crate) async fn serve(
    connection: &Connection,
    function: Arc<Function>,
    path_offset: usize,
    mut head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    outcome.set_function(&function);
    let gateway = &connection.core.gateway;
    let declared = body.size_hint().exact();
    let (intake, limits) = match prepare(gateway, &function, declared) {
        Ok(prepared) => prepared,
        Err(rejection) => return outcome.reject(rejection),
    };
    let client = connection.client(&head.headers);
    // Identifying a caller may take milliseconds, and only matters for redirects to private paths.
    let is_internal = function.spec.has_private_paths()
        && visibility::is_internal(&connection.caller(&head).await, &function.id, &function.spec);
    upstream::prepare(&mut head, path_offset, connection.peer_header(), &[]);
    let target = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let (_context, traceparent) = trace::begin_send(&mut outcome.trace, &function.id.name);
    if let Some(value) = traceparent {
        head.headers.insert(TRACEPARENT, value);
    }
    // Each attempt sets the endpoint's host.
    head.headers.remove(header::HOST);
    let headers: Vec<_> = head.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    let head = PayloadHead::new(head.method.as_str(), target, &headers).internal(is_internal);
    let request = Accepted { function, head, body: Bytes::new() };
    let stored = store(gateway, intake, client, request, declared, RequestBody::new(body, limits)).await;
    answer(stored, outcome)
}

/// Checks what is known before the body is read, and returns the limits of the body.
pub(crate) fn prepare<'a>(
    gateway: &'a Gateway,
    function: &Function,
    declared: Option<u64>,
) -> Result<(&'a dyn Intake, BodyLimits), Rejection> {
    let intake = gateway.intake.as_deref().ok_or(Rejection::QueueUnavailable)?;
    let limit = gateway.limits.body_bytes.min(intake.body_bytes_max());
    if declared.is_some_and(|length| length > limit) {
        return Err(Rejection::BodyTooLarge { limit });
    }
    intake.has_room(&function.id, declared.unwrap_or(0))?;
    Ok((intake, BodyLimits { bytes: limit, ..body_limits(&gateway.limits) }))
}

/// Responds with 202 and the id of the queued request, or with the failure.
pub(crate) fn answer(stored: Result<String, ForwardFailure>, mut outcome: RequestOutcome) -> Response<Body> {
    match stored {
        Ok(id) => {
            trace::end_send(&mut outcome.trace, Some(id.clone()));
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::ACCEPTED;
            let id = HeaderValue::try_from(id).expect("an id is hexadecimal digits and dashes");
            response.headers_mut().insert(ELEMENT_ID, id);
            outcome.answer(response)
        }
        // Callers back off on 429, whereas a 503 may mean that the outcome is unknown.
        Err(ForwardFailure::Final(Rejection::BuffersFull)) => {
            outcome.reject(Rejection::QueueFull { limit: "memory for bodies" })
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
) -> Result<String, ForwardFailure> {
    if body.is_end_stream() {
        return Ok(intake.store(request).await?);
    }
    let mut buffer = gateway.body_memory.buffer(client, Purpose::Call(request.function.id.clone())).await?;
    let arrival = Arc::clone(buffer.arrival());
    let storing = async {
        // A body that is declared large is not read before the upload has been accepted.
        let is_large = declared.is_some_and(|length| length > LOGGED_BODY_BYTES_MAX as u64);
        let read = if is_large { Err(body) } else { body.whole_within(LOGGED_BODY_BYTES_MAX, &mut buffer).await? };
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
) -> Result<String, ForwardFailure> {
    let mut upload = intake.upload(request.function.id.clone(), declared, buffer).await?;
    while let Some(data) = body.next_data().await? {
        upload.write(data).await?;
    }
    Ok(upload.finish(request).await?)
}

/// Serves `/async-function-callback/{name}/{id}/{status}`. The body is ignored.
pub(crate) async fn serve_callback(
    connection: &Connection,
    callback: Callback<'_>,
    head: &request::Parts,
    outcome: RequestOutcome,
) -> Response<Body> {
    let call = FunctionCall { name: callback.name, is_by_host: false, path: RequestPath::ROOT, path_offset: 0 };
    let function = match admit(connection, &call, head).await {
        Ok(function) => function,
        Err(rejection) => return outcome.reject(rejection),
    };
    let Some(intake) = &connection.core.gateway.intake else { return outcome.reject(Rejection::QueueUnavailable) };
    let succeeded = callback.status.eq_ignore_ascii_case("success");
    match intake.called_back(&function.id, callback.id, succeeded).await {
        Ok(()) => outcome.answer(Response::new(Body::empty())),
        Err(rejection) => outcome.reject(rejection),
    }
}
