//! Sends a result callback to another server.
//!
//! It connects only to an address that was checked after name resolution, has no identity, and
//! follows no redirect.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, header, request};
use http_body_util::{Either, Full};
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::queue::delivery::{self, CompleteResponse};
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::clock;
use slimfaas_platform::net::egress::{self, AddressVerdict, EgressError, LookupLimiter};
use slimfaas_platform::net::upstream::UpstreamStream;
use slimfaas_platform::net::{self, client};

use crate::authorize::callback_url::CallbackDenied;
use crate::client::request_body::FileBody;
use crate::context::gateway::Gateway;
use crate::context::warnings::SubjectWarnings;
use crate::forward::exchange;
use crate::route::router;
use crate::wire::headers::CALLBACK;

/// Timeout of connecting to one address of a name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

static LOOKUPS: LazyLock<LookupLimiter> = LazyLock::new(LookupLimiter::default);

thread_local! {
    static FAILURE_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
}

pub(super) type CallbackBody = Either<Full<Bytes>, FileBody>;

/// The reason why a result callback got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallbackError {
    #[error("the URL is invalid")]
    InvalidUrl,
    #[error(transparent)]
    Denied(#[from] CallbackDenied),
    #[error("the address is that of a private function: name it as /function/NAME")]
    PrivateFunction,
    #[error(transparent)]
    Connect(io::Error),
    #[error(transparent)]
    Tls(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

impl From<EgressError> for CallbackError {
    fn from(error: EgressError) -> Self {
        match error {
            EgressError::NoAddress => Self::Denied(CallbackDenied::Address),
            EgressError::Denied(_) => Self::PrivateFunction,
            EgressError::Io(error) => Self::Connect(error),
        }
    }
}

/// Makes one attempt to send a callback of `namespace` to `url`, which is authorized. The caller
/// sets the timeout.
pub(super) async fn send(
    gateway: &Gateway,
    namespace: &str,
    url: &CallbackUrl,
    head: request::Parts,
    body: CallbackBody,
) -> Result<CompleteResponse, CallbackError> {
    let server = url.uri.authority();
    let sent = round_trip(gateway, namespace, url, head, body).await;

    if let Err(error) = &sent
        && FAILURE_WARNINGS.with(|warnings| warnings.is_due("any server"))
    {
        tracing::warn!(?server, %error, "failed to send a result callback; will retry");
    }
    sent
}

/// Sends the callback over a new connection, and discards the response body up to a limit.
async fn round_trip(
    gateway: &Gateway,
    namespace: &str,
    url: &CallbackUrl,
    mut head: request::Parts,
    body: CallbackBody,
) -> Result<CompleteResponse, CallbackError> {
    let origin = address_to(url, &mut head).ok_or(CallbackError::InvalidUrl)?;
    // A gateway that receives this header treats the request as external.
    head.headers
        .insert(CALLBACK, HeaderValue::from_static("true"));

    let stream = connect(gateway, namespace, origin).await?;
    let request = Request::from_parts(head, body);
    let protocol = UpstreamProtocol::Http1;
    let mut response = client::open(stream, protocol, client::BUFFER_BYTES, request).await?;

    // The body is read although it is unused: closing the connection earlier could cancel the
    // receiver's handler.
    let mut bytes_left = usize::from(client::BUFFER_BYTES);
    while bytes_left > 0
        && let Some(chunk) = response.chunk().await?
    {
        // An empty chunk counts as one byte, so that the loop always ends.
        bytes_left = bytes_left.saturating_sub(chunk.len().max(1));
    }

    let is_redirect = exchange::is_redirect(response.status);
    Ok(CompleteResponse {
        status: response.status.as_u16(),
        retry_after: delivery::retry_after(&response.headers, clock::utc().into()),
        redirect_error: is_redirect.then(|| "callbacks follow no redirect".to_owned()),
        // Callers choose the URL, so the response of that server is not shown to anybody.
        body_start: Vec::new(),
    })
}

/// Writes `Host` and the target for an absolute URL, and returns the server that it names.
fn address_to<'u>(url: &'u CallbackUrl, head: &mut request::Parts) -> Option<&'u BaseUrl> {
    let host = HeaderValue::from_str(url.uri.authority()?.as_str()).ok()?;
    head.headers.insert(header::HOST, host);
    head.uri = router::target_of(&url.uri).into();
    url.origin.as_ref()
}

/// Connects to the first allowed address of a server that accepts.
async fn connect(
    gateway: &Gateway,
    namespace: &str,
    origin: &BaseUrl,
) -> Result<UpstreamStream, CallbackError> {
    let resolved = LOOKUPS.resolve(namespace, &origin.address).await;
    let addresses = resolved.map_err(CallbackError::Connect)?;

    let stream = egress::connect_to_any(addresses, CONNECT_TIMEOUT, |address| {
        check_address(gateway, address)
    })
    .await?;
    if !origin.is_https {
        return Ok(UpstreamStream::Plain(stream));
    }

    let handshake = gateway
        .connector
        .handshake(stream, &origin.address, UpstreamProtocol::Http1);
    handshake.await.map_err(CallbackError::Tls)
}

async fn check_address(gateway: &Gateway, address: SocketAddr) -> AddressVerdict {
    if !gateway.callback_networks.allows(address.ip()) {
        AddressVerdict::Skip
    } else if leads_to_private_function(gateway, address).await {
        AddressVerdict::Deny
    } else {
        AddressVerdict::Allow
    }
}

async fn leads_to_private_function(gateway: &Gateway, address: SocketAddr) -> bool {
    if gateway.callers.leads_to_private_function(address.ip()) {
        return true;
    }

    let view = Arc::clone(&gateway.registry.view());
    let private_urls = view
        .iter()
        .filter(|function| function.spec.is_restricted())
        .flat_map(|function| &function.pods)
        .flat_map(|pod| pod.url.iter().chain(&pod.direct_url));
    for url in private_urls {
        // The check above has covered the addresses of Services.
        if !url.is_service && may_listen_on(&url.address, address).await {
            return true;
        }
    }
    false
}

/// Returns whether a connection to `address` may reach `replica`.
async fn may_listen_on(replica: &Address, address: SocketAddr) -> bool {
    if replica.port() != address.port() {
        return false;
    }

    let resolved = net::resolve(&replica.to_string()).await.unwrap_or_default();
    // A local process may listen on all addresses of its machine.
    resolved
        .iter()
        .map(SocketAddr::ip)
        .any(|ip| ip.is_loopback() || ip.to_canonical() == address.ip())
}
