//! The client of a benchmark: a number of connections that each send the next request when an
//! answer is complete. One thread with few system calls, so that it costs much less than what it
//! measures. Every answer is verified, and the first wrong one ends the run.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use hdrhistogram::Histogram;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use xtask::interrupts;

use crate::http2::{self, ServerFrame};
use crate::process::{TIMEOUT, head_length};

/// Buffer size in bytes; it fits a 64 KiB body with its head.
const BUFFER_BYTES: usize = 80 * 1024;

/// The header with which each request gets a connection of its own.
pub(crate) const CONNECTION_CLOSE: &str = "connection: close\r\n";

/// In a request's headers, this is replaced by as many random hexadecimal digits each time it is
/// sent.
pub(crate) const UNIQUE: &str = "################################";

/// The request to send and the response to expect.
#[derive(Clone)]
pub(crate) enum Protocol {
    /// Sends `GET`, or `POST` with `upload` bytes; expects `status` and `download` bytes.
    /// `headers` are complete lines; without `Host`, the server's address is sent.
    Http {
        path: String,
        headers: String,
        upload: usize,
        status: u16,
        download: usize,
    },
    /// Sends `GET` over HTTP/2 with prior knowledge; expects status 200 and `download` bytes.
    Http2 { path: String, download: usize },
    /// Publishes to a subject of JetStream, which acknowledges on the reply subject.
    Nats {
        subject: &'static str,
        upload: usize,
        is_keyed: bool,
    },
    /// `XADD` to a stream; with `replicated`, also `WAIT` for one replica.
    Redis {
        key: &'static str,
        upload: usize,
        replicated: bool,
    },
}

pub(crate) struct BenchLoad {
    /// Server addresses, over which the connections are spread.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) protocol: Protocol,
    pub(crate) connections: usize,
    /// Requests in flight on each connection; more than one only with NATS and HTTP/2.
    pub(crate) window: usize,
    pub(crate) warmup: Duration,
    pub(crate) period: Duration,
    /// Number of requests after which the run ends, even before `period` is over.
    pub(crate) requests: u64,
}

/// Latencies in nanoseconds, and how long they were recorded.
pub(crate) struct Latencies {
    pub(crate) histogram: Histogram<u64>,
    pub(crate) elapsed: Duration,
}

impl BenchLoad {
    /// Runs the load. `on_start` is called between warm-up and measurement.
    pub(crate) fn run(&self, on_start: impl FnOnce() -> Result<()>) -> Result<Latencies> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let mut connections = Vec::new();
        for (number, address) in (0..self.connections).zip(self.addresses.iter().cycle()) {
            let mut connection = LoadConnection::open(&self.protocol, *address, number)?;
            connection.register(&epoll, number as u64)?;
            (0..self.window).for_each(|_| connection.begin());
            connections.push(connection);
        }
        run_for(&epoll, &mut connections, self.warmup, u64::MAX)?;
        on_start()?;
        run_for(&epoll, &mut connections, self.period, self.requests)
    }
}

fn run_for(
    epoll: &OwnedFd,
    connections: &mut [LoadConnection],
    period: Duration,
    requests: u64,
) -> Result<Latencies> {
    // Three digits, up to a minute.
    let mut histogram = Histogram::<u64>::new_with_bounds(1, 60_000_000_000, 3)?;
    let timeout = Timespec::try_from(TIMEOUT)?;
    let mut events = Vec::with_capacity(128);
    let start = Instant::now();
    while start.elapsed() < period && histogram.len() < requests {
        events.clear();
        match epoll::wait(
            epoll,
            rustix::buffer::spare_capacity(&mut events),
            Some(&timeout),
        ) {
            Err(rustix::io::Errno::INTR) => {}
            waited => ensure!(waited? > 0, "no answer for {} s", TIMEOUT.as_secs()),
        }
        interrupts::check()?;
        for event in &events {
            let connection = &mut connections[usize::try_from(event.data.u64())?];
            connection.advance(|latency| {
                if histogram.len() < requests {
                    histogram
                        .saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
                }
            })?;
            if connection.closes && connection.started.is_empty() {
                connection.begin();
                connection.stream = connect(connection.address)?;
                connection.register(epoll, event.data.u64())?;
            }
        }
    }
    Ok(Latencies {
        histogram,
        elapsed: start.elapsed(),
    })
}

