//! Timeouts of client connections: between requests, for a request's head, for reading a response,
//! and for closing.
//!
//! A request only stores its start and its end. Each connection has one timer, which checks them
//! when it fires and is then set to the next deadline.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use hyper::rt::{Read, ReadBuf, ReadBufCursor, Write};
use hyper_util::rt::TokioIo;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::net::{TcpStream, socket_options};
use tokio::io::AsyncRead as _;
use tokio::time::Sleep;

use crate::wire::h2_limits::PREFACE;
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientTimeouts {
    /// Maximum time from the first byte of a request, or from accept, to the end of its head.
    pub(crate) head: Duration,
    /// Maximum time from the end of a response to the first byte of the next request.
    pub(crate) idle: Duration,
    pub(crate) response: ResponseRate,
}

impl ClientTimeouts {
    /// Returns the shortest timeout: none can expire sooner after a change of phase.
    fn shortest(&self) -> Duration {
        self.head.min(self.idle).min(self.response.grace)
    }
}

/// Minimum rate at which a client must read a response. Time spent waiting for the function does
/// not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResponseRate {
    /// The minimum rate; zero disables the limit.
    pub(crate) bytes_per_second: u64,
    pub(crate) grace: Duration,
}

impl ResponseRate {
    /// Returns whether reading `bytes` took too long.
    pub(crate) fn is_too_slow(self, bytes: u64, took: Duration) -> bool {
        let least = u128::from(self.bytes_per_second) * took.as_millis() / 1000;
        took >= self.grace && u128::from(bytes) < least
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionPhase {
    /// The connection has been idle since the last response ended at this tick.
    Idle(Tick),
    /// A request head has been arriving since this tick.
    Head(Tick),
    /// The client waits for the response, or sends a body, which has limits of its own.
    Serving,
}

/// The timeout that expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TooSlow {
    Idle,
    Head,
}

/// The current activity of a connection. All users are on one core; it is atomic because hyper
/// requires upgradeable streams to be `Send`.
#[derive(Debug)]
pub(crate) struct ConnectionActivity {
    /// The tick at which the phase began, and the phase in the two lowest bits.
    phase: AtomicU64,
    /// Running requests; HTTP/2 may have several.
    running: AtomicU32,
    /// The last response was sent before the request body was complete.
    is_body_unread: AtomicBool,
    /// The client read a response too slowly.
    is_slow_reader: AtomicBool,
}

const PHASE_BITS: u32 = 2;
const PHASE_MASK: u64 = (1 << PHASE_BITS) - 1;

const IDLE: u64 = 0;
const HEAD: u64 = 1;
const SERVING: u64 = 2;
/// Idle with HTTP/2, where bytes between requests do not start a head.
const IDLE_HTTP2: u64 = 3;

impl ConnectionActivity {
    pub(crate) fn accepted(now: Tick) -> Arc<Self> {
        Arc::new(Self {
            phase: AtomicU64::new(now.0 << PHASE_BITS | HEAD),
            running: AtomicU32::new(0),
            is_body_unread: AtomicBool::new(false),
            is_slow_reader: AtomicBool::new(false),
        })
    }

    /// Starts the timeout for a head, if the connection was idle.
    fn received(&self) {
        if self.phase.load(Ordering::Relaxed) & PHASE_MASK == IDLE {
            self.enter(Tick::of(clock::now()), HEAD);
        }
    }

    pub(crate) fn request_began(&self) {
        self.running.fetch_add(1, Ordering::Relaxed);
        self.is_body_unread.store(false, Ordering::Relaxed);
        self.enter(Tick::NEVER, SERVING);
    }

