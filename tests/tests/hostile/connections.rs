//! Clients that hold connections, file descriptors or slots cannot starve other clients.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use slimfaas_tests::backend::Backend;
use slimfaas_tests::gateway::{Fixed, Gateway, start_example};
use slimfaas_tests::http1::{Answer, Connection, header, status_of};
use slimfaas_tests::wait::eventually;

/// The attacker's address; other clients have 127.0.0.1.
pub(super) const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const CLIENT: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// Timeout for a response or a state on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

const CALL: &str = "GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n";
const UPGRADE: &str =
    "GET /function/f/chat HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";

/// Connects from `source`, with a read timeout.
pub(super) fn connect(source: Ipv4Addr, gateway: SocketAddr) -> Result<Connection> {
    let connection = Connection::open_from(source.into(), gateway)?;
    connection.stream().set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

fn open(source: Ipv4Addr, gateway: &Gateway) -> Result<Connection> {
    connect(source, gateway.address)
}

/// Starts a gateway with a connection limit. No timeout frees a connection during a test.
fn limited(function: &Backend, connections: usize) -> Result<Gateway> {
    Fixed::at(function.address)
        .set("SlimFaas__Limits__Connections", connections)
        .set("SlimFaas__Limits__HeadersTimeoutSeconds", 3600)
        .start()
}

/// Sends one request on a new connection.
fn request(source: Ipv4Addr, gateway: &Gateway, target: &str) -> Result<Answer> {
    let mut connection = open(source, gateway)?;
    connection.send(format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n"))?;
    connection.answer()
}

/// Starts a function that echoes on upgraded connections, never answers `/held`, and answers `/big`
/// with 32 MiB.
fn function() -> Result<Backend> {
    Backend::raw(|mut stream, head| {
        // The tests break connections on purpose.
        let _ended = if head.contains("upgrade: websocket") {
            let switch = b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
            stream.write_all(switch).and_then(|()| echo(&mut stream))
        } else if head.starts_with("GET /held") {
            stream.read(&mut [0]).map(drop)
        } else if head.starts_with("GET /big") {
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", 32 << 20);
            let mut pieces = (0..512).map(|_| [b'a'; 64 << 10]);
            stream
                .write_all(head.as_bytes())
                .and_then(|()| pieces.try_for_each(|piece| stream.write_all(&piece)))
        } else {
            stream.write_all(
                b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\nconnection: close\r\n\r\nserved",
            )
        };
    })
}

fn echo(stream: &mut std::net::TcpStream) -> std::io::Result<()> {
    let mut buffer = [0; 64];
    loop {
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            read => stream.write_all(&buffer[..read])?,
        }
    }
}

/// Opens an HTTP/2 connection whose streams have a receive window of `window` bytes.
pub(super) async fn http2<B>(
    source: Ipv4Addr,
    address: SocketAddr,
    window: u32,
) -> Result<SendRequest<B>>
where
    B: hyper::body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from((source, 0)))?;
    let stream = TokioIo::new(socket.connect(address).await?);
    let mut builder = Builder::new(TokioExecutor::new());
    let (sender, connection) = builder
        .initial_stream_window_size(window)
        .handshake(stream)
        .await?;
    tokio::spawn(connection);
    Ok(sender)
}

fn get(target: &str) -> Result<Request<Full<Bytes>>> {
    Ok(Request::get(format!("http://h{target}")).body(Full::default())?)
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("no runtime")
}