fn connect(address: SocketAddr) -> Result<TcpStream> {
    let stream =
        TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

struct LoadConnection {
    stream: TcpStream,
    address: SocketAddr,
    /// The connection is replaced after each answer.
    closes: bool,
    protocol: Protocol,
    request: Vec<u8>,
    /// Position of [`UNIQUE`] in the request.
    unique: Option<usize>,
    /// Start of each request without an answer.
    started: VecDeque<Instant>,
    /// Number of requests that are not completely sent.
    unsent: usize,
    /// Bytes sent of the first such request.
    sent: usize,
    /// The answer to a `PING` of NATS or to the settings of HTTP/2, which is sent between two
    /// requests.
    owed: Vec<u8>,
    /// Bytes of HTTP/2 bodies that have arrived and belong to no complete response yet.
    body_bytes: usize,
    received: Vec<u8>,
    filled: usize,
}

impl LoadConnection {
    fn open(protocol: &Protocol, address: SocketAddr, number: usize) -> Result<Self> {
        let mut stream = connect(address)?;
        match protocol {
            Protocol::Nats { .. } => nats_subscribe(&mut stream, &nats_inbox(number))?,
            Protocol::Http2 { .. } => stream.write_all(&http2::preface())?,
            Protocol::Http { .. } | Protocol::Redis { .. } => {}
        }
        let request = protocol.request(address, number);
        Ok(Self {
            unique: request
                .windows(UNIQUE.len())
                .position(|bytes| bytes == UNIQUE.as_bytes()),
            stream,
            address,
            closes: matches!(protocol, Protocol::Http { headers, .. } if headers.contains(CONNECTION_CLOSE)),
            protocol: protocol.clone(),
            request,
            started: VecDeque::new(),
            unsent: 0,
            sent: 0,
            owed: Vec::new(),
            body_bytes: 0,
            received: vec![0; BUFFER_BYTES],
            filled: 0,
        })
    }

    fn register(&self, epoll: &OwnedFd, number: u64) -> Result<()> {
        self.stream.set_nonblocking(true)?;
        // Edge-triggered: no further system calls to change what is watched.
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::ET;
        Ok(epoll::add(
            epoll,
            &self.stream,
            EventData::new_u64(number),
            flags,
        )?)
    }

    fn begin(&mut self) {
        self.started.push_back(Instant::now());
        self.unsent += 1;
    }

    /// Sends and receives until the socket would block.
    fn advance(&mut self, mut on_answer: impl FnMut(Duration)) -> Result<()> {
        self.send()?;
        loop {
            let free = self.received.len() - self.filled;
            let read = match self.stream.read(&mut self.received[self.filled..]) {
                Ok(0) => bail!("the server closed a connection"),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                read => read.context("cannot read an answer")?,
            };
            self.filled += read;
            let mut start = 0;
            while let Some((length, message)) =
                self.protocol.parse(&self.received[start..self.filled])?
            {
                start += length;
                match message {
                    LoadMessage::Answer => {}
                    LoadMessage::Body { bytes, of_complete } => {
                        self.body_bytes += bytes;
                        let Some(expected) = of_complete else {
                            continue;
                        };
                        self.body_bytes = self
                            .body_bytes
                            .checked_sub(expected)
                            .context("a body is too short")?;
                    }
                    LoadMessage::Ping => {
                        let is_nats = matches!(self.protocol, Protocol::Nats { .. });
                        self.owed = if is_nats {
                            b"PONG\r\n".to_vec()
                        } else {
                            http2::settings_ack()
                        };
                        continue;
                    }
                    LoadMessage::Other => continue,
                }
                on_answer(
                    self.started
                        .pop_front()
                        .context("an answer without a request")?
                        .elapsed(),
                );
                if self.closes {
                    self.filled = 0;
                    return Ok(());
                }
                self.begin();
            }
            self.received.copy_within(start..self.filled, 0);
            self.filled -= start;
            self.send()?;
            if read < free {
                return Ok(());
            }
        }
    }

    fn send(&mut self) -> Result<()> {
        while self.unsent > 0 {
            if self.sent == 0 {
                self.stream.write_all(&std::mem::take(&mut self.owed))?;
                if matches!(self.protocol, Protocol::Http2 { .. }) {
                    http2::next_stream(&mut self.request);
                }
                if let Some(at) = self.unique {
                    let random = || RandomState::new().hash_one(0);
                    write!(
                        &mut self.request[at..],
                        "{:016x}{:016x}",
                        random(),
                        random()
                    )?;
                }
            }
            match self.stream.write(&self.request[self.sent..]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                written => self.sent += written.context("cannot send a request")?,
            }
            if self.sent == self.request.len() {
                (self.sent, self.unsent) = (0, self.unsent - 1);
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum LoadMessage {
    Answer,
    /// A part of an HTTP/2 body. If it is the last, `of_complete` is the length that the body must
    /// have.
    Body {
        bytes: usize,
        of_complete: Option<usize>,
    },
    /// A message that the client must acknowledge.
    Ping,
    /// A message that needs no action.
    Other,
}

impl Protocol {
    /// The request of the connection with this number.
    fn request(&self, address: SocketAddr, connection: usize) -> Vec<u8> {
        match self {
            Self::Http {
                path,
                headers,
                upload,
                ..
            } => {
                let host = if headers.starts_with("host:") {
                    String::new()
                } else {
                    format!("host: {address}\r\n")
                };
                let head = match upload {
                    0 => format!("GET {path} HTTP/1.1\r\n{host}{headers}\r\n"),
                    _ => format!(
                        "POST {path} HTTP/1.1\r\n{host}{headers}content-length: {upload}\r\n\r\n"
                    ),
                };
                [head.as_bytes(), &vec![b'u'; *upload]].concat()
            }
            Self::Http2 { path, .. } => http2::request(&address.to_string(), path),
            Self::Nats {
                subject,
                upload,
                is_keyed: true,
            } => {
                let (headers, inbox) = (
                    format!("NATS/1.0\r\nNats-Msg-Id: {UNIQUE}\r\n\r\n"),
                    nats_inbox(connection),
                );
                let head = format!(
                    "HPUB {subject} {inbox} {} {}\r\n{headers}",
                    headers.len(),
                    headers.len() + upload
                );
                [head.as_bytes(), &vec![b'u'; *upload], b"\r\n"].concat()
            }
            Self::Nats {
                subject, upload, ..
            } => nats_publish(subject, &nats_inbox(connection), &vec![b'u'; *upload]),
            Self::Redis {
                key,
                upload,
                replicated,
            } => {
                let mut add =
                    redis_command(&[b"XADD", key.as_bytes(), b"*", b"body", &vec![b'u'; *upload]]);
                if *replicated {
                    add.extend(redis_command(&[b"WAIT", b"1", b"5000"]));
                }
                add
            }
        }
    }

    /// The length of the first message and what it is; `None` while it is not complete.
    fn parse(&self, bytes: &[u8]) -> Result<Option<(usize, LoadMessage)>> {
        let length = match self {
            Self::Nats { .. } => return nats_parse(bytes),
            Self::Http2 { download, .. } => {
                let message = |frame| match frame {
                    ServerFrame::Data(bytes, is_last) => LoadMessage::Body {
                        bytes,
                        of_complete: is_last.then_some(*download),
                    },
                    ServerFrame::Settings => LoadMessage::Ping,
                    ServerFrame::Other => LoadMessage::Other,
                };
                return Ok(http2::parse(bytes)?.map(|(length, frame)| (length, message(frame))));
            }
            Self::Http {
                status, download, ..
            } => {
                let mut headers = [httparse::EMPTY_HEADER; 32];
                let mut response = httparse::Response::new(&mut headers);
                let httparse::Status::Complete(head) = response.parse(bytes)? else {
                    return Ok(None);
                };
                let (mut length, mut end) = (head_length(response.headers)?, head + download);
                if length.is_none() {
                    // The chunks of the benchmark's function consist of `x`.
                    let Some(chunks) = bytes[head..].strip_suffix(b"\r\n0\r\n\r\n") else {
                        return Ok(None);
                    };
                    (length, end) = (
                        Some(chunks.iter().filter(|byte| **byte == b'x').count()),
                        bytes.len(),
                    );
                }
                ensure!(
                    response.code == Some(*status) && length == Some(*download),
                    "expected status {status} and {download} bytes, received {}",
                    String::from_utf8_lossy(&bytes[..head])
                );
                end
            }
            Self::Redis { replicated, .. } => {
                let Some((line, end)) = first_line(bytes)? else {
                    return Ok(None);
                };
                let id = line
                    .strip_prefix('$')
                    .with_context(|| format!("expected an id, received {line}"))?;
                let end = end + id.parse::<usize>()? + 2;
                match (
                    replicated,
                    bytes.get(end..).map(first_line).transpose()?.flatten(),
                ) {
                    (false, _) => end,
                    (true, None) => return Ok(None),
                    (true, Some((line, next))) => {
                        ensure!(
                            line.starts_with(':') && line != ":0",
                            "no replica has it: {line}"
                        );
                        end + next
                    }
                }
            }
        };
        Ok((bytes.len() >= length).then_some((length, LoadMessage::Answer)))
    }
}

/// The first line without its end, and where the next one starts.
fn first_line(bytes: &[u8]) -> Result<Option<(&str, usize)>> {
    let Some(end) = bytes.windows(2).position(|bytes| bytes == b"\r\n") else {
        return Ok(None);
    };
    Ok(Some((std::str::from_utf8(&bytes[..end])?, end + 2)))
}

/// A command of Redis as it is sent.
pub(crate) fn redis_command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    bytes
}

fn nats_inbox(connection: usize) -> String {
    format!("_INBOX.{}.{connection}", std::process::id())
}

/// Subscribes a new connection to `inbox`.
pub(crate) fn nats_subscribe(stream: &mut TcpStream, inbox: &str) -> Result<()> {
    stream.write_all(
        format!("CONNECT {{\"verbose\":false,\"headers\":true}}\r\nSUB {inbox} 1\r\nPING\r\n")
            .as_bytes(),
    )?;
    let mut answer = Vec::new();
    while !answer.ends_with(b"PONG\r\n") {
        let mut byte = [0];
        stream
            .read_exact(&mut byte)
            .context("NATS closed a new connection")?;
        answer.extend(byte);
    }
    Ok(())
}

/// A message whose acknowledgement comes to `inbox`.
pub(crate) fn nats_publish(subject: &str, inbox: &str, payload: &[u8]) -> Vec<u8> {
    [
        format!("PUB {subject} {inbox} {}\r\n", payload.len()).as_bytes(),
        payload,
        b"\r\n",
    ]
    .concat()
}

fn nats_parse(bytes: &[u8]) -> Result<Option<(usize, LoadMessage)>> {
    let Some((line, payload)) = first_line(bytes)? else {
        return Ok(None);
    };
    match line.split(' ').next() {
        Some("MSG") => {
            let length: usize = line.rsplit(' ').next().unwrap_or_default().parse()?;
            let end = payload + length;
            let Some(message) = bytes.get(payload..end + 2) else {
                return Ok(None);
            };
            let answer: serde_json::Value = serde_json::from_slice(message).unwrap_or_default();
            let is_stored = answer["error"].is_null() && answer["seq"].is_u64();
            ensure!(
                is_stored,
                "not stored: {}",
                String::from_utf8_lossy(message)
            );
            Ok(Some((end + 2, LoadMessage::Answer)))
        }
        Some("PING") => Ok(Some((payload, LoadMessage::Ping))),
        Some("INFO" | "PONG" | "+OK") => Ok(Some((payload, LoadMessage::Other))),
        _ => bail!("NATS reports {line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `bytes`, and every shorter part of them, which must not be complete.
    #[track_caller]
    fn check(protocol: &Protocol, bytes: &str, expected: Result<LoadMessage, ()>) {
        let parsed = protocol
            .parse(bytes.as_bytes())
            .map(|parsed| parsed.expect("it is complete"));
        assert_eq!(
            parsed.as_ref().ok(),
            expected.ok().map(|message| (bytes.len(), message)).as_ref(),
            "{bytes}"
        );
        if parsed.is_ok() {
            for end in 0..bytes.len() {
                assert_eq!(
                    protocol
                        .parse(&bytes.as_bytes()[..end])
                        .expect("an incomplete answer"),
                    None
                );
            }
        }
    }

    #[test]
    fn verifies_every_answer() {
        let http = Protocol::Http {
            path: String::new(),
            headers: String::new(),
            upload: 0,
            status: 200,
            download: 5,
        };
        check(
            &http,
            "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello",
            Ok(LoadMessage::Answer),
        );
        check(
            &http,
            "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nhell",
            Err(()),
        );
        check(
            &http,
            "HTTP/1.1 503 No\r\ncontent-length: 5\r\n\r\nhello",
            Err(()),
        );
        let nats = Protocol::Nats {
            subject: "",
            upload: 0,
            is_keyed: false,
        };
        check(
            &nats,
            "MSG i 1 23\r\n{\"stream\":\"q\",\"seq\":17}\r\n",
            Ok(LoadMessage::Answer),
        );
        check(&nats, "MSG i 1 11\r\n{\"error\":0}\r\n", Err(()));
        check(&nats, "PING\r\n", Ok(LoadMessage::Ping));
        check(&nats, "INFO {}\r\n", Ok(LoadMessage::Other));
        check(&nats, "-ERR 'No'\r\n", Err(()));
        let redis = |replicated| Protocol::Redis {
            key: "",
            upload: 0,
            replicated,
        };
        check(&redis(false), "$3\r\n1-0\r\n", Ok(LoadMessage::Answer));
        check(&redis(false), "-MISCONF no\r\n", Err(()));
        check(&redis(true), "$3\r\n1-0\r\n:1\r\n", Ok(LoadMessage::Answer));
        check(&redis(true), "$3\r\n1-0\r\n:0\r\n", Err(()));
    }
}