    /// Notes an unread request body, so that closing the connection waits for the rest of it.
    pub(crate) fn discard_body_on_shutdown(&self) {
        self.is_body_unread.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_body_unread(&self) -> bool {
        self.is_body_unread.load(Ordering::Relaxed)
    }

    pub(crate) fn request_ended(&self, now: Tick, version: Version) {
        let was_last = self.running.fetch_sub(1, Ordering::Relaxed) == 1;
        if was_last {
            let phase = match version {
                Version::HTTP_2 => IDLE_HTTP2,
                _ => IDLE,
            };
            self.enter(now, phase);
        }
    }

    /// Returns whether the connection has more than one running request.
    pub(crate) fn is_shared(&self) -> bool {
        self.running.load(Ordering::Relaxed) > 1
    }

    pub(crate) fn is_slow_reader(&self) -> bool {
        self.is_slow_reader.load(Ordering::Relaxed)
    }

    /// Returns when the connection became unused, or `None` while a request runs. An incomplete
    /// head does not count as a request: it may never end.
    pub(crate) fn unused_since(&self) -> Option<Tick> {
        match self.phase() {
            ConnectionPhase::Idle(since) | ConnectionPhase::Head(since) => Some(since),
            ConnectionPhase::Serving => None,
        }
    }

    fn enter(&self, since: Tick, phase: u64) {
        self.phase
            .store(since.0 << PHASE_BITS | phase, Ordering::Relaxed);
    }

    fn phase(&self) -> ConnectionPhase {
        let bits = self.phase.load(Ordering::Relaxed);
        let since = Tick(bits >> PHASE_BITS);
        match bits & PHASE_MASK {
            HEAD => ConnectionPhase::Head(since),
            SERVING => ConnectionPhase::Serving,
            _ => ConnectionPhase::Idle(since),
        }
    }

    /// Returns the time until the next check, or the timeout that has expired.
    pub(crate) fn check(&self, now: Tick, limits: ClientTimeouts) -> Result<Duration, TooSlow> {
        let (deadline, fault) = match self.phase() {
            ConnectionPhase::Idle(since) => (since + limits.idle, TooSlow::Idle),
            ConnectionPhase::Head(since) => (since + limits.head, TooSlow::Head),
            ConnectionPhase::Serving => return Ok(limits.shortest()),
        };
        if deadline <= now {
            return Err(fault);
        }

        // The phase can change meanwhile, and a shorter timeout can apply.
        Ok(now.until(deadline).min(limits.shortest()))
    }
}

/// A client's stream. It notices the start of a head, ends if the first bytes are not HTTP, and
/// fails if the client does not read its response.
pub(crate) struct ClientStream {
    stream: TokioIo<TcpStream>,
    activity: Arc<ConnectionActivity>,
    is_begun: bool,
    /// The first bytes were not HTTP: nothing more is read.
    is_over: bool,
    /// The first bytes, which were checked and are not passed on yet.
    ahead: Bytes,
    /// The lingering close, once the gateway's side is shut down and the client may still be
    /// sending.
    linger: Option<Linger>,
    rate: ResponseRate,
    /// The current write stall, while the socket's send buffer is full.
    stall: Option<WriteStall>,
}

/// The start of a period in which the socket's send buffer is full.
struct WriteStall {
    at: Instant,
    /// Bytes that the client had acknowledged.
    acknowledged: u64,
}

impl ClientStream {
    pub(crate) fn new(
        stream: TcpStream,
        activity: &Arc<ConnectionActivity>,
        rate: ResponseRate,
    ) -> Self {
        Self {
            stream: TokioIo::new(stream),
            activity: Arc::clone(activity),
            is_begun: false,
            is_over: false,
            ahead: Bytes::new(),
            linger: None,
            rate,
            stall: None,
        }
    }

    /// Checks after each write whether the client is too slow. The connection's timer wakes the
    /// task for it.
    fn watch_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.stall = None;
        } else {
            self.check_stall()?;
        }
        written
    }

