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
use crate::process::{TIMEOUT, content_length};

/// Initial buffer size in bytes; it fits a 64 KiB body with its head.
const BUFFER_BYTES: usize = 80 * 1024;
/// Range and precision of the recorded latencies.
const LATENCY_MAX_NANOS: u64 = 60_000_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;
const EVENTS_PER_WAIT: usize = 128;
const CRLF: &[u8] = b"\r\n";

/// The header with which each request gets a connection of its own.
pub(crate) const CONNECTION_CLOSE: &str = "connection: close\r\n";

/// In a request's headers, this is replaced by as many random hexadecimal digits each time it is
/// sent.
pub(crate) const ID_PLACEHOLDER: &str = "################################";
/// Maximum number of headers in a response.
const HEADERS_MAX: usize = 32;

/// The request to send and the response to expect.
#[derive(Clone)]
pub(crate) enum Protocol {
    Http(HttpExchange),
    /// Sends `GET` over HTTP/2 with prior knowledge; expects status 200 and `download_bytes`.
    Http2 {
        path: String,
        download_bytes: usize,
    },
    /// Publishes to a subject of JetStream, which acknowledges on the reply subject.
    Nats {
        subject: &'static str,
        upload_bytes: usize,
        is_keyed: bool,
    },
    /// `XADD` to a stream; with `replicated`, also `WAIT` for one replica.
    Redis {
        key: &'static str,
        upload_bytes: usize,
        replicated: bool,
    },
}

/// Sends `GET`, or `POST` with `upload_bytes`; expects `status` and `download_bytes`.
#[derive(Clone)]
pub(crate) struct HttpExchange {
    pub(crate) path: String,
    /// Complete lines; without `Host`, the server's address is sent.
    pub(crate) headers: String,
    pub(crate) upload_bytes: usize,
    status: u16,
    download_bytes: usize,
}

impl HttpExchange {
    pub(crate) fn get(path: &str, download_bytes: usize) -> Self {
        Self {
            path: path.to_owned(),
            headers: String::new(),
            upload_bytes: 0,
            status: 200,
            download_bytes,
        }
    }

    /// An asynchronous call.
    pub(crate) fn enqueue(path: &str, headers: &str, upload_bytes: usize) -> Self {
        Self {
            path: path.to_owned(),
            headers: headers.to_owned(),
            upload_bytes,
            status: 202,
            download_bytes: 0,
        }
    }

    fn request(&self, address: SocketAddr) -> Vec<u8> {
        let Self { path, headers, .. } = self;
        let host = if headers.starts_with("host:") {
            String::new()
        } else {
            format!("host: {address}\r\n")
        };

        let head = match self.upload_bytes {
            0 => format!("GET {path} HTTP/1.1\r\n{host}{headers}\r\n"),
            size => {
                format!("POST {path} HTTP/1.1\r\n{host}{headers}content-length: {size}\r\n\r\n")
            }
        };
        [head.into_bytes(), filler(self.upload_bytes)].concat()
    }

    /// Verifies the response at the start of `bytes`. Returns it with its length, or `None` while
    /// it is incomplete.
    fn parse(&self, bytes: &[u8]) -> ParseResult {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(head_len) = response.parse(bytes)? else {
            return Ok(None);
        };

        let declared_len = content_length(response.headers)?;
        let Some(body_len) = declared_len.or_else(|| chunked_length(&bytes[head_len..])) else {
            return Ok(None);
        };

        ensure!(
            response.code == Some(self.status) && body_len == self.download_bytes,
            "expected status {} and {} bytes, received {}",
            self.status,
            self.download_bytes,
            String::from_utf8_lossy(&bytes[..head_len])
        );

        // A chunked body is only recognized when its last chunk ends the buffer.
        let response_len = match declared_len {
            Some(_) => head_len + body_len,
            None => bytes.len(),
        };
        if bytes.len() < response_len {
            return Ok(None);
        }
        Ok(Some((response_len, LoadMessage::Response)))
    }
}

/// Returns the length of a complete chunked body. The benchmark's function only sends `x`.
fn chunked_length(body: &[u8]) -> Option<usize> {
    let chunks = body.strip_suffix(b"\r\n0\r\n\r\n")?;
    Some(chunks.iter().filter(|byte| **byte == b'x').count())
}

