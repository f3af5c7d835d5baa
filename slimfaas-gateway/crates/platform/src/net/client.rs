//! The HTTP client outside the data path: one request on a connection of its own, so that nothing
//! is held between requests. Callers open the connection, since they differ in TLS, identity and
//! permitted addresses.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use slimfaas_model::net::address::Address;
use slimfaas_model::spec::UpstreamProtocol;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use super::connect;

/// The usual size of the read buffer or the HTTP/2 window, in bytes. It limits the head of an
/// HTTP/1.1 response.
pub const BUFFER_BYTES: u16 = u16::MAX;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const RESPONSE_BYTES_MAX: usize = 16 << 20;

const DEFAULT_HTTP_PORT: u16 = 80;

/// A response whose body is not read yet. Dropping it closes the connection.
pub struct OpenResponse {
    /// HTTP status code.
    pub status: StatusCode,
    /// Response headers.
    pub headers: HeaderMap,
    body: Incoming,
    _connection: JoinSet<hyper::Result<()>>,
}

/// Sends `request` on `stream`, and waits for the head of the response. The caller sets the
/// timeout. `buffer_bytes` limits the connection's buffer in HTTP/1, and the stream's receive
/// window in HTTP/2.
///
/// # Errors
///
/// Fails if the connection ends, or the response is not valid HTTP.
pub async fn open<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    protocol: UpstreamProtocol,
    buffer_bytes: u16,
    request: Request<B>,
) -> hyper::Result<OpenResponse>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let io = TokioIo::new(stream);
    // The response owns this task, so that dropping the response closes the connection.
    let mut connection_task = JoinSet::new();

    let response = match protocol {
        UpstreamProtocol::Http1 => {
            let (mut sender, connection) = http1::Builder::new()
                .max_buf_size(buffer_bytes.into())
                .handshake(io)
                .await?;
            connection_task.spawn(connection);
            sender.send_request(request).await?
        }
        UpstreamProtocol::H2c => {
            let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
                .initial_stream_window_size(u32::from(buffer_bytes))
                .handshake(io)
                .await?;
            connection_task.spawn(connection);
            sender.send_request(request).await?
        }
    };

    let (head, body) = response.into_parts();
    Ok(OpenResponse {
        status: head.status,
        headers: head.headers,
        body,
        _connection: connection_task,
    })
}

impl OpenResponse {
    /// Returns the next part of the body, which may be empty, or `None` at its end.
    ///
    /// # Errors
    ///
    /// Fails if the body is truncated.
    pub async fn chunk(&mut self) -> hyper::Result<Option<Bytes>> {
        let frame = self.body.frame().await.transpose()?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Reads the whole body.
    ///
    /// # Errors
    ///
    /// Fails if the body is truncated, or longer than `bytes_max`.
    pub async fn bytes(&mut self, bytes_max: usize) -> Result<Bytes, ResponseBodyError> {
        // Chunks are copied, since a list of tiny ones would take a multiple of their content.
        let mut body = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            if body.len() + chunk.len() > bytes_max {
                return Err(ResponseBodyError::TooLarge(bytes_max));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body.into())
    }
}

/// The reason why the body of a response could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ResponseBodyError {
    /// The connection failed before the end of the body.
    #[error(transparent)]
    Truncated(#[from] hyper::Error),
    /// The body exceeds this number of bytes.
    #[error("the body is longer than {0} bytes")]
    TooLarge(usize),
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
    Response(#[from] ResponseBodyError),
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
    parse_target(gateway).ok_or_else(|| ClientError::Url(gateway.clone()))
}

fn parse_target(gateway: &Uri) -> Option<(Address, HeaderValue)> {
    let has_path_or_query = gateway.path_and_query().is_some_and(|path| path != "/");
    if gateway.scheme_str() != Some("http") || has_path_or_query {
        return None;
    }

    let authority = gateway.authority()?;
    let host = authority
        .host()
        .trim_start_matches('[')
        .trim_end_matches(']');
    let port = authority.port_u16().unwrap_or(DEFAULT_HTTP_PORT);
    let host_header = HeaderValue::from_str(authority.as_str()).ok()?;
    Some((Address::Host(host.into(), port), host_header))
}

/// Sends one request to a gateway, and returns the status and body of the response.
///
/// # Errors
///
/// Fails on connection errors, after `timeout`, and if the response body exceeds 16 MiB.
pub async fn send(
    address: &Address,
    request: Request<Full<Bytes>>,
    timeout: Duration,
) -> Result<(StatusCode, Bytes), ClientError> {
    tokio::time::timeout(timeout, exchange(address, request))
        .await
        .map_err(|_elapsed| ClientError::Timeout(timeout))?
}

async fn exchange(
    address: &Address,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes), ClientError> {
    let connected = connect(address, CONNECT_TIMEOUT).await;
    let stream = connected.map_err(|source| ClientError::Connect {
        address: address.clone(),
        source,
    })?;

    let mut response = open(stream, UpstreamProtocol::Http1, BUFFER_BYTES, request).await?;
    let body = response.bytes(RESPONSE_BYTES_MAX).await?;
    Ok((response.status, body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_are_plain_http() {
        fn check(url: &'static str, expected: Option<&str>) {
            let found = target(&Uri::from_static(url))
                .ok()
                .map(|(address, _)| address.to_string());
            assert_eq!(found.as_deref(), expected, "{url}");
        }

        check("http://localhost:30021", Some("localhost:30021"));
        check("http://slimfaas/", Some("slimfaas:80"));
        check("http://[::1]:5000", Some("::1:5000"));
        check("https://slimfaas", None);
        check("http://slimfaas/events", None);
        check("/events", None);
    }
}
