//! The interface to the gateway API: the routes that the gateway answers itself. The proxy knows
//! none of them, and passes on every request that is not for a function.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http::uri::PathAndQuery;
use http::{Response, request};
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::Payer;
use slimfaas_registry::view::Function;
use slimfaas_telemetry::trace::TraceContext;

use crate::authorize::call::RequestSender;
use crate::authorize::callback_url::CallbackPolicy;
use crate::authorize::origin_policy::OriginPolicy;
use crate::authorize::provenance::{CallbackSender, SourceKind};
use crate::authorize::tenancy::Tenancy;
use crate::budget::body::Purpose;
use crate::client::request_body::{BodyFailure, BodyLimits, Buffered, ClientBody, RequestBody};
use crate::client::shares::Destination;
use crate::client::streams::Stream;
use crate::context::connection::{Connection, RequestShare};
use crate::context::trace::{self, Trace};
use crate::queued::{RequestedCallback, enqueue, header_list};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::route::Home;
use crate::wire::headers::is_forwarded;

/// The handler of all requests that are not for a function.
pub trait GatewayApi: Send + Sync + 'static {
    /// Routes, authorizes and answers a request. It runs on a traffic thread, so it must not block.
    fn serve<'a>(
        &'a self,
        request: ApiRequest<'a>,
    ) -> LocalBoxFuture<'a, Result<Response<Body>, ApiFailure>>;

    /// Sets the hold for an authorized caller that has pressed the button of the waiting page. Fails
    /// if the function stays off.
    fn hold_for_visitor<'a>(
        &'a self,
        function: &'a Function,
    ) -> LocalBoxFuture<'a, Result<(), Rejection>>;

    /// Returns whether responses for `path` must never get CORS headers, even for an allowed
    /// origin.
    fn is_same_origin_only(&self, path: &str) -> bool;

    /// Returns whether a value of `Authorization` has a token for these routes, which no function
    /// may receive.
    fn is_api_token(&self, authorization: &[u8]) -> bool;
}

/// An extension of a response with the data of a function that has its own CORS policy. The gateway
/// adds no CORS headers to it.
#[derive(Clone, Copy, Debug)]
pub struct FunctionCors;

/// The reason why [`GatewayApi`] has no response.
#[derive(Debug)]
pub enum ApiFailure {
    /// The request is rejected, and is logged and counted as a rejection.
    Rejected(Rejection),
    /// The client disconnected before the end of its request.
    ClientGone,
}

impl<E: Into<Rejection>> From<E> for ApiFailure {
    fn from(error: E) -> Self {
        Self::Rejected(error.into())
    }
}

/// A request for [`GatewayApi`], with access to its connection, body and trace.
pub struct ApiRequest<'a> {
    /// The method, headers and extensions.
    pub head: &'a request::Parts,
    /// The path and query.
    pub target: &'a PathAndQuery,
    connection: &'a Connection,
    stream: Option<&'a Stream>,
    body: Option<ClientBody>,
    trace: &'a mut Trace,
    share: &'a Cell<RequestShare>,
    home: Home,
}

