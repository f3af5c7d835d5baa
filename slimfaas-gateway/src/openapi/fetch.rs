//! Reads the API document of a running function.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use slimfaas_model::spec::{ApiDocumentPath, UpstreamProtocol};
use slimfaas_runtime::net;
use slimfaas_runtime::net::upstream::{UpstreamConnectError, UpstreamConnector};
use slimfaas_table::view::Endpoint;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::document::{self, ApiDocument, InvalidDocument};

/// Timeout for trying all paths of one function.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) const DOCUMENT_BYTES_MAX: usize = 2 << 20;

/// Limits concurrent parsing, since a parsed document takes a multiple of its size.
static PARSE_PERMITS: Semaphore = Semaphore::const_new(1);

/// Default document paths of FastAPI, ASP.NET Core, Swashbuckle, springdoc, NestJS and others.
const USUAL_PATHS: [&str; 6] =
    ["/openapi.json", "/openapi/v1.json", "/swagger/v1/swagger.json", "/v3/api-docs", "/swagger.json", "/api-json"];

/// Reason for a missing document. Every caller of the function can see it, so it contains no address.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("the function has no document at the usual paths: set SlimFaas/OpenApi to its path, or to none")]
    NotFound,
    #[error("the path in SlimFaas/OpenApi returned status {}", .0.as_u16())]
    Status(StatusCode),
    #[error("the function did not send its document within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("the connection to the function failed")]
    Connection(#[source] UpstreamConnectError),
    #[error("the function sent invalid HTTP")]
    Http(#[from] hyper::Error),
    #[error("the document is larger than {} KiB, or truncated", .0 >> 10)]
    Body(usize),
    #[error(transparent)]
    InvalidDocument(#[from] InvalidDocument),
}

/// Fetches a function's document and minifies it. The request neither takes a slot nor keeps the function awake.
/// The parsed document may take `memory` bytes.
pub(super) async fn fetch(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    path: &ApiDocumentPath,
    memory: usize,
) -> Result<Vec<u8>, FetchError> {
    timeout(TIMEOUT, fetch_any(connector, endpoint, path, memory)).await.unwrap_or(Err(FetchError::Timeout))
}

async fn fetch_any(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    path: &ApiDocumentPath,
    memory: usize,
) -> Result<Vec<u8>, FetchError> {
    let paths: &[&str] = match path {
        ApiDocumentPath::At(path) => &[path],
        ApiDocumentPath::Usual => &USUAL_PATHS,
        ApiDocumentPath::Nowhere => &[],
    };
    let mut problem = FetchError::NotFound;
    for candidate in paths {
        let (status, body) = get(connector, endpoint, candidate, DOCUMENT_BYTES_MAX.min(memory / 8)).await?;
        if status != StatusCode::OK {
            if matches!(path, ApiDocumentPath::At(_)) {
                problem = FetchError::Status(status);
            }
            continue;
        }
        let permit = PARSE_PERMITS.acquire().await.expect("it is never closed");
        let parsed = tokio::task::spawn_blocking(move || compact(&body, memory)).await;
        drop(permit);
        match parsed.unwrap_or(Err(InvalidDocument::NotJson)) {
            Ok(document) => return Ok(document),
            // Single-page applications answer every path with a page.
            Err(invalid) => problem = invalid.into(),
        }
    }
    Err(problem)
}

fn compact(text: &[u8], memory: usize) -> Result<Vec<u8>, InvalidDocument> {
    let document = document::parse(text, memory)?;
    let compact = document.to_string().into_bytes();
    ApiDocument::within(document, memory).map(|_usable| compact)
}

/// Sends a GET request on a dedicated connection. The returned body is empty unless the status is 200.
async fn get(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    path: &str,
    bytes_max: usize,
) -> Result<(StatusCode, Bytes), FetchError> {
    let stream = connector.connect(&endpoint.url, endpoint.protocol, TIMEOUT).await.map_err(FetchError::Connection)?;
    let path = format!("{}{path}", endpoint.url.path.as_deref().unwrap_or_default());
    let request = match endpoint.protocol {
        UpstreamProtocol::Http1 => Request::get(path).header(header::HOST, endpoint.authority.clone()),
        UpstreamProtocol::H2c => Request::get(format!("{}{path}", endpoint.url.origin())),
    };
    let request = request.header(header::ACCEPT, "application/json").header(header::USER_AGENT, "slimfaas-openapi");
    let request = request.body(Empty::<Bytes>::new()).map_err(|_not_a_uri| FetchError::NotFound)?;
    let io = TokioIo::new(stream);
    match endpoint.protocol {
        UpstreamProtocol::Http1 => {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
            net::drive(read(sender.send_request(request), bytes_max), connection).await
        }
        UpstreamProtocol::H2c => {
            let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await?;
            net::drive(read(sender.send_request(request), bytes_max), connection).await
        }
    }
}

async fn read(
    response: impl Future<Output = hyper::Result<Response<Incoming>>>,
    bytes_max: usize,
) -> Result<(StatusCode, Bytes), FetchError> {
    let (head, body) = response.await?.into_parts();
    if head.status != StatusCode::OK {
        return Ok((head.status, Bytes::new()));
    }
    let body = Limited::new(body, bytes_max).collect().await;
    Ok((head.status, body.map_err(|_too_long_or_cut| FetchError::Body(bytes_max))?.to_bytes()))
}
