//! A small HTTP server for the probes and metrics of the agent and the Kafka connector.
//!
//! Any pod can connect, and the kubelet kills a container whose probes fail. A full server
//! therefore closes a connection of its largest client, so that no probe waits in the accept queue.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::TcpListener;

/// Maximum number of open connections; only scrapers and probes need one.
const CONNECTIONS_MAX: usize = 64;
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection, also of one whose client does not read.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Retry delay after a failed accept, for example when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

struct StatusConnection {
    client: IpAddr,
    task: AbortHandle,
}

/// Serves until it is dropped. `handler` returns the status and the text for a path.
pub async fn serve(
    listener: TcpListener,
    handler: impl Fn(&str) -> (StatusCode, String) + Clone + Send + 'static,
) {
    let service = service_fn(move |request: Request<_>| {
        let (status, text) = handler(request.uri().path());
        std::future::ready(Ok::<_, !>(text_response(status, text)))
    });
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT);

    let mut tasks = JoinSet::new();
    let mut open = Vec::new();
    loop {
        tokio::select! {
            biased; // reaping comes first, since closed connections still count against the limit
            Some(_) = tasks.join_next() => {}
            // Beyond the limit, this waits only until the evicted connection has closed.
            accepted = listener.accept(), if tasks.len() <= CONNECTIONS_MAX => match accepted {
                Ok((stream, address)) => {
                    let io = TokioIo::new(stream);
                    let connection = server.serve_connection(io, service.clone());
                    let task = tasks.spawn(timeout(CONNECTION_TIMEOUT, connection));
                    open.push(StatusConnection { client: address.ip(), task });
                    evict_excess(&mut open);
                }
                // Usually a lack of file descriptors; an immediate retry would spin.
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

/// Closes one connection if there are too many. `open` is ordered from the oldest to the newest.
fn evict_excess(open: &mut Vec<StatusConnection>) {
    open.retain(|connection| !connection.task.is_finished());
    if open.len() <= CONNECTIONS_MAX {
        return;
    }

    let clients: Vec<IpAddr> = open.iter().map(|connection| connection.client).collect();
    if let Some(index) = first_of_largest_client(&clients) {
        open.remove(index).task.abort();
    }
}

/// Returns the first position of the address that occurs most often.
fn first_of_largest_client(clients: &[IpAddr]) -> Option<usize> {
    (0..clients.len()).min_by_key(|&index| {
        let connections = clients.iter().filter(|&&other| other == clients[index]);
        Reverse(connections.count())
    })
}

fn text_response(status: StatusCode, text: String) -> Response<String> {
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

    let mut response = Response::new(text);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::net::{TcpStream, listen};

    #[tokio::test]
    async fn answers_a_probe_behind_silent_connections() {
        let listener = listen(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = listener.local_addr().unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        let mut server = JoinSet::new();
        server.spawn(serve(listener, |_path| (StatusCode::OK, String::new())));

        // In the accept queue, the probe would wait for five timeouts.
        let mut silent = Vec::new();
        for _ in 0..5 * CONNECTIONS_MAX {
            silent.push(TcpStream::connect(address).await.unwrap());
        }

        let mut probe = TcpStream::connect(address).await.unwrap();
        let request = b"GET /health HTTP/1.1\r\nhost: pod\r\nconnection: close\r\n\r\n";
        probe.write_all(request).await.unwrap();
        let mut response = String::new();
        let reading = timeout(HEAD_TIMEOUT * 4, probe.read_to_string(&mut response));
        reading.await.unwrap().unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        drop(silent);
    }

    #[test]
    fn evicts_the_oldest_connection_of_the_largest_client() {
        for (hosts, expected) in [([1, 2, 2, 2], 1), ([1, 2, 3, 3], 2), ([1, 2, 3, 4], 0)] {
            let clients = hosts.map(|host: u8| IpAddr::from([10, 0, 0, host]));
            assert_eq!(first_of_largest_client(&clients), Some(expected));
        }
    }
}
