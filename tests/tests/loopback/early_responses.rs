//! Functions that send a complete response before they read the request's body.

use std::sync::mpsc;
use std::time::Duration;

use anyhow::Result;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;

use super::client::{self, Connection};
use super::gateway::{Fixed, Gateway, loopback};

const LIMIT: Duration = Duration::from_secs(60);
const PROTOCOLS: [&str; 2] = ["http1", "h2c"];
const IN_FLIGHT: &str = "slimfaas_function_requests_in_flight";

/// Body size in bytes; more than socket buffers and HTTP/2 windows hold.
const BYTES: usize = 8_000_000;

/// A gateway whose function `f` subscribes to `e`, responds at once, and leaves the request's body
/// to the test.
struct EarlyFunction {
    gateway: Gateway,
    bodies: mpsc::Receiver<Incoming>,
    runtime: tokio::runtime::Handle,
    _dir: Scratch,
}

/// Responds to `/{status}` with that status, and to other paths with 200 after dropping the body.
async fn serve(listener: tokio::net::TcpListener, bodies: mpsc::Sender<Incoming>) {
    while let Ok((stream, _)) = listener.accept().await {
        let bodies = bodies.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let status = request.uri().path()[1..].parse::<u16>().ok();
            if status.is_some() {
                bodies.send(request.into_body()).ok();
            }
            std::future::ready(
                Response::builder()
                    .status(status.unwrap_or(200))
                    .body("early".to_owned()),
            )
        });
        let server = auto::Builder::new(TokioExecutor::new());
        tokio::spawn(
            server
                .serve_connection(TokioIo::new(stream), service)
                .into_owned(),
        );
    }
}

/// Counts the bytes that arrive. After its response, hyper's server ends even a complete body with
/// an error.
async fn length(mut body: Incoming) -> usize {
    let mut bytes = 0;
    while let Some(Ok(frame)) = body.frame().await {
        bytes += frame.data_ref().map_or(0, bytes::Bytes::len);
    }
    bytes
}

impl EarlyFunction {
    fn start(protocol: &str, timeout_secs: u32) -> Result<Self> {
        let server = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let listener = server.block_on(tokio::net::TcpListener::bind(loopback(0)))?;
        let (address, runtime, (sender, bodies)) = (
            listener.local_addr()?,
            server.handle().clone(),
            mpsc::channel(),
        );
        std::thread::spawn(move || server.block_on(serve(listener, sender)));
        let policy = json!({"HttpTimeout": timeout_secs, "TimeoutRetries": []});
        let configuration =
            json!({"DefaultSync": policy, "DefaultAsync": policy, "DefaultPublish": policy});
        let annotations = json!({
            "SlimFaas/AppProtocol": protocol,
            "SlimFaas/Configuration": configuration.to_string(),
            "SlimFaas/SubscribeEvents": "Public:e",
        });
        let dir = Scratch::new("store")?;
        let gateway = Fixed::new()
            .function("f", format!("http://{address}"), &annotations)
            .set("SlimFaas__Store__Directory", dir.path().display())
            .set("SlimFaas__Limits__BodyRateGraceSeconds", 3600)
            .start_ready()?;
        Ok(Self {
            gateway,
            bodies,
            runtime,
            _dir: dir,
        })
    }

    /// Sends a request with a body of [`BYTES`] and this preference.
    fn post(&self, target: &str, prefer: &str) -> Result<client::Answer> {
        let head = format!(
            "POST {target} HTTP/1.1\r\nHost: h\r\nPrefer: {prefer}\r\nContent-Length: {BYTES}\r\n\r\n"
        );
        client::request(self.gateway.address, &(head + &"x".repeat(BYTES)))
    }

    /// Publishes an event, and returns the outcome of its delivery.
    fn publish(&self, path: &str) -> Result<Value> {
        let answer = self.post(&format!("/publish-event/e{path}"), "return=representation")?;
        Ok(serde_json::from_slice::<Value>(&answer.body)?["Deliveries"][0]["Outcome"].take())
    }

    /// Checks that the next call holds its slot until its whole body has been read.
    fn check_upload(&self, send: impl FnOnce() -> Result<()>) -> Result<()> {
        let body = self.bodies.recv_timeout(LIMIT)?;
        self.gateway.wait_for_metric(IN_FLIGHT, &[], 1)?;
        let reading = self
            .runtime
            .spawn(async { tokio::time::timeout(LIMIT, length(body)).await });
        send()?;
        assert_eq!(self.runtime.block_on(reading)??, BYTES);
        self.gateway.wait_for_metric(IN_FLIGHT, &[], 0)
    }
}

#[test]
fn synchronous_uploads_continue_after_the_response() -> Result<()> {
    let body = "x".repeat(BYTES);
    let chunked = format!("{BYTES:x}\r\n{body}\r\n0\r\n\r\n");
    for protocol in PROTOCOLS {
        let function = EarlyFunction::start(protocol, 3600)?;
        let mut connection = Connection::open(function.gateway.address)?;
        for (headers, body) in [
            (format!("Content-Length: {BYTES}"), &body),
            ("Transfer-Encoding: chunked".to_owned(), &chunked),
        ] {
            connection.send(format!(
                "POST /function/f/200 HTTP/1.1\r\nHost: h\r\n{headers}\r\n\r\n"
            ))?;
            assert_eq!(
                connection.answer()?.text(),
                "early",
                "{protocol}, {headers}"
            );
            function.check_upload(|| connection.send(body))?;
        }
    }
    Ok(())
}

#[test]
fn deliveries_continue_after_the_response() -> Result<()> {
    for protocol in PROTOCOLS {
        let function = EarlyFunction::start(protocol, 3600)?;
        for target in ["/async-function/f/200", "/publish-event/e/200"] {
            assert_eq!(function.post(target, "respond-async")?.status, 202);
            function.check_upload(|| Ok(()))?;
        }
        function
            .gateway
            .wait_for_metric("slimfaas_async_succeeded_total", &[], 1)?;
    }
    Ok(())
}

#[test]
fn a_function_may_decline_the_rest_of_the_body() -> Result<()> {
    for protocol in PROTOCOLS {
        let function = EarlyFunction::start(protocol, 3600)?;
        assert_eq!(function.publish("/ignores")?, "delivered", "{protocol}");
        assert_eq!(function.publish("/400")?, "refused", "{protocol}");
    }
    Ok(())
}

#[test]
fn an_upload_that_is_neither_read_nor_declined_times_out() -> Result<()> {
    for protocol in PROTOCOLS {
        let function = EarlyFunction::start(protocol, 1)?;
        assert_eq!(function.publish("/200")?, "timed-out", "{protocol}");
        let mut connection = Connection::open(function.gateway.address)?;
        connection.send("POST /function/f/200 HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n")?;
        connection.answer()?;
        function.gateway.wait_for_metric(IN_FLIGHT, &[], 0)?;
    }
    Ok(())
}
