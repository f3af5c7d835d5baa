//! Probes a starting pod until it serves, within milliseconds, and then checks its health.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use slimfaas_model::net::address::Address;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::clock;
use slimfaas_platform::net::{self, TcpStream, client};
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

/// A readiness or health probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Succeeds if a GET request returns 2xx or 3xx.
    Http {
        /// Request path, starting with a slash.
        path: String,
        /// HTTP version that the pod speaks.
        protocol: UpstreamProtocol,
    },
    /// Succeeds if an HTTP/1.1 GET request for this path returns 2xx. A redirect proves nothing
    /// about a Kubernetes probe, because the kubelet follows it.
    HttpSuccess(String),
    /// Succeeds if a TCP connection is accepted.
    Tcp,
}

impl Probe {
    fn accepts(&self, status: StatusCode) -> bool {
        match self {
            Self::Http { .. } => status.is_success() || status.is_redirection(),
            Self::HttpSuccess(_) | Self::Tcp => status.is_success(),
        }
    }
}

/// The timeouts for probing a starting pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartPolicy {
    /// Maximum wait for the first successful probe.
    pub startup_timeout: Duration,
    /// Maximum wait for one response, once connected.
    pub response_timeout: Duration,
}

/// The timing of a ready pod's health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthPolicy {
    /// Interval between checks.
    pub period: Duration,
    /// Timeout of one check.
    pub timeout: Duration,
}

/// Failed checks in a row after which a ready pod counts as not ready.
const FAILURES_MAX: u32 = 3;

/// Connect timeout while a pod starts. A SYN lost before the pod's network is up would otherwise
/// cost one second, the kernel's first retransmission timeout.
const START_CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum bytes that a probe reads, including interim responses and HTTP/2 frames.
const RESPONSE_BYTES_MAX: u64 = 32 << 10;

/// HTTP/2 stream window in bytes. It keeps a large body from exceeding [`RESPONSE_BYTES_MAX`].
const STREAM_WINDOW: u16 = 1024;

/// The kubelet's request headers. Applications and proxies recognize probes by the `kube-probe/`
/// prefix.
const KUBELET_HEADERS: &[(&str, &str)] = &[
    ("user-agent", "kube-probe/1.0"),
    ("accept", "*/*"),
    ("connection", "close"),
];

/// Request headers of probes outside Kubernetes.
const LOCAL_HEADERS: &[(&str, &str)] = &[("user-agent", "slimfaas-probe")];

/// The reason why a probe failed.
#[derive(Debug, thiserror::Error)]
pub enum Unhealthy {
    /// The connection could not be established.
    #[error("no connection: {0}")]
    Connect(#[source] io::Error),
    /// The pod did not send a valid HTTP response.
    #[error("invalid HTTP response: {0}")]
    Protocol(#[source] hyper::Error),
    /// The response status does not count as a success.
    #[error("status {0}; 2xx or 3xx is healthy")]
    Status(StatusCode),
    /// The pod did not respond in time.
    #[error("the probe timed out")]
    Timeout,
    /// The configured path is invalid.
    #[error("the health path is not a URL path")]
    Path,
}

/// A pod did not become ready within its startup timeout.
#[derive(Debug, thiserror::Error)]
#[error(
    "not ready within {} s of its start, check its health path and its log: {last}",
    startup_timeout.as_secs_f32()
)]
pub struct NeverReady {
    /// Timeout that expired.
    pub startup_timeout: Duration,
    /// Failure of the last probe.
    #[source]
    pub last: Unhealthy,
}

/// Returns as soon as `probe` succeeds, normally within 3 ms of the pod's `listen()`.
///
/// # Errors
///
/// Fails with the last probe error if the startup timeout expires.
pub async fn wait_ready(
    address: &Address,
    probe: &Probe,
    policy: StartPolicy,
) -> Result<(), NeverReady> {
    wait_ready_paced(address, probe, policy, || Duration::ZERO).await
}

