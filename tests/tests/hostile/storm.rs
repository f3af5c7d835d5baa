//! All resource exhaustion attacks at once, from few and from many connections, while another
//! client is served.
//!
//! Attackers release nothing while that client waits, so a request that they block times out and
//! fails the test. Latencies are printed, not asserted.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Request;
use http_body_util::channel::Channel;
use serde_json::json;
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::Connection;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Notify;

use super::connections::{self, ATTACKER, http2};

/// Environment variable with the duration of each storm, in seconds.
const SECONDS: &str = "SLIMFAAS_STORM_SECONDS";
const SECONDS_DEFAULT: u64 = 20;
/// Minimum number of calls of the other client, however slow the machine is.
const ROUNDS_MIN: usize = 200;

/// Connection limit, nearly twice that of a container with 256 MiB.
const CONNECTIONS: u32 = 2048;
const FILES: u32 = 8192;
/// Streams per HTTP/2 connection, below the gateway's limit of 256.
const STREAMS: usize = 250;

const RSS_MAX_KIB: u64 = 200 << 10;
const READY: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum Attack {
    /// Sends this text and so many further bytes, and then nothing.
    Silent(&'static str, usize),
    /// Sends the head and then 300 bytes each second.
    Drip(&'static str),
    /// Opens [`STREAMS`] HTTP/2 requests: method, target, bytes of a body that never ends, and
    /// window.
    Streams(&'static str, &'static str, usize, u32),
}

const ATTACKS: &[Attack] = &[
    Attack::Silent("GET /health HTTP/1.1\r\nHost: h\r\n\r\n", 0),
    Attack::Silent(
        "GET /function/few/x HTTP/1.1\r\nHost: h\r\nX-Long: ",
        60_000,
    ),
    Attack::Silent("GET /function/few/big HTTP/1.1\r\nHost: h\r\n\r\n", 0),
    Attack::Silent(
        "GET /function/f/chat HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
        0,
    ),
    Attack::Drip(
        "POST /async-function/few/x HTTP/1.1\r\nHost: h\r\nContent-Length: 1073741824\r\n\r\n",
    ),
    Attack::Streams("GET", "/function/f/held", 0, 65_535),
    Attack::Streams("GET", "/function/few/big", 0, 0),
    Attack::Streams("POST", "/async-function/few/x", 190_000, 65_535),
    Attack::Streams("POST", "/publish-event/e", 100, 65_535),
    Attack::Streams("POST", "/job/nothing", 60_000, 65_535),
];

impl Attack {
    /// Runs the attack once: until the gateway ends it, or the other client is `served` after
    /// [`HOLD`].
    async fn run(self, gateway: SocketAddr, served: &Notify) -> Result<()> {
        match self {
            Self::Silent(text, further) => {
                let mut stream = connect(ATTACKER, gateway).await?;
                stream.write_all(text.as_bytes()).await?;
                stream.write_all(&vec![b'a'; further]).await?;
                // Nothing is read, so that responses stay buffered.
                tokio::time::sleep(HOLD).await;
                served.notified().await;
            }
            Self::Drip(head) => {
                let mut stream = connect(ATTACKER, gateway).await?;
                stream.write_all(head.as_bytes()).await?;
                loop {
                    stream.write_all(&[b'a'; 150]).await?;
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
            }
            Self::Streams(method, target, bytes, window) => {
                let mut sender = http2::<Channel<Bytes, !>>(ATTACKER, gateway, window).await?;
                let mut open = Vec::new();
                for _ in 0..STREAMS {
                    let (mut body, rest) = Channel::new(1);
                    let request = Request::builder()
                        .method(method)
                        .uri(format!("http://h{target}"))
                        .body(rest)?;
                    let response = tokio::spawn(sender.send_request(request));
                    if bytes > 0 {
                        body.send_data(vec![b'a'; bytes].into()).await?;
                        open.push((Some(body), response));
                    } else {
                        open.push((None, response));
                    }
                }
                tokio::time::sleep(HOLD).await;
                served.notified().await;
            }
        }
        Ok(())
    }
}

/// Minimum duration of an attack that the gateway does not end.
const HOLD: Duration = Duration::from_secs(5);

/// Connects with a small receive buffer.
pub(super) async fn connect(source: Ipv4Addr, gateway: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4096)?;
    socket.bind(SocketAddr::from((source, 0)))?;
    Ok(socket.connect(gateway).await?)
}

/// Repeats every attack on `connections` connections until the returned runtime is dropped.
pub(super) fn attack(
    gateway: SocketAddr,
    connections: usize,
    served: &Arc<Notify>,
) -> Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    for (attack, _) in ATTACKS
        .iter()
        .flat_map(|attack| (0..connections).map(move |number| (*attack, number)))
    {
        let served = Arc::clone(served);
        runtime.spawn(async move {
            loop {
                // The gateway is expected to end attacks.
                let _ended = attack.run(gateway, &served).await.is_ok();
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });
    }
    Ok(runtime)
}

/// Starts a function with a task per connection instead of a thread: `/held` is never answered,
/// `/big` is large.
pub(super) fn function() -> Result<(tokio::runtime::Runtime, SocketAddr)> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
    let address = listener.local_addr()?;
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answer(stream));
        }
    });
    Ok((runtime, address))
}