impl ApiRequest<'_> {
    /// Counts the request against the connection budget. Every route except health probes must call
    /// this first.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::TooManyConnections`] if the budget or a share of it is exhausted.
    pub fn admit(&self) -> Result<(), Rejection> {
        self.connection.admit(self.stream)?;
        self.admit_to(Destination::GatewayApi)
    }

    /// Moves the request into the share of the long polls for a function.
    ///
    /// # Errors
    ///
    /// Fails if the request must not wait, since that share or the client's is exhausted.
    pub fn admit_long_poll(&self, function: FunctionId) -> Result<(), Rejection> {
        self.admit_to(Destination::LongPoll(function))
    }

    fn admit_to(&self, destination: Destination) -> Result<(), Rejection> {
        // The request must not compete with itself.
        drop(self.share.take());

        let client = || self.connection.client(&self.head.headers);
        let share = self.connection.admit_to(|| destination, client)?;
        self.share.set(share);
        Ok(())
    }

    /// Returns the sender that the request's resources are accounted to. It gives no permissions.
    pub fn client(&self) -> Payer {
        let address = self.connection.client(&self.head.headers);
        self.connection.gateway().payer(address)
    }

    /// Returns whether proxies are declared. Otherwise [`Self::client`] may be any replica of an
    /// unrecognized ingress, and differ between two requests of one caller.
    pub fn has_trusted_proxies(&self) -> bool {
        !self.connection.gateway().trusted_proxies.is_empty()
    }

    /// Authenticates the sender by its connection, which may take milliseconds the first time.
    pub async fn caller(&self) -> Caller {
        self.connection.caller(self.head).await
    }

    /// Makes [`Self::home`] the caller's namespace, and waits briefly for the pod of a new caller.
    /// `succeeds_outside` tells whether an external caller would get an answer, and so must not wait.
    ///
    /// # Errors
    ///
    /// Fails if the caller is a pod that the gateway does not know.
    pub async fn identify_home(
        &mut self,
        succeeds_outside: impl Fn() -> bool,
    ) -> Result<(), Rejection> {
        self.home = self.connection.home(self.head, succeeds_outside).await?;
        Ok(())
    }

    /// Returns the namespace that plain names mean: the gateway's, until [`Self::identify_home`].
    pub fn home(&self) -> Arc<str> {
        let view = self.connection.gateway().registry.view();
        Arc::clone(self.home.namespace(&view))
    }

    /// Warns if the request has the headers of a proxy. Its `caller` was authorized as internal to
    /// `target`.
    pub fn warn_if_forwarded(&self, caller: &Caller, target: &FunctionId) {
        let warnings = &self.connection.gateway().proxy_warnings;
        warnings.check(&self.head.headers, caller, target);
    }

    /// Returns the boundaries between namespaces.
    pub fn tenancy(&self) -> &Arc<Tenancy> {
        &self.connection.gateway().tenancy
    }

    /// Returns whether the request may read the metrics without a token. One that a monitor
    /// forwards for a client does not have the monitor's identity.
    pub fn may_read_metrics(&self) -> bool {
        let is_direct = self.connection.sender(self.head) == RequestSender::Peer
            && !is_forwarded(&self.head.headers);
        let pod = if is_direct {
            self.connection.peer_pod()
        } else {
            None
        };
        self.tenancy().reveals_metrics(pod.as_ref())
    }

    /// Returns whether the kernel has authenticated the sender as a node agent.
    pub fn is_from_agent(&self) -> bool {
        self.connection.is_agent
    }

    /// Returns whether the gateway runs in local mode and the request comes from the same machine.
    /// Cross-origin requests and requests with forwarding headers do not count.
    pub fn is_from_local_user(&self) -> bool {
        self.origin_policy().is_local_mode()
            && self.connection.peer.ip().to_canonical().is_loopback()
            && !is_forwarded(&self.head.headers)
            && !self.connection.has_proxy_address()
            && self.origin_policy().check_administration(self.head).is_ok()
    }

    /// Returns whether the gateway has closed its ports, so that long polls should end.
    pub fn is_leaving(&self) -> bool {
        self.connection.drain.is_draining()
    }

    /// Returns the checks against cross-site requests.
    pub fn origin_policy(&self) -> &OriginPolicy {
        &self.connection.core.gateway.origin_policy
    }

    /// Returns the names of further headers that scope an idempotency key, in lower case.
    pub fn identity_headers(&self) -> &[String] {
        &self.connection.core.gateway.identity_headers
    }

    /// Authorizes the `url` to which a run of `job` is to report, by the rules of a call's callback.
    ///
    /// # Errors
    ///
    /// Fails if the URL is not below one of `prefixes`, or names a receiver that the caller may not use.
    pub async fn accept_callback(
        &self,
        job: &FunctionId,
        prefixes: &[CallbackUrl],
        url: &CallbackUrl,
    ) -> Result<RequestedCallback, Rejection> {
        let gateway = self.connection.gateway();
        let caller = if enqueue::is_indirect(self.connection, self.head) {
            Caller::Outside
        } else {
            self.caller().await
        };

        let policy = CallbackPolicy {
            caller: &caller,
            prefixes,
            networks: &gateway.callback_networks,
        };
        let source = CallbackSender {
            kind: SourceKind::Job,
            id: job,
            may_have_policies: true,
        };
        let headers = header_list(&self.head.headers);
        enqueue::accept_callback(gateway, source, &policy, url, &headers)
    }

    /// Reads the whole body, accounting its memory to the client and `workload`. Later calls return
    /// an empty body.
    ///
    /// # Errors
    ///
    /// Fails if the body exceeds `limit` bytes or the memory budget, arrives too slowly, or is
    /// incomplete.
    pub async fn read_body(
        &mut self,
        workload: FunctionId,
        limit: u64,
    ) -> Result<Bytes, ApiFailure> {
        let Some(body) = self.body.take() else {
            return Ok(Bytes::new());
        };
        body.check_size(limit)?;

        let gateway = self.connection.gateway();
        let body = RequestBody::new(body, BodyLimits::of(&gateway.limits).with_size(limit));
        let mut buffer = gateway
            .body_memory
            .buffer(self.client(), Purpose::GatewayApi(workload))
            .await?;
        // Under memory pressure the budget may revoke the grant, which cancels the read.
        let memory_grant = Arc::clone(buffer.arrival());

        let reading = body.buffer_up_to(usize::try_from(limit).unwrap_or(usize::MAX), &mut buffer);
        match memory_grant.unless_revoked(reading).await? {
            Ok(Buffered::Whole(bytes)) => Ok(bytes),
            Ok(Buffered::Larger(_)) => Err(Rejection::BodyTooLarge { limit }.into()),
            Err(fault) => match fault.failure() {
                BodyFailure::Rejected(rejection) => Err(rejection.into()),
                BodyFailure::ClientGone => Err(ApiFailure::ClientGone),
            },
        }
    }

    /// Starts the producer span of a message for `destination`, and returns its context if the
    /// request is traced.
    pub fn begin_send(&mut self, destination: &str) -> Option<TraceContext> {
        trace::begin_send(self.trace, &destination.into()).context
    }

    /// Ends the producer span with the id of the stored message.
    pub fn end_send(&mut self, id: String) {
        trace::end_send(self.trace, Some(id));
    }
}

/// Passes a request to [`GatewayApi`] and records its outcome.
pub(crate) async fn serve(
    api: &dyn GatewayApi,
    stream: Option<&Stream>,
    head: &request::Parts,
    target: &PathAndQuery,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let share = Cell::default();
    let request = ApiRequest {
        head,
        target,
        connection: &outcome.connection,
        stream,
        body: Some(body),
        trace: &mut outcome.trace,
        share: &share,
        home: Home::Gateway,
    };

    let served = api.serve(request).await;
    // A streamed response stays in the shares until its end.
    outcome.share = share.take();
    match served {
        Ok(response) => outcome.answer(response),
        Err(ApiFailure::Rejected(rejection)) => outcome.reject(rejection),
        Err(ApiFailure::ClientGone) => outcome.abandon(),
    }
}