#[test]
fn idle_connections_are_evicted_for_other_clients() -> Result<()> {
    const LIMIT: usize = 40;
    let function = function()?;
    let gateway = limited(&function, LIMIT)?;
    let mut kept = open(CLIENT, &gateway)?;
    for (what, sent, is_answered) in [
        ("idle", CALL, true),
        ("half a head", "GET /function/f/x HTTP/1.1\r\nX: ", false),
        ("nothing", "", false),
    ] {
        let mut held = Vec::new();
        for number in 0..2 * LIMIT {
            let mut connection = open(ATTACKER, &gateway)?;
            connection.send(sent)?;
            if is_answered {
                assert_eq!(
                    connection
                        .answer()
                        .with_context(|| format!("{what} {number}"))?
                        .text(),
                    "served"
                );
            }
            held.push(connection);
        }
        for _ in 0..LIMIT {
            assert_eq!(
                request(CLIENT, &gateway, "/function/f/x")
                    .context(what)?
                    .text(),
                "served"
            );
        }
        assert_eq!(request(CLIENT, &gateway, "/health")?.status, 200);
        // A connection of a client that holds few is not closed for one that holds many.
        kept.send(CALL)?;
        assert_eq!(
            kept.answer()
                .with_context(|| format!("kept beside {what}"))?
                .text(),
            "served"
        );
    }
    assert!(gateway.metric("slimfaas_budget_used", &["budget=\"connections\""])? <= LIMIT as u64);
    assert!(
        gateway.metric("slimfaas_budget_revoked_total", &["budget=\"connections\""])?
            >= LIMIT as u64
    );
    Ok(())
}

#[test]
fn probes_are_answered_while_all_connections_are_in_use() -> Result<()> {
    const LIMIT: usize = 4;
    let function = function()?;
    let gateway = limited(&function, LIMIT)?;
    let mut busy = Vec::new();
    for number in 1..=LIMIT {
        let mut connection = open(CLIENT, &gateway)?;
        connection.send("GET /function/f/held HTTP/1.1\r\nHost: h\r\n\r\n")?;
        busy.push(connection);
        // A connection whose request was not read yet may give way to the next one.
        eventually("in use", TIMEOUT, || {
            Ok((function.requests().len() == number).then_some(()))
        })?;
    }
    // More connections than the reserve for probes holds.
    let silent = (0..100)
        .map(|_| open(CLIENT, &gateway))
        .collect::<Result<Vec<_>>>()?;
    for probe in ["/health", "/ready"] {
        let answer = request(CLIENT, &gateway, probe).context(probe)?;
        assert_eq!(
            (answer.status, answer.header("connection")),
            (200, Some("close")),
            "{probe}"
        );
    }
    let refused = request(CLIENT, &gateway, "/function/f/x")?;
    assert_eq!(
        (refused.status, refused.header("connection")),
        (503, Some("close"))
    );
    assert!(
        refused.text().contains("too-many-connections"),
        "{}",
        refused.text()
    );
    let refused = request(CLIENT, &gateway, "/async-function/f/x")?;
    assert_eq!(
        (refused.status, refused.header("retry-after")),
        (429, Some("1"))
    );
    drop((silent, busy));
    eventually("room again", TIMEOUT, || {
        Ok((request(CLIENT, &gateway, "/function/f/x")?.status == 200).then_some(()))
    })
}

#[test]
fn active_connections_are_evicted_only_for_a_client_with_fewer() -> Result<()> {
    const LIMIT: usize = 6;
    let function = function()?;
    let gateway = limited(&function, LIMIT)?;
    let mut chats = Vec::new();
    for _ in 0..LIMIT {
        let mut chat = open(CLIENT, &gateway)?;
        chat.send(UPGRADE)?;
        assert_eq!(status_of(&chat.head()?)?, 101);
        chats.push(chat);
    }
    let lives = |chat: &mut Connection| chat.send("x").and_then(|()| chat.bytes(1)).is_ok();
    assert_eq!(
        request(CLIENT, &gateway, "/function/f/x")?.status,
        503,
        "the same client gets no more"
    );
    assert_eq!(
        chats
            .iter_mut()
            .filter_map(|chat| lives(chat).then_some(()))
            .count(),
        LIMIT
    );
    assert_eq!(
        request(ATTACKER, &gateway, "/function/f/x")?.text(),
        "served",
        "another client gets its share"
    );
    assert_eq!(
        chats
            .iter_mut()
            .filter_map(|chat| lives(chat).then_some(()))
            .count(),
        LIMIT - 1
    );
    eventually("the closed one's slot is free", TIMEOUT, || {
        let in_flight = gateway.metric("slimfaas_function_requests_in_flight", &[])?;
        Ok((in_flight == LIMIT as u64 - 1).then_some(()))
    })
}

