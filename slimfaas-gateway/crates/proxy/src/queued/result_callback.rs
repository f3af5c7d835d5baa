//! Result callbacks: authorizes the target that a caller names, and sends a callback to another
//! server.
//!
//! A callback to a function is an ordinary queued request with the permissions of the original
//! caller. One to another server connects only to an address that was checked after name
//! resolution, has no identity, and follows no redirect.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, header, request};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use slimfaas_model::address::{Address, BaseUrl};
use slimfaas_model::callback::CallbackUrl;
use slimfaas_model::caller::Caller;
use slimfaas_model::delivery::{self, CompleteResponse};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::net::upstream::UpstreamStream;
use slimfaas_platform::net::{self, client};
use slimfaas_registry::view::Function;

use super::deliver::Delivered;
use crate::Gateway;
use crate::authorize::visibility;
use crate::client::request_body::RequestBody;
use crate::rejection::Rejection;
use crate::route::router::{self, Route};
use crate::wire::headers::CALLBACK;

/// Timeout of connecting to one address of a name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_ALLOWED: &str = "the address is not allowed: see SlimFaas__Queue__CallbackNetworks";

/// Minimum time between two warnings of one core, since callers can make callbacks fail.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

thread_local! {
    static WARNED_UNTIL: Cell<Option<Tick>> = const { Cell::new(None) };
}

/// An authorized target of a callback.
pub enum CallbackReceiver {
    /// A function of this gateway.
    Function {
        /// The function.
        function: Arc<Function>,
        /// The path and query that it receives.
        target: String,
        /// The original caller is internal to it.
        is_internal: bool,
    },
    /// Another server, by its URL.
    Server(String),
}

/// Authorizes the value of `X-Callback-Url` in a call of `function`. A URL with the request's own
/// `host` is a path on the gateway.
pub(crate) fn authorize(
    gateway: &Gateway,
    function: &Function,
    caller: &Caller,
    host: &[u8],
    url: CallbackUrl,
) -> Result<CallbackReceiver, Rejection> {
    let rejected = |reason: &str| Rejection::Invalid(format!("X-Callback-Url: {reason}"));
    let target = url
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    let is_own = url
        .uri
        .authority()
        .is_none_or(|authority| authority.as_str().as_bytes().eq_ignore_ascii_case(host));
    let path = CallbackUrl::parse(target.as_str()).filter(|_| is_own);
    let mut prefixes = function.spec.durable.callback_urls.iter();
    if !prefixes.any(|prefix| {
        url.is_below(prefix) || path.as_ref().is_some_and(|path| path.is_below(prefix))
    }) {
        return Err(rejected(
            "the URL is not below an entry of the function's SlimFaas/CallbackUrls",
        ));
    }
    match (&url.origin, router::route(&Method::POST, None, &target)) {
        (_, Ok(Route::Function(call) | Route::Async(call))) if is_own => {
            let may_call = |to: &&Arc<Function>| {
                visibility::decide(
                    visibility::of_path(&to.spec, &call.path),
                    caller,
                    &to.id,
                    &to.spec,
                )
                .is_ok()
            };
            let function = crate::find(&gateway.registry.view(), call.name, false)
                .filter(may_call)
                .cloned();
            let function = function.ok_or_else(|| rejected("there is no such function"))?;
            let inner = &target.as_str()[call.path_offset..];
            let target = if inner.starts_with('/') {
                inner.to_owned()
            } else {
                format!("/{inner}")
            };
            let is_internal = visibility::is_internal(caller, &function.id, &function.spec);
            Ok(CallbackReceiver::Function {
                function,
                target,
                is_internal,
            })
        }
        (None, _) => Err(rejected("a path must start with /function/NAME")),
        (
            Some(BaseUrl {
                address: Address::Socket(address),
                ..
            }),
            _,
        ) if !gateway.callback_networks.allows(address.ip()) => Err(rejected(NOT_ALLOWED)),
        (Some(_), _) => Ok(CallbackReceiver::Server(url.to_string())),
    }
}

/// Rejects a request that is itself a result callback, unless it is for a function.
pub(crate) fn confine<'a>(head: &request::Parts, route: Route<'a>) -> Result<Route<'a>, Rejection> {
    let is_denied = matches!(route, Route::GatewayApi | Route::Completion(_))
        && head.headers.contains_key(CALLBACK);
    if is_denied {
        Err(Rejection::NotFound)
    } else {
        Ok(route)
    }
}