fn filler(bytes: usize) -> Vec<u8> {
    vec![b'u'; bytes]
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
    pub(crate) max_requests: u64,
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
            for _ in 0..self.window {
                connection.begin_request();
            }
            connections.push(connection);
        }

        run_for(&epoll, &mut connections, self.warmup, u64::MAX)?;
        on_start()?;
        run_for(&epoll, &mut connections, self.period, self.max_requests)
    }
}

/// Drives the connections until `period` has passed or `max_requests` have been answered.
fn run_for(
    epoll: &OwnedFd,
    connections: &mut [LoadConnection],
    period: Duration,
    max_requests: u64,
) -> Result<Latencies> {
    let mut histogram =
        Histogram::<u64>::new_with_bounds(1, LATENCY_MAX_NANOS, SIGNIFICANT_DIGITS)?;
    let mut events = Vec::with_capacity(EVENTS_PER_WAIT);

    let start = Instant::now();
    while start.elapsed() < period && histogram.len() < max_requests {
        wait_for_events(epoll, &mut events)?;
        for event in &events {
            // Each socket is registered with its connection's index as the epoll token.
            let connection_index = event.data.u64();
            let connection = &mut connections[usize::try_from(connection_index)?];
            connection.advance(|latency| record(&mut histogram, latency, max_requests))?;
            connection.reconnect_if_closed(epoll, connection_index)?;
        }
    }

    Ok(Latencies {
        histogram,
        elapsed: start.elapsed(),
    })
}

fn wait_for_events(epoll: &OwnedFd, events: &mut Vec<epoll::Event>) -> Result<()> {
    events.clear();
    let timeout = Timespec::try_from(TIMEOUT)?;
    let buffer = rustix::buffer::spare_capacity(events);
    match epoll::wait(epoll, buffer, Some(&timeout)) {
        Err(rustix::io::Errno::INTR) => {}
        count => ensure!(count? > 0, "no answer for {} s", TIMEOUT.as_secs()),
    }
    interrupts::check()
}

/// Records a latency, unless the histogram already has `limit` of them.
fn record(histogram: &mut Histogram<u64>, latency: Duration, limit: u64) {
    if histogram.len() < limit {
        histogram.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
    }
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
    closes_after_response: bool,
    protocol: Protocol,
    request: Vec<u8>,
    /// Position of [`ID_PLACEHOLDER`] in the request.
    id_placeholder_offset: Option<usize>,
    /// Start of each request without an answer.
    request_starts: VecDeque<Instant>,
    /// Number of requests that are not completely sent.
    unsent_requests: usize,
    /// Bytes sent of the first such request.
    sent_bytes: usize,
    /// The answer to a `PING` of NATS or to the settings of HTTP/2, which is sent between two
    /// requests.
    pending_ack: Vec<u8>,
    /// Bytes of HTTP/2 bodies that have arrived and belong to no complete response yet.
    body_bytes: usize,
    read_buffer: Vec<u8>,
    received_bytes: usize,
}

impl LoadConnection {
    /// Connects to `address`, sends the protocol's opening, and renders the request to repeat.
    fn open(protocol: &Protocol, address: SocketAddr, connection_index: usize) -> Result<Self> {
        let mut stream = connect(address)?;
        match protocol {
            Protocol::Nats { .. } => nats_subscribe(&mut stream, &nats_inbox(connection_index))?,
            Protocol::Http2 { .. } => stream.write_all(&http2::preface())?,
            Protocol::Http(_) | Protocol::Redis { .. } => {}
        }

        let request = protocol.request(address, connection_index);
        let id_placeholder_offset = request
            .windows(ID_PLACEHOLDER.len())
            .position(|bytes| bytes == ID_PLACEHOLDER.as_bytes());
        let closes_after_response =
            matches!(protocol, Protocol::Http(http) if http.headers.contains(CONNECTION_CLOSE));

        Ok(Self {
            stream,
            address,
            closes_after_response,
            protocol: protocol.clone(),

            request,
            id_placeholder_offset,
            request_starts: VecDeque::new(),
            unsent_requests: 0,
            sent_bytes: 0,
            pending_ack: Vec::new(),

            body_bytes: 0,
            read_buffer: vec![0; BUFFER_BYTES],
            received_bytes: 0,
        })
    }

