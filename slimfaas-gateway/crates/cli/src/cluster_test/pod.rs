//! `slimfaas test-pod`: the programs of the test's pods.
//!
//! The example function would let any caller relay requests through `/call`. The server here only
//! describes itself, and the client relays only for a port-forward, which RBAC protects.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, future, io};

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Subcommand;
use futures::{TryStreamExt, stream};
use http::{Method, Response};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use slimfaas_model::net::address::Address;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::net::{self, TcpListener, TcpStream};
use slimfaas_platform::signal::Termination;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::time::{sleep, timeout};

use super::plan::{HTTP_PORT, TCP_PORT};
use super::symptom::CallFailure;

/// The client's port on the loopback interface.
pub(super) const RELAY_PORT: u16 = 7000;

pub(super) const MESSAGE_BYTES_MAX: u16 = 4096;

/// Interval at which the server notes that it runs. It is long enough for the pod to count as quiet.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Allows for two lost queries, which the resolver repeats after 5 s.
const DNS_TIMEOUT: Duration = Duration::from_secs(15);

/// Allows for three lost SYNs. A handshake waits for no process, so slow nodes need no more.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent connections to each port.
const CONNECTIONS_MAX: usize = 64;

#[derive(Subcommand)]
pub(crate) enum TestPodCommand {
    /// Open connections on behalf of a port-forward.
    Client,
    /// Answer HTTP requests and TCP messages with the state of this process.
    Server {
        /// A directory in which the first process leaves its id.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
}

/// The server's response to every request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TestServerState {
    /// A random id of the process.
    pub(super) instance: String,
    /// The id of the first process that has used the volume.
    pub(super) volume_creator: Option<String>,
    /// Number of POST requests.
    pub(super) posts: u64,
    /// The longest time between two heartbeats.
    pub(super) longest_pause: Duration,
}

pub(crate) async fn run(command: TestPodCommand) -> Result<()> {
    let mut termination = Termination::listen().context("cannot listen for signals")?;
    let program = async {
        match command {
            TestPodCommand::Client => run_client().await,
            TestPodCommand::Server { volume } => run_server(volume.as_deref()).await,
        }
    };

    tokio::select! {
        result = program => result,
        _signal = termination.wait() => Ok(()),
    }
}

async fn run_client() -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, RELAY_PORT)).await?;
    accept(&listener, serve_relay).await
}

/// Reads a `host:port`, reports the result of connecting to it, and then copies bytes both ways.
async fn serve_relay(stream: TcpStream) -> io::Result<()> {
    let mut tunnel = BufReader::new(stream);
    let address: String = read_message(&mut tunnel).await?;

    let connected = connect(&address).await;
    write_message(&mut tunnel, &connected.as_ref().map(|_stream| ())).await?;
    if let Ok(mut upstream) = connected {
        tokio::io::copy_bidirectional(&mut tunnel, &mut upstream).await?;
    }
    Ok(())
}

async fn connect(address: &str) -> Result<TcpStream, CallFailure> {
    let Ok(Ok(resolved)) = timeout(DNS_TIMEOUT, net::resolve(address)).await else {
        return Err(CallFailure::Unresolved);
    };
    let first = resolved.first().ok_or(CallFailure::Unresolved)?;

    net::connect(&Address::Socket(*first), CONNECT_TIMEOUT)
        .await
        .map_err(|error| CallFailure::NotConnected(error.to_string()))
}

async fn run_server(volume: Option<&Path>) -> Result<()> {
    let server = TestServer::new(volume).context("cannot use the volume")?;
    let tcp = net::listen_everywhere(TCP_PORT)?;
    let http = net::listen_everywhere(HTTP_PORT)?;

    tokio::select! {
        result = accept(&tcp, async |stream| server.serve_tcp(stream).await) => result,
        result = accept(&http, async |stream| server.serve_http(stream).await) => result,
        never = server.run_heartbeat() => never,
    }
}

struct TestServer {
    state: RefCell<TestServerState>,
    last_heartbeat: Cell<Instant>,
}

impl TestServer {
    fn new(volume: Option<&Path>) -> io::Result<Self> {
        let instance = format!("{:016x}", rand::random::<u64>());
        let volume_creator = match volume {
            Some(dir) => Some(read_or_create(&dir.join("slimfaas-test"), &instance)?),
            None => None,
        };

        Ok(Self {
            state: RefCell::new(TestServerState {
                instance,
                volume_creator,
                posts: 0,
                longest_pause: Duration::ZERO,
            }),
            last_heartbeat: Cell::new(clock::now()),
        })
    }

    async fn run_heartbeat(&self) -> ! {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            self.record_heartbeat();
        }
    }

    fn record_heartbeat(&self) {
        let pause = self.last_heartbeat.replace(clock::now()).elapsed();
        let mut state = self.state.borrow_mut();
        state.longest_pause = state.longest_pause.max(pause);
    }

    fn response(&self) -> Bytes {
        // After a thaw, the request may be served before the timer.
        self.record_heartbeat();
        encode(&*self.state.borrow())
    }

    async fn serve_tcp(&self, stream: TcpStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let _ping: String = read_message(&mut stream).await?;
            stream.write_all(&self.response()).await?;
        }
    }

    async fn serve_http(&self, stream: TcpStream) -> io::Result<()> {
        let service = service_fn(|request| {
            if request.method() == Method::POST {
                self.state.borrow_mut().posts += 1;
            }
            future::ready(Ok::<_, !>(Response::new(Full::new(self.response()))))
        });

        http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await
            .map_err(io::Error::other)
    }
}

fn read_or_create(file: &Path, initial: &str) -> io::Result<String> {
    if !file.try_exists()? {
        fs::write(file, initial)?;
    }
    fs::read_to_string(file)
}

async fn accept(
    listener: &TcpListener,
    serve: impl AsyncFn(TcpStream) -> io::Result<()>,
) -> Result<()> {
    stream::poll_fn(|context| listener.poll_accept(context).map(Some))
        .try_for_each_concurrent(CONNECTIONS_MAX, async |(stream, _peer)| {
            // The peer reports a failed connection.
            let _ = serve(stream).await;
            Ok(())
        })
        .await
        .context("cannot accept connections")
}

/// Encodes a message as one line of JSON.
fn encode(message: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(message).expect("messages have string keys");
    line.push(b'\n');
    line.into()
}

pub(super) async fn write_message(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    stream.write_all(&encode(message)).await
}

pub(super) async fn read_message<T: DeserializeOwned>(
    stream: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<T> {
    let mut line = Vec::new();
    let mut limited = stream.take(MESSAGE_BYTES_MAX.into());
    if limited.read_until(b'\n', &mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_slice(&line)?)
}
