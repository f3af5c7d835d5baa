//! This core's idle connections, by endpoint.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::client::conn::http2::SendRequest;
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_runtime::net::TcpStream;

use crate::io::ReadBuffers;
use crate::request_body::RequestBody;

/// Limits of a pool and of its connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolLimits {
    /// Idle HTTP/1.1 connections per endpoint.
    pub(crate) idle: usize,
    /// Idle HTTP/1.1 connections in all.
    pub(crate) idle_total: usize,
    pub(crate) idle_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) header_bytes: usize,
}

/// Number of sweeps for idle connections per idle timeout.
const SWEEPS: u32 = 8;

/// The connections of one core.
pub(crate) struct Pool {
    pub(super) limits: PoolLimits,
    pub(super) buffers: Rc<ReadBuffers>,
    h1: RefCell<BTreeMap<u64, Vec<IdleConnection>>>,
    /// Connections in `h1`.
    idle: Cell<usize>,
    h2: RefCell<BTreeMap<u64, SharedConnection>>,
    sweeping: Cell<bool>,
}

/// An HTTP/1.1 connection to a function.
pub(crate) struct H1 {
    pub(super) stream: TcpStream,
    /// Bytes that were received and not consumed yet.
    pub(super) input: BytesMut,
}

impl H1 {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream, input: BytesMut::new() }
    }

    /// Returns whether the connection is still open and has no unexpected data. An idle socket needs no system call.
    pub(super) fn is_usable(&self) -> bool {
        matches!(self.stream.try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Returns the stream and the bytes already received.
    pub(super) fn into_parts(self) -> (TcpStream, Bytes) {
        (self.stream, self.input.freeze())
    }
}

struct IdleConnection {
    connection: Box<H1>,
    since: Instant,
}

/// An HTTP/2 connection closes after its last stream once all its senders are dropped.
struct SharedConnection {
    sender: SendRequest<RequestBody>,
    used: Instant,
}

/// A connection in use, with the pool that it returns to.
pub(super) struct PooledConnection {
    pub(super) connection: Box<H1>,
    endpoint: u64,
    pub(super) pool: Rc<Pool>,
}

impl PooledConnection {
    pub(super) fn new(pool: &Rc<Pool>, endpoint: u64, connection: Box<H1>) -> Self {
        Self { connection, endpoint, pool: Rc::clone(pool) }
    }

    /// Returns the connection after a complete exchange.
    pub(super) fn give_back(mut self, now: Instant) {
        self.pool.buffers.release(&mut self.connection.input);
        self.pool.put(self.endpoint, self.connection, now);
    }
}

impl Pool {
    pub(crate) fn new(limits: PoolLimits, buffers: Rc<ReadBuffers>) -> Rc<Self> {
        Rc::new(Self {
            limits,
            buffers,
            h1: RefCell::default(),
            idle: Cell::new(0),
            h2: RefCell::default(),
            sweeping: Cell::new(false),
        })
    }

    /// The most recently used connection: the least likely one to have been closed.
    pub(super) fn take(&self, endpoint: u64) -> Option<Box<H1>> {
        let mut idle = self.h1.borrow_mut();
        let taken = idle.get_mut(&endpoint)?.pop()?;
        self.idle.set(self.idle.get() - 1);
        Some(taken.connection)
    }

    fn put(self: &Rc<Self>, endpoint: u64, connection: Box<H1>, now: Instant) {
        let mut idle = self.h1.borrow_mut();
        let kept = idle.entry(endpoint).or_default();
        if kept.len() < self.limits.idle && self.idle.get() < self.limits.idle_total {
            kept.push(IdleConnection { connection, since: now });
            self.idle.set(self.idle.get() + 1);
        }
        self.start_sweeping();
    }

    /// A sender of the endpoint's HTTP/2 connection, if that is open.
    pub(super) fn share(&self, endpoint: u64) -> Option<SendRequest<RequestBody>> {
        let mut shared = self.h2.borrow_mut();
        let connection = shared.get_mut(&endpoint).filter(|shared| !shared.sender.is_closed())?;
        connection.used = clock::now();
        Some(connection.sender.clone())
    }

    pub(super) fn put_shared(self: &Rc<Self>, endpoint: u64, sender: SendRequest<RequestBody>) {
        self.h2.borrow_mut().insert(endpoint, SharedConnection { sender, used: clock::now() });
        self.start_sweeping();
    }

    /// Makes the next request open a new HTTP/2 connection: the function may have disappeared, which TCP timeouts would
    /// take many minutes to detect. Requests in flight keep their connection.
    pub(super) fn stop_sharing(&self, endpoint: u64) {
        self.h2.borrow_mut().remove(&endpoint);
    }

    fn start_sweeping(self: &Rc<Self>) {
        if !self.sweeping.replace(true) {
            self.spawn_sweep();
        }
    }

    /// Closes idle connections soon after their timeout, before their servers do. The task runs while the pool has
    /// connections.
    #[expect(clippy::disallowed_methods, reason = "ends by itself within the idle timeout, and holds no request")]
    fn spawn_sweep(self: &Rc<Self>) {
        let pool = Rc::clone(self);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(pool.limits.idle_timeout / SWEEPS).await;
                if !pool.sweep(clock::now()) {
                    pool.sweeping.set(false);
                    return;
                }
            }
        });
    }

    /// Closes expired connections, and returns whether any are left.
    fn sweep(&self, now: Instant) -> bool {
        let mut idle = self.h1.borrow_mut();
        idle.retain(|_, kept| {
            kept.retain(|idle| now.duration_since(idle.since) < self.limits.idle_timeout);
            !kept.is_empty()
        });
        self.idle.set(idle.values().map(Vec::len).sum());
        let mut shared = self.h2.borrow_mut();
        shared.retain(|_, shared| {
            !shared.sender.is_closed() && now.duration_since(shared.used) < self.limits.idle_timeout
        });
        !idle.is_empty() || !shared.is_empty()
    }
}
