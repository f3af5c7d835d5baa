//! `bare-proxy LISTEN UPSTREAM`: the least that a proxy with hyper on both sides can cost, as a
//! yardstick for `bench sync`. It has one thread, and no limits, timeouts, access control or
//! metrics.
#![expect(
    clippy::disallowed_methods,
    reason = "the yardstick supervises no task"
)]

use std::collections::VecDeque;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONNECTION, HOST, HeaderName, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The connections to the upstream. Some still carry the body of a response.
static POOL: Mutex<VecDeque<SendRequest<Incoming>>> = Mutex::new(VecDeque::new());

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let listener = TcpListener::bind(arguments.next().context("missing LISTEN")?).await?;
    let upstream = arguments.next().context("missing UPSTREAM")?.parse()?;

    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(async move {
            let service = service_fn(move |request| forward(request, upstream));
            Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service)
                .await
        });
    }
}

async fn forward(
    mut request: Request<Incoming>,
    upstream: SocketAddr,
) -> Result<Response<Incoming>> {
    let target = request.uri().path_and_query().context("no path")?.as_str();
    let inner = target
        .strip_prefix("/function/bench")
        .context("no function")?;
    *request.uri_mut() = inner.parse()?;
    *request.version_mut() = Version::HTTP_11;

    let headers = request.headers_mut();
    headers.remove(CONNECTION);
    headers.insert(HOST, HeaderValue::from_static("bench"));
    headers.append(X_FORWARDED_FOR, HeaderValue::from_static("127.0.0.1"));

    let mut sender = match take_idle() {
        Some(sender) => sender,
        None => connect(upstream).await?,
    };
    let mut response = sender.send_request(request).await?;
    POOL.lock().push_back(sender);

    response.headers_mut().remove(CONNECTION);
    Ok(response)
}

fn take_idle() -> Option<SendRequest<Incoming>> {
    let mut pool = POOL.lock();
    while pool.front()?.is_closed() {
        pool.pop_front();
    }

    let index = pool.iter().position(SendRequest::is_ready)?;
    pool.remove(index)
}

async fn connect(upstream: SocketAddr) -> Result<SendRequest<Incoming>> {
    let stream = TcpStream::connect(upstream).await?;
    stream.set_nodelay(true)?;

    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}
