//! Functions whose responses are too large, never end, or never come.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{self, Answer, Connection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use super::fragments;

const HEAD: &str = "HTTP/1.1 200 OK\r\n";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n";

/// Pause between the pieces of an endless response, which leaves CPU to other tests.
const PAUSE: Duration = Duration::from_millis(50);

/// The function that sends [`LARGE_BODY`] as fast as HTTP/2 flow control allows.
const HTTP2_DOWNLOAD: &str = "h2-download";
static LARGE_BODY: [u8; 8 << 20] = [0; 8 << 20];

/// The function that [`fragments::serve`] implements.
const HTTP2_FRAGMENTS: &str = "h2-fragments";

/// A function that responds with `start`, and then repeats `piece`. It subscribes to the event of
/// its name, and speaks HTTP/2 if that starts with `h2-`.
pub(super) struct HostileFunction {
    pub(super) name: &'static str,
    start: String,
    piece: String,
    pub(super) connections: AtomicUsize,
}

fn function(
    name: &'static str,
    start: impl Into<String>,
    piece: impl Into<String>,
) -> Arc<HostileFunction> {
    Arc::new(HostileFunction {
        name,
        start: start.into(),
        piece: piece.into(),
        connections: AtomicUsize::new(0),
    })
}

/// Returns the functions whose responses exceed a limit.
pub(super) fn over_the_limits() -> Vec<Arc<HostileFunction>> {
    let text = "x".repeat(60_000);
    vec![
        function("endless-header", format!("{HEAD}x: "), &text),
        function("endless-headers", HEAD, "x: y\r\n".repeat(1000)),
        function("endless-reason", "HTTP/1.1 200 ", &text),
        function("empty-lines", "", "\r\n".repeat(30_000)),
        function(
            "interim",
            "",
            "HTTP/1.1 103 Early Hints\r\n\r\n".repeat(2000),
        ),
        function("endless-extension", format!("{CHUNKED}\r\n1;"), &text),
        function("endless-trailer", format!("{CHUNKED}\r\n0\r\nx: "), &text),
        // HEADERS frames of stream 1 with a literal status; then one without END_HEADERS, and empty
        // CONTINUATIONs.
        function(
            "h2-interim",
            "",
            "\0\0\x05\x01\x04\0\0\0\x01\x08\x03103".repeat(5000),
        ),
        function(
            "h2-continuation",
            "\0\0\x05\x01\0\0\0\0\x01\x08\x03200",
            "\0\0\0\x09\0\0\0\0\x01".repeat(5000),
        ),
    ]
}

/// Returns the functions whose responses are valid, and hold as much as they can.
pub(super) fn within_the_limits() -> Vec<Arc<HostileFunction>> {
    let text = "x".repeat(60_000);
    vec![
        function("silent", "", ""),
        function(
            "unfinished-head",
            format!("{HEAD}x: {}", &text[..16_000]),
            "",
        ),
        function(
            "large-head",
            format!("{CHUNKED}x: {text}\r\n\r\n"),
            "1\r\nx\r\n",
        ),
        function("endless-body", format!("{HEAD}\r\n"), &text),
        function(
            "tiny-chunks",
            format!("{CHUNKED}\r\n"),
            "1\r\nx\r\n".repeat(100),
        ),
        function(
            "tunnel",
            "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\n\r\n",
            &text,
        ),
        function(
            "redirect",
            "HTTP/1.1 307 x\r\nlocation: /x\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
            "",
        ),
        function(
            "long-redirect",
            format!("HTTP/1.1 307 x\r\nlocation: /{text}\r\ncontent-length: 0\r\n\r\n"),
            "",
        ),
        function("h2-silent", "", ""),
        function(HTTP2_DOWNLOAD, "", ""),
        function(HTTP2_FRAGMENTS, "", ""),
    ]
}

