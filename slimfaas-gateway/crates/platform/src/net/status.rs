//! A small HTTP server for the probes and metrics of the agent and the Kafka connector.

use std::convert::Infallible;
use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::TcpListener;

/// Maximum number of open connections; only scrapers and probes connect.
const CONNECTIONS_MAX: usize = 64;
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection, also of one whose client does not read.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Retry delay after a failed accept, for example when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves until it is dropped. `handler` returns the status and the text for a path.
pub async fn serve(
    listener: TcpListener,
    handler: impl Fn(&str) -> (StatusCode, String) + Clone + Send + 'static,
) {
    let service = service_fn(move |request: Request<_>| {
        let (status, text) = handler(request.uri().path());
        std::future::ready(Ok::<_, Infallible>(text_response(status, text)))
    });
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT);

    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased; // reaping comes first, since closed connections still count against the limit
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _address)) => {
                    let io = TokioIo::new(stream);
                    let connection = server.serve_connection(io, service.clone());
                    connections.spawn(timeout(CONNECTION_TIMEOUT, connection));
                }
                // Usually a lack of file descriptors; an immediate retry would spin.
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

fn text_response(status: StatusCode, text: String) -> Response<String> {
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

    let mut response = Response::new(text);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