/// Like [`wait_ready`], with a pause of at least `interval_min` after each failed probe.
///
/// # Errors
///
/// Fails with the last probe error if the startup timeout expires.
pub async fn wait_ready_paced(
    address: &Address,
    probe: &Probe,
    policy: StartPolicy,
    interval_min: impl Fn() -> Duration,
) -> Result<(), NeverReady> {
    let started_at = clock::now();
    let response_timeout = policy.response_timeout;
    let connect_timeout = START_CONNECT_TIMEOUT.min(response_timeout);

    // This error is reported if not even the first probe finishes in time.
    let mut last_error = Unhealthy::Timeout;
    let probe_until_ready = async {
        while let Err(error) = attempt(address, probe, connect_timeout, response_timeout).await {
            last_error = error;
            sleep(probe_interval(started_at.elapsed()).max(interval_min())).await;
        }
    };

    match timeout(policy.startup_timeout, probe_until_ready).await {
        Ok(()) => Ok(()),
        Err(_elapsed) => Err(NeverReady {
            startup_timeout: policy.startup_timeout,
            last: last_error,
        }),
    }
}

/// Returns the probe interval at `elapsed` after the start. A refused local connect costs tens of
/// microseconds, so the first seconds, in which most starts complete, are probed at the timer's
/// resolution.
fn probe_interval(elapsed: Duration) -> Duration {
    Duration::from_millis(match elapsed.as_millis() {
        0..500 => 1,
        500..2_000 => 2,
        2_000..5_000 => 10,
        5_000..30_000 => 50,
        _ => 250,
    })
}

/// Checks a ready pod every period. Calls `set_healthy(false)` after `FAILURES_MAX` failures in a
/// row, and `set_healthy(true)` at the next success.
pub async fn watch_health(
    address: &Address,
    probe: &Probe,
    policy: HealthPolicy,
    mut set_healthy: impl FnMut(bool),
) -> ! {
    let mut failures = 0_u32;
    loop {
        sleep(policy.period).await;

        match check(address, probe, policy.timeout).await {
            Ok(()) => {
                if failures >= FAILURES_MAX {
                    set_healthy(true);
                }
                failures = 0;
            }
            Err(error) => {
                failures = failures.saturating_add(1);
                tracing::debug!(%address, failures, %error, "health check failed");
                // Only the transition is reported, not each further failure.
                if failures == FAILURES_MAX {
                    set_healthy(false);
                }
            }
        }
    }
}

/// Runs one probe.
///
/// # Errors
///
/// Fails if the probe fails or takes longer than `limit`.
pub async fn check(address: &Address, probe: &Probe, limit: Duration) -> Result<(), Unhealthy> {
    timeout(limit, attempt(address, probe, limit, limit))
        .await
        .unwrap_or(Err(Unhealthy::Timeout))
}

/// Runs one probe on a new connection, with separate timeouts for connecting and for the response.
async fn attempt(
    address: &Address,
    probe: &Probe,
    connect_timeout: Duration,
    response_timeout: Duration,
) -> Result<(), Unhealthy> {
    let stream = net::connect(address, connect_timeout)
        .await
        .map_err(Unhealthy::Connect)?;

    let (path, protocol, headers) = match probe {
        Probe::Http { path, protocol } => (path, *protocol, LOCAL_HEADERS),
        Probe::HttpSuccess(path) => (path, UpstreamProtocol::Http1, KUBELET_HEADERS),
        // A TCP probe only needs the connection to succeed.
        Probe::Tcp => return Ok(()),
    };
    let request = get_request(address, path, protocol, headers)?;
    let status = timeout(response_timeout, send(stream, protocol, request))
        .await
        .unwrap_or(Err(Unhealthy::Timeout))?;

    if probe.accepts(status) {
        Ok(())
    } else {
        Err(Unhealthy::Status(status))
    }
}

fn get_request(
    address: &Address,
    path: &str,
    protocol: UpstreamProtocol,
    headers: &[(&str, &str)],
) -> Result<Request<Full<Bytes>>, Unhealthy> {
    let mut request = match protocol {
        UpstreamProtocol::Http1 => Request::get(path).header(header::HOST, address.to_string()),
        UpstreamProtocol::H2c => Request::get(format!("http://{address}{path}")),
    };
    for (name, value) in headers {
        request = request.header(*name, *value);
    }

    request
        .body(Full::default())
        .map_err(|_not_a_uri| Unhealthy::Path)
}