    /// Measures once per grace period how much the client has read while writes are blocked, and
    /// fails if that is below the minimum rate.
    fn check_stall(&mut self) -> io::Result<()> {
        let now = clock::now();
        if let Some(stall) = &self.stall
            && now.duration_since(stall.at) < self.rate.grace
        {
            return Ok(());
        }

        // The bytes that TCP has acknowledged show the client's progress even without a write.
        let acknowledged = socket_options::acknowledged(self.stream.inner())?;
        if let Some(previous) = &self.stall {
            let bytes_read = acknowledged.saturating_sub(previous.acknowledged);
            let elapsed = now.duration_since(previous.at);
            if self.rate.is_too_slow(bytes_read, elapsed) {
                self.activity.is_slow_reader.store(true, Ordering::Relaxed);
                let reason = "the client reads its response too slowly";
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
        }

        self.stall = Some(WriteStall {
            at: now,
            acknowledged,
        });
        Ok(())
    }

    /// Reads the first bytes into a separate buffer. Waits for the rest of a partial HTTP/2 preface,
    /// which hyper would reject as an invalid HTTP/1 request.
    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.is_begun {
            let mut bytes = [0; PREFACE_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut self.stream).poll_read(cx, read.unfilled()))?;
            self.ahead = [&self.ahead, read.filled()].concat().into();

            let is_partial = self.ahead.len() < PREFACE.len() && PREFACE.starts_with(&self.ahead);
            self.is_begun = !is_partial || read.filled().is_empty();
        }

        if is_not_http(&self.ahead) {
            self.is_over = true;
            self.ahead.clear();
        }
        Poll::Ready(Ok(()))
    }

    fn give_ahead(&mut self, mut buf: ReadBufCursor<'_>) {
        let length = buf.remaining().min(self.ahead.len());
        buf.put_slice(&self.ahead.split_to(length));
    }
}

impl Read for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.is_begun {
            ready!(self.poll_begin(cx))?;
            self.give_ahead(buf);
            return Poll::Ready(Ok(()));
        }

        // An empty read is the end of the stream.
        if self.is_over || !self.ahead.is_empty() {
            self.give_ahead(buf);
            return Poll::Ready(Ok(()));
        }

        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.activity.received();
        Poll::Ready(Ok(()))
    }
}

impl Write for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.watch_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.watch_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            if !this.activity.is_body_unread() {
                return Poll::Ready(Ok(()));
            }
        }

        let linger = this.linger.get_or_insert_with(Linger::begin);
        linger.poll(this.stream.inner_mut(), cx).map(Ok)
    }
}

/// Bytes in which the first line is searched; an invalid preface of HTTP/2 is shorter.
const PREFACE_BYTES: usize = 256;

/// Returns whether the first line is complete and its third word is not an HTTP version: an invalid
/// HTTP/2 preface (RFC 9113 §3.4) or another protocol. Such clients get no response, since they
/// would not understand HTTP/1.1.
fn is_not_http(first: &[u8]) -> bool {
    let Some(end) = first.iter().position(|byte| *byte == b'\n') else {
        return false;
    };
    let line = first[..end].strip_suffix(b"\r").unwrap_or(&first[..end]);
    let mut words = line.split(|byte| *byte == b' ').skip(2);
    let (Some(version), None) = (words.next(), words.next()) else {
        return false;
    };

    let protocol = version.get(..b"HTTP".len()).unwrap_or_default();
    !protocol.eq_ignore_ascii_case(b"HTTP")
}

/// Maximum time for discarding data that a client still sends after the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum bytes discarded after the response. Most clients stop within a round trip.
const LINGER_BYTES_MAX: usize = 256 << 20;

/// Closing a socket with unread bytes resets the connection, and the client could lose a response
/// that it has not read yet (RFC 9112 §9.6). So the rest of the request is read and discarded,
/// within limits.
struct Linger {
    end: Pin<Box<Sleep>>,
    left: usize,
}

impl Linger {
    fn begin() -> Self {
        Self {
            end: Box::pin(tokio::time::sleep(LINGER_TIMEOUT)),
            left: LINGER_BYTES_MAX,
        }
    }

