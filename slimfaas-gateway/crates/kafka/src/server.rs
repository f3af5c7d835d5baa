//! Serves `/metrics` and `/health`.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use slimfaas_runtime::drain::Watch;
use slimfaas_runtime::net::{self, TcpListener};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::metrics::ConnectorMetrics;

const CONNECTIONS_MAX: usize = 64;
/// Maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Listens on all addresses, with IPv6 if the machine supports it.
pub(crate) fn listen(port: u16) -> io::Result<std::net::TcpListener> {
    net::listen(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
        .or_else(|_| net::listen(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))))
}

pub(crate) async fn run(
    listener: std::net::TcpListener,
    metrics: Arc<ConnectorMetrics>,
    mut stop: Watch,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.signaled() => return Ok(()),
            Some(_ended) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                let Ok((stream, _peer)) = accepted else {
                    // Mostly too many open files.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                };
                let metrics = Arc::clone(&metrics);
                let service = service_fn(move |request| {
                    let response = respond(&request, &metrics);
                    async move { Ok::<_, Infallible>(response) }
                });
                let mut server = http1::Builder::new();
                let connection = server.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service);
                connections.spawn(async move { timeout(CONNECTION_TIMEOUT, connection).await.is_ok() });
            }
        }
    }
}

fn respond(request: &Request<Incoming>, metrics: &ConnectorMetrics) -> Response<Full<Bytes>> {
    let text = match request.uri().path() {
        "/metrics" => metrics.text(),
        "/health" => "OK".to_owned(),
        _ => {
            let mut response = Response::default();
            *response.status_mut() = StatusCode::NOT_FOUND;
            return response;
        }
    };
    let mut response = Response::new(Full::new(text.into()));
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}