    fn register(&self, epoll: &OwnedFd, number: u64) -> Result<()> {
        self.stream.set_nonblocking(true)?;
        // Edge-triggered: no further system calls to change what is watched.
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::ET;
        epoll::add(epoll, &self.stream, EventData::new_u64(number), flags)?;
        Ok(())
    }

    fn reconnect_if_closed(&mut self, epoll: &OwnedFd, number: u64) -> Result<()> {
        if self.closes_after_response && self.request_starts.is_empty() {
            // The handshake counts towards the request's latency.
            self.begin_request();
            self.stream = connect(self.address)?;
            self.register(epoll, number)?;
        }
        Ok(())
    }

    fn begin_request(&mut self) {
        self.request_starts.push_back(Instant::now());
        self.unsent_requests += 1;
    }

    /// Sends and receives until the socket would block. `on_response` receives the latency of each
    /// completed request.
    fn advance(&mut self, mut on_response: impl FnMut(Duration)) -> Result<()> {
        self.send()?;
        loop {
            // A response is parsed when it is complete, so the buffer must hold all of it.
            if self.received_bytes == self.read_buffer.len() {
                self.read_buffer.resize(2 * self.received_bytes, 0);
            }

            let free_bytes = self.read_buffer.len() - self.received_bytes;
            let read_bytes = match self
                .stream
                .read(&mut self.read_buffer[self.received_bytes..])
            {
                Ok(0) => bail!("the server closed a connection"),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                result => result.context("cannot read an answer")?,
            };
            self.received_bytes += read_bytes;

            self.consume_messages(&mut on_response)?;
            if self.closes_after_response && self.request_starts.is_empty() {
                // The only request of this connection is answered; the caller reconnects.
                return Ok(());
            }

            self.send()?;
            // A short read has emptied the socket, which saves the read that would block.
            if read_bytes < free_bytes {
                return Ok(());
            }
        }
    }

    /// Handles the complete messages in the buffer, and begins a new request for each answer.
    fn consume_messages(&mut self, on_response: &mut impl FnMut(Duration)) -> Result<()> {
        let mut consumed_bytes = 0;
        while let Some((message_len, message)) = self
            .protocol
            .parse(&self.read_buffer[consumed_bytes..self.received_bytes])?
        {
            consumed_bytes += message_len;
            let completes_request = self.handle(message)?;
            if !completes_request {
                continue;
            }

            let started_at = self
                .request_starts
                .pop_front()
                .context("an answer without a request")?;
            on_response(started_at.elapsed());
            if self.closes_after_response {
                self.received_bytes = 0;
                return Ok(());
            }
            self.begin_request();
        }

        // Keep the incomplete rest for the next read.
        self.read_buffer
            .copy_within(consumed_bytes..self.received_bytes, 0);
        self.received_bytes -= consumed_bytes;
        Ok(())
    }

    /// Returns whether the message completes an answer.
    fn handle(&mut self, message: LoadMessage) -> Result<bool> {
        match message {
            LoadMessage::Response => Ok(true),
            LoadMessage::BodyPart { bytes } => {
                self.body_bytes += bytes;
                Ok(false)
            }
            LoadMessage::BodyEnd { bytes, total } => {
                let received = self.body_bytes + bytes;
                self.body_bytes = received.checked_sub(total).context("a body is too short")?;
                Ok(true)
            }
            LoadMessage::Ping => {
                self.pending_ack = match self.protocol {
                    Protocol::Nats { .. } => b"PONG\r\n".to_vec(),
                    _ => http2::settings_ack(),
                };
                Ok(false)
            }
            LoadMessage::Other => Ok(false),
        }
    }

