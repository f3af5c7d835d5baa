//! Reads the API document of a running function.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use slimfaas_model::spec::{ApiDocumentPath, UpstreamProtocol};
use slimfaas_proxy::h2_limits::LimitedHttp2;
use slimfaas_runtime::net;
use slimfaas_runtime::net::upstream::{UpstreamConnectError, UpstreamConnector};
use slimfaas_table::view::Endpoint;
use tokio::time::timeout;

use super::document::{ApiDocument, InvalidDocument};

/// Timeout for trying all paths of one function.
const TIMEOUT: Duration = Duration::from_secs(5);

const DOCUMENT_BYTES_MAX: usize = 2 << 20;

/// Size of a connection's read buffer or HTTP/2 window, in bytes.
const BUFFER_BYTES: u16 = u16::MAX;

/// Held while a document is parsed or merged, since the memory budget covers one parsed document.
pub(super) static PARSING: Mutex<()> = Mutex::new(());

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
    #[error("the gateway failed to process the document, and will retry")]
    Internal(#[source] std::io::Error),
    #[error(transparent)]
    InvalidDocument(#[from] InvalidDocument),
}

/// Fetches a function's document and normalizes it. The request neither takes a slot nor keeps the function awake.
/// The parsed document may take `memory` bytes. Parsing blocks the thread.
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
    let bytes_max = DOCUMENT_BYTES_MAX.min(memory / 8);
    for candidate in paths {
        let (status, body) = get(connector, endpoint, candidate, bytes_max).await?;
        if status != StatusCode::OK {
            if matches!(path, ApiDocumentPath::At(_)) {
                problem = FetchError::Status(status);
            }
            continue;
        }
        match normalize(&body, bytes_max, memory) {
            Ok(document) => return Ok(document),
            Err(invalid @ InvalidDocument::TooComplex) => return Err(invalid.into()),
            // Single-page applications answer every path with a page.
            Err(invalid) => problem = invalid.into(),
        }
    }
    Err(problem)
}

/// Returns the normal form. Storing that form charges a document for its expanded size, so that the budget of stored
/// documents also limits the work of a merge.
fn normalize(text: &[u8], bytes_max: usize, memory: usize) -> Result<Vec<u8>, InvalidDocument> {
    let _parsing = PARSING.lock();
    let normal = ApiDocument::read(text, memory)?.into_text().into_bytes();
    if normal.len() > bytes_max {
        return Err(InvalidDocument::TooComplex);
    }
    ApiDocument::read(&normal, memory).map(|_readable| normal)
}

/// Sends a GET request on a dedicated connection. The returned body is empty unless the status is 200.
async fn get(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    path: &str,
    bytes_max: usize,
) -> Result<(StatusCode, Vec<u8>), FetchError> {
    let stream = connector.connect(&endpoint.url, endpoint.protocol, TIMEOUT).await.map_err(FetchError::Connection)?;
    let path = format!("{}{path}", endpoint.url.path.as_deref().unwrap_or_default());
    let request = match endpoint.protocol {
        UpstreamProtocol::Http1 => Request::get(path).header(header::HOST, endpoint.authority.clone()),
        UpstreamProtocol::H2c => Request::get(format!("{}{path}", endpoint.url.origin())),
    };
    let request = request.header(header::ACCEPT, "application/json").header(header::USER_AGENT, "slimfaas-openapi");
    let request = request.body(Empty::<Bytes>::new()).map_err(|_not_a_uri| FetchError::NotFound)?;
    match endpoint.protocol {
        UpstreamProtocol::Http1 => {
            let (mut sender, connection) =
                http1::Builder::new().max_buf_size(BUFFER_BYTES.into()).handshake(TokioIo::new(stream)).await?;
            net::drive(read(sender.send_request(request), bytes_max), connection).await
        }
        UpstreamProtocol::H2c => {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.initial_stream_window_size(u32::from(BUFFER_BYTES));
            let (mut sender, connection) = builder.handshake(TokioIo::new(LimitedHttp2::to_function(stream))).await?;
            net::drive(read(sender.send_request(request), bytes_max), connection).await
        }
    }
}

async fn read(
    response: impl Future<Output = hyper::Result<Response<Incoming>>>,
    bytes_max: usize,
) -> Result<(StatusCode, Vec<u8>), FetchError> {
    let (head, mut body) = response.await?.into_parts();
    if head.status != StatusCode::OK {
        return Ok((head.status, Vec::new()));
    }
    // Frames are copied, since a list of tiny frames would take a multiple of their content.
    let mut text = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(|_truncated| FetchError::Body(bytes_max))?.into_data().unwrap_or_default();
        if text.len() + data.len() > bytes_max {
            return Err(FetchError::Body(bytes_max));
        }
        text.extend_from_slice(&data);
    }
    Ok((head.status, text))
}