    /// Resolves when the client has closed its side or a limit is reached.
    fn poll(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> Poll<()> {
        let mut bytes = [0; 16 << 10];
        while self.end.as_mut().poll(cx).is_pending() {
            let mut buffer = tokio::io::ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer));
            let count = buffer.filled().len();
            match self.left.checked_sub(count) {
                Some(left) if read.is_ok() && count > 0 => self.left = left,
                _ => break,
            }
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_line_without_a_version_is_not_http() {
        for (first, expected) in [
            ("INVALID CONNECTION PREFACE\r\n\r\n", true),
            ("SSH 2.0 OpenSSH\n", true),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", false),
            ("GET / HTTP/1.1\r\nhost: h\r\n\r\n", false),
            ("GET / HTTP/9\r\n", false),
            ("GET / http/1.1\r\n", false),
            ("GET /\r\n", false),
            ("GET /a b HTTP/1.1\r\n", false),
            ("INVALID CONNECTION PREF", false),
            ("", false),
        ] {
            assert_eq!(is_not_http(first.as_bytes()), expected, "{first:?}");
        }
    }

    const RATE: ResponseRate = ResponseRate {
        bytes_per_second: 240,
        grace: Duration::from_secs(30),
    };
    const LIMITS: ClientTimeouts = ClientTimeouts {
        head: Duration::from_secs(30),
        idle: Duration::from_secs(300),
        response: RATE,
    };

    fn after(since: Tick, seconds: u64) -> Tick {
        since + Duration::from_secs(seconds)
    }

    #[test]
    fn the_head_timeout_starts_at_accept_or_at_the_first_byte() {
        let accepted = Tick(1000);
        let activity = ConnectionActivity::accepted(accepted);
        assert_eq!(
            activity.check(after(accepted, 29), LIMITS),
            Ok(Duration::from_secs(1))
        );
        assert_eq!(
            activity.check(after(accepted, 30), LIMITS),
            Err(TooSlow::Head)
        );

        activity.request_began();
        assert_eq!(
            activity.check(after(accepted, 3000), LIMITS),
            Ok(Duration::from_secs(30))
        );

        activity.request_ended(after(accepted, 4000), Version::HTTP_11);
        activity.received();
        assert!(matches!(activity.phase(), ConnectionPhase::Head(_)));
    }

    #[test]
    fn an_idle_connection_has_its_own_timeout() {
        let activity = ConnectionActivity::accepted(Tick(1000));
        activity.request_began();
        let ended = Tick(5000);
        activity.request_ended(ended, Version::HTTP_11);

        assert_eq!(
            activity.check(after(ended, 1), LIMITS),
            Ok(Duration::from_secs(30))
        );
        assert_eq!(
            activity.check(after(ended, 299), LIMITS),
            Ok(Duration::from_secs(1))
        );
        assert_eq!(
            activity.check(after(ended, 300), LIMITS),
            Err(TooSlow::Idle)
        );
    }

    #[test]
    fn a_short_idle_timeout_is_checked_after_a_head() {
        let accepted = Tick(1000);
        let limits = ClientTimeouts {
            idle: Duration::from_secs(1),
            ..LIMITS
        };
        assert_eq!(
            ConnectionActivity::accepted(accepted).check(accepted, limits),
            Ok(Duration::from_secs(1))
        );
    }

    #[test]
    fn a_response_must_be_read_at_the_rate_after_the_grace_period() {
        for (bytes, seconds, is_too_slow) in [
            (0, 29, false),
            (0, 30, true),
            (7199, 30, true),
            (7200, 30, false),
            (65_536, 273, false),
            (65_536, 274, true),
        ] {
            assert_eq!(
                RATE.is_too_slow(bytes, Duration::from_secs(seconds)),
                is_too_slow,
                "{bytes} in {seconds} s"
            );
        }
        let unlimited = ResponseRate {
            bytes_per_second: 0,
            ..RATE
        };
        assert!(!unlimited.is_too_slow(0, Duration::MAX));
    }

    #[test]
    fn an_http2_connection_is_idle_after_its_last_request() {
        let activity = ConnectionActivity::accepted(Tick(1000));
        activity.request_began();
        activity.request_began();
        activity.request_ended(Tick(2000), Version::HTTP_2);
        assert_eq!(activity.phase(), ConnectionPhase::Serving);

        activity.request_ended(Tick(3000), Version::HTTP_2);
        activity.received();
        assert_eq!(activity.phase(), ConnectionPhase::Idle(Tick(3000)));
    }
}