    /// Sends a pending acknowledgement, and fills in the parts that differ for each request.
    fn prepare_request(&mut self) -> Result<()> {
        self.stream.write_all(&self.pending_ack)?;
        self.pending_ack.clear();

        if matches!(self.protocol, Protocol::Http2 { .. }) {
            http2::next_stream(&mut self.request);
        }
        if let Some(at) = self.id_placeholder_offset {
            let high = RandomState::new().hash_one(0);
            let low = RandomState::new().hash_one(0);
            write!(&mut self.request[at..], "{high:016x}{low:016x}")?;
        }
        Ok(())
    }

    fn send(&mut self) -> Result<()> {
        while self.unsent_requests > 0 {
            if self.sent_bytes == 0 {
                self.prepare_request()?;
            }
            match self.stream.write(&self.request[self.sent_bytes..]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                written => self.sent_bytes += written.context("cannot send a request")?,
            }

            if self.sent_bytes == self.request.len() {
                self.sent_bytes = 0;
                self.unsent_requests -= 1;
            }
        }
        Ok(())
    }
}

/// The length of the first message and what it is; `None` while it is not complete.
type ParseResult = Result<Option<(usize, LoadMessage)>>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum LoadMessage {
    Response,
    /// A part of an HTTP/2 body.
    BodyPart {
        bytes: usize,
    },
    /// The last part of an HTTP/2 body, which must have `total` bytes in all.
    BodyEnd {
        bytes: usize,
        total: usize,
    },
    /// A message that the client must acknowledge.
    Ping,
    /// A message that needs no action.
    Other,
}

impl Protocol {
    /// Renders the request that a connection repeats. `connection_index` selects its NATS reply
    /// inbox.
    fn request(&self, address: SocketAddr, connection_index: usize) -> Vec<u8> {
        match self {
            Self::Http(exchange) => exchange.request(address),
            Self::Http2 { path, .. } => http2::request(&address.to_string(), path),
            Self::Nats {
                subject,
                upload_bytes,
                is_keyed,
            } => {
                let inbox = nats_inbox(connection_index);
                if *is_keyed {
                    nats_publish_keyed(subject, &inbox, &filler(*upload_bytes))
                } else {
                    nats_publish(subject, &inbox, &filler(*upload_bytes))
                }
            }
            Self::Redis {
                key,
                upload_bytes,
                replicated,
            } => {
                let body = filler(*upload_bytes);
                let mut commands = redis_command(&[b"XADD", key.as_bytes(), b"*", b"body", &body]);
                if *replicated {
                    let min_replicas = b"1";
                    let timeout_ms = b"5000";
                    commands.extend(redis_command(&[b"WAIT", min_replicas, timeout_ms]));
                }
                commands
            }
        }
    }

    fn parse(&self, bytes: &[u8]) -> ParseResult {
        match self {
            Self::Http(exchange) => exchange.parse(bytes),
            Self::Http2 { download_bytes, .. } => http2_parse(bytes, *download_bytes),
            Self::Nats { .. } => nats_parse(bytes),
            Self::Redis { replicated, .. } if *replicated => redis_parse_replicated(bytes),
            Self::Redis { .. } => redis_parse(bytes),
        }
    }
}

fn http2_parse(input: &[u8], total: usize) -> ParseResult {
    let Some((length, frame)) = http2::parse(input)? else {
        return Ok(None);
    };

    let message = match frame {
        ServerFrame::Data { bytes, is_last } if is_last => LoadMessage::BodyEnd { bytes, total },
        ServerFrame::Data { bytes, .. } => LoadMessage::BodyPart { bytes },
        ServerFrame::Settings => LoadMessage::Ping,
        ServerFrame::Other => LoadMessage::Other,
    };
    Ok(Some((length, message)))
}

/// Parses the reply to `XADD`: the entry's id as a bulk string.
fn redis_parse(bytes: &[u8]) -> ParseResult {
    let Some((line, id_start)) = first_line(bytes)? else {
        return Ok(None);
    };
    let id_length: usize = line
        .strip_prefix('$')
        .with_context(|| format!("expected an id, received {line}"))?
        .parse()?;

    let end = id_start + id_length + CRLF.len();
    if bytes.len() < end {
        return Ok(None);
    }
    Ok(Some((end, LoadMessage::Response)))
}

