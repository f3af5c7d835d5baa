//! The fast path: HTTP/1.1 forwarding without hyper, in less than half of the instructions.
//!
//! A request takes the fast path if its head arrives in one read, it calls a function
//! (synchronously or not), and no header changes how it is served. hyper serves the others: a
//! single request of known length (`single`), or else the rest of the connection, including the
//! bytes already read. Both paths share `visibility`, `forward`, `enqueue` and `RequestOutcome`.

pub(crate) mod codec;
mod single;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::rt::Write as _;
use hyper_util::rt::TokioIo;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_model::visibility::Visibility;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::view::{Endpoint, Function, View};
use slimfaas_telemetry::tracer::TRACEPARENT;

use self::codec::{FastPathRequest, OwnHeaders, write_map, write_response, write_status};
use crate::authorize::visibility;
use crate::client::admission::SMALL_HEAD_BYTES;
use crate::client::request_body::{BodyLimits, ClientBody, RequestBody, UnreadBody};
use crate::client::timeouts::{Client, ClientStream};
use crate::context::connection::Connection;
use crate::context::trace;
use crate::forward::web::affinity::Placement;
use crate::forward::web::mount::Mount;
use crate::forward::web::{self, no_wake};
use crate::queued::enqueue::{self, CallHead, LOGGED_BODY_BYTES_MAX};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::response::{cors, early_response};
use crate::upstream::h1::{self, H1Body, H1Failure, H1Request, H1Upload, ResponseFault};
use crate::upstream::message::{BodyFraming, BodyPart, Malformed, ResponseHead, write_header};
use crate::upstream::pool::Pool;
use crate::upstream::response::FunctionBody;
use crate::upstream::slot::Slot;
use crate::upstream::{ForwardFailure, Offer};
use crate::wire::io::{ReadBuffers, poll_write_all};
use crate::{Forwarded, body_limits, find, server_timing};

/// Data up to this size is copied, so that it is written together with what is around it.
const COPIED_BYTES_MAX: usize = 4 * 1024;
/// Maximum bytes of small pieces that are coalesced into one write.
const JOINED_BYTES_MAX: usize = 16 * 1024;

/// The value of `Date`, formatted once a second.
#[derive(Default)]
pub(crate) struct HttpDate(RefCell<Option<(Instant, String)>>);

impl HttpDate {
    fn write(&self, output: &mut BytesMut) {
        const SECOND: Duration = Duration::from_secs(1);
        let now = clock::now();
        let mut date = self.0.borrow_mut();
        let (_until, text) = match date.take().filter(|(until, _)| now < *until) {
            Some(current) => date.insert(current),
            None => {
                let utc = clock::utc();
                let elapsed = Duration::from_nanos(u64::from(utc.timestamp_subsec_nanos()));
                let text = utc.format("%a, %d %b %Y %H:%M:%S GMT").to_string();
                date.insert((now + SECOND.saturating_sub(elapsed), text))
            }
        };
        write_header(output, "date", text.as_bytes());
    }
}

/// A call that qualifies for the fast path.
struct FastPathCall {
    /// The request, boxed because it is moved through several futures.
    offer: Box<FastPathOffer>,
    function: Arc<Function>,
}

/// Serves requests until one needs hyper to own the connection. Then returns the stream with that
/// request unread, or `None` if the connection is closed.
pub(crate) async fn serve(
    connection: &Rc<Connection>,
    client: ClientStream,
) -> Option<ClientStream> {
    let client = Rc::new(RefCell::new(client));
    let mut output = BytesMut::new();
    loop {
        let input = poll_fn(|cx| {
            client
                .borrow_mut()
                .poll_available(&connection.core.buffers, cx)
        })
        .await;
        let input = input.ok().filter(|input| !input.is_empty())?;
        let keeps_open = match plan(connection, &client, input, &mut output) {
            Ok(call) => serve_call(connection, &client, call, &mut output).await,
            Err(input) => match single::length(&input, connection.core.gateway.limits.header_bytes)
            {
                // Boxed to keep the future of the fast path small.
                Some(length) => Box::pin(single::serve(connection, &client, input, length)).await,
                None => {
                    // The head may be incomplete.
                    connection.activity.received();
                    client.borrow_mut().put_back(input.freeze());
                    return Rc::into_inner(client).map(RefCell::into_inner);
                }
            },
        };
        if !keeps_open || client.borrow().body_left() > 0 || connection.drain.is_draining() {
            // The client may still be sending.
            if client.borrow().body_left() > 0 {
                connection.activity.body_left_unread();
            }
            let _closed = poll_fn(|cx| Pin::new(&mut *client.borrow_mut()).poll_shutdown(cx)).await;
            return None;
        }
    }
}

