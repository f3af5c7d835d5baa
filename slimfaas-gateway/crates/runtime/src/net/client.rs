//! Calls a gateway from the command line.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use slimfaas_model::address::Address;

use super::{connect, drive};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A buffered response from a gateway.
#[derive(Clone, Debug)]
pub struct GatewayResponse {
    /// HTTP status code.
    pub status: StatusCode,
    /// Response body, at most 16 MiB.
    pub body: Bytes,
}

/// The reason why a request to a gateway failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The URL is not of the form `http://host:port`.
    #[error("{0} is not a valid gateway address: use http://host:port")]
    Url(Uri),
    /// The connection could not be established.
    #[error("failed to connect to the gateway at {address}: {source} (check that it runs)")]
    Connect {
        /// Address of the gateway.
        address: Address,
        /// Error from name resolution or from the socket.
        source: std::io::Error,
    },
    /// The connection failed during the request.
    #[error("the connection to the gateway failed: {0}")]
    Exchange(#[from] hyper::Error),
    /// The response body is incomplete or too large.
    #[error("failed to read the gateway's response: {0}")]
    Response(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The response did not complete within this timeout.
    #[error("the gateway did not respond within {0:?}")]
    Timeout(Duration),
}

/// Returns the address of a gateway, and the `Host` header of requests to it.
///
/// # Errors
///
/// Fails unless the URL is `http://host[:port]`, without path and query.
pub fn target(gateway: &Uri) -> Result<(Address, HeaderValue), ClientError> {
    let refused = || ClientError::Url(gateway.clone());
    let is_plain = gateway.path_and_query().is_none_or(|path| path == "/");
    let host = gateway.host().filter(|_| gateway.scheme_str() == Some("http") && is_plain).ok_or_else(refused)?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let authority = gateway.authority().and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
    Ok((Address::Host(host.into(), gateway.port_u16().unwrap_or(80)), authority.ok_or_else(refused)?))
}

/// Sends one request, and reads the response.
///
/// # Errors
///
/// Fails on connection errors, after `timeout`, and if the response body exceeds 16 MiB.
pub async fn send(
    address: &Address,
    request: Request<Full<Bytes>>,
    timeout: Duration,
) -> Result<GatewayResponse, ClientError> {
    tokio::time::timeout(timeout, exchange(address, request)).await.map_err(|_elapsed| ClientError::Timeout(timeout))?
}

async fn exchange(address: &Address, request: Request<Full<Bytes>>) -> Result<GatewayResponse, ClientError> {
    let connected = connect(address, CONNECT_TIMEOUT).await;
    let stream = connected.map_err(|source| ClientError::Connect { address: address.clone(), source })?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let response = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(ClientError::Response)?;
        Ok(GatewayResponse { status: head.status, body: body.to_bytes() })
    };
    drive(response, connection).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_are_plain_http() {
        let check = |url: &'static str, expected: Option<&str>| {
            let found = target(&Uri::from_static(url)).ok().map(|(address, _)| address.to_string());
            assert_eq!(found.as_deref(), expected, "{url}");
        };
        check("http://localhost:30021", Some("localhost:30021"));
        check("http://slimfaas/", Some("slimfaas:80"));
        check("http://[::1]:5000", Some("::1:5000"));
        check("https://slimfaas", None);
        check("http://slimfaas/events", None);
        check("/events", None);
    }
}
