//! Opens this core's connections, and keeps the idle ones by endpoint.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::net::upstream::{UpstreamConnectError, UpstreamConnector, UpstreamStream};
use slimfaas_registry::UrlFailure;
use slimfaas_registry::view::Endpoint;

use super::h1_connection::H1Connection;
use super::h2_connection::H2Connection;
use crate::client::admission::{Admission, SMALL_HEAD_BYTES};

/// Limits of a pool and of its connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolLimits {
    /// Idle HTTP/1.1 connections per endpoint.
    pub(crate) idle: usize,
    /// Idle connections in all, for each version of HTTP.
    pub(crate) idle_total: usize,
    pub(crate) idle_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) header_bytes: usize,
}

/// Number of sweeps for idle connections per idle timeout.
const SWEEPS: u32 = 8;

/// An HTTP/2 connection is kept for this many idle timeouts. Its server announces the end with
/// GOAWAY, so a request cannot be lost to that.
const SHARED_IDLE_TIMEOUTS: u32 = 4;

/// Time for which a connection to a Service is reused. It is pinned to an unknown pod, which must
/// stop getting requests when it terminates: within the 5 seconds of a typical `preStop` hook.
const SERVICE_CONNECTION_LIFETIME: Duration = Duration::from_secs(3);

/// The connections of one core.
pub(crate) struct Pool {
    limits: PoolLimits,
    admission: Admission,
    connector: Arc<UpstreamConnector>,
    h1: RefCell<BTreeMap<u64, Vec<IdleConnection>>>,
    /// Connections in `h1`.
    idle: Cell<usize>,
    h2: RefCell<BTreeMap<u64, Vec<SharedConnection>>>,
    sweeping: Cell<bool>,
}

/// Returns the time from which a connection that is opened now gets no more requests.
fn expiry(endpoint: &Endpoint) -> Option<Instant> {
    endpoint
        .url
        .is_service
        .then(|| clock::now() + SERVICE_CONNECTION_LIFETIME)
}

struct IdleConnection {
    connection: H1Connection,
    since: Instant,
}

/// The connection of a response that is being read.
pub(super) struct BusyConnection {
    pub(super) connection: H1Connection,
    /// The pool that the connection returns to, and the id of its endpoint; `None` if it must not
    /// be reused.
    pub(super) home: Option<(Rc<Pool>, u64)>,
    /// The server has declined the rest of the request with `Connection: close`.
    pub(super) declines_upload: bool,
}

impl BusyConnection {
    /// Returns the connection to the pool, if it can take another request.
    pub(super) fn release(self, now: Instant) {
        if let Some((pool, endpoint)) = self.home
            && self.connection.is_idle()
        {
            pool.put(endpoint, self.connection, now);
        }
    }
}

/// An HTTP/2 connection closes after its last stream once all its senders are dropped.
struct SharedConnection {
    connection: H2Connection,
    used: Instant,
    expires: Option<Instant>,
}

impl SharedConnection {
    fn is_usable(&self, now: Instant) -> bool {
        !self.connection.is_closed() && self.expires.is_none_or(|expires| now < expires)
    }
}

impl Pool {
    pub(crate) fn new(
        limits: PoolLimits,
        connector: Arc<UpstreamConnector>,
        admission: Admission,
    ) -> Rc<Self> {
        Rc::new(Self {
            limits,
            admission,
            connector,
            h1: RefCell::default(),
            idle: Cell::new(0),
            h2: RefCell::default(),
            sweeping: Cell::new(false),
        })
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        self.limits.connect_timeout
    }

    /// Opens an HTTP/1.1 connection. Returns `None` if that fails.
    pub(super) async fn open_h1(&self, endpoint: &Endpoint) -> Option<H1Connection> {
        let stream = self.connect(endpoint).await.ok()?;
        let buffer_bytes = self.buffer_bytes();
        let counted = self.admission.upstream();

        let opened = H1Connection::handshake(stream, buffer_bytes, expiry(endpoint), counted);
        opened.await.ok()
    }

    /// Returns the size of the buffers of a new HTTP/1.1 connection in bytes, which also limits a
    /// response head.
    fn buffer_bytes(&self) -> usize {
        let configured = self.limits.header_bytes;
        if self.admission.needs_small_buffers() {
            configured.min(SMALL_HEAD_BYTES)
        } else {
            configured
        }
    }

    /// Opens a connection. A failure may show that the endpoint's URL is misconfigured.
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

    /// Takes the most recently used connection, which is the least likely one to have been closed.
    /// Discards those that are no longer usable.
    pub(super) fn take(&self, endpoint: u64) -> Option<H1Connection> {
        let mut idle = self.h1.borrow_mut();
        let kept = idle.get_mut(&endpoint)?;

        loop {
            let connection = kept.pop()?.connection;
            self.idle.set(self.idle.get() - 1);
            if connection.is_usable(self.buffer_bytes()) {
                return Some(connection);
            }
        }
    }

    fn put(self: &Rc<Self>, endpoint: u64, connection: H1Connection, now: Instant) {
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

    /// Returns the endpoint's oldest HTTP/2 connection that has room, so that the others become idle.
    pub(super) fn share(&self, endpoint: u64) -> Option<H2Connection> {
        let now = clock::now();
        let mut all = self.h2.borrow_mut();
        let kept = all.get_mut(&endpoint)?;
        kept.retain(|shared| shared.is_usable(now));

        let shared = kept
            .iter_mut()
            .find(|shared| shared.connection.has_room())?;
        shared.used = now;
        Some(shared.connection.clone())
    }

    /// Keeps a new HTTP/2 connection, unless a concurrent request has opened one that has room.
    pub(super) fn put_shared(self: &Rc<Self>, endpoint: &Endpoint, connection: H2Connection) {
        if self.share(endpoint.id).is_some() {
            return;
        }
        self.close_surplus_shared();

        let shared = SharedConnection {
            connection,
            used: clock::now(),
            expires: expiry(endpoint),
        };
        self.h2
            .borrow_mut()
            .entry(endpoint.id)
            .or_default()
            .push(shared);
        self.start_sweeping();
    }

    /// Closes the idle HTTP/2 connections beyond the limit, which no budget of a request covers.
    /// Those of the oldest endpoints stay, since a tenant can have any number of new ones.
    fn close_surplus_shared(&self) {
        let mut idle = 0;
        self.h2.borrow_mut().retain(|_, kept| {
            kept.retain(|shared| {
                if !shared.connection.is_idle() {
                    return true;
                }
                idle += 1;
                idle <= self.limits.idle_total
            });
            !kept.is_empty()
        });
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

        let timeout = SHARED_IDLE_TIMEOUTS * self.limits.idle_timeout;
        let mut shared = self.h2.borrow_mut();
        shared.retain(|_, kept| {
            kept.retain(|shared| {
                shared.is_usable(now) && now.duration_since(shared.used) < timeout
            });
            !kept.is_empty()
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