/// Sends a request and returns its status. The body is not read: the connection ends with the
/// response head.
async fn send(
    stream: TcpStream,
    protocol: UpstreamProtocol,
    request: Request<Full<Bytes>>,
) -> Result<StatusCode, Unhealthy> {
    let (reader, writer) = stream.into_split();
    let limited = tokio::io::join(reader.take(RESPONSE_BYTES_MAX), writer);
    let buffer_bytes = match protocol {
        UpstreamProtocol::Http1 => client::BUFFER_BYTES,
        UpstreamProtocol::H2c => STREAM_WINDOW,
    };

    let response = client::open(limited, protocol, buffer_bytes, request)
        .await
        .map_err(Unhealthy::Protocol)?;
    Ok(response.status)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use hyper_util::rt::{TokioExecutor, TokioIo};
    use slimfaas_platform::net::TcpListener;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpSocket;
    use tokio::task::JoinSet;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);
    const START: StartPolicy = StartPolicy {
        startup_timeout: DEADLINE,
        response_timeout: DEADLINE,
    };

    /// Reserves a port that refuses connections until the socket listens.
    fn closed_port() -> (Address, TcpSocket) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        (Address::Socket(socket.local_addr().unwrap()), socket)
    }

    fn http() -> Probe {
        Probe::Http {
            path: "/health".into(),
            protocol: UpstreamProtocol::Http1,
        }
    }

    /// Answers the n-th connection with `answers[n]` (the last one for ever); `None` never answers.
    async fn server(
        answers: Vec<Option<&'static str>>,
    ) -> (Address, JoinSet<()>, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::Socket(listener.local_addr().unwrap());
        let count = Arc::new(AtomicUsize::new(0));

        let mut tasks = JoinSet::new();
        tasks.spawn(serve(listener, answers, Arc::clone(&count)));
        (address, tasks, count)
    }

    async fn serve(listener: TcpListener, answers: Vec<Option<&str>>, count: Arc<AtomicUsize>) {
        let mut unanswered = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let index = count.fetch_add(1, Ordering::SeqCst);

            let mut buffer = [0; 1024];
            let length = stream.read(&mut buffer).await.unwrap();
            let head = &buffer[..length];
            if !head.is_empty() {
                assert!(head.starts_with(b"GET /health HTTP/1.1\r\n"), "{head:?}");
            }

            match answers[index.min(answers.len() - 1)] {
                Some(status) => {
                    let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
                None => unanswered.push(stream),
            }
        }
    }

    #[tokio::test]
    async fn ready_at_the_first_successful_probe() {
        let cases = [
            (vec![Some("200 OK")], 1),
            (vec![Some("302 Found")], 1),
            (
                vec![
                    Some("503 Service Unavailable"),
                    Some("404 Not Found"),
                    Some("204 No Content"),
                ],
                3,
            ),
            (vec![Some("garbage"), Some("200 OK")], 2),
        ];
        for (answers, attempts) in cases {
            let (address, _server, count) = server(answers.clone()).await;
            wait_ready(&address, &http(), START).await.unwrap();
            assert_eq!(count.load(Ordering::SeqCst), attempts, "{answers:?}");
        }
    }

    #[tokio::test]
    async fn redirect_does_not_pass_a_kubernetes_probe() {
        let (address, _server, count) = server(vec![Some("302 Found"), Some("200 OK")]).await;
        wait_ready(&address, &Probe::HttpSuccess("/health".into()), START)
            .await
            .unwrap();
        assert_eq!(count.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn kubernetes_probe_has_the_kubelets_user_agent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::Socket(listener.local_addr().unwrap());
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(char::from(stream.read_u8().await.unwrap()));
            }
            stream
                .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                .await
                .unwrap();
            head
        };

        let probe = Probe::HttpSuccess("/health".into());
        let (head, result) = tokio::join!(serve, check(&address, &probe, DEADLINE));

        result.unwrap();
        assert!(head.contains("user-agent: kube-probe/"), "{head}");
    }

    #[tokio::test]
    async fn retries_a_probe_that_times_out() {
        let (address, _server, count) = server(vec![None, Some("200 OK")]).await;
        let policy = StartPolicy {
            response_timeout: Duration::from_millis(300),
            ..START
        };
        wait_ready(&address, &http(), policy).await.unwrap();
        assert!(count.load(Ordering::SeqCst) >= 2);
    }

    /// Returns the last probe error of a failed start. Doubles the startup timeout until a probe
    /// completes within it.
    async fn last_error(address: &Address, probe: &Probe) -> Unhealthy {
        let mut startup_timeout = Duration::from_millis(100);
        loop {
            let policy = StartPolicy {
                startup_timeout,
                ..START
            };
            let error = wait_ready(address, probe, policy).await.unwrap_err();
            match error.last {
                Unhealthy::Timeout if startup_timeout < DEADLINE => startup_timeout *= 2,
                last => return last,
            }
        }
    }

    #[tokio::test]
    async fn startup_timeout_reports_the_last_probe_error() {
        let (address, _server, _) = server(vec![Some("500 Oops")]).await;
        let error = last_error(&address, &http()).await;
        assert!(
            matches!(error, Unhealthy::Status(StatusCode::INTERNAL_SERVER_ERROR)),
            "{error}"
        );

        let (address, _socket) = closed_port();
        let error = last_error(&address, &Probe::Tcp).await;
        assert!(matches!(error, Unhealthy::Connect(_)), "{error}");
    }

    #[tokio::test]
    async fn keeps_probing_until_the_port_listens() {
        let (address, socket) = closed_port();
        let probe = Probe::Tcp;
        let mut ready = std::pin::pin!(wait_ready(&address, &probe, START));

        assert!(
            timeout(Duration::from_millis(20), &mut ready)
                .await
                .is_err()
        );

        let _listener = socket.listen(8).unwrap();
        ready.await.unwrap();
    }

    #[test]
    fn probe_interval_grows_from_one_millisecond() {
        let intervals = [0, 499, 500, 2_000, 5_000, 30_000]
            .map(|ms| probe_interval(Duration::from_millis(ms)).as_millis());
        assert_eq!(intervals, [1, 1, 2, 10, 50, 250]);
    }

    #[tokio::test]
    async fn unready_after_three_failures_and_ready_after_one_success() {
        let bad = Some("500 Oops");
        let good = Some("200 OK");
        let (address, _server, count) =
            server(vec![good, bad, bad, good, bad, bad, bad, bad, good]).await;
        let policy = HealthPolicy {
            period: Duration::from_millis(5),
            timeout: DEADLINE,
        };
        let probe = http();

        let (sender, mut changes) = tokio::sync::mpsc::unbounded_channel();
        let watching = watch_health(&address, &probe, policy, |is_ready| {
            let probes = count.load(Ordering::SeqCst);
            sender.send((is_ready, probes)).unwrap();
        });

        let expectations = async {
            assert_eq!(changes.recv().await, Some((false, 7)));
            assert_eq!(changes.recv().await, Some((true, 9)));
        };
        tokio::select! {
            () = expectations => {}
            never = watching => never,
        }
    }

    async fn answer_http2(
        request: Request<hyper::body::Incoming>,
    ) -> Result<http::Response<Full<Bytes>>, !> {
        assert_eq!(request.version(), http::Version::HTTP_2);
        assert_eq!(request.uri().path(), "/health");
        Ok(http::Response::default())
    }

    #[tokio::test]
    async fn http2_is_probed_as_http2() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::Socket(listener.local_addr().unwrap());
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service = hyper::service::service_fn(answer_http2);
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            builder
                .serve_connection(TokioIo::new(stream), service)
                .await
                .ok();
        });

        let probe = Probe::Http {
            path: "/health".into(),
            protocol: UpstreamProtocol::H2c,
        };
        check(&address, &probe, DEADLINE).await.unwrap();
    }
}
