//! Opens this core's connections, and keeps the idle ones by endpoint.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::client::conn::http2::SendRequest;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::net::upstream::{UpstreamConnectError, UpstreamConnector, UpstreamStream};
use slimfaas_registry::UrlFailure;
use slimfaas_registry::view::Endpoint;

use crate::client::admission::{Admission, GaugeGuard, SMALL_HEAD_BYTES};
use crate::client::request_body::RequestBody;
use crate::wire::io::{READ_BYTES, ReadBuffers, SMALL_READ_BYTES};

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

/// Time for which other endpoints are preferred after a refused connection.
const AVOIDED_AFTER_REFUSAL: Duration = Duration::from_secs(1);

/// Time for which a connection to a Service is reused. It is pinned to an unknown pod, which must
/// stop getting requests when it terminates: within the 5 seconds of a typical `preStop` hook.
const SERVICE_CONNECTION_LIFETIME: Duration = Duration::from_secs(3);

/// The connections of one core.
pub(crate) struct Pool {
    limits: PoolLimits,
    admission: Admission,
    buffers: Rc<ReadBuffers>,
    connector: Arc<UpstreamConnector>,
    h1: RefCell<BTreeMap<u64, Vec<IdleConnection>>>,
    /// Connections in `h1`.
    idle: Cell<usize>,
    h2: RefCell<BTreeMap<u64, SharedConnection>>,
    sweeping: Cell<bool>,
}

/// An HTTP/1.1 connection to a function.
pub(crate) struct H1 {
    pub(super) stream: UpstreamStream,
    /// Bytes that were received and not consumed yet.
    pub(super) input: BytesMut,
    expires: Option<Instant>,
    _counted: GaugeGuard,
}

/// Returns the time from which a connection that is opened now gets no more requests.
fn expiry(endpoint: &Endpoint) -> Option<Instant> {
    endpoint
        .url
        .is_service
        .then(|| clock::now() + SERVICE_CONNECTION_LIFETIME)
}

impl H1 {
    pub(super) fn new(pool: &Pool, stream: UpstreamStream, endpoint: &Endpoint) -> Self {
        pool.fit_buffers();
        Self {
            stream,
            input: BytesMut::new(),
            expires: expiry(endpoint),
            _counted: pool.admission.upstream(),
        }
    }

    /// Returns whether the connection can take another request.
    pub(super) fn is_usable(&mut self) -> bool {
        self.expires.is_none_or(|expires| clock::now() < expires) && self.stream.is_idle()
    }

    /// Appends up to `limit` received bytes to `input`, and returns their number; zero means end of
    /// stream.
    #[inline]
    pub(super) fn poll_read(
        &mut self,
        pool: &Pool,
        limit: usize,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            UpstreamStream::Plain(stream) => {
                pool.buffers.poll_read(stream, &mut self.input, limit, cx)
            }
            tls => pool.buffers.poll_fill(tls, &mut self.input, limit, cx),
        }
    }

    /// Returns the stream and the bytes already received.
    pub(super) fn into_parts(self) -> (UpstreamStream, Bytes) {
        // A slice would pin the read buffer for as long as the stream is open.
        (self.stream, Bytes::copy_from_slice(&self.input))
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
    expires: Option<Instant>,
}

/// A connection in use, with the pool that it returns to.
pub(super) struct PooledConnection {
    pub(super) connection: Box<H1>,
    endpoint: u64,
    pub(super) pool: Rc<Pool>,
}

impl PooledConnection {
    pub(super) fn new(pool: &Rc<Pool>, endpoint: u64, connection: Box<H1>) -> Self {
        Self {
            connection,
            endpoint,
            pool: Rc::clone(pool),
        }
    }

    /// Returns the connection after a complete exchange.
    pub(super) fn return_to_pool(mut self, now: Instant) {
        self.pool.buffers.release(&mut self.connection.input);
        self.pool.put(self.endpoint, self.connection, now);
    }
}

impl Pool {
    pub(crate) fn new(
        limits: PoolLimits,
        buffers: Rc<ReadBuffers>,
        connector: Arc<UpstreamConnector>,
        admission: Admission,
    ) -> Rc<Self> {
        Rc::new(Self {
            limits,
            admission,
            buffers,
            connector,
            h1: RefCell::default(),
            idle: Cell::new(0),
            h2: RefCell::default(),
            sweeping: Cell::new(false),
        })
    }

