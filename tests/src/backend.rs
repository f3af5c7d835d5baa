//! A scripted function that records every byte that it receives and responds with exact bytes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::http1::header;
use crate::ports::loopback;
use crate::wait::eventually;

/// Deadline for expected requests to arrive on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Blocks threads until it is opened. Clones share their state.
#[derive(Clone, Default)]
pub struct Latch(Arc<OnceLock<()>>);

impl Latch {
    /// Releases all current and future waiters.
    pub fn open(&self) {
        self.0.get_or_init(|| ());
    }

    /// Blocks until the latch is open.
    pub fn wait(&self) {
        self.0.wait();
    }
}

/// A server on a port of its own. Its threads end with the test's process.
pub struct Backend {
    pub address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    accepted: AtomicUsize,
    closed: AtomicUsize,
    requests: Mutex<Vec<Request>>,
}

/// A recorded request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Request line and headers as they came, with the empty line.
    pub head: String,
    /// Raw body, including any chunk framing.
    pub body: Vec<u8>,
    /// Connections are counted from 1.
    pub connection: usize,
    /// Is false if the connection closed before the request was complete.
    pub is_whole: bool,
}

impl Request {
    pub fn line(&self) -> &str {
        self.head.split("\r\n").next().unwrap_or_default()
    }

    pub fn target(&self) -> &str {
        self.line().split(' ').nth(1).unwrap_or_default()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        header(&self.head, name)
    }
}

/// A script's response to a request.
pub enum Reply {
    /// Sends the bytes and keeps the connection open.
    Keep(Vec<u8>),
    /// Sends the bytes and closes the connection.
    Close(Vec<u8>),
}

/// A 200 with this body.
pub fn ok(body: &str) -> Reply {
    let length = body.len();
    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
    Reply::Keep(response.into_bytes())
}

pub fn keep(bytes: &str) -> Reply {
    Reply::Keep(bytes.as_bytes().to_vec())
}

impl Backend {
    /// Answers each request, on whatever connection, by `script`.
    pub fn start(script: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> Result<Self> {
        Self::start_at(loopback(0), script)
    }

    /// Starts a function that holds its responses, `200 done`, until the returned latch is opened.
    pub fn blocked() -> Result<(Self, Latch)> {
        let latch = Latch::default();
        let awaited = latch.clone();
        let backend = Self::start(move |_| {
            awaited.wait();
            ok("done")
        })?;
        Ok((backend, latch))
    }

    pub fn start_at(
        address: SocketAddr,
        script: impl Fn(&Request) -> Reply + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::listen(address, move |stream, number, shared| {
            // A connection that breaks is the test's own doing, and shows in what was recorded.
            let _ = serve_connection(stream, number, shared, &script);
        })
    }

    /// Gives each connection, after its first request's head, to `script`.
    pub fn raw(script: impl Fn(TcpStream, &str) + Send + Sync + 'static) -> Result<Self> {
        Self::listen(loopback(0), move |stream, number, shared| {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                if !matches!((&stream).read(&mut byte), Ok(1)) {
                    return;
                }
                head.push(byte[0]);
            }

            let head = String::from_utf8_lossy(&head).into_owned();
            shared.record(Request {
                head: head.clone(),
                body: Vec::new(),
                connection: number,
                is_whole: true,
            });
            script(stream, &head);
        })
    }

    /// Listens on `address`, and handles each connection on its own thread. Connections are
    /// numbered from 1.
    fn listen(
        address: SocketAddr,
        handler: impl Fn(TcpStream, usize, &Shared) + Send + Sync + 'static,
    ) -> Result<Self> {
        let listener =
            TcpListener::bind(address).with_context(|| format!("cannot bind {address}"))?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared::default());

        let handler = Arc::new(handler);
        let listener_shared = Arc::clone(&shared);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let handler = Arc::clone(&handler);
                let shared = Arc::clone(&listener_shared);
                let connection_number = shared.accepted.fetch_add(1, Ordering::SeqCst) + 1;
                std::thread::spawn(move || {
                    handler(stream, connection_number, &shared);
                    shared.closed.fetch_add(1, Ordering::SeqCst);
                });
            }
        });

        Ok(Self { address, shared })
    }

    /// Returns the number of accepted connections.
    pub fn accepted(&self) -> usize {
        self.shared.accepted.load(Ordering::SeqCst)
    }

    /// Returns the number of connections that this side has closed.
    pub fn closed(&self) -> usize {
        self.shared.closed.load(Ordering::SeqCst)
    }

    pub fn requests(&self) -> Vec<Request> {
        self.shared.requests().clone()
    }

    /// Waits until at least `count` requests have arrived, and returns all of them.
    pub fn wait_for_requests(&self, count: usize) -> Result<Vec<Request>> {
        eventually(&format!("{count} requests"), TIMEOUT, || {
            let requests = self.shared.requests();
            Ok((requests.len() >= count).then(|| requests.clone()))
        })
    }

    pub fn forget(&self) {
        self.shared.requests().clear();
    }
}

impl Shared {
    fn requests(&self) -> MutexGuard<'_, Vec<Request>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, request: Request) {
        self.requests().push(request);
    }
}

/// Records each request and sends the reply of `script`, until either side closes the connection.
fn serve_connection(
    mut stream: TcpStream,
    connection: usize,
    shared: &Shared,
    script: &dyn Fn(&Request) -> Reply,
) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut request = Request {
            head: String::new(),
            body: Vec::new(),
            connection,
            is_whole: false,
        };
        // After an error, `request` holds the part that has arrived.
        let read_result = read_request(&mut reader, &mut request);
        request.is_whole = read_result.is_ok();

        // Truncated requests are recorded too, but get no response.
        if !request.head.is_empty() {
            shared.record(request.clone());
        }
        read_result?;

        match script(&request) {
            Reply::Keep(bytes) => stream.write_all(&bytes)?,
            Reply::Close(bytes) => {
                stream.write_all(&bytes)?;
                return Ok(());
            }
        }
    }
}

fn read_request(reader: &mut impl BufRead, request: &mut Request) -> Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let read = reader.read_until(b'\n', &mut head);
        request.head = String::from_utf8_lossy(&head).into_owned();
        ensure!(read? > 0, "the connection ended");
    }

    if header(&request.head, "transfer-encoding").is_some() {
        return read_chunks(reader, &mut request.body);
    }

    let length = header(&request.head, "content-length").map_or(Ok(0), str::parse)?;
    reader.take(length).read_to_end(&mut request.body)?;
    ensure!(
        request.body.len() as u64 == length,
        "the connection ended within a body"
    );
    Ok(())
}

/// Reads a chunked body, including its framing and trailers.
fn read_chunks(reader: &mut impl BufRead, body: &mut Vec<u8>) -> Result<()> {
    loop {
        let size = u64::from_str_radix(&copy_line(reader, body)?, 16)?;
        if size == 0 {
            while !copy_line(reader, body)?.is_empty() {}
            return Ok(());
        }

        let read = reader.take(size + 2).read_to_end(body)?;
        ensure!(
            read as u64 == size + 2,
            "the connection ended within a chunk"
        );
    }
}

/// Appends the next line to `body`, and returns it without its line ending.
fn copy_line(reader: &mut impl BufRead, body: &mut Vec<u8>) -> Result<String> {
    let mut line = Vec::new();
    let read = reader.read_until(b'\n', &mut line)?;
    ensure!(read > 0, "the connection ended within a body");

    body.extend(&line);
    Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
}