/// Makes one attempt to send a callback to the absolute URL in `head`.
pub(crate) async fn send(
    gateway: &Gateway,
    head: request::Parts,
    body: RequestBody,
    timeout: Duration,
) -> Delivered {
    let server = head.uri.authority().cloned();
    match tokio::time::timeout(timeout, exchange(gateway, head, body)).await {
        Ok(Ok(response)) => Delivered::Response(response),
        Ok(Err(error)) => {
            let now = Tick::of(clock::now());
            if WARNED_UNTIL.get().is_none_or(|until| now >= until) {
                WARNED_UNTIL.set(Some(now + WARNING_INTERVAL));
                tracing::warn!(?server, %error, "failed to send a result callback; will retry");
            }
            Delivered::Failed(error.to_string())
        }
        Err(_elapsed) => Delivered::TimedOut,
    }
}

type CallbackError = Box<dyn std::error::Error + Send + Sync>;

async fn exchange(
    gateway: &Gateway,
    mut head: request::Parts,
    body: RequestBody,
) -> Result<CompleteResponse, CallbackError> {
    let origin = CallbackUrl::parse(&head.uri.to_string())
        .and_then(|url| url.origin)
        .ok_or("the URL is invalid")?;
    let host = head
        .uri
        .authority()
        .map_or("", |authority| authority.as_str());
    head.headers
        .insert(header::HOST, HeaderValue::from_str(host)?);
    head.headers
        .insert(CALLBACK, HeaderValue::from_static("true"));
    head.uri = head
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"))
        .into();
    let io = TokioIo::new(connect(gateway, &origin).await?);
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(client::BUFFER_BYTES.into())
        .handshake(io)
        .await?;
    let exchange = async move {
        let (response, mut body) = sender
            .send_request(Request::from_parts(head, body))
            .await?
            .into_parts();
        // Closing the connection earlier could cancel the handler.
        let mut left = usize::from(client::BUFFER_BYTES);
        while left > 0
            && let Some(frame) = body.frame().await
        {
            left = left.saturating_sub(frame?.data_ref().map_or(1, bytes::Bytes::len));
        }
        hyper::Result::Ok(response)
    };
    // A failure of the connection also fails the exchange.
    let connection = async { (connection.await, std::future::pending::<()>().await) };
    let response = tokio::select! {
        response = exchange => response?,
        _never = connection => return Err("the connection has ended".into()),
    };
    let status = response.status.as_u16();
    let is_redirect = response.status.is_redirection() && !delivery::is_success(status);
    Ok(CompleteResponse {
        status,
        retry_after: delivery::retry_after(&response.headers, clock::utc().into()),
        redirect_error: is_redirect.then(|| "callbacks follow no redirect".to_owned()),
    })
}

/// Connects to the first allowed address of a server that accepts.
async fn connect(gateway: &Gateway, origin: &BaseUrl) -> Result<UpstreamStream, CallbackError> {
    let mut failure = CallbackError::from(NOT_ALLOWED);
    for address in net::resolve(&origin.address.to_string()).await? {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        if !gateway.callback_networks.allows(address.ip()) {
            continue;
        }
        if leads_to_private_function(gateway, address).await {
            return Err(
                "the address is that of a private function: name it as /function/NAME".into(),
            );
        }
        match tokio::time::timeout(CONNECT_TIMEOUT, net::connect_anonymously(address)).await {
            Ok(Ok(stream)) if origin.is_https => {
                return gateway
                    .connector
                    .handshake(stream, &origin.address, false)
                    .await;
            }
            Ok(Ok(stream)) => return Ok(UpstreamStream::Plain(stream)),
            Ok(Err(error)) => failure = error.into(),
            Err(_elapsed) => failure = "connect timed out".into(),
        }
    }
    Err(failure)
}

async fn leads_to_private_function(gateway: &Gateway, address: SocketAddr) -> bool {
    if gateway.callers.leads_to_private_function(address.ip()) {
        return true;
    }
    let view = Arc::clone(&gateway.registry.view());
    let pods = view
        .iter()
        .filter(|function| function.spec.is_restricted())
        .flat_map(|function| &function.pods);
    // The cluster knows the addresses of its Services.
    for url in pods
        .flat_map(|pod| pod.url.iter().chain(&pod.direct_url))
        .filter(|url| !url.is_service)
    {
        if url.address.port() != address.port() {
            continue;
        }
        // A local process may listen on all addresses of its machine.
        let is_same =
            |own: &SocketAddr| own.ip().is_loopback() || own.ip().to_canonical() == address.ip();
        if net::resolve(&url.address.to_string())
            .await
            .unwrap_or_default()
            .iter()
            .any(is_same)
        {
            return true;
        }
    }
    false
}