#[test]
fn http2_requests_leave_descriptors_for_others() -> Result<()> {
    const FILES: u32 = 400;
    let function = function()?;
    let gateway = Fixed::at(function.address).files(FILES).start()?;
    runtime()?.block_on(async {
        let mut connections = Vec::new();
        for _ in 0..4 {
            let mut sender = http2(ATTACKER, gateway.address, 65_535).await?;
            for _ in 0..200 {
                let sending = sender.send_request(get("/function/f/held")?);
                tokio::spawn(sending);
            }
            connections.push(sender);
        }
        let mut most = 0;
        for _ in 0..80 {
            // The attacker's connections go on sending meanwhile.
            tokio::time::sleep(Duration::from_millis(20)).await;
            most = most.max(gateway.open_files()?);
            let answers = tokio::task::spawn_blocking({
                let address = gateway.address;
                move || {
                    let mut connection = connect(CLIENT, address)?;
                    connection.send(CALL)?;
                    let served = connection.answer()?.status;
                    let mut probe = connect(CLIENT, address)?;
                    probe.send("GET /health HTTP/1.1\r\nHost: h\r\n\r\n")?;
                    Ok::<_, anyhow::Error>((served, probe.answer()?.status))
                }
            });
            assert_eq!(answers.await??, (200, 200));
        }
        assert!(
            most < FILES as usize * 7 / 8,
            "{most} of {FILES} descriptors are open"
        );
        Ok(())
    })
}

/// Starts a gateway whose function has one slot, and whose clients may stop reading for at most a
/// second.
fn one_slot(function: &Backend) -> Result<Gateway> {
    Fixed::new()
        .function(
            "f",
            format!("http://{}", function.address),
            &json!({ "SlimFaas/NumberParallelRequest": "1", "SlimFaas/LimitSynchronousCalls": "true" }),
        )
        .set("SlimFaas__Limits__ResponseBytesPerSecond", "1MiB")
        .set("SlimFaas__Limits__ResponseRateGraceSeconds", 1)
        .start()
}

#[test]
fn an_unread_response_releases_its_slot() -> Result<()> {
    let function = function()?;
    let gateway = one_slot(&function)?;
    let mut silent = open(ATTACKER, &gateway)?;
    silent.send("GET /function/f/big HTTP/1.1\r\nHost: h\r\n\r\n")?;
    assert_eq!(status_of(&silent.head()?)?, 200);
    assert_eq!(request(CLIENT, &gateway, "/function/f/x")?.text(), "served");
    assert_eq!(
        gateway.metric("slimfaas_responses_not_taken_total", &[])?,
        1
    );
    Ok(())
}

#[test]
fn an_unread_http2_response_ends_without_the_others_of_its_connection() -> Result<()> {
    let function = function()?;
    let gateway = one_slot(&function)?;
    for window in [0, 65_535] {
        let before = gateway.metric("slimfaas_responses_not_taken_total", &[])?;
        runtime()?.block_on(async {
            let mut sender = http2(ATTACKER, gateway.address, window).await?;
            let silent = sender.send_request(get("/function/f/big")?).await?;
            let waiting =
                tokio::time::timeout(TIMEOUT, sender.send_request(get("/function/f/x")?)).await;
            assert_eq!(
                waiting.context("the slot does not come back")??.status(),
                StatusCode::OK
            );
            assert!(silent.into_body().collect().await.is_err(), "it is reset");
            Ok::<_, anyhow::Error>(())
        })?;
        assert_eq!(
            gateway.metric("slimfaas_responses_not_taken_total", &[])?,
            before + 1,
            "window {window}"
        );
    }
    Ok(())
}

