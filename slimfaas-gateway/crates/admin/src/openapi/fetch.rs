//! Reads the API document of a running function.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use parking_lot::Mutex;
use slimfaas_model::spec::{ApiDocumentPath, UpstreamProtocol};
use slimfaas_platform::net::client::{self, BUFFER_BYTES};
use slimfaas_platform::net::upstream::{UpstreamConnectError, UpstreamConnector};
use slimfaas_proxy::LimitedHttp2;
use slimfaas_registry::view::Endpoint;
use tokio::time::timeout;

use super::document::{ApiDocument, InvalidDocument};

/// Timeout for trying all paths of one function.
const TIMEOUT: Duration = Duration::from_secs(5);

const DOCUMENT_BYTES_MAX: usize = 2 << 20;

/// Held while a document is parsed or merged, since the memory budget covers one parsed document.
pub(super) static PARSING: Mutex<()> = Mutex::new(());

/// Default document paths of FastAPI, ASP.NET Core, Swashbuckle, springdoc, NestJS and others.
const USUAL_PATHS: [&str; 6] = [
    "/openapi.json",
    "/openapi/v1.json",
    "/swagger/v1/swagger.json",
    "/v3/api-docs",
    "/swagger.json",
    "/api-json",
];

/// Reason for a missing document. Every caller of the function can see it, so it contains no
/// address.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(
        "the function has no document at the usual paths: set SlimFaas/OpenApi to its path, or to \
         none"
    )]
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

/// Fetches a function's document and normalizes it. The request neither takes a slot nor keeps the
/// function awake. The parsed document may take `memory` bytes. Parsing blocks the thread.
pub(super) async fn fetch(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    location: &ApiDocumentPath,
    memory: usize,
) -> Result<Vec<u8>, FetchError> {
    let fetching = async {
        match location {
            ApiDocumentPath::At(path) => fetch_path(connector, endpoint, path, memory).await,
            ApiDocumentPath::Usual => search_usual_paths(connector, endpoint, memory).await,
            ApiDocumentPath::Nowhere => Err(FetchError::NotFound),
        }
    };
    timeout(TIMEOUT, fetching)
        .await
        .unwrap_or(Err(FetchError::Timeout))
}

/// Returns the first valid document at one of the usual paths.
async fn search_usual_paths(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    memory: usize,
) -> Result<Vec<u8>, FetchError> {
    let mut last_error = FetchError::NotFound;

    for path in USUAL_PATHS {
        match fetch_path(connector, endpoint, path, memory).await {
            // A function serves at most a few of these paths.
            Err(FetchError::Status(_)) => {}
            // Single-page applications answer every path with a page.
            Err(FetchError::InvalidDocument(reason)) if reason != InvalidDocument::TooComplex => {
                last_error = reason.into();
            }
            result => return result,
        }
    }

    Err(last_error)
}

async fn fetch_path(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    path: &str,
    memory: usize,
) -> Result<Vec<u8>, FetchError> {
    // A parsed document takes many times the size of its text.
    let bytes_max = DOCUMENT_BYTES_MAX.min(memory / 8);
    let body = get_body(connector, endpoint, path, bytes_max).await?;
    Ok(normalize(&body, bytes_max, memory)?)
}

/// Returns the normal form. Storing that form charges a document for its expanded size, so that the
/// budget of stored documents also limits the work of a merge.
fn normalize(text: &[u8], bytes_max: usize, memory: usize) -> Result<Vec<u8>, InvalidDocument> {
    let _parsing = PARSING.lock();
    let normal = ApiDocument::read(text, memory)?.into_text().into_bytes();
    if normal.len() > bytes_max {
        return Err(InvalidDocument::TooComplex);
    }

    // A merge must be able to read the normal form within the same memory.
    ApiDocument::read(&normal, memory)?;
    Ok(normal)
}

/// Sends a GET request on a dedicated connection, and returns the response body. Fails unless the
/// status is 200.
async fn get_body(
    connector: &UpstreamConnector,
    endpoint: &Endpoint,
    path: &str,
    bytes_max: usize,
) -> Result<Bytes, FetchError> {
    let stream = connector
        .connect(&endpoint.url, endpoint.protocol, TIMEOUT)
        .await
        .map_err(FetchError::Connection)?;
    // No document can be served at a path that is not a valid URI.
    let request = document_request(endpoint, path).map_err(|_not_a_uri| FetchError::NotFound)?;

    // The arms differ in the type of the stream: HTTP/2 is wrapped to limit its frames.
    let protocol = endpoint.protocol;
    let mut response = match protocol {
        UpstreamProtocol::Http1 => client::open(stream, protocol, BUFFER_BYTES, request).await?,
        UpstreamProtocol::H2c => {
            let stream = LimitedHttp2::to_function(stream);
            client::open(stream, protocol, BUFFER_BYTES, request).await?
        }
    };
    if response.status != StatusCode::OK {
        return Err(FetchError::Status(response.status));
    }

    response
        .bytes(bytes_max)
        .await
        .map_err(|_error| FetchError::Body(bytes_max))
}

fn document_request(endpoint: &Endpoint, path: &str) -> http::Result<Request<Full<Bytes>>> {
    let path = format!("{}{path}", endpoint.url.path.as_deref().unwrap_or_default());
    let request = match endpoint.protocol {
        UpstreamProtocol::Http1 => {
            Request::get(path).header(header::HOST, endpoint.authority.clone())
        }
        UpstreamProtocol::H2c => Request::get(format!("{}{path}", endpoint.url.origin())),
    };

    request
        .header(header::ACCEPT, "application/json")
        .header(header::USER_AGENT, "slimfaas-openapi")
        .body(Full::default())
}