/// Parses and authorizes a call. Returns the input unchanged if it does not qualify for the fast
/// path.
fn plan(
    connection: &Connection,
    client: &Client,
    mut input: BytesMut,
    output: &mut BytesMut,
) -> Result<FastPathCall, BytesMut> {
    let gateway = &connection.core.gateway;
    let mut read = || {
        // `serve_request` accounts for larger heads.
        let head_bytes = gateway.limits.header_bytes.min(SMALL_HEAD_BYTES);
        let is_token = |value: &[u8]| gateway.own.is_api_token(value);
        let (view, peer) = (gateway.registry.view(), connection.peer_header());
        let (mut request, head) = FastPathRequest::read(
            &input,
            peer,
            head_bytes,
            view.host_rules(),
            is_token,
            output,
        )?;
        let function = admit(connection, &view, &request)?;
        request.preserves_host |= function.spec.web.preserves_host;
        let is_served = if request.is_async {
            request.length <= LOGGED_BODY_BYTES_MAX as u64
        } else {
            function.spec.protocol == UpstreamProtocol::Http1
                && function.spec.sync_calls.retry_delays.is_empty()
                && request.length <= gateway.limits.body_bytes
                && !needs_web_stages(&request, &function)
        };
        is_served.then_some((request, head, function))
    };
    let Some((request, head, function)) = read() else {
        return Err(input);
    };
    input.advance(head);
    let body = take(connection, client, input, request.length);
    Ok(FastPathCall {
        offer: Box::new(FastPathOffer {
            request,
            body,
            rest: None,
        }),
        function,
    })
}

/// Returns whether a synchronous call has a session, or the gateway may answer it in place of the
/// function.
fn needs_web_stages(request: &FastPathRequest, function: &Function) -> bool {
    let spec = &function.spec.web;
    !spec.affinity.is_empty()
        || spec.has_waiting_page && !function.is_serving
        || no_wake::applies(
            spec,
            &request.method,
            || request.call().path,
            || request.header("user-agent"),
        )
        || request.lacks_slash() && request.header("accept").is_some_and(web::accepts_html)
}

/// Takes the next `length` bytes that the client sends, as far as they have arrived. The rest is
/// left for its readers.
fn take(connection: &Connection, client: &Client, mut input: BytesMut, length: u64) -> Bytes {
    let arrived = usize::try_from(length)
        .unwrap_or(usize::MAX)
        .min(input.len());
    let bytes = ReadBuffers::detach(&mut input, arrived);
    let mut client = client.borrow_mut();
    client.expect_body(length - arrived as u64);
    if input.is_empty() {
        connection.core.buffers.put(input);
    } else {
        client.put_back(input.freeze());
    }
    bytes
}

/// Returns the function if the call is authorized. All rejections go through hyper, so that
/// response times do not distinguish private functions from unknown ones.
fn admit(connection: &Connection, view: &View, request: &FastPathRequest) -> Option<Arc<Function>> {
    let function = find(view, request.name(), request.is_by_host);
    if function.is_some_and(|function| !function.spec.has_private_paths()) {
        return function.cloned();
    }
    let path = request.call().path;
    if !function
        .is_some_and(|function| visibility::of_path(&function.spec, &path) == Visibility::Public)
    {
        let caller = connection.workload_now()?;
        let function = function?;
        // Pages of other sites and clients of proxies have fewer permissions than the workload that
        // connects.
        let is_indirect =
            request.origin.is_some() || request.is_forwarded || connection.is_proxied(false);
        let _authorized =
            visibility::decide(Visibility::Private, &caller, &function.id, &function.spec).ok()?;
        return (!is_indirect).then(|| Arc::clone(function));
    }
    function.cloned()
}