#[test]
fn a_websocket_whose_client_vanished_gives_its_slot_back() -> Result<()> {
    /// Drops every packet that arrives for a socket (`BPF_RET` with 0), so that its peer gets no
    /// more answers.
    const DROP_ALL: socket2::SockFilter = socket2::SockFilter::new(6, 0, 0, 0);
    let function = function()?;
    let gateway = one_slot(&function)?;
    let mut vanished = open(ATTACKER, &gateway)?;
    vanished.send(UPGRADE)?;
    assert_eq!(status_of(&vanished.head()?)?, 101);
    socket2::SockRef::from(vanished.stream()).attach_filter(&[DROP_ALL])?;
    assert_eq!(request(CLIENT, &gateway, "/function/f/x")?.text(), "served");
    Ok(())
}

/// The function pauses, not the client.
#[test]
fn streams_with_long_pauses_live_on() -> Result<()> {
    const PAUSE: Duration = Duration::from_secs(4);
    let function = Backend::raw(|mut stream, head| {
        let _ended = if head.contains("upgrade: websocket") {
            let switch = b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
            stream.write_all(switch).and_then(|()| echo(&mut stream))
        } else {
            let head = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n";
            let event =
                |mut stream: &std::net::TcpStream| stream.write_all(b"9\r\ndata: a\n\n\r\n");
            (&stream)
                .write_all(head)
                .and_then(|()| event(&stream))
                .and_then(|()| {
                    std::thread::sleep(PAUSE);
                    event(&stream).and_then(|()| stream.write_all(b"0\r\n\r\n"))
                })
        };
    })?;
    let gateway = Fixed::at(function.address)
        .set("SlimFaas__Limits__ResponseBytesPerSecond", "1MiB")
        .set("SlimFaas__Limits__ResponseRateGraceSeconds", 1)
        .start()?;
    let mut chat = open(CLIENT, &gateway)?;
    chat.send(UPGRADE)?;
    assert_eq!(status_of(&chat.head()?)?, 101);
    let mut events = open(CLIENT, &gateway)?;
    events.send("GET /function/f/events HTTP/1.1\r\nHost: h\r\n\r\n")?;
    assert_eq!(
        header(&events.head()?, "content-type"),
        Some("text/event-stream")
    );
    let over_http2 = runtime()?.block_on(async {
        let mut sender = http2(CLIENT, gateway.address, 65_535).await?;
        let response = sender.send_request(get("/function/f/events")?).await?;
        Ok::<_, anyhow::Error>(response.into_body().collect().await?.to_bytes())
    })?;
    let both = b"data: a\n\ndata: a\n\n";
    assert_eq!(&over_http2[..], both);
    let mut over_http1 = Vec::new();
    while let Some(event) = events.chunk()? {
        over_http1.extend(event);
    }
    assert_eq!(over_http1, both);
    chat.send("still here")?;
    assert_eq!(chat.bytes(10)?, b"still here");
    Ok(())
}

/// The calls of all clients share the flow-control window of a connection to the function.
#[test]
fn unread_responses_do_not_stall_other_calls_of_an_http2_function() -> Result<()> {
    const BYTES: usize = 4 << 20;
    let (function, _scratch) = start_example("f")?;
    let url = format!("http://{}", function.address);
    let gateway = Fixed::new()
        .function("f", url, &json!({"SlimFaas/AppProtocol": "h2c"}))
        .set("SlimFaas__TrafficThreads", 1)
        .set("SlimFaas__Limits__ResponseBytesPerSecond", 0)
        .start()?;
    let target = format!("/function/f/download?bytes={BYTES}");

    let runtime = super::responses::runtime()?;
    let _unread = runtime.block_on(async {
        let mut attacker = http2::<Full<Bytes>>(ATTACKER, gateway.address, 1).await?;
        let mut responses = Vec::new();
        for _ in 0..80 {
            let download = Request::get(format!("http://h{target}")).body(Full::default())?;
            responses.push(tokio::time::timeout(TIMEOUT, attacker.send_request(download)).await??);
        }
        anyhow::Ok((attacker, responses))
    })?;

    assert_eq!(request(CLIENT, &gateway, &target)?.body.len(), BYTES);
    Ok(())
}