/// Parses the replies to `XADD` and `WAIT`; the second is the number of replicas with the entry.
fn redis_parse_replicated(bytes: &[u8]) -> ParseResult {
    let Some((id_end, _)) = redis_parse(bytes)? else {
        return Ok(None);
    };
    let Some((line, length)) = first_line(&bytes[id_end..])? else {
        return Ok(None);
    };

    ensure!(
        line.starts_with(':') && line != ":0",
        "no replica has it: {line}"
    );
    Ok(Some((id_end + length, LoadMessage::Response)))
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
    let connect = r#"CONNECT {"verbose":false,"headers":true}"#;
    stream.write_all(format!("{connect}\r\nSUB {inbox} 1\r\nPING\r\n").as_bytes())?;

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
    let head = format!("PUB {subject} {inbox} {}\r\n", payload.len());
    [head.as_bytes(), payload, CRLF].concat()
}

/// Like [`nats_publish`], with [`ID_PLACEHOLDER`] as the message id.
fn nats_publish_keyed(subject: &str, inbox: &str, payload: &[u8]) -> Vec<u8> {
    let headers = format!("NATS/1.0\r\nNats-Msg-Id: {ID_PLACEHOLDER}\r\n\r\n");
    let total = headers.len() + payload.len();
    let head = format!("HPUB {subject} {inbox} {} {total}\r\n", headers.len());
    [head.as_bytes(), headers.as_bytes(), payload, CRLF].concat()
}

/// Fails unless the acknowledgement has the sequence number of a stored message.
fn check_jetstream_ack(payload: &[u8]) -> Result<()> {
    let ack: serde_json::Value = serde_json::from_slice(payload).unwrap_or_default();
    let is_stored = ack["error"].is_null() && ack["seq"].is_u64();
    ensure!(
        is_stored,
        "not stored: {}",
        String::from_utf8_lossy(payload)
    );
    Ok(())
}

/// Returns the first message of a NATS server with its length, or `None` while it is incomplete.
/// Fails if JetStream has not stored a publication.
fn nats_parse(bytes: &[u8]) -> ParseResult {
    let Some((line, line_end)) = first_line(bytes)? else {
        return Ok(None);
    };

    match line.split(' ').next() {
        Some("MSG") => {
            // The last word of the line is the length of the payload that follows it.
            let length: usize = line.rsplit(' ').next().unwrap_or_default().parse()?;
            let end = line_end + length + CRLF.len();
            let Some(message) = bytes.get(line_end..end) else {
                return Ok(None);
            };

            check_jetstream_ack(message)?;
            Ok(Some((end, LoadMessage::Response)))
        }
        Some("PING") => Ok(Some((line_end, LoadMessage::Ping))),
        Some("INFO" | "PONG" | "+OK") => Ok(Some((line_end, LoadMessage::Other))),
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
                let partial = protocol.parse(&bytes.as_bytes()[..end]);
                assert_eq!(partial.expect("an incomplete answer"), None);
            }
        }
    }

    fn redis(replicated: bool) -> Protocol {
        Protocol::Redis {
            key: "",
            upload_bytes: 0,
            replicated,
        }
    }

    #[test]
    fn verifies_every_answer() {
        let http = Protocol::Http(HttpExchange::get("", 5));
        check(
            &http,
            "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello",
            Ok(LoadMessage::Response),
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
            upload_bytes: 0,
            is_keyed: false,
        };
        check(
            &nats,
            "MSG i 1 23\r\n{\"stream\":\"q\",\"seq\":17}\r\n",
            Ok(LoadMessage::Response),
        );
        check(&nats, "MSG i 1 11\r\n{\"error\":0}\r\n", Err(()));
        check(&nats, "PING\r\n", Ok(LoadMessage::Ping));
        check(&nats, "INFO {}\r\n", Ok(LoadMessage::Other));
        check(&nats, "-ERR 'No'\r\n", Err(()));

        check(&redis(false), "$3\r\n1-0\r\n", Ok(LoadMessage::Response));
        check(&redis(false), "-MISCONF no\r\n", Err(()));
        check(
            &redis(true),
            "$3\r\n1-0\r\n:1\r\n",
            Ok(LoadMessage::Response),
        );
        check(&redis(true), "$3\r\n1-0\r\n:0\r\n", Err(()));
    }
}