/// Returns whether the connection can be used again.
async fn serve_call(
    connection: &Rc<Connection>,
    client: &Client,
    call: FastPathCall,
    output: &mut BytesMut,
) -> bool {
    let FastPathCall {
        mut offer,
        function,
    } = call;
    let request = &offer.request;
    let parent = request.traceparent.as_ref();
    let mut outcome = RequestOutcome::begin(
        connection,
        &request.method,
        false,
        || request.path(),
        parent,
    );
    let (is_head, closes) = (request.method == Method::HEAD, request.closes);
    let has_gateway_cors = request.is_async || !request.is_by_host && !function.spec.web.owns_cors;
    let origin = request.origin.clone().filter(|_| has_gateway_cors);
    if request.is_async {
        // Boxed to keep the future of other calls small.
        let response = tokio::select! {
            biased; // a response counts
            response = Box::pin(store(connection, client, *offer, function, outcome)) => response,
            () = poll_fn(|cx| client.borrow_mut().poll_closed(cx)) => return false,
        };
        return answer(
            connection, client, response, origin, is_head, closes, output,
        )
        .await;
    }
    outcome.set_function(&function);
    let now = Tick::of(outcome.started);
    offer.rest = unread_body(
        connection,
        client,
        body_limits(&connection.core.gateway.limits),
    );
    let forwarded = tokio::select! {
        biased; // a response counts
        forwarded = crate::forward(&connection.core, function, offer, Placement::ANY, now, &mut outcome.trace) => forwarded,
        // Dropping the outcome records that the client has gone.
        () = poll_fn(|cx| client.borrow_mut().poll_closed(cx)) => return false,
    };
    let rejection = match forwarded {
        Ok(Forwarded {
            response:
                FastPathResponse {
                    status,
                    mut head,
                    found,
                    body,
                },
            slot,
            cold_start,
            was_frozen,
        }) => {
            let closes = closes || connection.is_last();
            if let Some(timing) = server_timing(cold_start.as_deref(), was_frozen, outcome.started)
            {
                write_header(&mut head, "server-timing", timing.as_bytes());
            }
            if let Some(origin) = origin.filter(|_| !found.allows_origin) {
                write_map(
                    &cors::headers(&connection.core.gateway.origin_policy.cors, &origin),
                    &mut head,
                );
            }
            if !found.has_date {
                connection.core.date.write(&mut head);
            }
            if closes {
                write_header(&mut head, "connection", b"close");
            }
            head.extend_from_slice(b"\r\n");
            outcome.set_status(status);
            return relay(client, head, body, slot, outcome, closes).await && !closes;
        }
        Err(ForwardFailure::Final(rejection)) => rejection,
        Err(ForwardFailure::Unsent(_)) => Rejection::ConnectFailed,
        Err(ForwardFailure::ClientGone) => return false,
    };
    answer(
        connection,
        client,
        outcome.reject(rejection),
        origin,
        is_head,
        closes,
        output,
    )
    .await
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

/// Stores an asynchronous call.
async fn store(
    connection: &Connection,
    client: &Client,
    offer: FastPathOffer,
    function: Arc<Function>,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let FastPathOffer {
        mut request,
        body: ahead,
        ..
    } = offer;
    let gateway = &connection.core.gateway;
    let (_context, header) = trace::begin_send(&mut outcome.trace, &function.id.name);
    request.traceparent = header.or(request.traceparent.take());
    let is_indirect = request.origin.is_some() || connection.is_proxied(request.is_forwarded);
    let is_internal = function.spec.has_private_paths()
        && !is_indirect
        && visibility::is_internal(&connection.workload().await, &function.id, &function.spec);
    let (target, headers) = request.target_and_headers();
    let (method, host) = (request.method.as_str(), request.host());
    let call = CallHead {
        method,
        target: &target,
        headers: &headers,
        host,
        is_indirect,
    };
    let prepared = enqueue::prepare(
        connection,
        function,
        &call,
        is_internal,
        Some(request.length),
        &mut outcome,
    )
    .await;
    let (intake, accepted, limits) = match prepared {
        Ok(prepared) => prepared,
        Err(rejection) => return outcome.reject(rejection),
    };
    let body = match unread_body(connection, client, limits) {
        None => RequestBody::of(ahead),
        Some(mut rest) => {
            rest.put_back(ahead);
            rest
        }
    };
    let sender = connection.client_behind(|| request.forwarded_for());
    let stored = enqueue::store(
        gateway,
        intake,
        sender,
        accepted,
        Some(request.length),
        body,
    )
    .await;
    enqueue::answer(stored, outcome)
}

/// Sends a response of the gateway itself. `origin`: the page that sent the request.
async fn answer(
    connection: &Connection,
    client: &Client,
    mut response: Response<Body>,
    origin: Option<HeaderValue>,
    is_head: bool,
    closes: bool,
    output: &mut BytesMut,
) -> bool {
    if let Some(origin) = origin {
        response.headers_mut().extend(cors::headers(
            &connection.core.gateway.origin_policy.cors,
            &origin,
        ));
    }
    let (mut head, body) = response.into_parts();
    let Ok(body) = body.collect().await else {
        return false;
    };
    let body = body.to_bytes();
    let is_sending = client.borrow().body_left() > 0;
    let closes = closes
        || is_sending
        || connection.is_last()
        || head.headers.contains_key(http::header::CONNECTION);
    if closes {
        head.headers
            .insert(http::header::CONNECTION, HeaderValue::from_static("close"));
    }
    output.clear();
    write_status(
        output,
        head.status,
        head.status.canonical_reason().unwrap_or_default(),
    );
    write_map(&head.headers, output);
    write_header(
        output,
        "content-length",
        itoa::Buffer::new().format(body.len()).as_bytes(),
    );
    connection.core.date.write(output);
    output.extend_from_slice(b"\r\n");
    if !is_head {
        output.extend_from_slice(&body);
    }
    write(client, output).await.is_ok() && !closes
}

async fn write(client: &Client, mut pieces: impl Buf) -> io::Result<()> {
    poll_fn(|cx| poll_write_all(TokioIo::new(&mut *client.borrow_mut()), &mut pieces, cx)).await
}

/// Writes to the client while the upload continues, since a client may send its whole request
/// before it reads.
async fn write_beside_upload(
    client: &Client,
    output: &mut BytesMut,
    body: &mut H1Body,
) -> io::Result<()> {
    poll_fn(|cx| {
        let written = poll_write_all(TokioIo::new(&mut *client.borrow_mut()), output, cx);
        if written.is_pending() {
            // The next part reports a failure.
            let _reported = body.poll_upload(cx);
        }
        written
    })
    .await
}

/// Sends the client what the function sends. `output` starts with the response's head. If the
/// connection `closes`, the caller must shut it down.
async fn relay(
    client: &Client,
    mut output: BytesMut,
    mut body: H1Body,
    slot: Slot,
    outcome: RequestOutcome,
    closes: bool,
) -> bool {
    let in_chunks = !matches!(body.framing(), BodyFraming::Length(_));
    loop {
        let step = poll_fn(|cx| match body.poll_part(cx) {
            Poll::Ready(part) => Poll::Ready(RelayStep::Part(part)),
            Poll::Pending if !output.is_empty() => Poll::Ready(RelayStep::Flush),
            Poll::Pending => client
                .borrow_mut()
                .poll_closed(cx)
                .map(|()| RelayStep::ClientGone),
        });
        let bytes = match step.await {
            RelayStep::Part(Ok(BodyPart::Data(bytes))) => bytes,
            RelayStep::Part(Ok(BodyPart::End)) => break,
            // Only for clients that ask for them, which hyper serves.
            RelayStep::Part(Ok(BodyPart::Trailers(_))) => continue,
            // Its request is incomplete.
            RelayStep::Part(Err(ResponseFault::Request(_))) | RelayStep::ClientGone => {
                return false;
            }
            RelayStep::Part(Err(fault)) => {
                outcome.response_cut(&fault);
                return false;
            }
            RelayStep::Flush => 0,
        };
        if in_chunks && bytes > 0 {
            // One read can yield thousands of tiny chunks, which must not starve the core's other
            // tasks.
            tokio::task::coop::consume_budget().await;
            output.extend_from_slice(format!("{bytes:x}\r\n").as_bytes());
        }
        let end: &[u8] = if in_chunks && bytes > 0 { b"\r\n" } else { b"" };
        if (1..=COPIED_BYTES_MAX).contains(&bytes) && output.len() < JOINED_BYTES_MAX {
            output.extend_from_slice(body.data(bytes));
            output.extend_from_slice(end);
        } else if body.is_uploading() {
            output.extend_from_slice(body.data(bytes));
            output.extend_from_slice(end);
            if write_beside_upload(client, &mut output, &mut body)
                .await
                .is_err()
            {
                return false;
            }
        } else if write(client, (&mut output).chain(body.data(bytes)).chain(end))
            .await
            .is_err()
        {
            return false;
        }
        body.skip(bytes);
    }
    if in_chunks {
        output.extend_from_slice(b"0\r\n\r\n");
    }
    if body.expects_upload(outcome.status) {
        if write_beside_upload(client, &mut output, &mut body)
            .await
            .is_err()
        {
            return false;
        }
        // Boxed to keep the future of other calls small.
        Box::pin(early_response::finish_upload(
            FunctionBody::Http1(body),
            slot,
            outcome,
        ))
        .await;
        return true;
    }
    // Others need not wait for a slow client.
    drop(slot);
    body.give_back(clock::now());
    if closes {
        client.borrow().queue_last(&mut output);
    }
    if write(client, &mut output).await.is_err() {
        return false;
    }
    outcome.complete();
    true
}

enum RelayStep {
    Part(Result<BodyPart, ResponseFault>),
    /// Buffered output is written before waiting for more.
    Flush,
    ClientGone,
}

/// The head of the client's response, without its last line, and what follows it.
pub(crate) struct FastPathResponse {
    status: StatusCode,
    head: BytesMut,
    found: OwnHeaders,
    body: H1Body,
}

/// A fast-path request that can be offered to endpoints.
struct FastPathOffer {
    request: FastPathRequest,
    /// The body, or its beginning.
    body: Bytes,
    rest: Option<RequestBody>,
}

impl Offer for Box<FastPathOffer> {
    type Response = FastPathResponse;

    fn set_header(&mut self, name: HeaderName, value: HeaderValue) {
        debug_assert_eq!(name, TRACEPARENT, "no other header is set");
        self.request.traceparent = Some(value);
    }

    async fn send(
        mut self,
        pool: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<FastPathResponse, ForwardFailure<Self>> {
        match h1::send(pool, endpoint, &mut *self).await {
            // The client would take the bytes of the other protocol for a response.
            Ok(((StatusCode::SWITCHING_PROTOCOLS, ..), _)) | Err(H1Failure::NoResponse) => {
                Err(ForwardFailure::Final(Rejection::ResponseFailed))
            }
            Ok(((status, head, found), body)) => Ok(FastPathResponse {
                status,
                head,
                found,
                body,
            }),
            Err(H1Failure::Unsent) => Err(ForwardFailure::Unsent(self)),
            Err(H1Failure::Body(fault)) => Err(fault.into()),
        }
    }

    fn status(response: &FastPathResponse) -> StatusCode {
        response.status
    }
}

impl H1Request for FastPathOffer {
    type Head = (StatusCode, BytesMut, OwnHeaders);

    fn method(&self) -> &Method {
        &self.request.method
    }

    fn is_repeatable(&self) -> bool {
        self.request.method.is_idempotent() && self.request.length == 0
    }

    fn upload(&mut self, endpoint: &Endpoint) -> H1Upload {
        let mut head = BytesMut::with_capacity(512);
        self.request.write_head(
            &endpoint.authority,
            endpoint.url.path.as_deref().unwrap_or_default(),
            &mut head,
        );
        match self.rest.take() {
            None => H1Upload::whole(head, self.body.clone()),
            Some(mut rest) => {
                rest.put_back(self.body.clone());
                H1Upload::streamed(head, rest, Some(self.request.length), Vec::new())
            }
        }
    }

    fn take_back(&mut self, unsent: H1Upload) {
        self.rest = unsent.into_body();
    }

    fn read(
        &self,
        head: &ResponseHead<'_, '_>,
        endpoint: &Endpoint,
    ) -> Result<Self::Head, Malformed> {
        let request = &self.request;
        let relocate = |headers: &mut HeaderMap| {
            let host = HeaderValue::from_bytes(request.host()).ok();
            Mount::new(request.prefix(), host, request.preserves_host)
                .relocate(headers, &endpoint.url);
        };
        let mut output = BytesMut::with_capacity(1024);
        let found = write_response(head, &request.method, relocate, &mut output)?;
        Ok((head.status, output, found))
    }
}