/// Returns a gateway with the functions that the attacks call, served by [`function`] at `address`.
pub(super) fn targets<'a>(address: SocketAddr) -> Fixed<'a> {
    let url = format!("http://{address}");
    let limited =
        json!({ "SlimFaas/NumberParallelRequest": "4", "SlimFaas/LimitSynchronousCalls": "true" });
    Fixed::new()
        .function("f", &url, &json!({ "SlimFaas/SubscribeEvents": "e" }))
        .function("few", &url, &limited)
}

async fn answer(mut stream: TcpStream) -> std::io::Result<()> {
    let mut head = Vec::new();
    loop {
        while !head.ends_with(b"\r\n\r\n") {
            if stream.read_buf(&mut head).await? == 0 {
                return Ok(());
            }
        }
        if head.starts_with(b"GET /held") {
            return stream.read_u8().await.map(drop);
        }
        if head.starts_with(b"GET /chat") {
            stream
                .write_all(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
                .await?;
            return stream.read_u8().await.map(drop);
        }
        if head.starts_with(b"GET /big") {
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 16777216\r\n\r\n")
                .await?;
            for _ in 0..256 {
                stream.write_all(&[b'a'; 64 << 10]).await?;
            }
        } else {
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")
                .await?;
        }
        head.clear();
    }
}

/// The other client's results, and the gateway's resource usage.
struct StormResults {
    calls: Vec<Duration>,
    probes: Vec<Duration>,
    stored: usize,
    failures: Vec<String>,
    peak_kib: u64,
    files: usize,
}

/// Sends one request on `kept`, or on a new connection, and returns its latency.
fn timed(
    gateway: &Gateway,
    kept: &mut Option<Connection>,
    request: &str,
    status: u16,
) -> Result<Duration> {
    let begin = Instant::now();
    let mut connection = match kept.take() {
        Some(connection) => connection,
        None => connections::connect(Ipv4Addr::LOCALHOST, gateway.address)?,
    };
    connection.send(request)?;
    let answer = connection.answer()?;
    let took = begin.elapsed();
    ensure!(
        answer.status == status,
        "{} instead of {status}: {}",
        answer.status,
        answer.text()
    );
    *kept = Some(connection);
    Ok(took)
}

fn storm(connections: usize, lasts: Duration) -> Result<StormResults> {
    let (function, address) = function()?;
    let scratch = Scratch::new("storm")?;
    let gateway = targets(address)
        .set("SlimFaas__Store__Directory", scratch.path().display())
        .set("SlimFaas__Limits__Connections", CONNECTIONS)
        .set("SlimFaas__Limits__ConnectTimeoutSeconds", 60)
        .set("SlimFaas__Limits__HeadersTimeoutSeconds", 3600)
        .set("SlimFaas__Limits__ResponseRateGraceSeconds", 3600)
        .files(FILES)
        .start()?;
    eventually("ready", READY, || {
        Ok((gateway.get("/ready")?.status == 200).then_some(()))
    })?;
    let served = Arc::new(Notify::new());
    let attackers = attack(gateway.address, connections, &served)?;
    let mut results = StormResults {
        calls: vec![],
        probes: vec![],
        stored: 0,
        failures: vec![],
        peak_kib: 0,
        files: 0,
    };
    let (mut kept, begin) = (None, Instant::now());
    for round in 0_usize.. {
        if begin.elapsed() > lasts && (round >= ROUNDS_MIN || !results.failures.is_empty()) {
            break;
        }
        match timed(
            &gateway,
            &mut kept,
            "GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n",
            200,
        ) {
            Ok(took) => results.calls.push(took),
            Err(error) => results.failures.push(format!("call {round}: {error:#}")),
        }
        if round.is_multiple_of(20) {
            // A kubelet opens a connection for each probe.
            match timed(
                &gateway,
                &mut None,
                "GET /health HTTP/1.1\r\nHost: h\r\n\r\n",
                200,
            ) {
                Ok(took) => results.probes.push(took),
                Err(error) => results.failures.push(format!("probe {round}: {error:#}")),
            }
            let stored =
                "POST /async-function/f/x HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\n\r\nbody";
            match timed(&gateway, &mut None, stored, 202) {
                Ok(_) => results.stored += 1,
                Err(error) => results
                    .failures
                    .push(format!("asynchronous call {round}: {error:#}")),
            }
            results.files = results.files.max(gateway.open_files()?);
        }
        served.notify_waiters();
        std::thread::sleep(Duration::from_millis(5));
    }
    results.peak_kib = gateway.peak_memory()?;
    attackers.shutdown_background();
    function.shutdown_background();
    Ok(results)
}

#[test]
fn another_client_is_served_during_all_attacks_at_once() -> Result<()> {
    let seconds = std::env::var(SECONDS)
        .ok()
        .map_or(Ok(SECONDS_DEFAULT), |text| text.parse())
        .context(SECONDS)?;
    let mut rows = String::new();
    let mut problems = Vec::new();
    for connections in [4, 64] {
        let mut results = storm(connections, Duration::from_secs(seconds))?;
        results.calls.sort_unstable();
        results.probes.sort_unstable();
        let at = |times: &[Duration], percent: usize| {
            times
                .get((times.len() * percent / 100).min(times.len().saturating_sub(1)))
                .copied()
                .unwrap_or(Duration::MAX)
        };
        let (half, most, probe) = (
            at(&results.calls, 50),
            at(&results.calls, 99),
            at(&results.probes, 100),
        );
        let StormResults {
            calls,
            stored,
            failures,
            peak_kib,
            files,
            ..
        } = results;
        rows += &format!(
            "| {connections} | {} | {half:.1?} | {most:.1?} | {probe:.1?} | {stored} | {} | {} MiB | {files} |\n",
            calls.len(),
            failures.len(),
            peak_kib >> 10,
        );
        let mut check = |is_met: bool, what: String| {
            if !is_met {
                problems.push(format!("{connections} connections for each attack: {what}"));
            }
        };
        check(
            failures.is_empty(),
            format!(
                "{} requests failed, first {:?}",
                failures.len(),
                failures.first()
            ),
        );
        check(peak_kib < RSS_MAX_KIB, format!("{peak_kib} KiB of memory"));
        check(
            files < FILES as usize * 7 / 8,
            format!("{files} descriptors"),
        );
    }
    println!(
        "{seconds} s each\n| connections for each attack | calls | p50 | p99 | slowest probe | stored | failures | peak \
         memory | descriptors |\n|---|---|---|---|---|---|---|---|---|\n{rows}"
    );
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}