    /// Adapts the size of read buffers to the number of open connections.
    fn fit_buffers(&self) {
        let bytes = if self.admission.needs_small_buffers() {
            SMALL_READ_BYTES
        } else {
            READ_BYTES
        };
        self.buffers.set_size(bytes);
    }

    /// Returns the size in bytes beyond which an incomplete response head is rejected.
    pub(super) fn head_bytes_max(&self) -> usize {
        let configured = self.limits.header_bytes;
        if self.admission.needs_small_buffers() {
            configured.min(SMALL_HEAD_BYTES)
        } else {
            configured
        }
    }

    /// Opens a connection. After a failure other endpoints are preferred for a while.
    pub(super) async fn connect(
        &self,
        endpoint: &Endpoint,
    ) -> Result<UpstreamStream, UpstreamConnectError> {
        let connected = self
            .connector
            .connect(
                &endpoint.url,
                endpoint.protocol,
                self.limits.connect_timeout,
            )
            .await;

        match &connected {
            Ok(_) => endpoint.record_connected(),
            Err(error) => record_failure(endpoint, error),
        }
        connected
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
            kept.push(IdleConnection {
                connection,
                since: now,
            });
            self.idle.set(self.idle.get() + 1);
        }
        self.start_sweeping();
    }

    /// A sender of the endpoint's HTTP/2 connection, if that is open.
    pub(super) fn share(&self, endpoint: u64) -> Option<SendRequest<RequestBody>> {
        let mut shared = self.h2.borrow_mut();
        let connection = shared
            .get_mut(&endpoint)
            .filter(|shared| !shared.sender.is_closed())?;

        connection.used = clock::now();
        match connection.expires {
            Some(expires) if connection.used >= expires => None,
            _ => Some(connection.sender.clone()),
        }
    }

    pub(super) fn put_shared(
        self: &Rc<Self>,
        endpoint: &Endpoint,
        sender: SendRequest<RequestBody>,
    ) {
        let connection = SharedConnection {
            sender,
            used: clock::now(),
            expires: expiry(endpoint),
        };
        self.h2.borrow_mut().insert(endpoint.id, connection);
        self.start_sweeping();
    }

    /// Makes the next request open a new HTTP/2 connection: the function may have disappeared,
    /// which TCP timeouts would take many minutes to detect. Requests in flight keep their
    /// connection.
    pub(super) fn stop_sharing(&self, endpoint: u64) {
        self.h2.borrow_mut().remove(&endpoint);
    }

    fn start_sweeping(self: &Rc<Self>) {
        if !self.sweeping.get() {
            self.sweeping.set(true);
            self.spawn_sweep();
        }
    }

    /// Closes idle connections soon after their timeout, before their servers do. The task runs
    /// while the pool has connections.
    #[expect(
        clippy::disallowed_methods,
        reason = "ends by itself within the idle timeout, and holds no request"
    )]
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
        self.fit_buffers();

        let mut shared = self.h2.borrow_mut();
        shared.retain(|_, shared| {
            !shared.sender.is_closed() && now.duration_since(shared.used) < self.limits.idle_timeout
        });

        !idle.is_empty() || !shared.is_empty()
    }
}

/// Records a failed connection attempt, and warns once if the endpoint's URL turns out to be
/// misconfigured.
fn record_failure(endpoint: &Endpoint, error: &UpstreamConnectError) {
    let Endpoint { pod, url, .. } = endpoint;
    tracing::debug!(%pod, address = %url.address, %error, "failed to connect");
    let now = Tick::of(clock::now());
    endpoint.avoid_until(now + AVOIDED_AFTER_REFUSAL);

    let (failure, remedy) = match error {
        UpstreamConnectError::Tls(_) => (
            UrlFailure::Tls,
            "check that the port serves TLS for this host, and the CA in SSL_CERT_FILE",
        ),
        UpstreamConnectError::Tcp(_) if url.is_service => (
            UrlFailure::Service,
            "check that the Service exists, has this port and selects the pod",
        ),
        UpstreamConnectError::Tcp(_) => return,
    };
    let is_newly_misconfigured = endpoint.record_failure(failure, now);
    if is_newly_misconfigured {
        tracing::warn!(%pod, url = url.origin(), %error, "failed to connect; {remedy}");
    }
}