impl HostileFunction {
    /// Serves the function on `runtime`, and adds it to a gateway. No timeout ends its calls during
    /// a test.
    pub(super) fn add_to<'a>(
        self: &Arc<Self>,
        gateway: Fixed<'a>,
        runtime: &Runtime,
    ) -> Result<Fixed<'a>> {
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let (url, function) = (
            format!("http://{}", listener.local_addr()?),
            Arc::clone(self),
        );
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&function).serve(stream));
            }
        });
        let policy = json!({"HttpTimeout": 600, "TimeoutRetries": []});
        let annotations = json!({
            "SlimFaas/AppProtocol": if self.is_http2() { "h2c" } else { "http1" },
            "SlimFaas/OpenApi": "none",
            "SlimFaas/SubscribeEvents": self.name,
            "SlimFaas/Configuration": json!({"DefaultSync": policy, "DefaultPublish": policy}).to_string(),
        });
        Ok(gateway.function(self.name, url, &annotations))
    }

    fn is_http2(&self) -> bool {
        self.name.starts_with("h2-")
    }

    async fn serve(self: Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        if self.name == HTTP2_FRAGMENTS {
            return fragments::serve(stream).await;
        }
        if self.name == HTTP2_DOWNLOAD {
            let service =
                hyper::service::service_fn(|_request: http::Request<hyper::body::Incoming>| {
                    std::future::ready(Ok::<_, !>(http::Response::new(Full::new(
                        Bytes::from_static(&LARGE_BODY),
                    ))))
                });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            return server
                .serve_connection(TokioIo::new(stream), service)
                .await
                .map_err(io::Error::other);
        }
        if self.is_http2() {
            accept_http2_request(&mut stream).await?;
        } else {
            stream.read_u8().await?;
        }
        stream.write_all(self.start.as_bytes()).await?;
        if self.piece.is_empty() {
            return tokio::io::copy(&mut stream, &mut tokio::io::sink())
                .await
                .map(drop);
        }
        loop {
            stream.write_all(self.piece.as_bytes()).await?;
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Sends empty SETTINGS, and skips the preface and all frames up to the first HEADERS.
async fn accept_http2_request(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await?;
    stream.read_exact(&mut [0; 24]).await?;
    let mut header = [0; 9];
    while header[3] != 1 {
        stream.read_exact(&mut header).await?;
        stream
            .read_exact(&mut vec![
                0;
                usize::from(u16::from_be_bytes([
                    header[1], header[2]
                ]))
            ])
            .await?;
    }
    Ok(())
}

pub(super) fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
}

fn publish(gateway: &Gateway, event: &str, prefer: &str) -> Result<Answer> {
    let head = format!(
        "POST /publish-event/{event} HTTP/1.1\r\nHost: h\r\nPrefer: {prefer}\r\nContent-Length: 60000"
    );
    http1::request(
        gateway.address,
        &format!("{head}\r\n\r\n{}", "x".repeat(60_000)),
    )
}

/// Publishes an event, and returns the outcomes in the order of the subscribers' names.
fn outcomes(gateway: &Gateway, event: &str) -> Result<Vec<Value>> {
    let report: Value =
        serde_json::from_slice(&publish(gateway, event, "return=representation")?.body)?;
    let deliveries = report["Deliveries"]
        .as_array()
        .with_context(|| report.to_string())?;
    Ok(deliveries
        .iter()
        .map(|delivery| delivery["Outcome"].clone())
        .collect())
}

#[test]
fn responses_over_a_limit_fail_without_a_timeout() -> Result<()> {
    let (runtime, functions) = (runtime()?, over_the_limits());
    let gateway = functions.iter().try_fold(Fixed::new(), |fixed, function| {
        function.add_to(fixed, &runtime)
    })?;
    let gateway = gateway
        .set("SlimFaas__Limits__ConnectTimeoutSeconds", 60)
        .start_ready()?;
    let check = |function: &HostileFunction| -> Result<()> {
        let mut client = Connection::open(gateway.address)?;
        client.send(format!(
            "GET /function/{}/x HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n",
            function.name
        ))?;
        let response = String::from_utf8(client.rest()?)?;
        let is_truncated =
            function.start.starts_with(CHUNKED) && !response.ends_with("\n0\r\n\r\n");
        ensure!(
            is_truncated || response.contains("response-failed"),
            "the call got {response:?}"
        );
        let outcomes = outcomes(&gateway, function.name)?;
        ensure!(outcomes == ["failed"], "the event got {outcomes:?}");
        Ok(())
    };
    let failures: Vec<_> = functions
        .iter()
        .filter_map(|case| check(case).context(case.name).err())
        .collect();
    ensure!(failures.is_empty(), "{failures:#?}\n{}", gateway.log());
    Ok(())
}

/// All calls have one address, as behind an ingress.
#[test]
fn a_function_that_hangs_leaves_connections_for_others() -> Result<()> {
    const LIMIT: usize = 80;
    let ((hanging, _latch), healthy) = (Backend::blocked()?, Backend::start(|_| ok("done"))?);
    let gateway = Fixed::at(hanging.address).function(
        "healthy",
        format!("http://{}", healthy.address),
        &json!({}),
    );
    let gateway = gateway
        .set("SlimFaas__Limits__Connections", LIMIT)
        .start()?;
    let mut held = Vec::new();
    while held.len() < LIMIT / 8 * 7 {
        let mut connection = Connection::open(gateway.address)?;
        connection.send("GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
        held.push(connection);
        hanging.wait_for_requests(held.len())?;
    }
    for _ in 0..LIMIT {
        // Rejected clients keep their connections, which fill the budget.
        let mut connection = Connection::open(gateway.address)?;
        connection.send("GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
        assert_eq!(connection.answer()?.status, 503);
        held.push(connection);
        assert_eq!(gateway.get("/function/healthy/x")?.status, 200);
    }
    Ok(())
}

#[test]
fn waiting_publishers_leave_connections_for_others() -> Result<()> {
    let ((hanging, _latch), (other, _other_latch)) = (Backend::blocked()?, Backend::blocked()?);
    let gateway = Fixed::at(other.address)
        .function(
            "hanging",
            format!("http://{}", hanging.address),
            &json!({"SlimFaas/SubscribeEvents": "own"}),
        )
        .set("SlimFaas__Limits__Connections", 80)
        .start_ready()?;
    let mut held = Vec::new();
    let mut hold = |target: &str, count: usize| -> Result<()> {
        for _ in 0..count {
            let mut connection = Connection::open(gateway.address)?;
            connection.send(format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n"))?;
            held.push(connection);
        }
        Ok(())
    };
    hold("/publish-event/own", 66)?;
    gateway.wait_for_metric("slimfaas_events_published_total", &[], 66)?;
    // These reach into the last eighth.
    hold("/function/f/x", 6)?;
    other.wait_for_requests(6)?;
    assert_eq!(publish(&gateway, "own", "respond-async")?.status, 429);
    Ok(())
}

#[test]
fn a_subscriber_that_hangs_leaves_memory_for_other_events() -> Result<()> {
    let ((hanging, _latch), healthy) = (Backend::blocked()?, Backend::start(|_| ok("done"))?);
    let gateway = Fixed::new()
        .function(
            "hanging",
            format!("http://{}", hanging.address),
            &json!({"SlimFaas/SubscribeEvents": "own,both"}),
        )
        .function(
            "healthy",
            format!("http://{}", healthy.address),
            &json!({"SlimFaas/SubscribeEvents": "other,both"}),
        )
        .set("SlimFaas__Limits__MemoryBytes", "76MiB")
        .start_ready()?;
    // Together more than the memory for events.
    for _ in 0..50 {
        publish(&gateway, "own", "respond-async")?;
    }
    assert_eq!(publish(&gateway, "own", "respond-async")?.status, 429);
    assert_eq!(publish(&gateway, "both", "respond-async")?.status, 429);
    assert_eq!(outcomes(&gateway, "other")?, ["delivered"]);
    Ok(())
}
